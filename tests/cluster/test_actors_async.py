"""Tests async actors: concurrency, awaits, cancellation and generators."""

import asyncio
import time

import pytest

import zray
from tests.waiting import wait_until

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.any_driver]
MOMENT_S = 0.01


@zray.remote
def later(value, delay_s=0.05):
    time.sleep(delay_s)
    return value


class Box:
    def __init__(self):
        self.items = asyncio.Queue()
        self.running = 0
        self.most = 0

    async def put(self, item):
        await self.items.put(item)

    async def take(self):
        return await self.items.get()

    async def stay(self, seconds):
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            await asyncio.sleep(seconds)
        finally:
            self.running -= 1
        return self.most

    def state(self):
        return self.running, self.most

    async def value_of(self, boxed):
        return await boxed[0]

    async def value_of_task(self, value):
        return await later.remote(value)

    async def blocking_get(self, value):
        return zray.get(later.remote(value))

    async def count(self, to):
        for each in range(to):
            yield each

    def plain_count(self, to):
        yield from range(to)

    async def fail(self):
        await asyncio.sleep(0)
        raise KeyError("missing")

    async def task_id(self):
        await asyncio.sleep(MOMENT_S)
        return zray.get_runtime_context().get_task_id()


Actor = zray.remote(Box)


@pytest.fixture(params=["process", "shared"])
def box(request):
    return Actor.options(isolation=request.param).remote()


def test_a_waiting_call_lets_a_later_call_run(box):
    taken = box.take.remote()
    zray.get(box.put.remote("x"), timeout=10)
    assert zray.get(taken, timeout=10) == "x"


def test_hundreds_of_coroutines_wait_at_the_same_time(box):
    assert max(zray.get([box.stay.remote(0.3) for _ in range(300)], timeout=20)) > 100


def test_max_concurrency_limits_running_calls(box):
    narrow = Actor.options(max_concurrency=3).remote()
    assert max(zray.get([narrow.stay.remote(0.02) for _ in range(12)], timeout=20)) == 3


@pytest.mark.parametrize(
    "options", [{}, {"isolation": "shared"}, {"concurrency_groups": {"other": 1}}], ids=str
)
def test_a_long_backlog_of_plain_calls_behind_a_coroutine_runs_in_order(options):
    @zray.remote(max_concurrency=1, **options)
    class Counter:
        count = 0

        async def hold(self, boxed):
            await boxed[0]

        def add(self):
            self.count += 1
            if self.count % 500 == 0:
                raise KeyError(self.count)
            return self.count

    counter, gate = Counter.remote(), Actor.remote()
    counter.hold.remote([gate.take.remote()])
    refs = [counter.add.remote() for _ in range(2000)]
    assert not zray.wait(refs, timeout=0.2)[0]
    gate.put.remote(None)
    assert not zray.wait(refs, num_returns=len(refs), timeout=20)[1]
    counts = [ref.exception().cause.args[0] if ref.exception() else ref.result() for ref in refs]
    assert counts == list(range(1, 2001))


def test_plain_methods_run_between_coroutines(box):
    stays = box.stay.remote(30)
    wait_until(lambda: zray.get(box.state.remote(), timeout=10)[0] == 1)
    zray.cancel(stays)


def test_methods_can_await_refs(box):
    assert zray.get(box.value_of.remote([later.remote(7)]), timeout=10) == 7
    assert zray.get([box.value_of_task.remote(i) for i in range(20)], timeout=20) == list(range(20))


def test_a_blocking_get_inside_a_coroutine_completes(box):
    assert zray.get(box.blocking_get.remote(5), timeout=10) == 5
    assert zray.get(box.state.remote(), timeout=10) == (0, 0)


def test_async_and_plain_generators_stream(box):
    assert [zray.get(ref) for ref in box.count.remote(300)] == list(range(300))
    assert [zray.get(ref) for ref in box.plain_count.remote(300)] == list(range(300))


def test_generator_backpressure_does_not_block_the_loop(box):
    generator = box.count.options(_generator_backpressure_num_objects=2).remote(100)
    assert zray.get(next(generator), timeout=10) == 0
    assert zray.get(box.state.remote(), timeout=10) == (0, 0)
    assert [zray.get(ref) for ref in generator] == list(range(1, 100))


def test_an_exception_keeps_its_type(box):
    with pytest.raises(KeyError):
        zray.get(box.fail.remote(), timeout=10)


def test_a_waiting_coroutine_is_cancelled(box):
    stays = box.stay.remote(60)
    wait_until(lambda: zray.get(box.state.remote(), timeout=10)[0] == 1)
    zray.cancel(stays)
    with pytest.raises(zray.exceptions.TaskCancelledError) as caught:
        zray.get(stays, timeout=10)
    assert caught.value.task_id == stays.hex()
    # The finally clause has run, and the actor is still alive.
    assert zray.get(box.state.remote(), timeout=10)[0] == 0


def test_a_queued_call_can_be_cancelled():
    narrow = Actor.options(max_concurrency=1).remote()
    first, second = narrow.stay.remote(60), narrow.stay.remote(60)
    zray.cancel(second)
    with pytest.raises(zray.exceptions.TaskCancelledError) as caught:
        zray.get(second, timeout=10)
    assert caught.value.task_id == second.hex()
    zray.cancel(first)
    with pytest.raises(zray.exceptions.TaskCancelledError):
        zray.get(first, timeout=10)


def test_each_coroutine_sees_its_own_task_id(box):
    refs = [box.task_id.remote() for _ in range(20)]
    assert zray.get(refs, timeout=10) == [ref.hex() for ref in refs]
