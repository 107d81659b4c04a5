"""Tests the size limits of options, messages and resource amounts."""

import pytest

from zray.errors import GcsError, LocalProtocolError, RemoteProtocolError
from zray.protocol import messages, transfer_messages
from zray.protocol.codec import encode
from zray.protocol.device_packing import Budget, pack
from zray.protocol.packing import packb
from zray.protocol.units import to_units
from zray.util import kv


@pytest.mark.reaches("OPTION_BYTES_MAX", 100)
def test_a_name_beyond_the_limit_of_options_is_rejected():
    with pytest.raises(GcsError, match="has 101 bytes, but the limit is 100"):
        kv.get("x" * 101)


@pytest.mark.reaches("CHANNEL_MESSAGE_BYTES_MAX", 100)
def test_an_oversized_message_is_not_encoded():
    with pytest.raises(LocalProtocolError, match="INSPECT has"):
        encode(messages.Inspect("x" * 100, {}))


@pytest.mark.reaches("protocol.units.RESOURCE_UNITS_MAX")
def test_an_amount_whose_sums_could_overflow_is_rejected():
    assert to_units(2**62 // 10_000) <= 2**62
    with pytest.raises(ValueError, match="is larger than"):
        to_units(2**62 // 10_000 + 1)


@pytest.mark.reaches("protocol.device_packing.SEARCH_STEPS_MAX", 1)
def test_a_search_without_steps_left_returns_no_partial_packing():
    free, requests = [10_000, 10_000], [5000, 4000, 4000, 3000, 2000, 2000]
    assert pack(free, requests, Budget()) is None
    ample = Budget()
    ample.steps = 1000
    assert pack(free, requests, ample) is not None


@pytest.mark.reaches("protocol.transfer_messages.ASK_CHUNKS_MAX", 2)
@pytest.mark.reaches("protocol.transfer_messages._HAVE_CHUNKS_MAX", 2)
def test_a_transfer_message_with_too_many_chunks_is_rejected():
    def headers(count):
        ask = [1, 0, bytes(16), 1 << 30, 0, [*range(count)]]
        return packb(ask), packb([3, 0, [], [[0, count]]])

    assert [transfer_messages.decode(each).pull for each in headers(2)] == [0, 0]
    for header in headers(3):
        with pytest.raises(RemoteProtocolError, match="chunks"):
            transfer_messages.decode(header)


@pytest.mark.reaches("protocol.transfer_messages._REASON_CHARACTERS_MAX", 5)
def test_a_long_reason_shows_that_it_is_cut():
    assert transfer_messages.decode(packb([4, 0, "no such object"])).reason == "no s…"


def test_only_an_answer_may_be_newer_than_the_known_cluster_version(monkeypatch):
    monkeypatch.setattr(messages.AskReceipt, "since", 99)
    monkeypatch.setattr(messages.Receipt, "since", 99)
    monkeypatch.setattr(messages.Receipt, "is_answer", True)
    assert encode(messages.Receipt([]))
    with pytest.raises(LocalProtocolError, match="cluster version 99"):
        encode(messages.AskReceipt([]))
