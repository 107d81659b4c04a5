"""The flush timer, and the steps of an event loop that drives a session."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from tests.offline import OfflineClient
from zray.client import periodic, timers


class Client(OfflineClient):
    """Keeps the messages that have arrived, and those that were sent, in lists."""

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


def test_a_turn_sends_what_has_gathered_and_needs_no_second_one(client):
    client.gathered.append("a call")
    client.timers.arm()
    assert client.woken == [None]
    assert client.timers.sleep_ms() is not None, "whoever has no turns waits for company"
    client.periodic.end_iteration()
    assert client.sent == ["a call"]
    assert client.timers.sleep_ms() is None


def test_what_is_added_while_a_turn_sends_wakes_for_another_one(client):
    client.timers.arm()
    client.sender.flush = client.timers.arm  # Another thread submits, and says so, in that moment.
    client.gathered.append("a call")
    client.periodic.end_iteration()
    assert client.woken == [None, None]


def test_a_turn_that_is_over_leaves_messages(client):
    client.arrived += ["one", "two", "three"]
    assert client.receiver.read_once(-math.inf) == 1
    assert client.arrived == ["two", "three"]
    assert client.receiver.read_once(math.inf) == 2
    assert client.arrived == []


def test_nothing_is_read_where_another_thread_reads(client):
    client.connection.read_lock = SimpleNamespace(acquire=lambda _blocking: False)
    client.arrived.append("one")
    assert client.receiver.read_once(math.inf) == 0
    assert client.arrived == ["one"]


def test_others_who_send_do_not_send_what_a_long_task_holds_up(client):
    """A node that takes back what waits behind it is answered at that very moment."""
    client.hooks.on_results_delayed = lambda: client.gathered.append("results")
    client.timers.arm_late()
    client.timers.flush_began = math.inf  # Somebody sends all the time.
    for _ in range(2):
        client.periodic.run()
    assert client.sent == ["results"]
    assert not client.timers.armed


def test_who_asks_between_two_looks_is_looked_after_twice(client):
    """The first look may come while it still adds to what is to be sent."""
    looks = []
    client.hooks.on_results_delayed = lambda: looks.append(client.timers.armed)
    client.timers.arm_late()
    client.periodic.run()
    client.timers.arm_late()
    for _ in range(3):
        client.periodic.run()
    assert looks == [1, 1, 0]


def test_what_gathers_behind_a_flush_is_sent_though_looks_come_early(client, monkeypatch):
    """What arrives makes us look again before the time to gather is over."""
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


def test_who_goes_on_submitting_as_a_long_flush_ends_is_no_new_stream(client, monkeypatch):
    """It would send one task alone, and gather the next ones for a shorter time."""
    now = [100.0]
    for module in (periodic, timers):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    client.timers.flush_began, client.timers.flush_ended = now[0] - 1.0, now[0]
    assert not client.timers.was_quiet()
    now[0] += 1.0
    assert client.timers.was_quiet()
