"""Tests that the node forwards a gateway's message only after checking all its fragments."""

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.brokers.peers.gateway_calls import GatewayCalls
from zray.brokers.peers.validation import RoleError
from zray.errors import RemoteProtocolError
from zray.protocol import relay
from zray.protocol.relay import Reassembly, seal

PEER = b"gate" + bytes(4)
DRIVER, OTHER = b"gatedrv1", b"gatedrv2"
WORKER, SECOND = b"node0001", b"node0002"
FINE, CODE = b"fine" * 40, b"code" * 40


class Door:
    """A filter that rejects messages starting with "code", and the receivers behind it."""

    def __init__(self) -> None:
        self.seen: list[tuple[bytes, bytes, bytes]] = []
        self.calls = GatewayCalls(self.refuse)
        self.readers = {WORKER: Reassembly(), SECOND: Reassembly()}
        self.read: list[tuple[bytes, bytes, bytes]] = []

    def refuse(self, destination: bytes, source: bytes, parts: list[bytes]) -> bool:
        self.seen.append((destination, source, parts[0]))
        return parts[0].startswith(b"code")

    def bring(self, *sealed: bytes) -> None:
        """Pass envelopes through the filter and reassemble the admitted ones."""
        for envelope in self.calls.admit(PEER, sealed):
            destination = relay.destination_of(envelope)
            message = self.readers[destination].add(envelope)
            if message is not None:
                self.read.append((destination, message[0], message[1]))


@pytest.fixture(autouse=True)
def _short_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zray.protocol.relay.ENVELOPE_BYTES_MAX", 64)


def test_a_fragmented_message_is_forwarded_only_when_complete_and_valid() -> None:
    door = Door()
    *begun, last = seal(WORKER, DRIVER, [FINE])
    assert len(begun) >= 2
    door.bring(*begun)
    assert door.read == []
    door.bring(*seal(WORKER, OTHER, [b"short"]))  # Another process of the gateway interleaves.
    door.bring(last)
    assert door.read == [(WORKER, OTHER, b"short"), (WORKER, DRIVER, FINE)]
    door.bring(*seal(WORKER, DRIVER, [CODE]))
    assert len(door.read) == 2


def test_fragments_of_one_message_for_several_processes_are_rejected() -> None:
    door = Door()
    first, second, *_rest = seal(WORKER, DRIVER, [FINE])
    door.bring(first)
    with pytest.raises(RoleError, match="several processes"):
        door.bring(SECOND + second[8:])


@pytest.mark.reaches("brokers.peers.gateway_calls.INCOMPLETE_BYTES_MAX", 200)
def test_an_endless_message_is_rejected() -> None:
    door = Door()
    sealed = seal(WORKER, DRIVER, [bytes(10_000)])
    with pytest.raises(RoleError, match="incomplete messages"):
        list(map(door.bring, sealed))


def _pieces() -> list[bytes]:
    return [
        envelope
        for destination in (WORKER, SECOND)
        for source in (DRIVER, OTHER)
        for message in (FINE, CODE, b"fine", b"code")
        for envelope in _sealed(destination, source, message)
    ]


def _sealed(destination: bytes, source: bytes, message: bytes) -> list[bytes]:
    with patch.object(relay, "ENVELOPE_BYTES_MAX", 64):
        return seal(destination, source, [message])


PIECES = _pieces()


@given(st.lists(st.sampled_from(PIECES), max_size=30))
def test_only_checked_messages_reach_a_receiver_for_any_fragment_order(
    sealed: list[bytes],
) -> None:
    door = Door()
    for envelope in sealed:
        try:
            door.bring(envelope)
        except RoleError:
            break  # The node disconnects the gateway and drops its partial messages.
        except RemoteProtocolError as error:  # A receiver got mismatched fragments.
            raise AssertionError(
                "validation accepted a message that the handler cannot read"
            ) from error
    allowed = [each for each in door.seen if not each[2].startswith(b"code")]
    assert door.read == allowed
