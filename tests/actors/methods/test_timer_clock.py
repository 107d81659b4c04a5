"""Tests the clock of stored timers on machines with different and stepping clocks."""

from types import SimpleNamespace

import pytest

from zray.actors.methods import timer_clock
from zray.actors.methods.timer_clock import TimerClock
from zray.host import boot_clock

EPOCH = 7.0


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    host = SimpleNamespace(wall=10_000.0, uptime=50.0, asleep=0.0)
    clocks = SimpleNamespace(time=lambda: host.wall, monotonic=lambda: host.uptime - host.asleep)
    clocks.CLOCK_BOOTTIME, clocks.clock_gettime = 7, lambda _clock: host.uptime
    monkeypatch.setattr(boot_clock, "time", clocks)
    monkeypatch.setattr(timer_clock, "time", clocks)
    return host


@pytest.mark.parametrize("skew_s", [-300, 0, 300])
def test_a_move_counts_the_age_and_not_the_skew(host: SimpleNamespace, skew_s: int) -> None:
    mark = TimerClock(EPOCH, host.uptime).mark()
    host.wall, host.uptime = host.wall + 20 + skew_s, 900.0
    moved = TimerClock(EPOCH, host.uptime - 20)
    moved.restore(mark)
    assert moved.now() == mark.at + 20


@pytest.mark.parametrize(("wall_s", "counted_s"), [(60, 60), (-300, 0)])
@pytest.mark.parametrize("step_s", [-3600, 3600])
def test_a_revival_counts_the_downtime_and_no_earlier_step(
    host: SimpleNamespace, step_s: int, wall_s: int, counted_s: int
) -> None:
    clock = TimerClock(EPOCH, host.uptime)
    host.wall += step_s
    mark = clock.mark()
    assert mark.at == 10_000
    host.wall, host.uptime = host.wall + wall_s, 3.0
    revived = TimerClock(EPOCH + 1, host.uptime)
    revived.restore(mark)
    assert revived.now() == mark.at + counted_s
