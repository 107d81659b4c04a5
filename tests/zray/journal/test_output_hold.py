"""Tests that a worker waits for exactly as long as its node holds the output."""

from types import SimpleNamespace

import pytest

from zray.journal import output_hold
from zray.journal.output_hold import HOLD_S, OutputHold


@pytest.fixture
def clock(monkeypatch):
    def sleep(seconds):
        made.now += seconds
        made.on_sleep()

    made = SimpleNamespace(now=100.0, monotonic=lambda: made.now, sleep=sleep, on_sleep=int)
    monkeypatch.setattr(output_hold, "time", made)
    return made


@pytest.mark.parametrize(
    ("deadline", "waited_s"), [(102.0, 2), (99.0, 0), (101 + HOLD_S, 0)], ids=str
)
def test_a_hold_ends_by_itself_and_one_of_an_earlier_boot_is_ignored(
    tmp_path, clock, deadline, waited_s
):
    OutputHold(str(tmp_path)).set(deadline)
    OutputHold(str(tmp_path)).wait()
    assert clock.now == pytest.approx(100 + waited_s, abs=0.01)


def test_a_release_ends_the_wait(tmp_path, clock):
    hold = OutputHold(str(tmp_path))
    hold.set(102.0)
    clock.on_sleep = hold.clear
    hold.wait()
    assert 100 < clock.now < 100.01
