"""Tests a node's message relay: routing, ordering, sender checks and backpressure."""

from functools import partial
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from zray.brokers.handlers.process_death import process_died
from zray.brokers.node import Node
from zray.brokers.peers.backpressure import HIGH_WATER_BYTES
from zray.brokers.peers.members import Members
from zray.brokers.peers.relay import RELAY, Relays
from zray.brokers.peers.validation import DECODER
from zray.brokers.processes.loop import Loop
from zray.brokers.processes.sender import ProcessSender
from zray.errors import RemoteProtocolError
from zray.net.peer_dealers import LINK_BACKLOG_BYTES_MAX
from zray.net.poller import READABLE, WRITABLE, new_poller
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import messages, peer_messages
from zray.protocol.codec import encode, kind_of
from zray.protocol.ids import node_id, process_id
from zray.protocol.link_packets import Lane
from zray.protocol.link_streams import Message, SendStream
from zray.protocol.packing import packb
from zray.protocol.relay import Reassembly, seal

HERE, B, C = node_id(b"here"), node_id(b"bbbb"), node_id(b"cccc")
ME, YOU = process_id(HERE, b"-me-"), process_id(HERE, b"-you")
AT_B, AT_C = process_id(B, b"-one"), process_id(C, b"-one")
REPLY = bytes((0x91, kind_of(messages.Replies)))


class Stub:
    """An object with the given attributes."""

    def __init__(self, **given: Any) -> None:
        self.__dict__.update(given)


class World:
    """A node with two processes and fake links, streams and poller."""

    def __init__(self) -> None:
        self.sent: list[tuple[bytes, bytes, list[bytes]]] = []
        self.delivered: list[tuple[bytes, list[bytes]]] = []
        self.flush_by: list[float] = []
        self.refused: list[bytes] = []
        self.queued = {B: 0, C: 0}
        self.listening: dict[int, int] = {}
        self.backlog_bytes = 0
        self.ended: list[bytes] = []
        self.processes = {
            identity: Stub(
                process_id=identity,
                details={"endpoint": identity.hex()},
                rpc_stream=Stub(fileno=lambda number=number: number, outbound_bytes=0),
            )
            for number, identity in enumerate((ME, YOU))
        }
        links: Any = Stub(queued=lambda link: (0, self.queued[link]), has_backlog=True)
        links.set_headroom = Mock()
        links.fence = Mock()
        links.bytes_ahead = lambda link, _sender: self.queued[link]
        loop: Any = Mock(modify=self.listening.__setitem__, now=1.0)
        self.loop = loop
        self.members = Members(loop, links, Mock(), Mock(), Mock())
        self.barrier = self.members.barrier
        self.members.update({node: Stub(link=node, begun_messages=set()) for node in (B, C)})
        self.members.send_header = self._send
        self.node = Mock(node_id=HERE, loop=loop, members=self.members)
        self.requesters: dict[bytes, bytes] = {}
        self.relays = Relays(
            *(self.node, Mock(by_id=self.processes), self.node.sender),
            Mock(send=self._deliver, backlog_bytes=lambda _process: self.backlog_bytes),
            requester_of=self.requesters.get,
            admit_from_gateway=Mock(),
            refuse=lambda process, _error: self.refused.append(process.process_id),
            end=self.ended.append,
            resend_from_links=Mock(),
            has_links=lambda _process: False,
        )

    def _send(
        self, node: bytes, header: bytes, sealed: tuple[bytes, ...], flush_by=0.0, sender=b""
    ) -> bool:
        self.flush_by.append(flush_by)
        self.sent.append((node, header, list(sealed)))
        return True

    def _deliver(self, process: bytes, endpoint: str, sealed: list[bytes]) -> bool:
        assert endpoint == process.hex()
        self.delivered.append((process, list(sealed)))
        return True

    def forward(self, source: bytes, *sealed: bytes) -> None:
        process: Any = self.processes[source]
        calls = [encode(messages.Forward(each)) for each in sealed]
        assert list(self.relays.filter_forwards(process, calls)) == []

    def deliver(self, peer: bytes, sealed: list[bytes]) -> None:
        self.relays.deliver(peer, sealed)
        self.relays.flush_deliveries()

    def arrived(self, node: bytes) -> list[bytes]:
        """Return the envelopes sent to a node, and check each RELAY header."""
        found: list[bytes] = []
        for to, header, sealed in self.sent:
            assert DECODER.type_of(header) == peer_messages.Relay
            if to == node:
                found += sealed
        return found


@pytest.fixture
def world() -> World:
    return World()


def say(source: bytes, to: bytes, *said: bytes) -> list[bytes]:
    return [envelope for each in said for envelope in seal(to, source, [each])]


@pytest.mark.parametrize(("slack_us", "flush_by"), [(0, 5.0), (3000, 5.003), (10**9, 5.01)])
def test_a_report_follows_its_results_and_both_wait_for_a_bounded_time(world, slack_us, flush_by):
    world.node.loop.now = 5.0
    world.requesters[ME] = B
    report = encode(messages.Finished([], 0.0, slack_us))
    calls = [encode(messages.Forward(*say(ME, AT_B, b"result"))), report]
    assert list(world.relays.filter_forwards(world.processes[ME], calls)) == []
    kinds = [DECODER.type_of(header) for _node, header, _sealed in world.sent]
    assert kinds == [peer_messages.Relay, peer_messages.FromWorker]
    assert world.flush_by == pytest.approx([flush_by] * 2)
    assert list(world.relays.filter_forwards(world.processes[YOU], [report])) == [report]


def test_a_single_message_uses_the_constant_relay_header(world):
    (envelope,) = say(ME, AT_B, b"hello")
    world.forward(ME, envelope)
    assert world.sent == [(B, RELAY, [envelope])]


@pytest.mark.reaches("brokers.peers.relay._ENVELOPES_MAX")
def test_messages_are_batched_per_node_and_stay_in_order(world):
    to_b, to_c = say(ME, AT_B, *(b"%d" % n for n in range(600))), say(ME, AT_C, b"x", b"y")
    world.forward(ME, to_c[0], *to_b, to_c[1])
    assert world.arrived(B) == to_b
    assert world.arrived(C) == to_c
    assert len(world.sent) == 4, "messages are coalesced up to their size limit"


@pytest.mark.slow
def test_a_large_message_is_split_to_fit_the_link_limit(world):
    sealed = seal(AT_B, ME, [b"x" * (200 << 20)])
    world.forward(ME, *sealed)
    assert world.arrived(B) == sealed
    assert max(sum(map(len, each)) for _to, _header, each in world.sent) < 4 << 20


def test_spoofed_local_and_malformed_envelopes_are_rejected(world):
    good = say(ME, AT_B, b"good")
    world.forward(ME, *say(YOU, AT_B, b"liar"), *say(ME, YOU, b"near"), b"short", *good)
    assert world.refused == [ME, ME, ME]
    assert world.arrived(B) == good
    assert world.arrived(HERE) == []


def test_other_rpcs_keep_their_order_among_forwarded_messages(world):
    one, two = say(ME, AT_B, b"before", b"after")
    hold = encode(messages.AddRef([], False))
    calls = [encode(messages.Forward(one)), hold, b"", encode(messages.Forward(two))]
    others = world.relays.filter_forwards(world.processes[ME], calls)
    assert next(others) == hold
    assert world.arrived(B) == [one]
    assert list(others) == [b""]
    assert world.arrived(B) == [one, two]


def behind(*said: tuple[bytes, bytes, bool]) -> list[bytes]:
    """Return the node's flow control envelopes for (receiver, process, is_behind) triples."""
    return [
        envelope
        for to, of, is_behind in said
        for envelope in seal(to, HERE, [encode(messages.FlowControl(of, not is_behind))])
    ]


def call(size: int = 1) -> bytes:
    return encode(messages.Call([b"x" * size], 0))


@pytest.mark.reaches("brokers.peers.backpressure.HIGH_WATER_BYTES")
def test_a_caller_is_notified_once_when_a_process_lags_and_again_when_it_catches_up(world):
    world.backlog_bytes = HIGH_WATER_BYTES
    world.deliver(B, say(AT_B, ME, call()))
    assert world.sent == []
    world.backlog_bytes += 1
    world.deliver(B, say(AT_B, ME, call(70_000), call()))
    world.deliver(C, say(AT_C, ME, encode(messages.Consumed(1, 2))))
    assert world.arrived(B) == behind((AT_B, ME, True))
    assert world.arrived(C) == [], "the process has made no call"
    world.relays.backpressure.tick()
    assert len(world.sent) == 1
    world.backlog_bytes = 0
    world.relays.backpressure.tick()
    assert world.arrived(B) == behind((AT_B, ME, True), (AT_B, ME, False))
    assert (world.arrived(C), world.relays.backpressure.behind, world.ended) == ([], {}, [])


@pytest.mark.reaches("brokers.peers.backpressure._NODE_BYTES_MAX", 1500)
def test_a_lagging_process_is_killed_if_a_sender_ignores_backpressure(world):
    world.backlog_bytes = HIGH_WATER_BYTES + 1
    for node, source in ((B, AT_B), (C, AT_C)):
        world.deliver(node, say(source, ME, call(800)))
    assert world.ended == [], "each sender has its own quota"
    world.deliver(B, say(AT_B, ME, call(800)))
    assert world.ended == [ME]


def test_incoming_messages_are_delivered_in_order_and_skip_dead_processes(world):
    one, two = say(AT_B, ME, b"1", b"2"), say(AT_B, YOU, b"3")
    dead = say(AT_B, process_id(HERE, b"dead"), b"4")
    world.deliver(B, [one[0], *two, *dead, one[1]])
    assert sorted(world.delivered) == sorted([(ME, one), (YOU, two)])


def test_a_node_may_relay_only_for_its_own_processes(world):
    with pytest.raises(RemoteProtocolError, match="is not its sender"):
        world.deliver(C, say(AT_B, ME, b"liar"))
    assert world.delivered == []


def test_a_message_from_the_node_itself_has_the_node_as_its_source(world):
    assert world.relays.send(AT_B, [b"header", b"payload"])
    (envelope,) = world.arrived(B)
    assert Reassembly().add(envelope) == (HERE, b"header", [b"payload"])


def test_a_sender_is_paused_until_a_full_link_drains(world):
    large = seal(AT_B, ME, [b"x" * 100_000])
    world.queued[B] = LINK_BACKLOG_BYTES_MAX // 4
    world.forward(ME, *large)
    assert world.listening == {}, "the backlog is below the limit"
    world.queued[B] = LINK_BACKLOG_BYTES_MAX * 3 // 4
    world.forward(ME, *large)
    world.forward(YOU, *say(YOU, AT_C, b"x" * 100_000))
    assert world.listening == {0: 0}, "only this sender is throttled, and only for that node"
    world.relays.resume()
    assert world.listening == {0: 0}
    world.queued[B] = 0
    world.processes[ME].rpc_stream.outbound_bytes = 1
    world.relays.resume()
    assert world.listening == {0: READABLE | WRITABLE}
    assert world.relays.paused == []


def test_messages_behind_the_borrow_barrier_pause_their_sender(world):
    world.members.links.has_backlog = False
    world.barrier.ref_added(C)
    world.barrier.admit(B, "earlier calls", LINK_BACKLOG_BYTES_MAX // 2)
    world.forward(ME, *say(ME, AT_B, b"call"))
    world.relays.resume()
    assert world.listening == {0: 0}
    world.barrier.acknowledged(C, 1)
    world.barrier.ready()
    world.relays.resume()
    assert world.listening == {0: READABLE}


@pytest.mark.slow
@pytest.mark.reaches("brokers.peers.relay._PAUSE_BYTES")
def test_the_last_reads_of_many_senders_do_not_overflow_a_link(world):
    stream, links = SendStream(LINK_BACKLOG_BYTES_MAX), world.members.links
    links.queued = lambda _link: stream.queued(Lane.WORK)
    links.bytes_ahead = lambda _link, _sender: stream.queued(Lane.WORK)[1]
    links.set_headroom = lambda _link, nbytes: setattr(stream, "headroom_bytes", nbytes)

    def send(_node, header, sealed, _flush_by, _sender):
        assert stream.enqueue(Message(header, (), sum(map(len, sealed))), Lane.WORK)

    world.members.send_header = send
    for number in range(200):
        sender = process_id(HERE, number.to_bytes(4))
        world.processes[sender] = Stub(process_id=sender, rpc_stream=world.processes[ME].rpc_stream)
        world.forward(sender, *seal(AT_B, sender, [bytes(1_000_000)]))
    while stream.has_backlog:
        stream.on_ack(stream.sent)
    world.relays.resume()
    assert (world.relays.paused, stream.headroom_bytes) == ([], 0)


def test_a_light_sender_is_not_paused_for_the_backlog_of_another(world):
    world.queued[B] = LINK_BACKLOG_BYTES_MAX
    world.members.links.bytes_ahead = lambda _link, sender: world.queued[B] * (sender == ME)
    for each in (ME, YOU):
        world.forward(each, *seal(AT_B, each, [REPLY]))
    assert world.listening == {0: 0}
    (parking,) = world.loop.spawn.call_args_list
    parking.args[0].close()


def test_only_an_rpc_that_must_follow_the_envelopes_of_its_process_is_fenced(world):
    process = world.processes[ME]
    for rpc, fences in (messages.Unblocked, 0), (messages.ActorExit, 2), (messages.HandOver, 2):
        world.members.links.fence.reset_mock()
        packed = packb([kind_of(rpc)])
        assert [*world.relays.filter_forwards(process, [packed])] == [packed]
        assert world.members.links.fence.call_count == fences


def test_a_fence_waits_in_the_borrow_barrier_behind_the_messages_of_its_sender(world):
    world.barrier.ref_added(C)
    world.barrier.admit(B, "a reply", 1)
    world.members.fence(ME)
    world.members.links.fence.reset_mock()
    world.barrier.acknowledged(C, 1)
    _reply, (_node, fence) = world.barrier.ready()
    fence()
    world.members.links.fence.assert_called_once_with(B, ME)


def test_paused_senders_resume_if_the_peer_is_lost_and_are_forgotten_if_they_die(world):
    world.queued[B] = LINK_BACKLOG_BYTES_MAX
    for each in (ME, YOU):
        world.forward(each, *seal(AT_B, each, [b"x" * 100_000]))
    assert world.listening == {0: 0, 1: 0}
    del world.processes[YOU]
    world.members.clear()
    world.relays.resume()
    assert world.listening == {0: READABLE, 1: 0}
    assert world.relays.paused == []


class Carrying:
    """A node that counts its relay-only loop iterations."""

    def __init__(self) -> None:
        self.carried = 0
        self.its: Any = Node.__new__(Node)
        self.its.loop = Loop(new_poller(), WakeupFd(), 0.0)
        self.its.loop.relay_descriptors = {1, 2}
        cluster: Any = Stub(has_more=True, relay_only=self._carry)
        self.its.cluster = cluster

    def _carry(self) -> None:
        self.carried += 1

    def wakes(self, *descriptors: int) -> bool:
        found: bool = self.its._try_relay_only([(each, READABLE) for each in descriptors])
        return found


def test_a_relay_only_iteration_takes_the_fast_path():
    node = Carrying()
    assert node.wakes(1, 2)
    assert node.carried == 1


def test_any_other_event_takes_the_full_loop():
    node = Carrying()
    node.its.loop.callbacks = {1: pytest.fail}
    assert not node.wakes(1, 3), "the descriptor is not marked as carrying relayed messages"
    assert node.carried == 0


def test_an_rpc_on_a_stream_leaves_the_fast_path_before_links_are_read():
    node = Carrying()
    node.its.loop.callbacks = {1: lambda: setattr(node.its.loop, "is_dirty", True)}
    assert not node.wakes(1, 2)
    assert node.carried == 0, "streams are served before peer links"


def test_a_message_for_the_node_itself_leaves_the_fast_path():
    node = Carrying()
    node.its.cluster.relay_only = lambda: setattr(node.its.loop, "is_dirty", True)
    assert not node.wakes(2)
    node.its.cluster.relay_only = lambda: None
    assert node.wakes(2), "only one iteration is affected"


def test_the_last_messages_of_a_dead_process_are_relayed_or_handled_in_order(world):
    sealed = say(ME, AT_B, b"result")
    hold = encode(messages.AddRef([], False))
    words = [hold, encode(messages.Forward(*sealed))]
    process = world.processes[ME]
    process.__dict__.update(
        role="worker", death_subscribers=set(), control_channel=MagicMock(), is_done=False
    )
    process.rpc_stream = MagicMock(drain=lambda: (words, False))
    node = MagicMock(cluster=MagicMock(relays=world.relays), embedded=False)
    node.scheduler.failed_starts = 0
    for machine in (node.scheduler, node.actor_manager, node.objects):
        machine.commands = []
    node.actor_terminations.serve.return_value = False
    node.processes.by_id = {ME: process}
    node.filter_forwards = partial(Node.filter_forwards, node)
    process_died(node, ME, "killed")
    node.handle_rpc.assert_called_once_with(process, hold)
    assert world.arrived(B) == sealed


def test_deliveries_share_a_write_and_precede_the_nodes_own_message(world):
    one, two = say(AT_B, ME, b"1"), say(AT_C, ME, b"2")
    world.relays.deliver(B, one)
    world.relays.deliver(C, two)
    peers = Mock(send=lambda *_message: world.delivered.append("own"))
    sender = ProcessSender(HERE, world.loop, Mock(), peers, Mock())
    sender.join({}, Mock(), world.relays.flush_deliveries)
    sender.send(ME, messages.Ping())
    assert world.delivered == [(ME, one + two), "own"]


@pytest.mark.parametrize(
    ("call_s", "to", "reply", "delay_s"),
    [
        (0.016, AT_B, [REPLY], 0.002),
        (60, AT_B, [REPLY], 0.005),
        (0.004, AT_B, [REPLY], None),
        (0.016, AT_B, [REPLY, bytes(10_000)], None),
        (0.016, AT_C, [REPLY], None),
        (0.016, AT_B, [call()], None),
    ],
)
def test_only_a_short_reply_to_a_slow_fan_out_waits(world, call_s, to, reply, delay_s):
    world.members.send_header = send = Mock()
    world.deliver(B, say(AT_B, ME, call()) + say(AT_B, YOU, call()))
    world.loop.now += call_s
    world.forward(ME, *seal(to, ME, reply))
    assert send.call_args.args[-2] == pytest.approx(world.loop.now + delay_s if delay_s else 0)


@pytest.mark.parametrize("other_dies", [False, True])
def test_the_last_reply_to_a_fan_out_leaves_at_once(world, other_dies):
    world.members.send_header = send = Mock()
    world.deliver(B, say(AT_B, ME, call(), call()) + say(AT_B, YOU, call()))
    world.loop.now += 1
    if other_dies:
        world.relays.flush_process(world.processes[ME])
    else:
        world.forward(ME, *say(ME, AT_B, REPLY))
    world.forward(YOU, *say(YOU, AT_B, REPLY))
    assert send.call_args.args[-2] == 0


def test_a_new_link_does_not_continue_a_message_of_the_old_one():
    world = World()
    cut, headless, whole = (seal(ME, AT_B, [each * (3 << 19)]) for each in (b"a", b"b", b"c"))
    world.deliver(B, cut[:1])
    world.members.update({B: Stub(link=B, begun_messages=set())})
    world.deliver(B, [*headless[1:], *whole])
    arrived = map(Reassembly().add, (each for _to, sealed in world.delivered for each in sealed))
    assert [set(each[1]) for each in arrived if each] == [set(b"c")]
