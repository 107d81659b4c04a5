"""Tests each rule of a direct link's state machine, and an interrupt at each of its lines."""

import itertools

import pytest

from tests.property.link_pair import Pair, linked_pair
from zray.errors import RemoteProtocolError
from zray.net.link_table import end_marker, resent_frames
from zray.net.resend_log import LogReader, LogWriter
from zray.net.zmtp import LENGTH, LONG, message_frames, ready
from zray.protocol import messages, relay, version
from zray.protocol.codec import encode
from zray.protocol.limits import ENVELOPE_BYTES_MAX


def path_of(side, *arguments, **options):
    """Send a message, and return the path that it takes."""
    queued = len(side.stream)
    side.send(*arguments, **options)
    return "relay" if len(side.stream) > queued else "link"


def test_a_caller_asks_for_a_link_once_if_it_calls_often(monkeypatch):
    monkeypatch.setattr(version, "_cluster_version", messages.OpenLink.since)
    one = Pair().one
    for _ in range(100):
        one.now += 0.2
        one.send(kind=messages.Call)
    for _ in range(500):
        one.send(kind=messages.Replies)
    one.read_stream()
    assert one.requests == 0
    for expected in (1, 2):
        one.now += 10
        for _ in range(500):
            one.send(kind=messages.Call)
        one.read_stream()
        assert one.requests == expected


def test_the_first_message_of_a_link_follows_those_without_numbers():
    pair = Pair()
    pair.one.send()
    wire, other = pair.connect()
    wire.read()
    assert [path_of(pair.one) for _ in range(2)] == ["relay", "link"]
    other.read()
    assert not pair.other.received
    pair.settle()
    assert pair.other.received == pair.one.sent


def test_the_messages_after_an_rpc_wait_until_the_node_has_read_it():
    pair, _wire, other = linked_pair()
    pair.one.call_node()
    assert [path_of(pair.one) for _ in range(2)] == ["relay", "link"]
    other.read()
    assert len(pair.other.received) == 1
    pair.settle()
    assert pair.other.received == pair.one.sent


def test_a_report_keeps_no_message_off_the_link():
    pair, *_wires = linked_pair()
    pair.one.table.before_rpcs([encode(messages.Unblocked())])
    assert path_of(pair.one) == "link"


def test_a_message_follows_the_printed_lines_at_each_step_of_their_read():
    pair, wire, _other = linked_pair()
    one, header = pair.one, wire.log.header
    one.has_unread_output = True
    assert path_of(one) == "relay"
    one.has_unread_output = False
    header.output_reads += 1  # The node is in the middle of a read.
    assert [path_of(one) for _ in range(2)] == ["relay", "relay"]
    header.output_reads += 1
    assert [path_of(one) for _ in range(2)] == ["relay", "link"]


def test_a_cancel_has_no_number_so_that_it_outlives_the_link():
    pair, *_wires = linked_pair()
    pair.one.send(kind=messages.CancelRequest)
    assert list(pair.one.stream) == pair.one.sent[-1:]


@pytest.mark.reaches("net.resend_log.WINDOW_BYTES", 1024)
def test_a_full_log_sends_messages_to_the_relay_until_they_are_acknowledged():
    pair, *_wires = linked_pair(has_real_log=True)
    paths = [path_of(pair.one, 400) for _ in range(6)]
    assert paths[0] == "link"
    assert paths[4:] == ["relay", "relay"]
    pair.settle()
    assert pair.other.received == pair.one.sent
    assert path_of(pair.one, 400) == "link"


def test_the_node_can_resend_the_longest_message_of_a_link_in_one_envelope():
    pair, wire, _other = linked_pair(has_real_log=True)
    sizes = range(ENVELOPE_BYTES_MAX, 0, -8)
    next(each for each in sizes if path_of(pair.one, each) == "link")
    (record,) = wire.log.take_unacknowledged()
    assert len(relay.seal(pair.other.id, pair.one.id, resent_frames(wire.link.id, record))) == 1


@pytest.mark.parametrize("first", ["link", "relay"])
def test_a_resent_message_arrives_once_and_its_acknowledgement_frees_the_link(first):
    pair, _wire, other = linked_pair()
    pair.one.send()
    pair.one.resend()
    assert path_of(pair.one) == "relay"
    other.read() if first == "link" else pair.other.read_relay()
    pair.settle()
    assert pair.other.received == pair.one.sent
    assert path_of(pair.one) == "link"


def test_messages_without_numbers_follow_the_resent_ones_after_a_close():
    pair, wire, _other = linked_pair()
    wire.cut()
    pair.one.send()
    pair.one.table.close(wire.link)
    pair.one.send()
    pair.settle()
    assert pair.other.received == pair.one.sent
    assert not any(side.table.by_id or side.table.by_peer for side in pair.sides)


def test_a_process_writes_nothing_to_a_log_that_its_node_has_revoked():
    pair, wire, _other = linked_pair()
    wire.revoke()
    pair.one.send()
    pair.settle()
    assert pair.other.received == pair.one.sent


def test_the_end_marker_follows_what_has_arrived_and_drops_what_follows_a_gap():
    pair, wire, _other = linked_pair()
    one, other = pair.sides
    one.send()
    wire.is_cut = True
    one.send()
    one.send(kind=messages.Results)
    one.read_stream()
    other.relay.append(end_marker(wire.link.id))
    other.read_relay()
    assert other.received == one.sent[:2]
    one.resend()
    other.read_relay()
    assert other.received == one.sent[:2]


def test_a_third_process_can_neither_end_a_link_nor_use_its_numbers():
    pair, wire, other = linked_pair()
    pair.one.send(kind=messages.Results)
    for header, *payloads in (pair.one.stream[0], end_marker(wire.link.id)):
        pair.other.table.relayed.append((b"stranger", header, payloads))
    pair.other.read_relay()
    assert len(pair.other.arrived) == 1
    assert not other.is_closed


def test_a_late_acknowledgement_of_another_thread_hides_no_message_from_the_node():
    pair, wire, other = linked_pair()
    pair.other.send()  # This thread is preempted before its write, while another one reads.
    late = bytes(wire.input)
    wire.input.clear()
    for _ in range(3):
        pair.one.send(700)
        pair.settle()
    wire.cut()
    assert path_of(pair.one) == "link"
    other.write(late)
    wire.read()
    pair.one.resend()
    pair.settle()
    assert pair.other.received == pair.one.sent


@pytest.mark.parametrize(
    "data", [message_frames(b"short", [b"header"]), bytes([LONG]) + LENGTH.pack(1 << 40)]
)
def test_malformed_bytes_are_refused(data):
    pair, wire, _other = linked_pair()
    with pytest.raises(RemoteProtocolError):
        pair.one.table.on_data(wire.link, [data])


def test_the_greeting_of_another_process_is_refused():
    pair = Pair()
    wire, _other = pair.connect()
    with pytest.raises(RemoteProtocolError, match="another process"):
        pair.one.table.on_data(wire.link, [ready(b"stranger", wire.link.id)])
    assert not pair.one.table.by_peer


def test_a_resent_message_may_pass_between_two_fragments_of_another():
    pair, wire, _other = linked_pair()
    addresses = pair.other.id, pair.one.id
    pair.one.send()
    (record,) = wire.log.take_unacknowledged()
    long = [b"header", bytes(ENVELOPE_BYTES_MAX)]
    first, second = relay.seal(*addresses, long)
    reassembly = relay.Reassembly()
    assert reassembly.add(first) is None
    for frames in (resent_frames(wire.link.id, record), end_marker(wire.link.id)):
        assert reassembly.add(*relay.seal(*addresses, frames))[1:] == (frames[0], frames[1:])
    assert reassembly.add(second) == (pair.one.id, long[0], long[1:])


def test_a_payload_cannot_pass_for_a_record_of_the_log():
    forged = bytearray(1000)
    LogWriter(forged).append(9, b"forged", bool)
    memory = bytearray(1000)
    reader = LogReader(memory, seed=12345)
    start = len(bytes(reader.header))
    memory[start:] = forged[start:]
    assert reader.take_unacknowledged() == []
    assert [each.data for each in LogReader(memory, seed=0).take_unacknowledged()] == [b"forged"]


def test_the_node_resends_nothing_beyond_a_message_that_was_logged_during_a_scan():
    class Reader(LogReader):
        reads = 0

        @property
        def settled(self):
            self.reads += 1
            if self.reads == 2:  # The node has scanned one half, and the process writes to both.
                writer.append(2, b"second", bool)
                writer.header.acked = 1
                writer.append(3, b"third", bool)
            return super().settled

    memory = bytearray(1000)
    reader = Reader(memory, seed=1)
    writer = LogWriter(memory)
    writer.append(1, b"first", bool)
    taken = reader.take_unacknowledged() + reader.take_unacknowledged()
    assert [each.data for each in taken] == [b"second", b"third"]


def send_on_link(pair, line):
    return pair.one.send(line=line)


def send_on_relay(pair, line):
    return pair.one.send(kind=messages.Results, line=line)


def send_after_close(pair, line):
    pair.one.wires[0].cut()
    pair.one.send()
    pair.one.table.close(pair.one.wires[0].link)
    return pair.one.send(line=line)


def mix_paths(side):
    for kind in (messages.Replies, messages.Results) * 2 + (messages.Replies,):
        side.send(200, kind)
    side.read_stream()


def read_link(pair, line):
    mix_paths(pair.one)
    pair.other.read_relay()
    return pair.other.wires[0].read(line=line)


def read_relay(pair, line):
    mix_paths(pair.one)
    pair.other.wires[0].read()
    pair.one.resend()
    return pair.other.read_relay(line=line)


def read_end(pair, line):
    mix_paths(pair.one)
    pair.one.table.close(pair.one.wires[0].link)
    pair.one.table.report_closed()
    pair.one.send()
    pair.one.read_stream()
    return pair.other.read_relay(line=line)


@pytest.mark.parametrize("sends_more", [False, True])
@pytest.mark.parametrize(
    "step", [send_on_link, send_on_relay, send_after_close, read_link, read_relay, read_end]
)
def test_an_interrupt_at_any_line_loses_and_repeats_nothing(step, sends_more):
    for line in itertools.count(1):
        pair, *_wires = linked_pair()
        was_interrupted = step(pair, line)
        for side in pair.sides * sends_more:
            side.send()
        pair.settle()
        pair.one.resend()
        pair.settle()
        assert all(side.other.received == side.sent for side in pair.sides), f"at line {line}"
        if not was_interrupted:
            break
    assert line > 5
