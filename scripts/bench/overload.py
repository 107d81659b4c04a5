"""Overload: timely answers beyond the capacity, and a quiet key beside a backlog."""

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve, Row
from zray.errors import DeadlineExceededError

TIMERS_VARIABLE = "BENCH_DUE_TIMERS"
TITLE = "Overload"
ABOUT = f"""An open-loop client sends calls at a fixed rate, whether or not it gets answers. Each
call takes 20 ms, and has a timeout of 0.5 s. The baseline is the capacity: the rate of the same
calls without a timeout. `{TIMERS_VARIABLE}` sets the number of due timers."""
TIME_LIMIT_S = 1200.0
WORK_S, TIMEOUT_S = 0.02, 0.5
LOADS = (0.5, 1, 2, 10)
TIMERS_PER_KEY = 10


class Service:
    def __init__(self, _key: object = None) -> None:
        self.calls = 0

    def work(self, seconds: float = WORK_S) -> None:
        time.sleep(seconds)
        self.calls += 1

    def ping(self) -> int:
        return os.getpid()

    def remind(self, count: int, due_at: float) -> None:
        me = zray.get_runtime_context().current_actor
        for _ in range(count):
            me.work.options(after=max(0.0, due_at - time.time())).remote(0.0)


class AsyncService:
    async def work(self) -> None:
        await asyncio.sleep(WORK_S)

    async def ping(self) -> int:
        return os.getpid()


def _keys(count: int) -> list[Any]:
    keys = zray.KeyedActors(Service, name="service", shards=1)
    return [keys[key] for key in range(count)]


KINDS: dict[str, Callable[[], list[Any]]] = {
    "plain actor": lambda: [zray.remote(Service).remote()],
    "async actor, 4 slots": lambda: [zray.remote(AsyncService).options(max_concurrency=4).remote()],
    "one key": lambda: _keys(1),
    "500 keys of a shard": lambda: _keys(500),
}


def measure(bench: Bench) -> list[Curve]:
    return [_timely_answers(bench), _quiet_key(bench)]


def _timely_answers(bench: Bench) -> Curve:
    curve = Curve(
        "timely",
        "Timely answers",
        note=(
            "The load and the answers are shares of the capacity, without the first second. MB:"
            " the growth of the worker's private memory after that second."
        ),
    )
    for name, create in KINDS.items():
        with started_node(bench):
            handles = create()
            pid, *_same = zray.get([each.ping.remote() for each in handles])
            started_at, count = time.monotonic(), 20 if bench.quick else 200
            zray.get([handles[at % len(handles)].work.remote() for at in range(count)])
            capacity = count / (time.monotonic() - started_at)
            for load in LOADS:
                rate, grown = _open_loop(handles, pid, load * capacity, bench.seconds(8.0))
                curve.add(
                    {"actor": name, "load": load, "raw per s": capacity},
                    {"timely": rate / capacity, "MB": grown / 1e6},
                )
    return curve


def _open_loop(handles: list[Any], pid: int, rate: float, seconds: float) -> tuple[float, int]:
    """Return the timely answers per second, and the bytes by which the worker has grown."""
    methods = [each.work.options(timeout=TIMEOUT_S) for each in handles]
    warm_up, count = int(rate), int(rate * (1 + seconds))
    pending: deque[tuple[int, Any]] = deque()
    timely, before, started_at = 0, 0, time.monotonic()
    for number in range(count):
        time.sleep(max(0.0, started_at + number / rate - time.monotonic()))
        pending.append((number, methods[number % len(methods)].remote()))
        if number == warm_up:
            before = measuring.anonymous_bytes(pid)
        # Only calls beyond their deadline are read, so the client never waits.
        while pending and (len(pending) > 2 * TIMEOUT_S * rate or number == count - 1):
            sent, ref = pending.popleft()
            timely += _is_timely(ref) and sent >= warm_up
    return timely / seconds, measuring.anonymous_bytes(pid) - before


def _is_timely(ref: Any) -> bool:
    try:
        zray.get(ref)
    except DeadlineExceededError:
        return False
    return True


def _quiet_key(bench: Bench) -> Curve:
    curve = Curve(
        "quiet",
        "A quiet key of the same shard",
        note=(
            "First: a call directly behind the backlog, which the shard must read before it. The"
            " other columns have the calls after that."
        ),
    )
    for count in bench.sizes(1000, 100_000, quick=1000):
        with started_node(bench):
            quiet, hot = _keys(2)
            zray.get([quiet.ping.remote(), hot.ping.remote()])
            backlog = [hot.work.remote() for _ in range(count)]
            curve.add({"beside": "calls to a hot key", "count": count}, _latency(bench, quiet))
            del backlog
    count = int(os.environ.get(TIMERS_VARIABLE, 1000 if bench.quick else 100_000))
    with started_node(bench):
        quiet, *others = _keys(1 + count // TIMERS_PER_KEY)
        due_at = time.time() + 2 + count / 4000  # The shard must store them all by then.
        zray.get([each.remind.remote(TIMERS_PER_KEY, due_at) for each in others])
        zray.get(quiet.ping.remote())
        time.sleep(max(0.0, due_at - time.time()))
        curve.add({"beside": "due timers", "count": count}, _latency(bench, quiet))
    return curve


def _latency(bench: Bench, quiet: Any) -> Row:
    def call() -> None:
        zray.get(quiet.ping.remote())

    first_s = measuring.elapsed_s(call)
    samples, _total_s = measuring.for_seconds(call, bench.seconds(5.0))
    return {
        "first ms": first_s * 1e3,
        "median ms": measuring.median(samples) * 1e3,
        "max ms": max(samples) * 1e3,
    }
