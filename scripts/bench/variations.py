"""Variations: what programs really pass with a call, next to the plain call.

What    The same tiny work, asked for in all ordinary ways: with refs, arrays, keywords, values of
        the program's classes, options; each beside a plain task of the same moment.
Never   measures what one call costs in itself: see calls.py.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import inspect
import mmap
import os
import threading
from collections.abc import Callable, Generator, Iterator
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, idle_workers
from scripts.bench.curve import Curve, Row, number
from zray.store.memfd import memory_file
from zray.testing import Cluster
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

TITLE = "Variations"
ABOUT = """Nobody writes only `f.remote(1)`. Each row is the same work asked for in another ordinary
way, next to a plain task of the same moment. The alarm marks a cliff: five plain tasks for each
task in the row, plus the time that bare processes need to move its bytes. A row that waits for each
answer is compared with a synchronous plain task. An alarm is no target. The run fails if a row
exceeds its alarm by more than the noise of a shared machine, which is taken as 50 %."""

BARE = """Ratio: to a plain task of zray. Arrays: two processes with pickle and pyzmq that get them
from a third in batches, and do nothing else. There and back: plain tasks, whose arrays the program
itself copies into shared memory and out of it, without any books. gather: of as many awaitable
objects by asyncio alone."""
CALLS = 4000
ARRAYS = 12
"""In a message of the bare pipeline: the quickest of those tried."""
CLIFF = 5
NOISE = 1.5
NODES = 3
WEIGHTS = 100_000
"""Numbers of eight bytes: the policy of a rollout."""
SMALL_WEIGHTS = 5000
SCALE = np.ones(4)
_BOTH_WAYS = "array of 40 kB, there and back"
_SLOT_BYTES = 40_000


@dataclasses.dataclass
class Step:
    """What a program of its own passes on."""

    number: int
    name: str


@zray.remote
def same(value: Any = 0, **_others: Any) -> Any:
    """Return what was given."""
    return value


@zray.remote
def second(_first: Any, value: Any) -> Any:
    """Return the small one of two arguments."""
    return value


@zray.remote
def third(_first: Any, _second: Any, value: Any) -> Any:
    """Return the small one of three arguments."""
    return value


@zray.remote
def apply(function: Any, value: Any) -> Any:
    """Call a function."""
    return function(value)


@zray.remote
def look_inside(refs: list[Any]) -> Any:
    """Return the value of a ref in a list."""
    return zray.get(refs[0])


@zray.remote
def drop(_value: Any) -> None:
    """Take something."""


@zray.remote
def make(count: int) -> Any:
    """Return an array."""
    return np.zeros(count)


@zray.remote
def twice(value: Any) -> tuple[Any, Any]:
    """Return two values."""
    return value, value


@zray.remote
class Same:
    """The same in an actor."""

    def call(self, value: Any = 0) -> Any:
        """Return what was given."""
        return value

    def second(self, _first: Any, value: Any) -> Any:
        """Return the small one of two arguments."""
        return value


@zray.remote
def fail(value: Any) -> Any:
    """Raise an error."""
    raise ValueError(value)


class RefusedError(Exception):
    """An error of the program's own."""

    def __init__(self, number: int, reason: Any) -> None:
        super().__init__(reason)
        self.number = number


@zray.remote
def refuse(number: int) -> Any:
    """Raise an error of the program's own."""
    raise RefusedError(number, "not this one")


@zray.remote
def refuse_step(number: int) -> Any:
    """Raise an error that has a value of the program's class in it."""
    raise RefusedError(number, Step(number, "not this one"))


@zray.remote
def refuse_from(number: int) -> Any:
    """Raise an error that another one has led to."""
    try:
        raise RefusedError(number, "not this one")
    except RefusedError as error:
        raise ValueError(number) from error


@dataclasses.dataclass
class Settings:
    """What a program tells its tasks."""

    rate: float = 0.1
    sizes: list[int] = dataclasses.field(default_factory=lambda: [64, 64])


@dataclasses.dataclass
class Reading:
    """Of a class whose method uses an array of the program."""

    value: float

    def scaled(self) -> Any:
        """Return it in the units of the program."""
        return SCALE * self.value


for _cls in (Step, Settings, Reading, RefusedError):
    # Where programs have theirs: no worker can import them, nor their methods.
    for _own in (_cls, *filter(inspect.isfunction, vars(_cls).values())):
        _own.__module__ = "__main__"


class Variation(NamedTuple):
    """One way to ask.

    Args:
        what: in words.
        run: makes so many calls, and has their values.
        share: of the calls of other rows.
        tasks: in each call.
        nbytes: that each call moves between processes.
        waits: each call costs a round trip, or raises.
    """

    what: str
    run: Callable[[int], Any]
    share: float = 1.0
    tasks: int = 1
    nbytes: int = 0
    waits: bool = False


def _all(submit: Callable[[int], Any]) -> Callable[[int], Any]:
    return lambda count: zray.get([submit(item) for item in range(count)])


def _waits(count: int) -> None:
    left: list[Any] = [same.remote(item) for item in range(count)]
    while left:
        done, left = zray.wait(left, num_returns=min(32, len(left)))
        zray.get(done)


async def _gather(count: int) -> None:
    await asyncio.gather(*[same.remote(item) for item in range(count)])


async def _some_at_a_time(count: int) -> None:
    room = asyncio.Semaphore(200)

    async def one(item: int) -> None:
        async with room:
            await same.remote(item)

    await asyncio.gather(*map(one, range(count)))


def _futures(count: int) -> None:
    concurrent.futures.wait([same.remote(item).future() for item in range(count)])


def _errors(function: Any) -> Callable[[int], None]:
    def run(count: int) -> None:
        for ref in [function.remote(item) for item in range(count)]:
            with contextlib.suppress(ValueError, RefusedError):
                zray.get(ref)

    return run


def _chains(count: int) -> None:
    zray.get([same.remote(same.remote(same.remote(item))) for item in range(count // 3)])


@zray.remote
def ask(count: int) -> Any:
    """Return the sum of what tasks return."""
    return sum(zray.get([same.remote(item) for item in range(count)]))


def _nested(count: int) -> None:
    zray.get([ask.remote(9) for _ in range(count // 10)])


def _threads(count: int) -> None:
    def one_by_one() -> None:
        for item in range(count // 8):
            zray.get(same.remote(item))

    threads = [threading.Thread(target=one_by_one) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _with_refs(weights: Any) -> Iterator[Variation]:
    """Yield the tasks that take objects."""
    others: Any = zray.put(np.ones(WEIGHTS))
    layers: Any = zray.put({layer: np.ones(WEIGHTS // 4) for layer in "abcd"})
    middle: Any = zray.put(np.ones(SMALL_WEIGHTS))
    small: Any = zray.put(1)
    both = (weights, others)
    yield Variation("ref to a small value", _all(lambda i: second.remote(small, i)))
    yield Variation("ref to 40 kB", _all(lambda i: second.remote(middle, i)))
    passed_on: Any = zray.put(np.ones(SMALL_WEIGHTS))
    zray.get(second.remote([passed_on], 0))
    yield Variation("the same, once in a list", _all(lambda i: second.remote(passed_on, i)))
    yield Variation(
        "rollout with shared weights (a ref to 800 kB)",
        _all(lambda i: second.remote(weights, i)),
    )
    yield Variation("ref to a dict of four arrays", _all(lambda i: second.remote(layers, i)))
    yield Variation("ref by name", _all(lambda i: same.remote(i, weights=weights)))
    yield Variation("ref beside a dict", _all(lambda i: third.remote(weights, {"a": i}, i)))
    yield Variation("two refs to 800 kB", _all(lambda i: third.remote(weights, others, i)))
    yield Variation("one of two refs, in turn", _all(lambda i: second.remote(both[i % 2], i)))
    yield Variation("result of another task", _all(lambda i: same.remote(same.remote(i))), tasks=2)
    yield Variation("ref in a list", _all(lambda i: second.remote([weights], i)))
    yield Variation(
        "put(), in a list, and get() in the task",
        _all(lambda i: look_inside.remote([zray.put(i)])),
        0.25,
        tasks=3,
    )
    yield Variation(
        "a task's ref in a list, and get() in another",
        _all(lambda i: look_inside.remote([same.remote(i)])),
        0.25,
        tasks=3,
    )
    yield Variation("rounds of 64 tasks with these weights", partial(_rounds, weights))


def _rounds(weights: Any, count: int) -> None:
    for _ in range(count // 64):
        zray.get([second.remote(weights, item) for item in range(64)])


def _variations() -> Iterator[Variation]:
    """Yield all of them, the refs and actors they need alive as long."""
    weights: Any = zray.put(np.ones(WEIGHTS))
    middle: Any = zray.put(np.ones(SMALL_WEIGHTS))
    actor: Any = Same.remote()
    zray.get(actor.call.remote())
    yield Variation("keyword argument", _all(lambda i: same.remote(value=i)))
    yield Variation("value of a dataclass", _all(lambda i: drop.remote(Step(i, "x"))))
    yield Variation(
        "dataclass with a list, made by its factory", _all(lambda _: drop.remote(Settings()))
    )
    yield Variation("one whose class uses an array", _all(lambda i: drop.remote(Reading(i))))
    yield Variation("dict", _all(lambda i: drop.remote({"seed": i, "rate": 0.1})))
    yield from _with_refs(weights)
    yield Variation("lambda", _all(lambda i: apply.remote(lambda x: x + 1, i)))
    yield Variation("closure", _all(lambda i: apply.remote(lambda x: x + i, i)))
    yield Variation(
        "task of a function made for it", _all(lambda i: zray.remote(lambda: i).remote())
    )
    yield Variation("array of 1 kB", _all(lambda _: drop.remote(np.zeros(128))), nbytes=1000)
    yield Variation(
        "array of 40 kB", _all(lambda _: drop.remote(np.zeros(5000))), 0.25, nbytes=40_000
    )
    yield Variation(
        "bytes of 40 kB", _all(lambda _: drop.remote(bytes(40_000))), 0.25, nbytes=40_000
    )
    yield Variation("result of 40 kB", _all(lambda _: make.remote(5000)), 0.1, nbytes=40_000)
    yield Variation(_BOTH_WAYS, _all(lambda _: same.remote(np.zeros(5000))), 0.25, nbytes=80_000)
    yield Variation(
        "result of 40 kB as argument",
        _all(lambda _: drop.remote(make.remote(5000))),
        0.25,
        tasks=2,
        nbytes=80_000,
    )
    yield Variation("result of 400 kB", _all(lambda _: make.remote(50_000)), 0.05, nbytes=400_000)
    yield Variation(
        "two returns",
        lambda count: zray.get(
            [ref for item in range(count) for ref in twice.options(num_returns=2).remote(item)]
        ),
    )
    for option in ({"max_retries": 0}, {"num_cpus": 0.5}, {"resources": {"thing": 1}}):
        ((name, value),) = option.items()
        yield Variation(
            f"options({name}={value})", _all(lambda i, o=option: same.options(**o).remote(i))
        )
    yield Variation(
        "a name for each task", _all(lambda i: same.options(name=f"task {i}").remote(i))
    )
    yield Variation("actor call", _all(actor.call.remote))
    yield Variation(
        "actor call with options", _all(lambda i: actor.call.options(num_returns=1).remote(i))
    )
    yield Variation(
        "actor call with a ref to 40 kB", _all(lambda i: actor.second.remote(middle, i))
    )
    yield Variation(
        "actor call with a ref to 800 kB", _all(lambda i: actor.second.remote(weights, i))
    )
    yield Variation(
        "actor call with the result of a task",
        _all(lambda i: actor.call.remote(same.remote(i))),
        tasks=2,
    )
    yield from _ways_to_wait()


def _ways_to_wait() -> Iterator[Variation]:
    yield Variation("wait, 32 at a time", _waits)
    yield Variation("await asyncio.gather", lambda count: asyncio.run(_gather(count)))
    yield Variation(
        "the same, 200 at a time", lambda n: asyncio.run(_some_at_a_time(n)), waits=True
    )
    yield Variation("future() of each", _futures)
    yield Variation("task in a chain of three", _chains)
    yield Variation("error, raised and caught", _errors(fail), 0.25, waits=True)
    yield Variation("the same of the program's own class", _errors(refuse), 0.25, waits=True)
    yield Variation("one with a value of a dataclass", _errors(refuse_step), 0.25, waits=True)
    yield Variation("one that another has led to", _errors(refuse_from), 0.25, waits=True)
    yield Variation("tasks that wait for nine others each", _nested, 0.25, waits=True)
    yield Variation("8 threads, one task at a time", _threads, 0.5, waits=True)


@cache
def _mapped(path: str) -> memoryview:
    with open(path, "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0))


def _write(path: str, slot: int, array: Any) -> int:
    _mapped(path)[slot * _SLOT_BYTES : (slot + 1) * _SLOT_BYTES] = array.data.cast("B")
    return slot


def _read(path: str, slot: int) -> Any:
    return np.frombuffer(bytearray(_mapped(path)[slot * _SLOT_BYTES : (slot + 1) * _SLOT_BYTES]))


@zray.remote
def same_by_hand(path: str, slot: int) -> int:
    """Write the array of one slot to the next one."""
    return _write(path, slot + 1, _read(path, slot))


def _by_hand(path: str, count: int) -> list[Any]:
    refs = [same_by_hand.remote(path, _write(path, 2 * n, np.zeros(5000))) for n in range(count)]
    return [_read(path, slot) for slot in zray.get(refs)]


def _floors(take: limits.Pipeline, make: limits.Pipeline) -> Iterator[Variation]:
    """Yield what the dearest of them cost without zray."""

    async def gather(count: int) -> None:
        waiting: list[asyncio.Future[int]] = []
        together = asyncio.gather(*[_Awaitable(waiting) for _ in range(count)])
        await asyncio.sleep(0)
        for future in waiting:
            future.set_result(1)
        await together

    yield Variation("array of 40 kB", lambda n: take.run_s(n, ARRAYS), 0.25)
    yield Variation("result of 40 kB", lambda n: make.run_s(n, ARRAYS), 0.25)
    with open(memory_file(), "r+b") as file:
        file.truncate(2 * CALLS * _SLOT_BYTES)
        path = f"/proc/{os.getpid()}/fd/{file.fileno()}"
        yield Variation(_BOTH_WAYS, partial(_by_hand, path), 0.25)
        _mapped.cache_clear()
    yield Variation("await asyncio.gather", lambda n: asyncio.run(gather(n)))


class _Awaitable:
    """As a ref is: a future is made when somebody awaits it."""

    def __init__(self, waiting: list[asyncio.Future[int]]) -> None:
        self._waiting = waiting

    def __await__(self) -> Generator[Any, None, int]:
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        return future.__await__()


def _between_nodes() -> Iterator[Variation]:
    """Yield those that take several nodes; the driver's own is one of them."""
    weights: Any = zray.put(np.ones(WEIGHTS))
    here = zray.get_runtime_context().get_node_id()
    elsewhere = next(node["NodeID"] for node in zray.nodes() if node["NodeID"] != here)
    there = NodeAffinitySchedulingStrategy(elsewhere, soft=False)
    actor: Any = Same.options(scheduling_strategy=there).remote()
    zray.get(actor.call.remote())
    spread, spread_second = (each.options(scheduling_strategy="SPREAD") for each in (same, second))
    yield Variation("SPREAD", _all(spread.remote))
    yield Variation("ref to 800 kB", _all(lambda i: second.remote(weights, i)))
    yield Variation("both", _all(lambda i: spread_second.remote(weights, i)))
    yield Variation("call of an actor elsewhere", _all(actor.call.remote))
    yield Variation(
        "the same with a ref to 800 kB", _all(lambda i: actor.second.remote(weights, i))
    )
    yield Variation(
        "the same, one call at a time",
        lambda count: [zray.get(actor.call.remote(item)) for item in range(count)],
        0.05,
        tasks=2,
        waits=True,
    )


def _synchronous(count: int) -> None:
    for item in range(count):
        zray.get(same.remote(item))


def _fill(
    curve: Curve, variations: Iterator[Variation], bench: Bench, byte_us: float | None = None
) -> Curve:
    """Measure each variation in turns with the plain task. Without `byte_us` there is no alarm."""
    calls = CALLS // 10 if bench.quick else CALLS
    turns = 2 if bench.quick else 4
    for variation in variations:
        plain = (_synchronous, calls // 20) if variation.waits else (_all(same.remote), calls)
        count = max(8, int(calls * variation.share))
        costs_us = [float("inf"), float("inf")]
        for _ in range(turns + 1):  # The first one warms up, and never is the best.
            for at, (run, many) in enumerate((plain, (variation.run, count))):
                taken_us = measuring.elapsed_s(lambda run=run, many=many: run(many)) * 1e6
                costs_us[at] = min(costs_us[at], taken_us / many)
        plain_us, each_us = costs_us
        row: Row = {
            "what": variation.what,
            "µs": each_us,
            "plain µs": plain_us,
            "ratio": each_us / plain_us,
        }
        if byte_us is not None:
            row["alarm µs"] = CLIFF * variation.tasks * plain_us + variation.nbytes * byte_us
        curve.add(row)
    return curve


def measure(bench: Bench) -> list[Curve]:
    """Answer the question."""
    note = "Ratio: to a plain task of the same moment, the best of a few turns each."
    alone = Curve("one-driver", "One driver, one kind of call", note=note)
    with zray.init("local", num_cpus=NUM_CPUS, resources={"thing": 100}, log_to_driver=False):
        measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "the first workers")
        bare = Curve("without-zray", "What the same takes without zray", note=BARE)
        with (
            limits.Pipeline(bench.folder, "take") as take,
            limits.Pipeline(bench.folder, "make") as make,
        ):
            _fill(bare, _floors(take, make), bench)
        byte_us = number(bare.rows[0]["µs"]) / _SLOT_BYTES
        _fill(alone, _variations(), bench, byte_us)
    together = Curve("three-nodes", "The same on three nodes of this machine", note=note)
    with Cluster() as cluster:
        for _ in range(NODES):
            cluster.add_node(num_cpus=NUM_CPUS)
        zray.init(cluster.address, log_to_driver=False)
        _fill(together, _between_nodes(), bench, byte_us)
        zray.shutdown()
    return [alone, bare, together]


def missed(curves: list[Curve]) -> str:
    """Return the rows that cost so much that the run has failed; "" where there is none."""
    return "; ".join(
        f"{row['what']}: {number(row['µs']):.0f} µs, and the alarm is {number(row['alarm µs']):.0f}"
        for curve in curves
        for row in curve.rows
        if "alarm µs" in row and number(row["µs"]) > NOISE * number(row["alarm µs"])
    )
