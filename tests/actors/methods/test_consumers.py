"""Tests that the same source gets the same verdict on each version of Python.

Each coroutine is inspected while it is suspended for the first time.
"""

import asyncio
import contextlib
from asyncio import sleep

import pytest

from zray.actors.methods.consumers import find_consumers, holds_batch, holds_popped_item

pytestmark = pytest.mark.introspection
HOUR_S = 3600


def use(*_values):
    return False


def verdict(function, items, inspect):
    async def main():
        task = asyncio.create_task(function(items))
        await sleep(0)
        assert not task.done()
        try:
            return inspect(task)
        finally:
            task.cancel()

    return asyncio.run(main())


def cases(cls):
    functions = [each for name, each in vars(cls).items() if not name.startswith("_")]
    return pytest.mark.parametrize("function", functions, ids=lambda each: each.__name__)


def queue_with(*items):
    queue = asyncio.Queue()
    for item in items:
        queue.put_nowait(item)
    return queue


class Holding:
    async def unpacked(items):
        _number, order = items.pop()
        await sleep(HOUR_S)
        use(order)

    async def loaded_after_a_store(items):
        item = items.pop()
        await sleep(HOUR_S)
        first = use(); use(item, first)  # fmt: skip  # noqa: E702

    async def fused_with_a_store(items):
        item = items.pop()
        await sleep(HOUR_S)
        _first = use(); item.count(1)  # fmt: skip  # noqa: E702

    async def after_a_comprehension(items):
        item = items.pop()
        await sleep(HOUR_S)
        use([each for each in items if each], item)

    async def in_a_comprehension(items):
        item = items.pop()
        await sleep(HOUR_S)
        use([item for _ in range(2)])

    async def shadowed_by_a_comprehension(items):
        item = items.pop()
        await sleep(HOUR_S)
        use([item for item in items if item])
        use(item)

    async def popped_by_a_comprehension(items):
        batch = [items.pop() for _ in range(1)]
        await sleep(HOUR_S)
        use(batch)

    async def in_a_closure(items):
        item = items.pop()
        await sleep(HOUR_S)
        use(lambda: item)

    async def after_an_inner_loop(items):
        item = items.pop()
        while not use():
            await sleep(HOUR_S)
        use(item)

    async def after_a_continue(items):
        while True:
            item = items.pop()
            await sleep(HOUR_S)
            if use():
                continue
            use(item)

    async def suspended_in_a_handler(items):
        while True:
            item = items.pop()
            try:
                raise OSError
            except OSError:
                await sleep(HOUR_S)
            use(item)

    async def read_by_a_handler(items):
        while True:
            item = items.pop()
            try:
                await sleep(HOUR_S)
            except OSError:
                use(item)

    async def popped_in_a_handler(items):
        try:
            raise OSError
        except OSError:
            item = items.pop()
        await sleep(HOUR_S)
        use(item)

    async def read_by_the_test_of_a_retry_loop(items):
        while True:
            item = items.pop()
            while not use(item):
                await sleep(HOUR_S)

    async def read_at_the_top_of_a_retry_loop(items):
        while True:
            item = items.pop()
            for _attempt in range(3):
                use(item)
                await sleep(HOUR_S)

    async def assigned_on_another_line(items):
        item = (
            items.pop()
        )  # fmt: skip
        await sleep(HOUR_S)
        use(item)

    async def in_the_awaited_expression(items):
        await sleep(HOUR_S, items.pop())


class Finished:
    async def used_before(items):
        while True:
            item = items.pop()
            use(item)
            await sleep(HOUR_S)

    async def assigned_again(items):
        item = items.pop()
        await sleep(HOUR_S)
        item, other = use(), use()
        use(item, other)

    async def only_a_comprehension_has_its_name(items):
        item = items.pop()
        use(item)
        await sleep(HOUR_S)
        use([item for item in items if item])

    async def suspended_in_a_handler_before_the_pop(items):
        while True:
            try:
                raise OSError
            except OSError:
                await sleep(HOUR_S)
            use(items.pop())

    async def read_by_a_handler_of_the_whole_loop(items):
        try:
            while True:
                item = items.pop()
                await sleep(HOUR_S)
        except OSError:
            use(item)

    async def read_after_the_loop(items):
        while not use():
            item = items.pop()
            await sleep(HOUR_S)
        use(item)

    async def read_by_an_earlier_handler(items):
        while True:
            item = items.pop()
            try:
                use(item)
            except OSError:
                use(item)
            await sleep(HOUR_S)


@cases(Holding)
def test_a_task_holds_a_popped_item_that_a_later_line_reads(function):
    assert verdict(function, [(1, "tea")], holds_popped_item)


@cases(Finished)
def test_a_task_has_finished_a_popped_item_that_no_later_line_reads(function):
    assert not verdict(function, [(1, "tea")], holds_popped_item)


class IdlePollers:
    async def with_continue(queue):
        count = 0
        while True:
            if queue.empty():
                await sleep(HOUR_S)
                continue
            count += queue.get_nowait()

    async def with_else(queue):
        count = 0
        while True:
            if queue.empty():
                await sleep(HOUR_S)
            else:
                count += queue.get_nowait()

    async def with_a_condition(queue):
        count = 0
        while not use():
            if queue.empty():
                await sleep(HOUR_S)
            else:
                count += queue.get_nowait()

    async def with_a_count_after_the_loop(queue):
        count = 0
        while not use():
            if queue.empty():
                await sleep(HOUR_S)
                continue
            count += queue.get_nowait()
        use(count)

    async def with_a_handler(queue):
        while True:
            try:
                item = queue.get_nowait()
            except asyncio.QueueEmpty:
                await sleep(HOUR_S)
                continue
            use(item)

    async def with_a_comprehension(queue):
        while True:
            use([queue.get_nowait() for _ in range(queue.qsize())])
            await sleep(HOUR_S)

    async def inside_a_handler_of_the_whole_loop(queue):
        count = 0
        try:
            while True:
                with contextlib.suppress(asyncio.QueueEmpty):
                    count += queue.get_nowait()
                await sleep(HOUR_S)
        finally:
            use(count)


class BusyPollers:
    async def plain(queue):
        while True:
            item = queue.get_nowait()
            await sleep(HOUR_S)
            use([each for each in range(2) if each], item)

    async def in_an_inner_loop(queue):
        while True:
            item = queue.get_nowait()
            while not use():
                await sleep(HOUR_S)
            use(item)

    async def in_a_retry_loop(queue):
        while True:
            item = queue.get_nowait()
            order = item.upper()
            while not use(order):
                await sleep(HOUR_S)

    async def in_a_handler(queue):
        while True:
            item = queue.get_nowait()
            try:
                raise OSError
            except OSError:
                await sleep(HOUR_S)
            use(item)


def busy_flags(task):
    return [*find_consumers([task], [task]).values()]


@cases(IdlePollers)
def test_a_poller_that_sleeps_without_an_item_is_idle(function):
    assert verdict(function, queue_with(), busy_flags) == [False]


@cases(BusyPollers)
def test_a_poller_that_sleeps_with_an_item_is_busy(function):
    assert verdict(function, queue_with("tea"), busy_flags) == [True]


async def fills_a_batch(queue):
    batch = ["tea"]
    while True:
        item = await queue.get()
        batch.append(item)


async def starts_a_batch(queue):
    batch = ["finished"]
    while True:
        batch = [await queue.get()]
        batch.append(queue.get_nowait())


@pytest.mark.parametrize(("function", "is_held"), [(fills_a_batch, True), (starts_a_batch, False)])
def test_a_batch_counts_until_its_variable_is_assigned_again(function, is_held):
    assert verdict(function, queue_with(), lambda task: holds_batch(task, object())) is is_held
