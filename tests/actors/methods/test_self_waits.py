"""Tests the search for the method that awaits an asyncio task."""

import asyncio

import pytest

from zray.actors.methods.self_waits import _awaits


@pytest.mark.parametrize("count", [1, 1500])
def test_a_method_awaits_the_tasks_of_a_gather_of_any_size(count):
    async def is_awaited(method):
        await asyncio.sleep(0)
        return _awaits(method, asyncio.current_task())

    async def nested(method):
        return await asyncio.create_task(is_awaited(method))

    async def main():
        method = asyncio.current_task()
        background = asyncio.create_task(is_awaited(method))
        found = await asyncio.gather(nested(method), *(is_awaited(method) for _ in range(count)))
        return found, background.result()

    assert asyncio.run(main()) == ([True] * (count + 1), False)
