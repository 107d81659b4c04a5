"""Tests GCS clients that the head relays: routing, flow control and broken links."""

from collections import deque

import pytest

from zray.brokers.gcs import wire
from zray.brokers.gcs.proxied_clients import (
    HEARTBEAT_REPLIES_MAX,
    WINDOW_BYTES,
    WINDOW_FRAMES,
    ClientMessage,
    Disconnected,
    FlowAck,
    Peers,
    RaftFrame,
    Unlinked,
)
from zray.errors import RemoteProtocolError
from zray.protocol.codec import encode, kind_of
from zray.protocol.packing import packb
from zray.protocol.roles import Role

HEAD = b"head" + bytes(4)
NODE = b"node" + bytes(4)
OTHER = b"othr" + bytes(4)


class Link:
    """A fake connection that the test controls."""

    def __init__(self) -> None:
        self.coming: deque[tuple[bytes, list[bytes]]] = deque()
        self.sent: list[tuple[bytes, tuple[bytes, ...]]] = []
        self.cut: list[bytes] = []

    def receive(self) -> tuple[bytes, list[bytes]] | None:
        return self.coming.popleft() if self.coming else None

    def poll_disconnects(self) -> list[bytes]:
        cut, self.cut = self.cut, []
        return cut

    def send(self, peer: bytes, *frames: bytes) -> bool:
        self.sent.append((peer, frames))
        return True

    def can_send(self, peer: bytes) -> bool:
        return True


class World:
    def __init__(self) -> None:
        self.link = Link()
        self.peers = Peers(self.link)

    def says(self, *frames: bytes, by: bytes = HEAD) -> ClientMessage | Disconnected | None:
        self.link.coming.append((by, list(frames)))
        said = self.peers.receive()
        self.peers.check()
        return said


@pytest.fixture
def world() -> World:
    made = World()
    assert made.says(NODE, b"node", b"hello") == ClientMessage(NODE, Role.NODE, NODE, b"hello")
    return made


def test_each_reply_takes_the_route_of_its_request(world: World) -> None:
    assert world.says(b"own") == ClientMessage(HEAD, Role.NODE, b"", b"own")
    assert world.says(OTHER, b"client", b"x") == ClientMessage(OTHER, Role.CLIENT, OTHER, b"x")
    said = ClientMessage(OTHER, Role.NODE, OTHER, b"x", is_authority=True)
    assert world.says(OTHER, b"authority", b"x") == said
    for peer in (HEAD, NODE, OTHER):
        assert world.peers.send(peer, b"answer")
    assert world.link.sent == [
        (HEAD, (b"answer",)),
        (HEAD, (NODE, b"answer")),
        (HEAD, (OTHER, b"answer")),
    ]


@pytest.mark.reaches("brokers.gcs.proxied_clients.WINDOW_FRAMES")
def test_a_full_window_blocks_only_that_peer_until_it_gets_credit(
    world: World,
) -> None:
    world.says(OTHER, b"node", b"x")
    for _ in range(WINDOW_FRAMES):
        assert world.peers.send(NODE, b"12")
    assert not world.peers.send(NODE, b"12")
    assert world.peers.send(OTHER, b"12")
    assert world.peers.send(HEAD, b"12")
    assert world.says(b"", encode(FlowAck(NODE, 3, 6))) is None
    for _ in range(3):
        assert world.peers.send(NODE, b"12")
    assert not world.peers.send(NODE, b"12")
    world.peers.check()


@pytest.mark.reaches("brokers.gcs.proxied_clients.WINDOW_BYTES")
def test_a_frame_larger_than_the_window_is_sent_and_the_next_frame_waits(world: World) -> None:
    assert world.peers.send(NODE, bytes(WINDOW_BYTES + 1))
    assert not world.peers.send(NODE, b"x")
    world.says(b"", encode(FlowAck(NODE, 1, WINDOW_BYTES + 1)))
    assert world.peers.send(NODE, b"x")


@pytest.mark.reaches("brokers.gcs.proxied_clients.HEARTBEAT_REPLIES_MAX")
def test_a_heartbeat_reply_bypasses_a_full_window(world: World) -> None:
    world.says(NODE, b"node", b"frame")
    renewed = encode(wire.Renewed(bytes(8), bytes(16), 1.5, 1, [], 2.5))
    assert world.peers.send(NODE, bytes(WINDOW_BYTES))
    assert not world.peers.send(NODE, b"not now")
    for _ in range(HEARTBEAT_REPLIES_MAX):
        assert world.peers.send(NODE, renewed)
    world.peers.check()
    for _ in range(WINDOW_FRAMES):
        world.peers.send(NODE, renewed)
    world.peers.check()
    assert not world.peers.send(NODE, renewed), "these replies are bounded too"


@pytest.mark.reaches("brokers.gcs.proxied_clients.PROXY_BYTES_MAX", 100)
def test_the_total_buffer_of_all_peers_on_one_connection_is_bounded(world: World) -> None:
    world.says(OTHER, b"node", b"x")
    assert world.peers.send(NODE, bytes(100))
    assert not world.peers.send(OTHER, b"x")
    assert world.says(b"", encode(Unlinked(NODE, False))) == Disconnected(NODE, is_dead=False)
    assert world.peers.send(OTHER, b"x")
    world.peers.check()


def test_a_broken_link_resets_its_window_and_is_reported_in_order(world: World) -> None:
    assert world.peers.send(NODE, bytes(WINDOW_BYTES))
    world.link.coming.extend(
        [
            (HEAD, [NODE, b"node", b"before"]),
            (HEAD, [b"", encode(Unlinked(NODE, False))]),
            (HEAD, [NODE, b"node", b"after"]),
            (HEAD, [b"", encode(Unlinked(NODE, True))]),
        ]
    )
    told = [world.peers.receive() for _ in range(5)]
    assert told == [
        ClientMessage(NODE, Role.NODE, NODE, b"before"),
        Disconnected(NODE, is_dead=False),
        ClientMessage(NODE, Role.NODE, NODE, b"after"),
        Disconnected(NODE, is_dead=True),
        None,
    ]
    world.says(NODE, b"node", b"again")
    assert world.peers.send(NODE, b"x")


def test_excess_credit_for_frames_of_an_earlier_gcs_is_tolerated(world: World) -> None:
    assert world.peers.send(NODE, b"123")
    world.says(b"", encode(FlowAck(NODE, 50, 5000)))
    world.says(b"", encode(FlowAck(OTHER, 50, 5000)))
    assert world.peers.send(NODE, b"123")


def test_losing_the_head_disconnects_all_relayed_peers_but_kills_only_the_head(
    world: World,
) -> None:
    world.link.cut = [HEAD]
    assert world.peers.poll_disconnects() == [
        Disconnected(HEAD, is_dead=True),
        Disconnected(NODE, is_dead=False),
    ]
    world.peers.check()


def test_any_message_from_the_relay_counts_as_a_sign_of_life(world: World) -> None:
    assert world.peers.take_proxy_activity()
    assert not world.peers.take_proxy_activity()
    world.says(b"own")
    assert world.peers.take_proxy_activity()
    world.says(b"alone", by=OTHER)
    assert not world.peers.take_proxy_activity()


@pytest.mark.parametrize(
    "frames",
    [
        (b"x", b"y"),
        (b"", b""),
        (b"", packb([kind_of(FlowAck), NODE, -1, 0])),
        (b"", packb([kind_of(FlowAck), NODE, 0])),
        (b"", packb([9, NODE, 0, 0])),
        (b"", packb({})),
        (OTHER, b"king", b"x"),
        (b"", b"node", b"x"),
        (NODE, b"node", b"x", b"y"),
    ],
)
def test_a_malformed_frame_is_rejected_and_changes_nothing(
    world: World, frames: tuple[bytes, ...]
) -> None:
    with pytest.raises(RemoteProtocolError):
        world.says(*frames)
    world.peers.check()
    assert world.says(NODE, b"node", b"x") == ClientMessage(NODE, Role.NODE, NODE, b"x")


def test_a_connection_cannot_report_on_peers_that_it_does_not_relay(world: World) -> None:
    with pytest.raises(RemoteProtocolError):
        world.says(b"", encode(Unlinked(NODE, True)), by=OTHER)


@pytest.mark.reaches("brokers.gcs.proxied_clients.PEERS_MAX", 1)
def test_a_peer_beyond_the_limit_is_refused_until_another_has_left(world: World) -> None:
    with pytest.raises(RemoteProtocolError):
        world.says(OTHER, b"node", b"x")
    world.says(b"", encode(Unlinked(NODE, False)))
    assert world.says(OTHER, b"node", b"x") == ClientMessage(OTHER, Role.NODE, OTHER, b"x")


@pytest.mark.reaches("brokers.gcs.proxied_clients.DEFERRED_BYTES_MAX", 10)
def test_a_hung_disk_defers_only_so_many_frames_but_every_disconnect() -> None:
    peers = Peers(Link())
    frame, closed = RaftFrame(NODE, bytes(10)), RaftFrame(NODE, b"")
    for _round in range(2):
        for event in (frame, frame, closed):
            peers.defer(event)
        assert list(iter(peers.receive, None)) == [frame, closed]
