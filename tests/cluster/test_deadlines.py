"""`timeout=` on tasks and calls: expired work never starts, and running work is cancelled."""

import asyncio
import math
import os
import signal
import time
from pathlib import Path

import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import DeadlineExceededError, OptionError

pytestmark = pytest.mark.usefixtures("node")
SHORT_S, LONG_S = 0.05, 60


def block(gate):
    Path(f"{gate}.entered").touch()
    wait_until(Path(gate).exists, LONG_S)


class Log:
    def __init__(self):
        self.seen = []

    def block(self, gate):
        block(gate)

    def add(self, value):
        self.seen.append(value)
        return value

    @zray.method(timeout=SHORT_S)
    def add_quickly(self, value):
        return self.add(value)

    def read(self):
        return self.seen

    def pid(self):
        return os.getpid()

    def until_cancelled(self):
        wait_until(zray.get_runtime_context().is_canceled, LONG_S)
        self.seen.append("stopped")

    def forward(self, other, value, **options):
        return [other.add.options(**options).remote(value)]

    def add_after_a_task(self, value, gate):
        zray.get(hold.remote(gate))
        return self.add(value)

    def forward_and_hold(self, other, value, gate):
        # A call whose reference is dropped never inherits.
        self.held = [other.add_after_a_task.remote(value, gate)]
        return self.held


class AsyncLog(Log):
    async def forever(self):
        try:
            await asyncio.Event().wait()
        finally:
            self.seen.append("stopped")

    async def spawn(self, other, gate):
        async def later():
            await asyncio.to_thread(block, gate)
            return await other.add.remote("late")

        self.task = asyncio.create_task(later())

    async def spawned(self):
        return await self.task


@zray.remote
def hold(gate, *_inputs):
    try:
        block(gate)
    except KeyboardInterrupt:
        Path(f"{gate}.interrupted").touch()
        raise


@zray.remote
def touch(path, *_inputs):
    Path(path).touch()


@zray.remote
def forward(log, value, **options):
    return [log.add.options(**options).remote(value)]


def expires(ref):
    with pytest.raises(DeadlineExceededError, match="deadline") as caught:
        zray.get(ref, timeout=LONG_S)
    assert isinstance(caught.value, TimeoutError)


def blocked(cls, gate, **options):
    actor = zray.remote(cls).options(**options).remote()
    actor.block.remote(gate)
    wait_until(Path(f"{gate}.entered").exists, LONG_S)
    return actor


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "options"),
    [
        (Log, {}),
        (Log, {"isolation": "shared"}),
        (Log, {"recovery": "replay"}),
        (Log, {"recovery": "state", "isolation": "shared"}),
        (Log, {"concurrency_groups": {"other": 1}}),
        (AsyncLog, {}),
    ],
)
def test_an_expired_call_fails_while_its_actor_is_busy_and_never_runs(cls, options, tmp_path):
    log = blocked(cls, tmp_path / "gate", **options)
    late = [log.add.options(timeout=SHORT_S).remote(n) for n in range(3000)]
    late.append(log.add_quickly.remote("default"))
    kept = log.add_quickly.options(timeout=LONG_S).remote("kept")
    zray.wait(late, num_returns=len(late), timeout=LONG_S)
    expires(late)
    expires(late[-1])
    (tmp_path / "gate").touch()
    assert zray.get(kept) == "kept"
    assert zray.get(log.read.remote()) == ["kept"]
    if "recovery" in options:
        zray.kill(log, no_restart=False)
        assert zray.get(log.read.remote()) == ["kept"]


def test_a_worker_skips_an_expired_call_even_if_its_caller_is_stopped(tmp_path):
    log, caller = zray.remote(Log).remote(), zray.remote(Log).remote()
    zray.get(zray.get(caller.forward.remote(log, "early")))  # Its next call leaves at once.
    log.block.remote(tmp_path / "gate")
    wait_until((tmp_path / "gate.entered").exists, LONG_S)
    pid = zray.get(caller.pid.remote())
    zray.get(caller.forward.remote(log, "late", timeout=0.5))
    expired_at = time.monotonic() + 0.5
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: time.monotonic() > expired_at)
        (tmp_path / "gate").touch()
        zray.get(log.read.remote())  # The worker has read all earlier calls by now.
        assert zray.get(log.read.remote()) == ["early"]
    finally:
        os.kill(pid, signal.SIGCONT)


def test_running_work_is_cancelled(tmp_path):
    serial, concurrent = zray.remote(Log).remote(), zray.remote(AsyncLog).remote()
    zray.get([serial.read.remote(), concurrent.read.remote(), touch.remote(tmp_path / "warm")])
    refs = [
        serial.until_cancelled.options(timeout=1).remote(),
        concurrent.forever.options(timeout=1).remote(),
        hold.options(timeout=1).remote(tmp_path / "gate"),
    ]
    for ref in refs:
        expires(ref)
    assert zray.get(serial.read.remote()) == ["stopped"]
    wait_until(lambda: zray.get(concurrent.read.remote()) == ["stopped"])
    if (tmp_path / "gate.entered").exists():
        wait_until((tmp_path / "gate.interrupted").exists)


def test_expired_tasks_never_run_wherever_they_wait(tmp_path):
    gate, ran = tmp_path / "gate", tmp_path / "ran"
    holder = hold.options(num_cpus=2).remote(gate)
    wait_until((tmp_path / "gate.entered").exists)
    timed = touch.options(timeout=SHORT_S)
    log = zray.remote(Log).options(num_cpus=0).remote()
    for ref in [
        *(timed.remote(ran) for _ in range(200)),
        timed.remote(ran, holder),
        *timed.map([str(ran)] * 3),
        *timed.map([ran] * 3, [holder] * 3),
        log.add.options(timeout=SHORT_S).remote(holder),
    ]:
        expires(ref)
    assert zray.get(log.read.remote(), timeout=LONG_S) == []  # It no longer waits for `holder`.
    gate.touch()
    zray.get([touch.remote(tmp_path / "other", holder) for _ in range(10)])
    expires(touch.options(timeout=0).remote(ran))
    zray.get(touch.remote(tmp_path / "other"))
    assert not ran.exists()


def test_a_result_that_was_in_time_outlives_its_deadline():
    log = zray.remote(Log).remote()
    zray.get(log.read.remote())
    refs = [log.add.options(timeout=1).remote(n) for n in range(5)]
    expires(log.add.options(timeout=1).remote(log.add.options(after=LONG_S).remote(0)))
    assert zray.get(refs) == [*range(5)]


@pytest.mark.slow
def test_nested_calls_inherit_the_deadline_unless_they_opt_out(tmp_path):
    log, relay = blocked(Log, tmp_path / "gate"), zray.remote(Log).remote()
    zray.get([relay.read.remote(), touch.remote(tmp_path / "warm")])
    parents = [
        forward.options(timeout=2).remote(log, "of a task"),
        relay.forward.options(timeout=2).remote(log, "of a call", timeout=LONG_S * 10),
        relay.forward.options(timeout=2).remote(log, "opted out", timeout=math.inf),
        relay.forward.remote(log, "of the next call"),
    ]
    (first,), (second,), (third,), (fourth,) = zray.get(parents)
    expires(first)
    expires(second)
    (tmp_path / "gate").touch()
    zray.get([third, fourth])
    assert zray.get(log.read.remote()) == ["opted out", "of the next call"]


@pytest.mark.slow
def test_background_work_and_calls_between_journaled_actors_inherit_nothing(tmp_path):
    gate = tmp_path / "gate"
    log, relay = (zray.remote(Log).options(recovery="replay").remote() for _ in range(2))
    spawner = zray.remote(AsyncLog).remote()
    zray.get([each.read.remote() for each in (log, relay, spawner)])
    # The submitter spares such a call anyway, so only the call's own task would show a deadline.
    (credit,) = zray.get(relay.forward_and_hold.options(timeout=1).remote(log, "credit", gate))
    wait_until(Path(f"{gate}.entered").exists, LONG_S)
    zray.get(spawner.spawn.options(timeout=1).remote(log, gate))
    expires(log.read.options(timeout=1).remote())
    gate.touch()
    assert zray.get([credit, spawner.spawned.remote()]) == ["credit", "late"]


def test_a_generator_ends_at_its_deadline(tmp_path):
    @zray.remote(timeout=1)
    def items():
        yield 1
        block(tmp_path / "gate")

    with pytest.raises(DeadlineExceededError):
        [zray.get(ref) for ref in items.remote()]


@pytest.mark.parametrize("timeout", [-1, math.nan, "1", True])
def test_a_wrong_timeout_is_refused(timeout):
    with pytest.raises(OptionError, match="seconds"):
        touch.options(timeout=timeout)
