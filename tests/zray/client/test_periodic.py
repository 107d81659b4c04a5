"""What is due, for whoever drives a session: a turn sends, reads for its time, and sets no alarm.

What    Duties on a client of the test's.
Never   opens a socket, or waits.
"""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from zray.client import periodic as duties_module
from zray.client.leader_follower import Turns
from zray.client.periodic import Duties
from zray.interrupts.locks import OwnLock
from zray.session.session import Session


class Client(SimpleNamespace):
    """Messages that have arrived, and what was sent."""

    def __init__(self) -> None:
        super().__init__(
            session=Session(b"a-client", b"the-node", lambda _what, _reason: b"\x02"),
            inbox=SimpleNamespace(is_short=False, look=self._look),
            io_lock=OwnLock(),
            turns=Turns(),
            wake=SimpleNamespace(set=lambda: self.woken.append(None)),
            run_duties=bool,
        )
        self.arrived: list[str] = []
        self.inbox.arrived = self.arrived
        self.gathered: list[str] = []
        self.unsent = (self.gathered,)
        self.sent: list[str] = []
        self.woken: list[None] = []

    def flush(self) -> None:
        self.sent += self.gathered
        self.gathered.clear()

    def _look(self) -> bool:
        return bool(self.arrived)

    def _obey(self) -> None:
        del self.arrived[0]


@pytest.fixture
def client() -> Any:
    return Client()


def test_a_turn_sends_what_has_gathered_and_needs_no_second_one(client):
    duties = Duties(client)
    client.gathered.append("a call")
    duties.arm()
    assert client.woken == [None]
    assert duties.left_ms() is not None, "whoever has no turns waits for company"
    duties.end_turn()
    assert client.sent == ["a call"]
    assert duties.left_ms() is None


def test_what_is_added_while_a_turn_sends_wakes_for_another_one(client):
    duties = Duties(client)
    duties.arm()
    client.flush = duties.arm  # Another thread submits, and says so, in that moment.
    client.gathered.append("a call")
    duties.end_turn()
    assert client.woken == [None, None]


def test_a_turn_that_is_over_leaves_messages(client):
    duties = Duties(client)
    client.arrived += ["one", "two", "three"]
    assert duties.read_until(-math.inf) == 1
    assert client.arrived == ["two", "three"]
    assert duties.read_until(math.inf) == 2
    assert client.arrived == []


def test_nothing_is_read_where_another_thread_reads(client):
    client.io_lock = SimpleNamespace(acquire=lambda _blocking: False)
    client.arrived.append("one")
    assert Duties(client).read_until(math.inf) == 0
    assert client.arrived == ["one"]


def test_others_who_send_do_not_send_what_a_long_task_holds_up(client):
    """A node that takes back what waits behind it is answered at that very moment."""
    client.on_held_up, client.on_look = lambda: client.gathered.append("results"), None
    duties = Duties(client)
    duties.arm_late()
    duties.last_flush = math.inf  # Somebody sends all the time.
    for _ in range(2):
        duties.duties()
    assert client.sent == ["results"]
    assert not duties.armed


def test_who_asks_between_two_looks_is_looked_after_twice(client):
    """The first look may come while it still adds to what is to be sent."""
    looks = []
    client.on_held_up, client.on_look = lambda: looks.append(duties.armed), None
    duties = Duties(client)
    duties.arm_late()
    duties.duties()
    duties.arm_late()
    for _ in range(3):
        duties.duties()
    assert looks == [1, 1, 0]


def test_what_gathers_behind_a_flush_is_sent_though_looks_come_early(client, monkeypatch):
    """What arrives makes us look again before the time to gather is over."""
    now = [100.0]
    monkeypatch.setattr(duties_module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    client.on_held_up = client.on_look = None
    duties = Duties(client)
    duties.last_flush = now[0]
    client.gathered.append("a task")
    duties.arm()
    for _ in range(3):
        duties.duties()
    assert (client.sent, bool(duties.armed)) == ([], True)
    now[0] += 1.0
    duties.duties()
    assert client.sent == ["a task"]


def test_who_goes_on_submitting_as_a_long_flush_ends_is_no_new_stream(client, monkeypatch):
    """It would send one task alone, and gather the next ones for a shorter time."""
    now = [100.0]
    monkeypatch.setattr(duties_module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    duties = Duties(client)
    duties.last_flush, duties.quiet_since = now[0] - 1.0, now[0]
    assert not duties.was_quiet()
    now[0] += 1.0
    assert duties.was_quiet()
