"""User code that a worker calls on purpose is not mistaken for a signal handler."""

import asyncio
import sys

import pytest

import zray
from zray.interrupts.reentrancy import is_within_another_call

pytestmark = pytest.mark.usefixtures("node")


def looks_reentrant(*_item):
    return is_within_another_call(sys._getframe())


def generate():
    yield looks_reentrant()


class Plain:
    def __init__(self):
        self.in_init = looks_reentrant()

    def check(self):
        return self.in_init or looks_reentrant()

    def generate(self):
        yield looks_reentrant()


class Async:
    async def __init__(self):
        self.in_init = looks_reentrant()

    async def check(self):
        return self.in_init or looks_reentrant() or await asyncio.create_task(self._in_a_task())

    async def _in_a_task(self):
        return looks_reentrant()

    async def generate(self):
        yield looks_reentrant()


def test_a_task_a_map_item_and_a_generator_are_not_reentrant_calls():
    task = zray.remote(looks_reentrant)
    refs = [task.remote(), *task.map(range(3)), *zray.remote(generate).remote()]
    assert zray.get(refs, timeout=20) == [False] * 5


@pytest.mark.parametrize(
    ("cls", "options"),
    [(Plain, {}), (Plain, {"max_concurrency": 2}), (Plain, {"isolation": "shared"}), (Async, {})],
)
def test_actor_constructors_and_methods_are_not_reentrant_calls(cls, options):
    actor = zray.remote(cls).options(**options).remote()
    assert zray.get([actor.check.remote(), *actor.generate.remote()], timeout=20) == [False] * 2


def test_user_code_inside_another_zray_call_is_reentrant():
    seen = []

    class Pickled:
        def __reduce__(self):
            seen.append(looks_reentrant())
            return int, ()

    zray.put(Pickled())
    assert set(seen) == {True}
