"""Tasks, actors and large results on one node."""

import asyncio
import dataclasses
import os
import pathlib
import typing

import numpy as np

import zray

zray.init(address="local", num_cpus=2, object_store_memory=128 << 20)


@dataclasses.dataclass
class Step:
    reward: float


class Plain:
    size: int


@zray.remote
def filled(value, count):
    return np.full(count, value, np.uint8)


@zray.remote(num_cpus=2, max_retries=0)
def product():
    return float((np.eye(64) @ np.eye(64)).sum())


@zray.remote
def counted(count):
    yield from range(count)


@zray.remote
def describe(step):
    return step, typing.get_type_hints(Plain)


@zray.remote
class Echo:
    async def echo(self, value):
        await asyncio.sleep(0)
        return value

    async def forever(self):
        await asyncio.Event().wait()


results = zray.get([filled.remote(n % 251, 40_000) for n in range(600)])
assert all((result == n % 251).all() for n, result in enumerate(results))
del results

# Twice the size of the store, so that some are spilled to disk.
large = [filled.remote(n, 16 << 20) for n in range(16)]
for n, ref in enumerate(large):
    assert (zray.get(ref) == n).all()
assert "memfd:zray-store" in pathlib.Path("/proc/self/maps").read_text()
del large

assert zray.get(product.remote()) == 64
assert zray.get(list(counted.remote(3))) == [0, 1, 2]
for reward in (1.0, 2.0):
    assert zray.get(describe.remote(Step(reward))) == (Step(reward), {"size": int})

echo = Echo.remote()
waiting = echo.forever.remote()
assert zray.get(echo.echo.remote(os.getpid())) == os.getpid()
zray.cancel(waiting)
assert isinstance(waiting.exception(), zray.exceptions.TaskCancelledError)
assert isinstance(filled.remote(1, -1).exception(), ValueError)

DEFERRED = """
@dataclasses.dataclass
class Typed:
    value: Unknown

@zray.remote
class Keeper:
    def __init__(self, value: Unknown) -> None:
        self.value = value

    def get(self, *, again: Unknown = None) -> Unknown:
        return self.value

@zray.remote
def apply(function: Unknown, value: Unknown) -> Unknown:
    return function(value)

def unwrap(typed: Unknown) -> Unknown:
    return typed.value

assert zray.get(Keeper.remote(value=Typed(1)).get.remote(again=True)) == Typed(1)
assert zray.get(apply.remote(unwrap, value=Typed(2))) == 2
"""
exec(DEFERRED)  # Annotations may name what only a type checker imports.
zray.shutdown()
