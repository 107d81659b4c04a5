"""Tests the bounds on connections without a HELLO, and on the log of refusals."""

from unittest.mock import Mock

import pytest

from zray.brokers.processes.handshake import Handshakes
from zray.brokers.processes.registry import Processes

NODE = b"node" + bytes(4)


@pytest.fixture
def handshakes() -> Handshakes:
    parts = {"loop": Mock(now=0.0), "listener": Mock(refused=0), "workers": Mock()}
    return Handshakes(NODE, "", Mock(), processes=Processes(), **parts)


@pytest.mark.reaches("UNNAMED_CONNECTIONS_MAX", 2)
def test_one_silent_connection_too_many_closes_the_oldest(handshakes, monkeypatch):
    monkeypatch.setattr(handshakes, "_read", Mock())
    streams = [Mock(), Mock(), Mock()]
    handshakes.listener.accept.side_effect = [*streams, None]
    handshakes._accept()
    assert [each.close.called for each in streams] == [True, False, False]
    assert handshakes.refused == 1


@pytest.mark.reaches("brokers.processes.handshake._REPORTED_MAX", 2)
@pytest.mark.reaches("brokers.processes.handshake._REASONS_MAX", 2)
def test_refusals_beyond_the_bounds_of_the_log_are_counted(handshakes, caplog):
    for reason in ("a: 1", "a: 2", "a: 3", "b", "c"):
        handshakes._count(1, reason)
    assert caplog.messages == [f"refused 1 connections: {each}" for each in ("a: 1", "a: 2", "b")]
    assert handshakes.refused == 5


@pytest.mark.reaches("brokers.processes.registry._RECENTLY_DEAD_MAX", 1)
def test_a_forgotten_dead_process_stays_unknown():
    processes = Processes()
    for process in (b"old", b"new"):
        processes.join(process, "worker", 1, Mock(), {})
        processes.leave(process)
    assert [processes.died_recently(each) for each in (b"old", b"new")] == [False, True]
    assert not processes.by_id
