"""Tests the transport between voters: fragmentation, heartbeat priority and reconnects."""

from collections import deque
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.wire import plain_peer
from zray.brokers.gcs_client.frames import FRAGMENT_BYTES
from zray.brokers.gcs_client.proxy import GcsProxy
from zray.brokers.gcs_client.raft_transport import RaftTransport, voter_name
from zray.net.peer_dealers import LinkEvent, LinkState
from zray.net.peer_router import Sender
from zray.protocol import peer_messages
from zray.protocol.roles import Role

HERE, THERE = "tcp://10.0.0.1:1", "tcp://10.0.0.2:1"
NODE = b"abcd" + bytes(4)


class Links:
    """A fake of zray/net/peer_dealers.py that queues sent messages for the test."""

    descriptor = 0

    def __init__(self) -> None:
        self.up: dict[bytes, bool] = {}
        self.sent: deque[tuple[int, int, int, bytes]] = deque()
        self.replies: list[Any] = []
        self.told: list[LinkEvent] = []

    def knows(self, link: bytes) -> bool:
        return link in self.up

    def is_connected(self, link: bytes) -> bool:
        return self.up.get(link, False)

    def connect(self, link: bytes, _address: str, _keys: Any) -> None:
        self.up[link] = False

    def drop(self, link: bytes) -> None:
        del self.up[link]

    def queued(self, _link: bytes) -> tuple[int, int]:
        return len(self.sent), sum(len(each[-1]) for each in self.sent)

    def send(self, _link: bytes, header: bytes, payloads: tuple[bytes, ...]) -> bool:
        kind, _address, offset, nbytes = plain_peer(header)
        self.sent.append((kind, offset, nbytes, payloads[0]))
        return True

    def events(self) -> list[LinkEvent]:
        told, self.told = self.told, []
        return told


@pytest.fixture
def world() -> SimpleNamespace:
    links, brought = Links(), []
    loop: Any = SimpleNamespace(now=1.0, watch=lambda *_: None)
    ways: Any = links
    voters = RaftTransport(
        HERE,
        ways,
        loop,
        expected_at=lambda _address: (),
        deliver=lambda *said: brought.append(said),
    )
    return SimpleNamespace(links=links, voters=voters, brought=brought, loop=loop)


def test_heartbeats_overtake_the_fragments_of_a_large_frame_and_both_arrive(
    world: SimpleNamespace,
) -> None:
    links, voters = world.links, world.voters
    links.up[THERE.encode()] = True
    large = bytes(range(256)) * (3 * FRAGMENT_BYTES // 256) + b"end"
    voters.send(THERE, large)
    voters.send(THERE, b"beat")
    sender = Sender(voter_name(NODE), Role.NODE, b"", "10.0.0.2", b"stream")
    while links.sent:
        kind, offset, nbytes, piece = links.sent.popleft()
        assert kind == peer_messages.GcsRaft
        voters.on_fragment(sender, THERE, offset, nbytes, piece)
        voters.serve()
    assert world.brought == [(NODE, b"voter", b"beat"), (NODE, b"voter", large)]


def test_messages_to_another_voter_take_the_fast_path_of_the_event_loop() -> None:
    links, said = Links(), deque[list[bytes]]()
    links.up[THERE.encode()] = True
    loop: Any = Mock(now=1.0, is_dirty=False)
    peer = SimpleNamespace(
        descriptor=0,
        receive=lambda: said.popleft() if said else None,
        has_message=lambda: bool(said),
        take_activity=lambda: (False, False),
    )
    local, connection = Mock(loop=loop), Mock()
    connection.leader_tracker.own = HERE
    relay = GcsProxy(local, Mock(), connection, Mock(starts=1), peer, None, links, Mock())
    said.append([b"voter", THERE.encode(), b"an entry"])
    relay._on_readable()
    assert [each[-1] for each in links.sent] == [b"an entry"]
    assert not loop.is_dirty
    said.extend([[b"an answer to this node's own session"]] * 3000)
    # One loop iteration may call this several times before it handles any message.
    for _ in range(3):
        relay._on_readable()
    assert loop.is_dirty
    assert len(said) == 2000, "the transport yields to the rest of the event loop"


@pytest.mark.reaches("brokers.gcs_client.raft_transport._UNCONNECTED_FRAMES_MAX")
def test_the_queue_for_an_unreachable_voter_is_small(world: SimpleNamespace) -> None:
    for _ in range(100):
        world.voters.send(THERE, b"beat")
    world.voters.send(THERE, bytes(2 * FRAGMENT_BYTES))
    assert 0 < len(world.links.sent) < 20


def test_the_gcs_process_is_notified_when_the_link_to_a_voter_breaks(
    world: SimpleNamespace,
) -> None:
    world.links.told = [LinkEvent(THERE.encode(), LinkState.DISCONNECTED)]
    world.voters._on_readable()
    world.voters.serve()
    assert world.brought == [(THERE.encode(), b"voter", b"")]


@pytest.mark.reaches("brokers.gcs_client.raft_transport._FRAMES_MAX", 2)
@pytest.mark.reaches("brokers.gcs_client.raft_transport._BYTES_MAX", 10)
def test_frames_are_dropped_only_while_the_queue_of_a_voter_is_full(world: SimpleNamespace) -> None:
    world.links.up[THERE.encode()] = True
    for frames in ([b"a", b"b", b"dropped"], [bytes(10), b"dropped"]):
        for frame in frames:
            world.voters.send(THERE, frame)
        assert [each[-1] for each in world.links.sent] == frames[:-1]
        world.links.sent.clear()


@pytest.mark.reaches("brokers.gcs_client.raft_transport._LARGE_BYTES_MAX", 1)
def test_a_large_frame_is_dropped_whole_while_another_waits(world: SimpleNamespace) -> None:
    world.links.up[THERE.encode()] = True
    for fill in (b"a", b"b"):
        world.voters.send(THERE, fill * 3 * FRAGMENT_BYTES)
    sent = b""
    while world.links.sent:
        sent += world.links.sent.popleft()[-1][:1]
        world.voters.serve()
    assert sent == b"aaa"
