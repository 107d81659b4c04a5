"""Tests actors that wait for calls to themselves."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import zray
from zray.errors import ActorDiedError, DeadlockError, TaskCancelledError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


def me() -> Any:
    return zray.get_runtime_context().current_actor


class Serial:
    def __init__(self, wait: Any = None) -> None:
        if wait is not None:
            wait(me())

    def one(self) -> int:
        return 1

    def items(self) -> Iterator[int]:
        yield 1

    def run(self, wait: Any) -> Any:
        return wait(me())

    def send_then_wait_in_the_next_call(self) -> None:
        self.outer = me().wait_for_inner.remote()
        self.inner = me().one.remote()

    def wait_for_inner(self) -> str:
        with pytest.raises(DeadlockError):
            zray.get(self.inner)
        return "refused"

    def refs(self) -> list[Any]:
        return [self.outer, self.inner]

    def read_inner(self) -> Any:
        return zray.get(self.inner)


class Async(Serial):
    async def awaits(self, **options: Any) -> Any:
        return await me().one.options(**options).remote()


class AsyncInit(Serial):
    async def __init__(self, in_a_task: bool) -> None:  # type: ignore[misc]
        async def awaits() -> Any:
            return await me().one.remote()

        self.task = asyncio.create_task(awaits()) if in_a_task else await awaits()

    async def result(self) -> Any:
        return await self.task


def make(cls: type, *args: Any, **options: Any) -> Any:
    remote: Any = zray.remote(cls)
    return remote.options(num_cpus=0, **options).remote(*args)


def get(refs: Any) -> Any:
    return zray.get(refs, timeout=30)


def get_one(actor: Any) -> Any:
    return zray.get(actor.one.remote())


def get_cancelled(actor: Any) -> None:
    ref = actor.one.remote()
    zray.cancel(ref)
    assert ref.done()  # Otherwise the reply could have to wait for this very method.
    with pytest.raises(TaskCancelledError):
        zray.get(ref)


GROUPS = {"concurrency_groups": {"side": 1}}


@pytest.mark.parametrize(
    ("cls", "options"),
    [
        *((Serial, {}), (Serial, {"isolation": "shared"}), (Serial, {"recovery": "replay"})),
        *((Serial, GROUPS), (Async, {}), (Async, GROUPS)),
    ],
)
def test_every_kind_of_blocking_wait_is_refused(cls: type, options: dict[str, Any]) -> None:
    actor = make(cls, **options)
    for wait in (
        get_one,
        lambda own: zray.wait([own.one.remote()]),
        lambda own: zray.wait([zray.put(1), own.one.remote()], num_returns=2),
        lambda own: own.one.remote().future().result(),
        lambda own: next(own.items.remote()),
    ):
        with pytest.raises(DeadlockError, match="waits for a call to its own actor"):
            get(actor.run.remote(wait))
    assert get(actor.one.remote()) == 1


def test_a_wait_for_a_timer_is_refused_if_its_call_needs_the_actor() -> None:
    def get_later(actor: Any) -> Any:
        return zray.get(actor.one.options(after=0.01).remote())

    with pytest.raises(DeadlockError):
        get(make(Serial).run.remote(get_later))
    assert get(make(Serial, max_concurrency=2).run.remote(get_later)) == 1


def test_a_wait_that_can_end_is_allowed() -> None:
    task: Any = zray.remote(num_cpus=0)(lambda: 1)
    actor = make(Serial)
    assert get(actor.run.remote(lambda own: len(zray.wait([own.one.remote(), task.remote()])[0])))
    assert get(actor.run.remote(lambda own: zray.wait([own.one.remote()], timeout=0)[0])) == []
    get(actor.run.remote(get_cancelled))
    with pytest.raises(zray.errors.DeadlineExceededError):
        get(actor.run.remote(lambda own: zray.get(own.one.options(timeout=0.1).remote())))
    assert get(make(Serial, max_concurrency=2).run.remote(get_one)) == 1
    assert get(make(Async).awaits.remote()) == 1
    for cls in (Serial, Async):
        assert get(make(cls, **GROUPS).run.options(concurrency_group="side").remote(get_one)) == 1


def test_a_call_of_an_earlier_method_is_refused_only_until_it_has_run() -> None:
    actor = make(Serial)
    get(actor.send_then_wait_in_the_next_call.remote())
    assert get(get(actor.refs.remote())) == ["refused", 1]
    assert get(actor.read_inner.remote()) == 1


def test_an_await_is_refused_if_it_holds_the_only_slot() -> None:
    actor = make(Async, max_concurrency=1, **GROUPS)
    with pytest.raises(DeadlockError, match="concurrency limit"):
        get(actor.awaits.remote())
    assert get(actor.awaits.remote(concurrency_group="side")) == 1


def test_a_constructor_cannot_wait_for_a_call_but_a_task_that_it_starts_can() -> None:
    for actor in (make(Serial, get_one, max_concurrency=2), make(AsyncInit, False)):
        with pytest.raises(ActorDiedError, match="DeadlockError"):
            get(actor.one.remote())
    assert get(make(AsyncInit, True).result.remote()) == 1
