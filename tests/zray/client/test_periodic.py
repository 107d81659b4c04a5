"""Tests the flush timer, and the steps by which an event loop drives a session."""

import math
from types import SimpleNamespace
from typing import Any

import pytest

from tests.offline import OfflineClient
from zray.client import periodic, timers


class Client(OfflineClient):
    """A client that keeps received and sent messages in lists."""

    def __init__(self) -> None:
        super().__init__()
        self.arrived: list[str] = []
        self.gathered: list[str] = []
        self.sent: list[str] = []
        self.woken = self.connection.woken
        self.connection.transport.arrived = self.arrived
        self.connection.transport.poll = lambda: bool(self.arrived)
        self.receiver._handle_next = lambda: self.arrived.pop(0)
        self.sender.unsent, self.sender.flush = (self.gathered,), self._flush

    def _flush(self) -> None:
        self.sent += self.gathered
        self.gathered.clear()


@pytest.fixture
def client() -> Any:
    return Client()


def test_one_iteration_flushes_the_pending_messages(client):
    client.gathered.append("a call")
    client.timers.arm()
    assert client.woken == [None]
    assert client.timers.sleep_ms() is not None, (
        "a client without an event loop waits for the flush delay"
    )
    client.periodic.end_iteration()
    assert client.sent == ["a call"]
    assert client.timers.sleep_ms() is None


def test_a_message_added_during_a_flush_wakes_the_loop_again(client):
    client.timers.arm()
    # Another thread submits and arms the timer during the flush.
    client.sender.flush = client.timers.arm
    client.gathered.append("a call")
    client.periodic.end_iteration()
    assert client.woken == [None, None]


def test_reading_stops_at_the_deadline(client):
    client.arrived += ["one", "two", "three"]
    assert client.receiver.read_once(-math.inf) == 1
    assert client.arrived == ["two", "three"]
    assert client.receiver.read_once(math.inf) == 2
    assert client.arrived == []


def test_nothing_is_read_while_another_thread_reads(client):
    client.connection.read_lock = SimpleNamespace(acquire=lambda _blocking: False)
    client.arrived.append("one")
    assert client.receiver.read_once(math.inf) == 0
    assert client.arrived == ["one"]


def test_delayed_results_are_sent_even_while_other_threads_flush_constantly(client):
    """Those flushes, such as replies to the node's work stealing, do not include the results."""
    client.hooks.worker = SimpleNamespace(
        on_results_delayed=lambda: client.gathered.append("results"),
        on_tick=bool,
        before_flush=bool,
    )
    client.timers.arm_late()
    client.timers.flush_began = math.inf  # Another thread flushes constantly.
    for _ in range(2):
        client.periodic.run()
    assert client.sent == ["results"]
    assert not client.timers.armed


def test_arming_between_two_ticks_gives_two_more_ticks(client):
    """The first tick may come while the caller is still adding messages."""
    looks = []
    client.hooks.worker = SimpleNamespace(
        on_results_delayed=lambda: looks.append(client.timers.armed),
        on_tick=bool,
        before_flush=bool,
    )
    client.timers.arm_late()
    client.periodic.run()
    client.timers.arm_late()
    for _ in range(3):
        client.periodic.run()
    assert looks == [1, 1, 0]


def test_messages_queued_after_a_flush_are_sent_despite_early_ticks(client, monkeypatch):
    """Incoming messages trigger ticks before the flush delay has passed."""
    now = [100.0]
    for module in (periodic, timers):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    client.timers.flush_began = now[0]
    client.gathered.append("a task")
    client.timers.arm()
    for _ in range(3):
        client.periodic.run()
    assert (client.sent, bool(client.timers.armed)) == ([], True)
    now[0] += 1.0
    client.periodic.run()
    assert client.sent == ["a task"]


def test_a_call_that_relies_on_the_running_timer_is_sent_after_another_flush(client, monkeypatch):
    """Regression: the timer stopped, and the call stayed unsent until the program's next get()."""
    now = [100.0]
    for module in (periodic, timers):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    client.timers.arm()
    client.timers.flush_began = now[0]
    client.periodic.run()
    now[0] += 1e-6
    client.timers.flush_began = now[0]  # The program flushes one call itself.
    monkeypatch.setattr(type(client.session), "has_unsent", client.gathered)
    client.gathered.append("the next call")
    client.sender.submitted()
    client.periodic.run()
    now[0] += 1.0
    client.periodic.run()
    assert client.sent == ["the next call"]


def test_a_submission_right_after_a_long_flush_continues_the_stream(client, monkeypatch):
    """Otherwise the client would send one task alone and reset its flush delay."""
    now = [100.0]
    for module in (periodic, timers):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    client.timers.flush_began, client.timers.flush_ended = now[0] - 1.0, now[0]
    assert not client.timers.was_quiet()
    now[0] += 1.0
    assert client.timers.was_quiet()
