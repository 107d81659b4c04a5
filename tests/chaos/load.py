"""A driver that runs a random mix of tasks, actors, large objects, generators and maps.

``python -m tests.chaos.load SEED SECONDS`` connects to the node in ZRAY_ADDRESS. Every get must
return the correct value or a typed error within its timeout.
"""

import random
import sys
import time
from collections import Counter
from typing import Any

import numpy as np

import zray
from zray.errors import GetTimeoutError, InternalError, NodeDiedError, ZrayError

GET_TIMEOUT_S = 40.0
LARGE_BYTES = 400_000
WORK_S = 0.003
"""The duration of a task that a kill should be able to hit."""


@zray.remote
def square(x):
    return x * x


@zray.remote
def nap(x):
    time.sleep(0.01 * (x % 4))
    return x


@zray.remote
def nested(depth, x):
    return x if depth == 0 else zray.get(nested.remote(depth - 1, x)) + 1


@zray.remote
def array_of(x):
    return np.full(LARGE_BYTES, x % 251, "u1")


@zray.remote
def sum_of(array):
    return int(array.sum())


@zray.remote
def refs_to(x):
    return [zray.put(np.full(LARGE_BYTES, x % 251, "u1")), square.remote(x)]


@zray.remote(num_returns="streaming")
def items(count, x):
    for i in range(count):
        yield np.full(LARGE_BYTES, (x + i) % 251, "u1") if i % 2 else x + i


@zray.remote(max_retries=0)
def fragile(x):
    time.sleep(WORK_S)
    return x


class Plain:
    """The class of both the plain and the restarting actor."""

    def __init__(self):
        self.last = 0

    def add(self, x):
        self.last += x
        return x

    def large(self, x):
        return np.full(LARGE_BYTES, x % 251, "u1")

    def echo(self, x):
        time.sleep(WORK_S)
        return x


Mortal: Any = zray.remote(Plain)
Restarting: Any = zray.remote(max_restarts=-1, max_task_retries=-1)(Plain)


class Load:
    """One driver's random workload."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.outcomes: Counter[str] = Counter()

    def expect(self, ref: Any, right: Any) -> None:
        """Get a reference. Either right(value) must hold, or the error must be a typed one."""
        try:
            value = zray.get(ref, timeout=GET_TIMEOUT_S)
        except GetTimeoutError, InternalError, NodeDiedError:
            raise
        except ZrayError as error:
            self.outcomes[type(error).__name__] += 1
            return
        assert right(value), f"wrong value: {str(value)[:200]}"
        self.outcomes["value"] += 1

    def tasks(self) -> None:
        """Submit many small tasks, and get them."""
        base = self.random.randrange(1000)
        refs = [square.remote(base + i) for i in range(self.random.randrange(1, 200))]
        naps = [nap.remote(base + i) for i in range(6)]
        for i, ref in enumerate(refs):
            self.expect(ref, lambda value, i=i: value == (base + i) ** 2)
        for i, ref in enumerate(naps):
            self.expect(ref, lambda value, i=i: value == base + i)

    def map(self) -> None:
        """Map over many items."""
        refs = square.map(range(1000))
        self.expect(refs, lambda values: values == [i * i for i in range(1000)])

    def nesting(self) -> None:
        """Run tasks that wait for other tasks."""
        refs = [nested.remote(self.random.randrange(4), i) for i in range(6)]
        for i, ref in enumerate(refs):
            self.expect(ref, lambda value, i=i: i <= value < i + 4)

    def large(self) -> None:
        """Pass objects in shared memory to and from tasks."""
        x = self.random.randrange(251)
        mine = zray.put(np.full(LARGE_BYTES, x, "u1"))
        made = [array_of.remote(x) for _ in range(4)]
        for ref in [mine, *made]:
            self.expect(sum_of.remote(ref), lambda value: value == x * LARGE_BYTES)
            self.expect(ref, lambda array: bool((array == x).all()))

    def containers(self) -> None:
        """Get references that are nested in results."""
        x = self.random.randrange(251)

        def check(result: list[Any]) -> bool:
            self.expect(result[0], lambda array: bool((array == x).all()))
            self.expect(result[1], lambda value: value == x * x)
            return True

        self.expect(refs_to.remote(x), check)

    def generators(self) -> None:
        """Read a generator to its end, or abandon it."""
        count, x = self.random.randrange(1, 20), self.random.randrange(100)
        stream = items.remote(count, x)
        try:
            for i, ref in enumerate(stream):
                self.expect(ref, lambda value, i=i: int(np.max(value)) == x + i)
                if self.random.random() < 0.05:
                    return
        except GetTimeoutError, InternalError, NodeDiedError:
            raise
        except ZrayError as error:
            self.outcomes[type(error).__name__] += 1

    def actors(self) -> None:
        """Call an actor that dies with its worker, and one that restarts."""
        actor = Mortal.remote()
        back = Restarting.remote()
        refs = [actor.add.remote(i) for i in range(30)]
        echoes = [back.echo.remote(i) for i in range(20)]
        large = actor.large.remote(7)
        for i, ref in enumerate(refs):
            self.expect(ref, lambda value, i=i: value == i)
        for i, ref in enumerate(echoes):
            self.expect(ref, lambda value, i=i: value == i)
        self.expect(large, lambda array: bool((array == 7).all()))

    def once(self) -> None:
        """Run tasks without retries."""
        refs = [fragile.remote(i) for i in range(10)]
        for i, ref in enumerate(refs):
            self.expect(ref, lambda value, i=i: value == i)

    def forgotten(self) -> None:
        """Submit tasks, and drop their references."""
        for i in range(10):
            array_of.remote(i)
            nap.remote(i)

    def run(self, seconds: float) -> None:
        """Run random workloads until the time is up."""
        kinds = [
            self.tasks,
            self.map,
            self.nesting,
            self.large,
            self.containers,
            self.generators,
            self.actors,
            self.once,
            self.forgotten,
        ]
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self.random.choice(kinds)()


def main() -> None:
    """Run one load. The exit status is 0 if every get was correct."""
    seed, seconds = int(sys.argv[1]), float(sys.argv[2])
    zray.init(log_to_driver=False)
    print("ready", flush=True)
    load = Load(seed)
    load.run(seconds)
    zray.shutdown()
    print("done", dict(load.outcomes), flush=True)


if __name__ == "__main__":
    main()
