"""Tests the sockets of bridges with peers that are slow, stalled or gone."""

import tempfile
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import zmq

from tests.knobs import shrunk
from tests.waiting import wait_until
from zray.net import topic_senders
from zray.net.topic_senders import PubSender, PushSender
from zray.net.topic_sockets import PUB, PULL, PUSH, BoundSocket, ConnectedSocket


@pytest.fixture
def context() -> Iterator[zmq.Context[Any]]:
    context: zmq.Context[Any] = zmq.Context()
    context.setsockopt(zmq.RCVHWM, 1)
    context.setsockopt(zmq.RCVTIMEO, 30_000)
    yield context
    context.destroy(0)


@pytest.fixture
def path() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        yield f"ipc://{folder}/socket"


class Bridge:
    """A PUB socket with small limits, a subscriber that reads each message, and a slow one."""

    def __init__(self, context: Any, address: str) -> None:
        self.bound = BoundSocket(PUB, address, None, lambda _member: True)
        self.losses: list[int] = []
        self.sender = PubSender(self.bound, lambda count, _reason: self.losses.append(count))
        self.reader, self.slow = context.socket(zmq.SUB), context.socket(zmq.SUB)
        for each in (self.reader, self.slow):
            each.subscribe(b"")
            each.connect(self.bound.address)

    def flush_until(self, condition: Callable[[], bool]) -> None:
        wait_until(lambda: (self.sender.flush(), condition())[1])

    def publish(self, number: int, nbytes: int) -> None:
        frames = [b"%d" % number, bytes(nbytes)]
        self.sender.send(frames)
        assert self.reader.recv_multipart() == frames


@pytest.fixture(params=["ipc", "tcp"])
def bridge(request: Any, context: Any, path: str) -> Iterator[Bridge]:
    small = {"net.topic_sockets.PUB_MESSAGES_MAX": 300, "net.topic_senders._PUB_BYTES_MAX": 6 << 20}
    with shrunk(small):
        bridge = Bridge(context, "tcp://127.0.0.1:0" if request.param == "tcp" else path)
        bridge.flush_until(lambda: len(bridge.bound.connections) == 2)
        yield bridge
        bridge.sender.close()
    for each in (bridge.reader, bridge.slow):
        each.close(0)


@pytest.mark.slow
@pytest.mark.parametrize("nbytes", [10_000, 30_000, 1 << 20])
@pytest.mark.parametrize("reads_every", [0, 10])
def test_a_slow_subscriber_costs_the_other_nothing_and_its_losses_are_counted(
    bridge: Bridge, nbytes: int, reads_every: int
) -> None:
    sender, slow = bridge.sender, bridge.slow
    count, got = max(60, 25_000_000 // nbytes), 0
    for number in range(count):
        bridge.publish(number, nbytes)
        if reads_every and number % reads_every == 0 and slow.poll(0):
            got += bool(slow.recv_multipart())
        assert not sender._unsent.exceeds(11 << 20)
        bridge.flush_until(lambda: not sender.is_full)
    while got + sum(bridge.losses) < count:  # This times out if a loss was not counted.
        got += bool(slow.recv_multipart())
        sender.flush()
    assert sum(bridge.losses)


@pytest.mark.parametrize("release_s", [0.0, 3600.0])
@pytest.mark.reaches("net.topic_senders._PUB_BYTES_MAX")
def test_messages_that_libzmq_frees_late_pause_the_sender_and_cost_no_other_connection(
    bridge: Bridge, monkeypatch: Any, release_s: float
) -> None:
    monkeypatch.setattr(topic_senders, "_RELEASE_S", release_s)
    disconnect, disconnected = bridge.bound.disconnect, []
    monkeypatch.setattr(bridge.bound, "disconnect", disconnected.append)
    for number in range(40):
        bridge.publish(number, 1 << 20)
    assert bridge.sender.is_full
    (connection,) = disconnected
    disconnect(connection)
    bridge.flush_until(lambda: not bridge.sender.is_full)
    bridge.publish(40, 1 << 20)


def test_a_subscriber_that_is_behind_now_ranks_above_one_that_was_often_busy() -> None:
    busy, behind = topic_senders._Reader(0), topic_senders._Reader(0)
    for sent in range(100_000):
        busy.observe(sent if sent % 5 else None, 1 << 20, sent, 0.0)
    for sent in range(256):
        behind.observe(sent, 1 << 20, sent, 0.0)
    assert behind.blocked_share > busy.blocked_share > 0.5


@pytest.mark.parametrize("binds", [False, True])
@pytest.mark.reaches("net.topic_sockets.STEP_MESSAGES_MAX", 1)
def test_a_paused_pull_socket_gets_all_messages_of_a_local_peer_that_has_exited(
    path: str, binds: bool
) -> None:
    pull = (
        BoundSocket(PULL, path, None, lambda _member: True)
        if binds
        else ConnectedSocket(PULL, path, "", None, False)
    )
    with zmq.Context() as context, context.socket(zmq.PUSH) as push:
        push.linger = push.sndtimeo = 30_000
        (push.connect if binds else push.bind)(path)
        for _ in range(400):
            push.send(bytes(100))
    messages, was_cut_off = pull.drain()
    pull.close()
    assert (len(messages), was_cut_off) == (400, False)


@pytest.mark.slow
@pytest.mark.parametrize("is_tcp", [False, True])
@pytest.mark.reaches("net.topic_sockets._DRAIN_MESSAGES_MAX", 100)
def test_a_peer_that_does_not_pause_keeps_its_queue_for_the_next_pull_socket(
    path: str, is_tcp: bool
) -> None:
    pull = BoundSocket(PULL, "tcp://127.0.0.1:0" if is_tcp else path, None, lambda _member: True)
    with zmq.Context() as context, context.socket(zmq.PUSH) as push:
        push.linger = push.sndhwm = 0
        push.connect(pull.address)
        for _ in range(10_000):
            push.send(bytes(4000))
        assert pull.socket.poll(30_000)
        messages, was_cut_off = pull.drain()
        pull.close()
        successor = BoundSocket(PULL, pull.address, None, lambda _member: True)
        try:
            # The peer loses the batch of 8 KiB that it was writing.
            wait_until(lambda: messages.extend(successor.receive(9999)) or len(messages) >= 9996)
        finally:
            successor.close()
    assert was_cut_off


@pytest.mark.reaches("net.topic_sockets._DRAIN_BYTES_MAX", 150)
def test_a_drain_reports_that_it_has_cut_its_peers_off(context: Any, path: str) -> None:
    pull = BoundSocket(PULL, path, None, lambda _member: True)
    with context.socket(zmq.PUSH) as push:
        push.connect(path)
        push.send(bytes(200))
        assert pull.socket.poll(30_000)
        assert pull.drain() == ([[bytes(200)]], True)
    pull.close()


@pytest.mark.reaches("net.topic_sockets.PUB_MESSAGES_MAX")
def test_messages_beyond_a_subscribers_high_water_mark_are_counted(bridge: Bridge) -> None:
    number = 0
    while not bridge.losses:
        bridge.publish(number, 15_000)
        number += 1
    assert number > 300
    assert bridge.losses[0] >= 1, "the count is an upper bound"


@pytest.mark.reaches("net.topic_senders._ABSENCE_S", 0.0)
def test_a_subscriber_that_stays_away_stops_counting_as_a_loss(bridge: Bridge) -> None:
    while not bridge.losses:
        bridge.publish(0, 1 << 20)
    bridge.sender.tick()
    bridge.losses.clear()
    bridge.publish(1, 1)
    assert not bridge.losses


@pytest.mark.reaches("net.topic_sockets._PREFIX_BYTES_MAX")
def test_a_subscriber_with_an_oversized_prefix_is_disconnected(bridge: Bridge) -> None:
    bridge.slow.subscribe(bytes(1025))
    bridge.flush_until(lambda: bridge.bound._port.refused["prefix too long"] > 0)
    bridge.publish(0, 1)


def assert_push_waits_and_loses_nothing(context: Any, path: str, nbytes: int) -> None:
    losses: list[int] = []
    bound = BoundSocket(PUSH, path, None, lambda _member: True)
    sender = PushSender(bound, lambda count, _reason: losses.append(count))
    with context.socket(zmq.PULL) as pull:
        pull.connect(path)
        assert bound.socket.poll(30_000, zmq.POLLOUT)
        sent = 0
        while not sender.is_full:
            sender.send([b"%d" % sent, bytes(nbytes)])
            sent += 1
        for number in range(sent):
            wait_until(lambda: (sender.flush(), pull.poll(10))[1])
            assert int(pull.recv_multipart()[0]) == number
        sender.close()
    assert not losses


@pytest.mark.reaches("net.topic_sockets.PUSH_MESSAGES_MAX", 2)
def test_a_push_socket_waits_at_its_high_water_mark(context: Any, path: str) -> None:
    assert_push_waits_and_loses_nothing(context, path, 10_000)


@pytest.mark.reaches("net.topic_senders._PUSH_BYTES_MAX", 1)
@pytest.mark.usefixtures("thread_that_frees")
def test_a_push_socket_waits_at_its_limit_in_bytes(context: Any, path: str) -> None:
    assert_push_waits_and_loses_nothing(context, path, 1 << 20)
