"""Tests the packing of several peer messages into one packet."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.errors import RemoteProtocolError
from zray.protocol.buffers import LONG_BYTES, BufferChain
from zray.protocol.link_batches import pack_batch, unpack_batch
from zray.protocol.link_streams import OVERHEAD_BYTES, Message
from zray.protocol.packing import packb


def message(header, *payloads):
    return Message(header, payloads, OVERHEAD_BYTES + len(header) + sum(map(len, payloads)))


def test_short_frames_share_the_body_and_long_ones_are_not_copied():
    header, payload = b"h" * LONG_BYTES, memoryview(b"p" * 10_000)
    rows = [[b"one"], [b"two", b"", payload, b"short"], [header, b"last"]]
    body, following = pack_batch([message(*row) for row in rows])
    assert [*map(id, following)] == [id(payload), id(header)]
    assert unpack_batch(body, following) == rows


def test_a_message_of_many_short_frames_does_not_overflow_the_body():
    row = [b"header", *(b"%4000d" % number for number in range(1000))]
    assert unpack_batch(*pack_batch([message(*row)])) == [row]


@pytest.mark.parametrize(
    ("rows", "frames"),
    [(1, 0), ([[]], 0), ([["text"]], 0), ([[None]], 0), ([[b"h"]], 1), ([[bytes(1 << 20)]], 0)],
)
def test_a_malformed_batch_is_rejected(rows, frames):
    with pytest.raises(RemoteProtocolError):
        unpack_batch(packb(rows), [b"frame"] * frames)


@given(st.lists(st.binary(max_size=5), max_size=5), st.integers(0, 30), st.integers(0, 30))
def test_a_chain_is_sliced_as_its_concatenation_is(buffers, start, length):
    views = BufferChain(buffers).views(start, start + length)
    assert b"".join(views) == b"".join(buffers)[start : start + length]


@pytest.mark.reaches("protocol.link_batches._BODY_BYTES_MAX", 100)
def test_an_oversized_body_is_rejected():
    with pytest.raises(RemoteProtocolError, match="a batch of"):
        unpack_batch(packb([[bytes(100)]]), [])
