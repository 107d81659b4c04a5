"""Adaptive spinning, against a scripted clock, poller and scheduler."""

from types import SimpleNamespace

import pytest

from zray.net import spin

EVENT = [(3, 1)]


class Machine:
    """Runs waits whose event arrives after a given time, and counts the time spent spinning."""

    def __init__(self, monkeypatch):
        self.now, self.event_at, self.spun_s, self.yield_s, self.yields = 100.0, 0.0, 0.0, 1e-6, 0
        monkeypatch.setattr(spin, "_now", lambda: self.now)
        monkeypatch.setattr(spin, "libc", lambda: SimpleNamespace(sched_yield=self.yield_core))
        self.is_overloaded = False
        monkeypatch.setattr(spin, "_is_overloaded", lambda: self.is_overloaded)
        self.poll = spin.spinning(self.bare_poll)

    def yield_core(self):
        self.now += self.yield_s
        self.spun_s += self.yield_s
        self.yields += 1

    def bare_poll(self, timeout_s):
        self.now = max(self.now, min(self.event_at, self.now + timeout_s))
        return EVENT if self.now >= self.event_at else []

    def wait(self, gap_s, count=1):
        """Return the share of the time of these waits that was spent spinning."""
        began, self.spun_s = self.now, 0.0
        for _ in range(count):
            self.event_at = self.now + gap_s
            while not self.poll(0.5):
                pass
        return self.spun_s / (self.now - began)


@pytest.fixture
def machine(monkeypatch):
    return Machine(monkeypatch)


def test_short_waits_spin_and_an_idle_process_stops_after_one_spin(machine):
    assert machine.wait(50e-6, 1000) > 0.99
    machine.wait(60)
    assert machine.spun_s < 2 * spin.SPIN_S
    assert machine.wait(60) == machine.wait(0.002, 1000) == 0
    assert machine.wait(50e-6, 1000) > 0.99


def test_waits_that_are_just_too_long_rarely_spin(machine):
    assert machine.wait(1.5 * spin.SPIN_S, 5000) < 0.02


def test_a_thread_that_computes_on_the_same_core_pauses_the_spinning(machine):
    machine.wait(50e-6, 100)
    machine.yield_s = 0.003
    assert machine.wait(50e-6, 200_000) < 0.01
    machine.yield_s = 1e-6
    machine.wait(50e-6, 21_000)
    assert machine.wait(50e-6, 100) > 0.99


def test_nothing_spins_on_an_overloaded_machine(machine):
    machine.is_overloaded = True
    assert machine.wait(50e-6, 1000) == 0
    machine.is_overloaded = False
    machine.wait(50e-6, 3000)
    assert machine.wait(50e-6, 1000) > 0.99


def test_a_poll_and_a_short_timeout_do_not_spin_beyond_their_time(machine):
    machine.wait(50e-6, 100)
    machine.event_at, machine.yields, began = machine.now + 60, 0, machine.now
    assert machine.poll(0.0) == []
    assert machine.yields == 0
    assert machine.poll(0.01) == []
    assert machine.now - began == pytest.approx(0.01)
