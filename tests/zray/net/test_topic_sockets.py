"""Tests the sockets of bridges with peers that are slow, stalled or gone."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from tests.waiting import wait_until
from zray.net import topic_senders, topic_sockets
from zray.net.topic_senders import PubSender
from zray.net.topic_sockets import PUB, PULL, BoundSocket, ConnectedSocket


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


@pytest.mark.parametrize("is_tcp", [False, True])
@pytest.mark.parametrize("nbytes", [10_000, 30_000, 1 << 20])
@pytest.mark.parametrize("reads_every", [0, 10])
def test_a_slow_subscriber_costs_the_other_nothing_and_its_losses_are_counted(
    context: Any, path: str, monkeypatch: Any, is_tcp: bool, nbytes: int, reads_every: int
) -> None:
    monkeypatch.setitem(topic_sockets.UNREAD_MESSAGES_MAX, PUB, 300)
    monkeypatch.setattr(topic_senders, "_PUB_BYTES_MAX", 6 << 20)
    bound = BoundSocket(PUB, "tcp://127.0.0.1:0" if is_tcp else path, None, lambda _member: True)
    losses: list[int] = []
    sender = PubSender(bound, lambda count, _reason: losses.append(count))
    reader, slow = context.socket(zmq.SUB), context.socket(zmq.SUB)
    for each in (reader, slow):
        each.subscribe(b"")
        each.connect(bound.address)
    wait_until(lambda: (sender.flush(), len(bound.connections) == 2)[1])
    count, got = max(60, 25_000_000 // nbytes), 0
    for number in range(count):
        frames = [b"%d" % number, bytes(nbytes)]
        sender.send(frames)
        assert reader.recv_multipart() == frames
        if reads_every and number % reads_every == 0 and slow.poll(0):
            got += bool(slow.recv_multipart())
        sender.flush()
        assert not sender._unsent.exceeds(13 << 20)
    while slow.poll(100):
        got += bool(slow.recv_multipart())
        sender.flush()
    sender.close()
    for each in (reader, slow):
        each.close(0)
    assert got < count <= got + sum(losses)


@pytest.mark.parametrize("binds", [False, True])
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


@pytest.mark.parametrize("is_tcp", [False, True])
def test_a_peer_that_does_not_pause_keeps_its_queue_for_the_next_pull_socket(
    path: str, monkeypatch: pytest.MonkeyPatch, is_tcp: bool
) -> None:
    monkeypatch.setattr(topic_sockets, "_DRAIN_MESSAGES_MAX", 100)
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
