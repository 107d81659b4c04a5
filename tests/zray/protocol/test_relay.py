"""Tests the fragmentation and reassembly of messages that are relayed between nodes."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.knobs import shrunk
from zray.errors import RemoteProtocolError
from zray.protocol import relay
from zray.protocol.ids import node_id, process_id
from zray.protocol.relay import Reassembly, check_envelope, destination_of, seal

HERE, THERE = node_id(b"here"), node_id(b"away")
TO = process_id(HERE, b"-to-")
ONE, TWO = process_id(THERE, b"-one"), process_id(THERE, b"-two")

messages = st.lists(st.binary(max_size=40), min_size=1, max_size=4)


def opened(reassembly: Reassembly, *sealed: bytes) -> list[tuple[bytes, list[bytes]]]:
    """Return (source, frames) of all messages that these envelopes complete."""
    found = [reassembly.add(envelope) for envelope in sealed]
    return [(each[0], [each[1], *each[2]]) for each in found if each is not None]


@pytest.fixture(scope="module", autouse=True)
def short_pieces() -> object:
    """Use tiny fragments. The behavior does not depend on their size."""
    with shrunk({"ENVELOPE_BYTES_MAX": 16}):
        yield


@given(st.lists(st.tuples(st.sampled_from((ONE, TWO)), messages), max_size=6), st.randoms())
def test_messages_of_many_sources_come_whole_and_in_order(said, random):
    queues = {ONE: [], TWO: []}
    for source, frames in said:
        queues[source] += seal(TO, source, frames)
    reassembly = Reassembly()
    found = []
    while any(queues.values()):
        queue = queues[random.choice([source for source, queue in queues.items() if queue])]
        found += opened(reassembly, queue.pop(0))
    for source in queues:
        assert [frames for who, frames in found if who == source] == [
            frames for who, frames in said if who == source
        ]


@given(messages, st.integers(0, 20), messages)
def test_a_truncated_message_is_discarded_when_the_next_one_starts(lost, count, frames):
    reassembly = Reassembly()
    cut = seal(TO, ONE, lost)[:-1][:count]
    assert opened(reassembly, *cut) == []
    assert opened(reassembly, *seal(TO, ONE, frames)) == [(ONE, frames)]


def test_a_fragment_of_a_superseded_message_is_rejected():
    reassembly = Reassembly()
    first, second, *_rest = seal(TO, ONE, [b"x" * 100])
    reassembly.add(first)
    assert opened(reassembly, *seal(TO, ONE, [b"whole"])) == [(ONE, [b"whole"])]
    with pytest.raises(RemoteProtocolError, match="fragment"):
        reassembly.add(second)


def test_a_gap_is_detected_and_the_next_message_arrives_whole():
    reassembly = Reassembly()
    first, _second, *rest = seal(TO, ONE, [b"x" * 100])
    assert reassembly.add(first) is None
    for piece in rest:
        with pytest.raises(RemoteProtocolError, match="fragment"):
            reassembly.add(piece)
    assert opened(reassembly, *seal(TO, ONE, [b"y" * 100])) == [(ONE, [b"y" * 100])]


def test_only_the_latest_dead_processes_can_complete_their_messages():
    reassembly = Reassembly()
    begun = seal(TO, ONE, [b"x" * 100])
    reassembly.add(begun[0])
    reassembly.on_death(ONE)
    for number in range(relay._ORPHANS_MAX):
        source = process_id(THERE, b"%4d" % number)
        first, *rest = seal(TO, source, [b"y" * 100])
        reassembly.add(first)
        reassembly.on_death(source)
    assert opened(reassembly, *rest) == [(source, [b"y" * 100])]
    with pytest.raises(RemoteProtocolError, match="fragment"):
        reassembly.add(begun[1])


@pytest.mark.reaches("DIRECT_MESSAGE_BYTES_MAX", 100)
def test_an_endless_message_is_discarded():
    reassembly = Reassembly()
    for number in range(6):
        assert reassembly.add(TO + ONE + struct.pack("<I", number << 1 | 1) + bytes(16)) is None
    with pytest.raises(RemoteProtocolError, match="more than"):
        reassembly.add(TO + ONE + struct.pack("<I", 6 << 1 | 1) + bytes(16))
    assert opened(reassembly, *seal(TO, ONE, [b"next"])) == [(ONE, [b"next"])]


@pytest.mark.parametrize(
    "body", [b"", b"\xc1", b"\x90", b"\x01", b"\x91\x01", b"\x91\xa1a", b"\x92\xc4"]
)
def test_a_malformed_body_is_rejected(body):
    with pytest.raises(RemoteProtocolError):
        Reassembly().add(TO + ONE + bytes(4) + body)
    with pytest.raises(RemoteProtocolError):
        Reassembly().add((TO + ONE)[: len(body)])


def test_an_envelope_must_come_from_its_source():
    (envelope,) = seal(TO, ONE, [b"header"])
    assert destination_of(envelope) == TO
    assert relay.open_forward(*relay.pack_forwards(TO, ONE, [b"header"]), ONE) == (HERE, envelope)
    check_envelope(envelope, ONE)
    check_envelope(memoryview(envelope), THERE[:4])
    for other in (TWO, TO, HERE[:4]):
        with pytest.raises(RemoteProtocolError, match="is not its sender"):
            check_envelope(envelope, other)
    for malformed in (b"", envelope[:20], envelope + bytes(17)):
        with pytest.raises(RemoteProtocolError):
            check_envelope(malformed, ONE)


@pytest.mark.reaches("ENVELOPE_BYTES_MAX", 1048576)
def test_most_messages_take_one_envelope():
    assert len(seal(TO, ONE, [b"h", b"x" * ((1 << 20) - 20)])) == 1
    assert len(seal(TO, ONE, [b"h", b"x" * ((1 << 20) + 1)])) == 2


@pytest.mark.reaches("ENVELOPE_BYTES_MAX", 1048576)
def test_a_long_frame_is_forwarded_by_reference():
    payload = bytes(range(250)) * 10_000
    forwards = relay.pack_forwards(TO, ONE, [b"header", payload])
    assert [each.buffers[-1].obj is payload for each in forwards] == [True] * 3
    sealed = [relay.open_forward(memoryview(bytes(each)), ONE)[1] for each in forwards]
    assert opened(Reassembly(), *sealed) == [(ONE, [b"header", payload])]


@pytest.mark.parametrize("payloads", [[], [b"x"] * 20, [bytes(10_000)]])
def test_the_kind_is_found_in_every_layout(payloads):
    with shrunk({"ENVELOPE_BYTES_MAX": 1 << 20}):
        assert relay.kind_of(*seal(TO, ONE, [b"\x91\x07", *payloads])) == 7


@pytest.mark.parametrize("change", [lambda last: last[:-1], lambda last: last + b"x"])
def test_fragments_must_end_with_their_message(change):
    *first, last = seal(TO, ONE, [b"x" * 100])
    with pytest.raises(RemoteProtocolError, match="in fragments of"):
        opened(Reassembly(), *first, change(last))


@pytest.mark.reaches("protocol.relay.FRAMES_MAX", 3)
def test_a_message_with_too_many_frames_is_rejected():
    assert opened(Reassembly(), *seal(TO, ONE, [bytes(20)] * 3)) == [(ONE, [bytes(20)] * 3)]
    with pytest.raises(RemoteProtocolError, match="4 frames"):
        opened(Reassembly(), *seal(TO, ONE, [bytes(20)] * 4))
