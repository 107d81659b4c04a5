"""What passes through a node: to the right one, in order, and only what is its sender's own.

What    Relays between lists that stand for links and streams; a wake of the node that only carries.
Never   opens a socket.
"""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest.mock import MagicMock

import pytest

from zray.brokers.handlers.process_death import process_died
from zray.brokers.node import Node
from zray.brokers.peers import backpressure
from zray.brokers.peers.backpressure import HIGH_WATER_BYTES
from zray.brokers.peers.members import Members
from zray.brokers.peers.relay import RELAY_ONE, Relays
from zray.brokers.processes.loop import Loop
from zray.errors import RemoteProtocolError
from zray.net.peer_dealers import LINK_BACKLOG_BYTES_MAX
from zray.net.poller import READABLE, WRITABLE, new_poller
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import frames, messages, peer_messages
from zray.protocol.ids import node_id, process_id
from zray.protocol.relay import Reassembly, seal

HERE, B, C = node_id(b"here"), node_id(b"bbbb"), node_id(b"cccc")
ME, YOU = process_id(HERE, b"-me-"), process_id(HERE, b"-you")
AT_B, AT_C = process_id(B, b"-one"), process_id(C, b"-one")


class Stub:
    """Attributes as given."""

    def __init__(self, **given: Any) -> None:
        self.__dict__.update(given)


class World:
    """A node with two processes, and what stands for its links, streams and poller."""

    def __init__(self) -> None:
        self.sent: list[tuple[bytes, bytes, list[bytes]]] = []
        self.delivered: list[tuple[bytes, list[bytes]]] = []
        self.refused: list[bytes] = []
        self.queued = {B: 0, C: 0}
        self.listening: dict[int, int] = {}
        self.backlog_bytes = 0
        self.ended: list[bytes] = []
        self.processes = {
            identity: Stub(
                identity=identity,
                details={"endpoint": identity.hex()},
                calls=Stub(fileno=lambda number=number: number, outbound_bytes=0),
            )
            for number, identity in enumerate((ME, YOU))
        }
        links: Any = Stub(queued=lambda link: (0, self.queued[link]))
        loop: Any = Stub(modify=self.listening.__setitem__)
        self.members: Any = Members(links, loop)
        self.members.update({node: Stub(link=node) for node in (B, C)})
        self.members.send_header = self._send
        deliveries: Any = Stub(
            send=self._deliver, backlog_bytes=lambda _process: self.backlog_bytes
        )
        processes: Any = Stub(by_id=self.processes)
        self.relays = Relays(
            HERE,
            self.members,
            deliveries,
            processes=processes,
            loop=loop,
            refuse=lambda process, _error: self.refused.append(process.process_id),
            end=self.ended.append,
        )

    def _send(self, node: bytes, header: bytes, sealed: tuple[bytes, ...]) -> bool:
        self.sent.append((node, header, list(sealed)))
        return True

    def _deliver(self, process: bytes, endpoint: str, sealed: list[bytes]) -> bool:
        assert endpoint == process.hex()
        self.delivered.append((process, list(sealed)))
        return True

    def forward(self, source: bytes, *sealed: bytes) -> None:
        process: Any = self.processes[source]
        calls = [frames.pack(messages.FORWARD, each) for each in sealed]
        assert list(self.relays.filter_forwards(process, calls)) == []

    def arrived(self, node: bytes) -> list[bytes]:
        """Return what was sent to a node, each RELAY as its header says."""
        found: list[bytes] = []
        for to, header, sealed in self.sent:
            assert frames.unpack(header)[1:3] == [peer_messages.RELAY, len(sealed)]
            if to == node:
                found += sealed
        return found


@pytest.fixture
def world() -> World:
    return World()


def say(source: bytes, to: bytes, *said: bytes) -> list[bytes]:
    return [envelope for each in said for envelope in seal(to, source, [each])]


def test_one_message_is_one_relay_with_the_header_that_receivers_know_by_its_bytes(world):
    (envelope,) = say(ME, AT_B, b"hello")
    world.forward(ME, envelope)
    assert world.sent == [(B, RELAY_ONE, [envelope])]


def test_many_messages_go_to_each_node_together_and_in_order(world):
    to_b, to_c = say(ME, AT_B, *(b"%d" % n for n in range(600))), say(ME, AT_C, b"x", b"y")
    world.forward(ME, to_c[0], *to_b, to_c[1])
    assert world.arrived(B) == to_b
    assert world.arrived(C) == to_c
    assert len(world.sent) == 4, "as few messages as their bounds allow"


def test_a_relay_is_not_longer_than_a_link_bears(world):
    sealed = seal(AT_B, ME, [b"x" * (200 << 20)])
    world.forward(ME, *sealed)
    assert world.arrived(B) == sealed
    assert max(sum(map(len, each)) for _to, _header, each in world.sent) < 4 << 20


def test_what_a_process_says_in_anothers_name_or_to_its_own_node_is_refused(world):
    good = say(ME, AT_B, b"good")
    world.forward(ME, *say(YOU, AT_B, b"liar"), *say(ME, YOU, b"near"), b"short", *good)
    assert world.refused == [ME, ME, ME]
    assert world.arrived(B) == good
    assert world.arrived(HERE) == []


def test_a_call_of_another_kind_has_its_turn_between_what_was_said_before_and_after_it(world):
    one, two = say(ME, AT_B, b"before", b"after")
    hold = frames.pack(messages.ADD_REF, [], False)
    calls = [frames.pack(messages.FORWARD, one), hold, b"", frames.pack(messages.FORWARD, two)]
    others = world.relays.filter_forwards(world.processes[ME], calls)
    assert next(others) == hold
    assert world.arrived(B) == [one]
    assert list(others) == [b""]
    assert world.arrived(B) == [one, two]


def behind(*said: tuple[bytes, bytes, bool]) -> list[bytes]:
    """Return what the node says of its processes: to whom, of whom, whether they are behind."""
    return [
        envelope
        for to, of, is_behind in said
        for envelope in seal(to, HERE, [frames.pack(messages.FLOW_CONTROL, of, not is_behind)])
    ]


def call(size: int = 1) -> bytes:
    return frames.pack(messages.CALL, [b"x" * size], 0)


def test_who_calls_a_process_that_does_not_read_is_told_once_and_again_when_it_does(world):
    world.backlog_bytes = HIGH_WATER_BYTES
    world.relays.deliver(B, say(AT_B, ME, call()))
    assert world.sent == []
    world.backlog_bytes += 1
    world.relays.deliver(B, say(AT_B, ME, call(70_000), call()))
    world.relays.deliver(C, say(AT_C, ME, frames.pack(messages.CONSUMED, 1, 2)))
    assert world.arrived(B) == behind((AT_B, ME, True))
    assert world.arrived(C) == [], "it has called nothing"
    world.relays.backpressure.tick()
    assert len(world.sent) == 1
    world.backlog_bytes = 0
    world.relays.backpressure.tick()
    assert world.arrived(B) == behind((AT_B, ME, True), (AT_B, ME, False))
    assert (world.arrived(C), world.relays.backpressure.behind, world.ended) == ([], {}, [])


def test_a_process_is_ended_where_somebody_sends_on_against_its_word(world, monkeypatch):
    monkeypatch.setattr(backpressure, "_NODE_BYTES_MAX", 1500)
    world.backlog_bytes = HIGH_WATER_BYTES + 1
    for node, source in ((B, AT_B), (C, AT_C)):
        world.relays.deliver(node, say(source, ME, call(800)))
    assert world.ended == [], "each has its own share"
    world.relays.deliver(B, say(AT_B, ME, call(800)))
    assert world.ended == [ME]


def test_what_comes_goes_to_the_processes_in_order_and_past_the_dead(world):
    one, two = say(AT_B, ME, b"1", b"2"), say(AT_B, YOU, b"3")
    dead = say(AT_B, process_id(HERE, b"dead"), b"4")
    world.relays.deliver(B, [one[0], *two, *dead, one[1]])
    assert sorted(world.delivered) == sorted([(ME, one), (YOU, two)])


def test_a_node_speaks_for_its_own_processes_alone(world):
    with pytest.raises(RemoteProtocolError, match="is not its sender"):
        world.relays.deliver(C, say(AT_B, ME, b"liar"))
    assert world.delivered == []


def test_what_the_node_itself_says_comes_from_it(world):
    assert world.relays.send(AT_B, [b"header", b"payload"])
    (envelope,) = world.arrived(B)
    assert Reassembly().add(envelope) == (HERE, b"header", [b"payload"])


def test_who_sends_more_than_a_link_takes_is_not_read_until_it_has(world):
    large = seal(AT_B, ME, [b"x" * 100_000])
    world.queued[B] = LINK_BACKLOG_BYTES_MAX // 4
    world.forward(ME, *large)
    assert world.listening == {}, "there is room yet"
    world.queued[B] = LINK_BACKLOG_BYTES_MAX * 3 // 4
    world.forward(ME, *large)
    world.forward(YOU, *say(YOU, AT_C, b"x" * 100_000))
    assert world.listening == {0: 0}, "the sender alone, and only of that node"
    world.relays.resume()
    assert world.listening == {0: 0}
    world.queued[B] = 0
    world.processes[ME].rpc_stream.outbound_bytes = 1
    world.relays.resume()
    assert world.listening == {0: READABLE | WRITABLE}
    assert world.relays.paused == []


def test_whoever_waits_is_read_again_when_the_node_is_gone_and_forgotten_when_it_dies(world):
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
    """A node whose wakes are counted in which it only carries."""

    def __init__(self) -> None:
        self.carried = 0
        self.its: Any = Node.__new__(Node)
        self.its.loop = Loop(new_poller(), WakeupFd(), 0.0)
        self.its.loop.relay_descriptors = {1, 2}
        cluster: Any = Stub(has_more=True, carry=self._carry)
        self.its.cluster = cluster

    def _carry(self) -> None:
        self.carried += 1

    def wakes(self, *descriptors: int) -> bool:
        found: bool = self.its._try_relay_only([(each, READABLE) for each in descriptors])
        return found


def test_a_wake_in_which_nothing_changes_is_over_when_all_is_carried():
    node = Carrying()
    assert node.wakes(1, 2)
    assert node.carried == 1


def test_a_wake_with_anything_else_is_left_to_the_whole_loop():
    node = Carrying()
    node.its.loop.callbacks = {1: pytest.fail}
    assert not node.wakes(1, 3), "a descriptor that nobody said carries"
    assert not node.wakes(), "the time is over"
    assert node.carried == 0


def test_a_stream_that_brings_a_call_of_its_own_ends_the_short_wake_before_links_are_read():
    node = Carrying()
    node.its.loop.callbacks = {1: lambda: setattr(node.its.loop, "is_dirty", True)}
    assert not node.wakes(1, 2)
    assert node.carried == 0, "streams before links"


def test_a_message_of_a_node_for_a_node_ends_the_short_wake():
    node = Carrying()
    node.its.cluster.relay_only = lambda: setattr(node.its.loop, "is_dirty", True)
    assert not node.wakes(2)
    node.its.cluster.relay_only = lambda: None
    assert node.wakes(2), "only that one wake"


def test_the_last_words_of_a_process_to_other_nodes_go_on_and_the_rest_is_obeyed_in_order(world):
    sealed = say(ME, AT_B, b"result")
    hold = frames.pack(messages.ADD_REF, [], False)
    words = [hold, frames.pack(messages.FORWARD, *sealed)]
    process = world.processes[ME]
    process.__dict__.update(role="worker", acquainted=set(), lifeline=MagicMock(), is_done=False)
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
