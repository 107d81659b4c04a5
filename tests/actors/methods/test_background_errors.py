"""Tests which exceptions of asyncio tasks count as background errors."""

import asyncio
import contextlib
import time
from unittest.mock import MagicMock

import pytest

from zray.actors.methods import background_errors
from zray.actors.provisional_reports import ProvisionalReports
from zray.host import interpreter


@pytest.fixture
def provisional():
    reports = ProvisionalReports(runtime := MagicMock())
    runtime.sender.flush = reports.retract_invalid
    return reports


@pytest.fixture(params=["asyncio", "uvloop"])
def watched(request, monkeypatch, provisional):
    """Yield a runner, and the exceptions that its loop has reported and abandoned."""
    for name in ("_GRACE_S", "_SEARCH_OVERHEAD_RATIO", "_CHECK_S"):
        monkeypatch.setattr(background_errors, name, 0.01, raising=False)
    reported, abandoned = [], []
    with asyncio.Runner(loop_factory=pytest.importorskip(request.param).new_event_loop) as runner:
        loop = runner.get_loop()
        background_errors.BackgroundErrors(loop, reported.append, abandoned.append, provisional)
        yield runner, reported, abandoned


async def fail(kind=ConnectionError):
    raise kind


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.001)


class Crawler:
    async def start(self, abandoned):
        """Start a task that fails, and one that ends after a check has found a real error."""

        async def fail_when_awaited(kind):
            await until(lambda: self.is_awaited)
            raise kind

        self.is_awaited, slow = False, asyncio.create_task(until(lambda: abandoned))
        self.tasks = [slow, asyncio.create_task(fail_when_awaited(ConnectionError))]
        self.forgotten = asyncio.gather(asyncio.sleep(999), fail_when_awaited(KeyError))

    async def gather(self):
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def shield(self):
        await asyncio.gather(*map(asyncio.shield, self.tasks), return_exceptions=True)

    async def wait(self):
        done, _pending = await asyncio.wait(self.tasks)
        return [each.exception() for each in done]

    async def in_order(self):
        for each in self.tasks:
            with contextlib.suppress(ConnectionError):
                await each

    async def as_completed(self):
        for each in asyncio.as_completed(self.tasks):
            await self.tasks[0]
            with contextlib.suppress(ConnectionError):
                await each


@pytest.mark.parametrize("how", ["gather", "shield", "wait", "in_order", "as_completed"])
def test_only_an_exception_that_nothing_awaits_is_an_error(watched, how):
    (runner, reported, abandoned), crawler = watched, Crawler()
    runner.run(crawler.start(abandoned))
    crawler.is_awaited = True
    runner.run(getattr(crawler, how)())
    assert [type(each.error) for each in reported + abandoned] == [KeyError] * 2


def test_an_exception_that_its_creator_ignores_is_only_reported(watched, monkeypatch):
    async def supervise():
        _task = asyncio.create_task(fail())  # noqa: RUF006
        await until(lambda: reported)
        assert not abandoned

    runner, reported, abandoned = watched
    monkeypatch.setattr(background_errors, "_REPORT_AFTER_S", 0)
    runner.run(supervise())
    runner.run(until(lambda: abandoned))
    assert len(reported) == 1


@pytest.mark.introspection
def test_an_unknown_python_reports_a_kept_task_late_and_restarts_nothing(watched, monkeypatch):
    runner, reported, abandoned = watched
    monkeypatch.setattr(interpreter, "is_known", False)
    monkeypatch.setattr(background_errors, "_REPORT_AFTER_S", 0.1)
    task = runner.get_loop().create_task(fail())
    runner.run(until(lambda: reported))
    assert (reported[0].error, abandoned) == (task.exception(), [])


@pytest.mark.reaches("actors.provisional_reports._REPORTS_MAX")
def test_a_provisional_report_waits_for_room_and_ends_with_the_final_one(
    watched, provisional, monkeypatch
):
    runner, reported, _abandoned = watched
    monkeypatch.setattr(background_errors, "_GRACE_S", 999)
    tasks = [runner.get_loop().create_task(fail()) for _ in range(101)]
    runner.run(until(lambda: len(provisional.held) == 100))
    for each in tasks[:100]:
        each.exception()
    runner.run(until(lambda: len(provisional.held) == 1))
    monkeypatch.setattr(background_errors, "_GRACE_S", 0)
    runner.run(until(lambda: reported))
    assert (len(reported), provisional.held) == (1, {})


@pytest.mark.slow
def test_failures_cost_about_as_much_as_results(watched):
    async def cost_of(work):
        began = time.thread_time()
        await asyncio.gather(*(work() for _ in range(6000)), return_exceptions=True)
        return time.thread_time() - began

    runner, reported, _abandoned = watched
    assert runner.run(cost_of(fail)) < 1 + 5 * runner.run(cost_of(lambda: asyncio.sleep(0)))
    assert not reported
