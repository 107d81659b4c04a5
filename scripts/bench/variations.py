"""Variations: ordinary kinds of arguments and options, compared with a plain task."""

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
ABOUT = """Each row does the same trivial work with a different kind of argument or option, and is
compared with a plain task. A row that waits for each reply is compared with a synchronous task. The
alarm threshold marks a performance cliff: five plain tasks for each task in the row, plus the time
that bare processes need to move its bytes. The run fails if a row exceeds its threshold by more
than 50 %, which allows for noise."""

BARE = """The ratio is to a plain zray task. The array rows use two processes with pickle and pyzmq
that receive batches from a third. The row with argument and result uses plain tasks, and copies the
arrays through shared memory by hand. The last row gathers plain asyncio awaitables."""
CALLS = 4000
ARRAYS = 12
"""The arrays per message of the bare pipeline. This was the fastest of the sizes tried."""
CLIFF = 5
NOISE = 1.5
NODES = 3
WEIGHTS = 100_000
"""The number of 8-byte weights in a rollout's policy."""
SMALL_WEIGHTS = 5000
SCALE = np.ones(4)
_BOTH_WAYS = "array of 40 kB as argument and result"
_SLOT_BYTES = 40_000


@dataclasses.dataclass
class Step:
    """A user-defined value."""

    number: int
    name: str


@zray.remote
def same(value: Any = 0, **_others: Any) -> Any:
    return value


@zray.remote
def second(_first: Any, value: Any) -> Any:
    return value


@zray.remote
def third(_first: Any, _second: Any, value: Any) -> Any:
    return value


@zray.remote
def apply(function: Any, value: Any) -> Any:
    return function(value)


@zray.remote
def look_inside(refs: list[Any]) -> Any:
    return zray.get(refs[0])


@zray.remote
def drop(_value: Any) -> None:
    """Discard the argument."""


@zray.remote
def make(count: int) -> Any:
    return np.zeros(count)


@zray.remote
def twice(value: Any) -> tuple[Any, Any]:
    return value, value


@zray.remote
class Same:
    """An actor with the same trivial methods."""

    def call(self, value: Any = 0) -> Any:
        return value

    def second(self, _first: Any, value: Any) -> Any:
        return value


@zray.remote
def fail(value: Any) -> Any:
    raise ValueError(value)


class RefusedError(Exception):
    """A user-defined exception."""

    def __init__(self, number: int, reason: Any) -> None:
        super().__init__(reason)
        self.number = number


@zray.remote
def refuse(number: int) -> Any:
    raise RefusedError(number, "not this one")


@zray.remote
def refuse_step(number: int) -> Any:
    """Raise an exception that contains a user-defined value."""
    raise RefusedError(number, Step(number, "not this one"))


@zray.remote
def refuse_from(number: int) -> Any:
    """Raise a chained exception."""
    try:
        raise RefusedError(number, "not this one")
    except RefusedError as error:
        raise ValueError(number) from error


@dataclasses.dataclass
class Settings:
    """A configuration with a default factory."""

    rate: float = 0.1
    sizes: list[int] = dataclasses.field(default_factory=lambda: [64, 64])


@dataclasses.dataclass
class Reading:
    """A value whose class refers to a global array."""

    value: float

    def scaled(self) -> Any:
        return SCALE * self.value


for _cls in (Step, Settings, Reading, RefusedError):
    # Make the classes look like a script's, so that they are pickled by value.
    for _own in (_cls, *filter(inspect.isfunction, vars(_cls).values())):
        _own.__module__ = "__main__"


class Variation(NamedTuple):
    """One way of making a call.

    Args:
        what: the row's label.
        run: makes the given number of calls and waits for their values.
        share: the number of calls, relative to the other rows.
        tasks: the tasks per call.
        nbytes: the bytes that each call moves between processes.
        waits: whether each call costs a round trip or raises an exception.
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
    semaphore = asyncio.Semaphore(200)

    async def one(item: int) -> None:
        async with semaphore:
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
    """Return the sum of the results of nested tasks."""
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
    """Yield the variations that take references."""
    others: Any = zray.put(np.ones(WEIGHTS))
    layers: Any = zray.put({layer: np.ones(WEIGHTS // 4) for layer in "abcd"})
    middle: Any = zray.put(np.ones(SMALL_WEIGHTS))
    small: Any = zray.put(1)
    both = (weights, others)
    yield Variation("ref to a small value", _all(lambda i: second.remote(small, i)))
    yield Variation("ref to 40 kB", _all(lambda i: second.remote(middle, i)))
    passed_on: Any = zray.put(np.ones(SMALL_WEIGHTS))
    zray.get(second.remote([passed_on], 0))
    yield Variation(
        "ref to 40 kB that was once in a list", _all(lambda i: second.remote(passed_on, i))
    )
    yield Variation(
        "rollout with shared weights (a ref to 800 kB)",
        _all(lambda i: second.remote(weights, i)),
    )
    yield Variation("ref to a dict of four arrays", _all(lambda i: second.remote(layers, i)))
    yield Variation("ref as a keyword argument", _all(lambda i: same.remote(i, weights=weights)))
    yield Variation("ref beside a dict", _all(lambda i: third.remote(weights, {"a": i}, i)))
    yield Variation("two refs to 800 kB", _all(lambda i: third.remote(weights, others, i)))
    yield Variation("two alternating refs", _all(lambda i: second.remote(both[i % 2], i)))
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
    """Yield all variations, and keep their references and actors alive meanwhile."""
    weights: Any = zray.put(np.ones(WEIGHTS))
    middle: Any = zray.put(np.ones(SMALL_WEIGHTS))
    actor: Any = Same.remote()
    zray.get(actor.call.remote())
    yield Variation("keyword argument", _all(lambda i: same.remote(value=i)))
    yield Variation("value of a dataclass", _all(lambda i: drop.remote(Step(i, "x"))))
    yield Variation("dataclass with a default factory", _all(lambda _: drop.remote(Settings())))
    yield Variation(
        "dataclass whose class uses a global array", _all(lambda i: drop.remote(Reading(i)))
    )
    yield Variation("dict", _all(lambda i: drop.remote({"seed": i, "rate": 0.1})))
    yield from _with_refs(weights)
    yield Variation("lambda", _all(lambda i: apply.remote(lambda x: x + 1, i)))
    yield Variation("closure", _all(lambda i: apply.remote(lambda x: x + i, i)))
    yield Variation(
        "a new remote function for each task", _all(lambda i: zray.remote(lambda: i).remote())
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
    yield Variation("await, 200 at a time", lambda n: asyncio.run(_some_at_a_time(n)), waits=True)
    yield Variation("future() of each", _futures)
    yield Variation("task in a chain of three", _chains)
    yield Variation("error, raised and caught", _errors(fail), 0.25, waits=True)
    yield Variation("user-defined exception", _errors(refuse), 0.25, waits=True)
    yield Variation("exception that contains a dataclass", _errors(refuse_step), 0.25, waits=True)
    yield Variation("chained exception", _errors(refuse_from), 0.25, waits=True)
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
    """Copy the array in one slot to the next slot."""
    return _write(path, slot + 1, _read(path, slot))


def _by_hand(path: str, count: int) -> list[Any]:
    refs = [same_by_hand.remote(path, _write(path, 2 * n, np.zeros(5000))) for n in range(count)]
    return [_read(path, slot) for slot in zray.get(refs)]


def _floors(take: limits.Pipeline, make: limits.Pipeline) -> Iterator[Variation]:
    """Yield the most expensive variations, implemented without zray."""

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
    """An awaitable that, like a reference, creates its future when it is awaited."""

    def __init__(self, waiting: list[asyncio.Future[int]]) -> None:
        self._waiting = waiting

    def __await__(self) -> Generator[Any, None, int]:
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        return future.__await__()


def _between_nodes() -> Iterator[Variation]:
    """Yield the variations that need several nodes."""
    weights: Any = zray.put(np.ones(WEIGHTS))
    here = zray.get_runtime_context().get_node_id()
    remote_node = next(node["NodeID"] for node in zray.nodes() if node["NodeID"] != here)
    there = NodeAffinitySchedulingStrategy(remote_node, soft=False)
    actor: Any = Same.options(scheduling_strategy=there).remote()
    zray.get(actor.call.remote())
    spread, spread_second = (each.options(scheduling_strategy="SPREAD") for each in (same, second))
    yield Variation("SPREAD", _all(spread.remote))
    yield Variation("ref to 800 kB", _all(lambda i: second.remote(weights, i)))
    yield Variation("both", _all(lambda i: spread_second.remote(weights, i)))
    yield Variation("call of a remote actor", _all(actor.call.remote))
    yield Variation(
        "call of a remote actor with a ref to 800 kB",
        _all(lambda i: actor.second.remote(weights, i)),
    )
    yield Variation(
        "synchronous call of a remote actor",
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
    """Measure each variation alternately with the plain task. `byte_us` enables the alarm."""
    calls = CALLS // 10 if bench.quick else CALLS
    turns = 2 if bench.quick else 4
    for variation in variations:
        plain = (_synchronous, calls // 20) if variation.waits else (_all(same.remote), calls)
        count = max(8, int(calls * variation.share))
        costs_us = [float("inf"), float("inf")]
        for _ in range(turns + 1):  # The first round is a warm-up.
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
    note = "The ratio is to a plain task. Each is the best of a few alternating runs."
    alone = Curve("one-driver", "One node", note=note)
    with zray.init("local", num_cpus=NUM_CPUS, resources={"thing": 100}, log_to_driver=False):
        measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "the first workers")
        bare = Curve("without-zray", "The same work without zray", note=BARE)
        with (
            limits.Pipeline(bench.folder, "take") as take,
            limits.Pipeline(bench.folder, "make") as make,
        ):
            _fill(bare, _floors(take, make), bench)
        byte_us = number(bare.rows[0]["µs"]) / _SLOT_BYTES
        _fill(alone, _variations(), bench, byte_us)
    together = Curve("three-nodes", "Three nodes on one machine", note=note)
    with Cluster() as cluster:
        for _ in range(NODES):
            cluster.add_node(num_cpus=NUM_CPUS)
        zray.init(cluster.address, log_to_driver=False)
        _fill(together, _between_nodes(), bench, byte_us)
        zray.shutdown()
    return [alone, bare, together]


def missed(curves: list[Curve]) -> str:
    """Return the rows that exceed their alarm by more than the noise, or ""."""
    return "; ".join(
        f"{row['what']}: {number(row['µs']):.0f} µs, and the alarm is {number(row['alarm µs']):.0f}"
        for curve in curves
        for row in curve.rows
        if "alarm µs" in row and number(row["µs"]) > NOISE * number(row["alarm µs"])
    )
