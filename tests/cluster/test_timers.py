"""`after=`, `every=` and watch(notify=), in plain, journaled and durable actors."""

import os
import signal
import tarfile
import time
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.cluster import timers_writer
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.exceptions import (
    ActorDiedError,
    DeadlineExceededError,
    DeadlockError,
    OptionError,
    TaskCancelledError,
)

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]
TICK_S, NEVER_S = 0.01, 1e8
JOURNALED = [
    {"recovery": "replay"},
    {"recovery": "replay", "checkpoint_every": 3},
    {"recovery": "state"},
    {"recovery": "replay", "isolation": "shared"},
]


def me():
    return zray.get_runtime_context().current_actor


@zray.remote
class Clock:
    def __init__(self):
        self.seen, self.timers = [], {}

    def add(self, value):
        self.seen.append(value)
        return value

    def read(self):
        return self.seen

    def pid(self):
        return os.getpid()

    def block(self, gate):
        wait_until(Path(gate).exists, 60)

    def fail(self):
        self.seen.append("failed")
        raise KeyError

    def set(self, value, target=None, **options):
        self.timers[str(value)] = (target or me()).add.options(**options).remote(value)

    def set_for_new(self, cls, **options):
        me().add.options(**options).remote(cls())

    def cancel(self, value):
        zray.cancel(self.timers[value])
        return self.seen.count(value)

    def result(self, value):
        return zray.get(self.timers[value])

    def chain(self, value):
        me().add.remote(self.timers[value])

    def follow(self, other):
        self.timers["end"] = zray.watch(other)
        zray.watch(other, notify=me().ended, args=("other",))

    def ended(self, end, name):
        return self.add((name, end.reason))


def seen(clock):
    return zray.get(clock.read.remote(), timeout=60)


def crash(clock, options):
    if options.get("isolation") == "shared":
        zray.kill(clock, no_restart=False)
    else:
        os.kill(zray.get(clock.pid.remote()), signal.SIGKILL)


def pass_time(seconds=5 * TICK_S):
    """Wait long enough for a timer that should not exist to fire."""
    other = Clock.options(isolation="shared").remote()
    zray.get(other.add.options(after=seconds).remote(0))


@pytest.mark.quick
def test_a_delayed_call_does_not_hold_up_later_ones_and_takes_a_snapshot():
    clock, array, started_at = Clock.remote(), np.ones(200_000), time.monotonic()
    clock.add.options(after=NEVER_S).remote("never")
    delayed = clock.add.options(after=0.2).remote(array)
    array[:] = 2
    assert zray.get(delayed).sum() == 200_000
    assert time.monotonic() - started_at >= 0.2
    assert zray.get(clock.add.remote(clock.add.options(after=0).remote(zray.put(7)))) == 7
    with pytest.raises(KeyError):
        zray.get(clock.fail.options(after=0).remote())


@zray.remote
def first_of(values):
    return zray.get(values[0])


@pytest.mark.parametrize("options", [{"max_restarts": 1}, *JOURNALED], ids=str)
def test_a_call_that_needs_a_timers_result_does_not_hold_up_that_timer(options):
    clock = Clock.options(**options).remote()
    late, early = (clock.add.options(after=delay).remote(delay) for delay in (0.4, 0.2))
    indirect = first_of.remote([early])
    calls = [clock.add.remote(each) for each in ("a", late, "b", indirect, "c")]
    assert zray.get(calls, timeout=30) == ["a", 0.4, "b", 0.2, "c"]
    order = seen(clock)
    assert order[-4:] == [0.4, "b", 0.2, "c"]
    assert sorted(order[:-4], key=str) == [0.2, 0.4, "a"]
    if "recovery" in options:
        crash(clock, options)
        assert seen(clock) == order


def test_many_calls_wait_for_timers_that_fire_in_another_order():
    clock = Clock.remote()
    timers = (clock.add.options(after=n * 7 % 10 * TICK_S).remote(n) for n in range(300))
    assert zray.get([clock.add.remote(each) for each in timers], timeout=30) == [*range(300)]
    assert sorted(seen(clock)) == sorted([*range(300)] * 2)


@pytest.mark.parametrize("options", JOURNALED[:3], ids=str)
def test_a_journaled_actor_can_queue_a_call_that_needs_its_own_timer(options):
    clock = Clock.options(**options).remote()
    clock.set.remote("later", after=0.3)
    clock.chain.remote("later")
    wait_until(lambda: len(seen(clock)) == 2)
    crash(clock, options)
    assert seen(clock) == ["later", "later"]


def test_timers_fire_in_the_order_of_their_times():
    clock = Clock.remote()
    zray.get([clock.add.options(after=0.1).remote(n) for n in range(2000)])
    assert seen(clock) == [*range(2000)]


def test_a_periodic_call_queues_one_tick_outlives_errors_and_stops_when_cancelled(tmp_path):
    clock = Clock.remote()
    clock.block.remote(tmp_path / "gate")
    ticks = clock.add.options(every=TICK_S).remote("tick")
    pass_time(10 * TICK_S)
    first = clock.read.remote()
    (tmp_path / "gate").touch()
    assert zray.get(first) == ["tick"]
    failing = clock.fail.options(every=TICK_S).remote()
    wait_until(lambda: seen(clock).count("tick") > 3 < seen(clock).count("failed"))
    for timer in (ticks, failing):
        zray.cancel(timer)
        with pytest.raises(TaskCancelledError):
            zray.get(timer)
    before = seen(clock)
    pass_time()
    assert seen(clock) == before


def test_a_timeout_counts_from_the_due_time_and_a_full_mailbox_delays_the_call(tmp_path):
    clock, full = Clock.remote(), Clock.options(max_pending_calls=1).remote()
    assert zray.get([clock.read.remote(), full.read.remote()]) == [[], []]
    full.block.remote(tmp_path / "gate")
    late = full.add.options(after=0).remote("late")
    clock.block.remote(tmp_path / "gate")
    with pytest.raises(DeadlineExceededError):
        zray.get(clock.add.options(after=TICK_S, timeout=TICK_S).remote("expired"))
    (tmp_path / "gate").touch()
    assert zray.get(late) == "late"
    assert seen(clock) == []


@pytest.mark.parametrize("options", [{}, {"isolation": "shared"}, *JOURNALED])
def test_no_timer_or_notification_keeps_an_actor_alive(options):
    clock, other = Clock.options(**options).remote(), Clock.remote()
    zray.get([clock.set.remote("tick", every=TICK_S), clock.follow.remote(other)])
    timer, end = clock.add.options(every=NEVER_S).remote(0), zray.watch(clock)
    wait_until(lambda: seen(clock))  # noqa: F821
    del clock
    assert zray.get(end, timeout=60).reason == "unreferenced"
    with pytest.raises(ActorDiedError):
        zray.get(timer, timeout=60)


def test_the_timers_of_a_shared_actor_end_with_it():
    clock, setter = Clock.remote(), Clock.options(isolation="shared").remote()
    setter.set.remote("tick", clock, every=TICK_S)
    wait_until(lambda: seen(clock))
    zray.kill(setter)
    pass_time()
    before = seen(clock)
    pass_time()
    assert seen(clock) == before


@pytest.mark.parametrize("options", JOURNALED)
def test_the_timers_of_a_journaled_actor_survive_its_crashes(options):
    clock, target = Clock.options(**options).remote(), Clock.options(recovery="replay").remote()
    clock.set.remote("tick", every=TICK_S)
    clock.set.remote("hourly", every=3600, after=0)
    clock.set.remote("cancelled", after=0.5)
    clock.cancel.remote("cancelled")
    for n in range(30):
        clock.set.remote(n, target if n % 2 else None, after=n * 0.02)
    for _ in range(4):
        crash(clock, options)
        count = seen(clock).count("tick")
        wait_until(lambda count=count: seen(clock).count("tick") > count + 1)

    def others():
        return [each for each in seen(clock) + seen(target) if each != "tick"]

    wait_until(lambda: len(others()) >= 31)
    count = zray.get(clock.cancel.remote("tick"))
    crash(clock, options)
    pass_time()
    assert sorted(others(), key=str) == sorted(["hourly", *range(30)], key=str)
    assert seen(clock).count("tick") == count
    assert zray.get([clock.result.remote(str(n)) for n in range(30)]) == [*range(30)]


def crash_once(flag):
    if not flag.exists():
        flag.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "hourly"


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_a_crash_during_a_tick_does_not_bring_the_next_tick_forward(recovery, tmp_path):
    class CrashesWhenLoaded:
        def __reduce__(self):
            return crash_once, (tmp_path / "crashed",)

    clock = Clock.options(recovery=recovery).remote()
    zray.get(clock.set_for_new.remote(CrashesWhenLoaded, every=3600, after=0))
    wait_until(lambda: seen(clock))
    pass_time()
    assert seen(clock) == ["hourly"]


@pytest.mark.parametrize("options", [{}, *JOURNALED])
def test_a_notification_is_one_call_and_survives_recovery(options):
    clock, other = Clock.options(**options).remote(), Clock.remote()
    zray.get(clock.follow.remote(other))
    cancelled = zray.watch(other, notify=clock.ended, args=("cancelled",))
    zray.cancel(cancelled)
    if options:
        crash(clock, options)
    assert seen(clock) == []
    zray.kill(other)
    assert zray.get(clock.result.remote("end")).reason == "killed"
    wait_until(lambda: seen(clock))
    if options:
        crash(clock, options)
    assert zray.get(zray.watch(other, notify=clock.ended, args=["dead"])) == ("dead", "killed")
    pass_time()
    assert seen(clock) == [("other", "killed"), ("dead", "killed")]


@pytest.mark.parametrize("recovery", sweep(["replay", "state"], in_ci=1))
def test_a_durable_actor_fires_its_timers_late_rather_than_never(recovery, tmp_path):
    create = Clock.options(name=f"clock-{recovery}", recovery=recovery, durable=tmp_path).remote
    clock = create()
    clock.set.remote("tick", every=TICK_S)
    zray.get(clock.set.remote(np.arange(50_000), after=0.5))
    zray.kill(clock)
    pass_time(0.5)
    clock = create()
    wait_until(lambda: any(type(each) is not str for each in seen(clock)))
    zray.kill(clock)
    clock = create()
    count = len(seen(clock))
    wait_until(lambda: len(seen(clock)) > count + 1)
    (array,) = (each for each in seen(clock) if type(each) is not str)
    assert (array == np.arange(50_000)).all()
    zray.kill(clock, delete_state=True)


@pytest.mark.mandatory
def test_the_timers_and_batches_in_a_stored_directory_open(tmp_path):
    with tarfile.open(Path(__file__).with_name("durable_timers.tar.xz")) as archive:
        for member in archive:
            if member.isfile():
                (tmp_path / Path(member.name).name).write_bytes(archive.extractfile(member).read())
    actor = timers_writer.create(tmp_path, "checkpointed")
    wait_until(lambda: seen(actor) == ["hourly"])
    zray.kill(actor)
    with pytest.raises(zray.errors.ReplayError, match="logged calls without the source of"):
        seen(timers_writer.create(tmp_path, "logged"))  # Its class is in a module.


@pytest.mark.parametrize("options", [{}, {"recovery": "replay"}])
def test_waiting_for_a_timer_that_needs_the_waiting_actor_is_an_error(options):
    clock = Clock.options(**options).remote()
    clock.set.remote("never", after=NEVER_S)
    with pytest.raises(DeadlockError):
        zray.get(clock.result.remote("never"), timeout=60)


def test_wrong_options_are_refused():
    clock = Clock.remote()
    for wrong in (
        lambda: clock.add.options(every=0),
        lambda: clock.add.options(after=float("inf")),
        lambda: clock.add.options(after=1, num_returns=2).remote(0),
        lambda: zray.method(every=1),
        lambda: zray.remote(after=1)(len),
        lambda: zray.watch(clock, notify=print),
        lambda: zray.watch(clock, args=(1,)),
    ):
        with pytest.raises(OptionError):
            wrong()
    with pytest.raises(TypeError, match="ended"):
        zray.watch(clock, notify=clock.ended)
