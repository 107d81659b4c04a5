"""Tests that a SUB socket that does not read neither stalls a bridge nor grows its memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from tests.waiting import wait_until
from zray.net import topic_sockets
from zray.net.topic_sockets import BoundSocket


@pytest.fixture
def sockets(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[BoundSocket, Any]]:
    """Yield a bridge and a reader. A second SUB socket never reads."""
    monkeypatch.setattr(topic_sockets, "_UNREAD_MESSAGES_MAX", 100)
    monkeypatch.setattr(topic_sockets, "_LARGE_UNREAD_BYTES_MAX", 4 << 20)
    bridge = BoundSocket("tcp://127.0.0.1:0", None, lambda _member: True, publishes=True)
    context: zmq.Context[Any] = zmq.Context()
    context.setsockopt(zmq.RCVHWM, 1)
    context.setsockopt(zmq.RCVTIMEO, 30_000)
    subscribers = [context.socket(zmq.SUB) for _ in range(2)]
    for each in subscribers:
        each.subscribe(b"")
        each.connect(bridge.address)
        wait_until(lambda: bridge.receive(1))
    yield bridge, subscribers[0]
    context.destroy(0)
    bridge.close()


def test_a_full_subscriber_is_reported_and_the_others_miss_nothing(sockets: Any) -> None:
    bridge, reader = sockets
    problems = []
    for number in range(3000):
        frames = [b"%d" % number, bytes(10_000)]
        problems.append(bridge.send(frames))
        assert reader.recv_multipart() == frames
        bridge.receive(1)  # As the gateway does. libzmq learns here what has been sent.
    assert {*problems} == {"", "a SUB socket is 100 messages behind"}


def test_unread_large_frames_are_limited_by_size(sockets: Any) -> None:
    bridge, reader = sockets
    for _ in range(90):
        if problem := bridge.send([b"key", bytes(1 << 20)]):
            break
        reader.recv_multipart()
    assert "all were disconnected" in problem

    def has_reconnected() -> bool:
        bridge.receive(10)
        bridge.send([b"again", b""])
        return bool(reader.poll(10)) and reader.recv_multipart()[0] == b"again"

    wait_until(has_reconnected, 30)
