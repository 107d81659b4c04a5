"""Tests zray.watch() on one node."""

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import pytest

import zray
from zray.errors import ActorDiedError, TaskCancelledError
from zray.util import state

pytestmark = pytest.mark.usefixtures("node")
ISOLATIONS = pytest.mark.parametrize("isolation", ["process", "shared"])


@zray.remote(num_cpus=0)
class _Mortal:
    def __init__(self, fails: bool = False) -> None:
        if fails:
            raise ValueError("no database")

    def pid(self) -> int:
        return os.getpid()

    def actor_id(self) -> str:
        return str(zray.get_runtime_context().get_actor_id())

    def exit(self) -> None:
        zray.actor.exit_actor()

    def exit_with(self, status: int) -> None:
        sys.exit(status)

    def crash(self) -> None:
        os._exit(1)


Mortal: Any = _Mortal


def reason_of(ref: Any) -> str:
    return str(zray.get(ref, timeout=30).reason)


@ISOLATIONS
@pytest.mark.parametrize(
    ("end", "reason"),
    [
        (lambda actor: actor.exit.remote(), "exited"),
        (lambda actor: actor.exit_with.remote(0), "exited"),
        (lambda actor: actor.exit_with.remote(3), "crashed"),
        (lambda actor: actor.crash.remote(), "crashed"),
        (zray.kill, "killed"),
        (lambda actor: zray.kill(actor, no_restart=False), "killed"),
    ],
)
def test_a_watch_reports_the_reason_before_and_after_the_end(
    isolation: str, end: Any, reason: str
) -> None:
    actor = Mortal.options(isolation=isolation).remote()
    watch = zray.watch(actor)
    actor_id = zray.get(actor.actor_id.remote(), timeout=30)
    assert zray.wait([watch], timeout=0)[0] == []
    end(actor)
    ended = zray.get(watch, timeout=30)
    assert (ended.reason, ended.actor_id) == (reason, actor_id)
    assert ended.message
    with pytest.raises(ActorDiedError):
        zray.get(actor.pid.remote(), timeout=30)
    assert zray.get(zray.watch(actor), timeout=0).reason == reason


@ISOLATIONS
def test_a_watch_does_not_keep_its_actor_alive(isolation: str) -> None:
    actor = Mortal.options(isolation=isolation).remote()
    zray.get(actor.pid.remote(), timeout=30)
    watch = zray.watch(actor)
    del actor
    assert reason_of(watch) == "unreferenced"


def test_a_failed_constructor_is_a_crash_whose_message_names_the_exception() -> None:
    actor = Mortal.remote(True)
    ended = zray.get(zray.watch(actor), timeout=30)
    assert ended.reason == "crashed"
    assert "ValueError: no database" in ended.message


def test_a_restart_does_not_resolve_a_watch() -> None:
    actor = Mortal.options(max_restarts=1).remote()
    watch, first = zray.watch(actor), zray.get(actor.pid.remote(), timeout=30)
    zray.kill(actor, no_restart=False)
    assert zray.get(actor.pid.remote(), timeout=30) != first
    assert zray.wait([watch], timeout=0)[0] == []
    actor.crash.remote()
    assert reason_of(watch) == "crashed"


def test_a_watch_is_an_ordinary_ref() -> None:
    @zray.remote(num_cpus=0)
    def as_argument(ended: Any) -> str:
        return str(ended.reason)

    @zray.remote(num_cpus=0)
    def nested(refs: list[Any]) -> str:
        return reason_of(refs[0])

    @zray.remote(num_cpus=0)
    def watches(actor: Any) -> Any:
        return zray.watch(actor)

    async def awaits() -> str:
        return str((await zray.watch(actor)).reason)

    actor = Mortal.remote()
    refs = [as_argument.remote(zray.watch(actor)), nested.remote([zray.watch(actor)])]
    future, returned = zray.watch(actor).future(), zray.get(watches.remote(actor), timeout=30)
    actor.exit.remote()
    assert zray.get(refs, timeout=30) == ["exited", "exited"]
    assert future.result(30).reason == reason_of(returned) == asyncio.run(awaits()) == "exited"
    assert reason_of(zray.get(watches.remote(actor), timeout=30)) == "exited"


def test_cancel_stops_one_watch() -> None:
    actor = Mortal.remote()
    cancelled, kept = zray.watch(actor), zray.watch(actor)
    assert "it is a zray.watch()" in str(state.why(kept))
    zray.cancel(cancelled)
    zray.kill(actor)
    assert reason_of(kept) == "killed"
    with pytest.raises(TaskCancelledError):
        zray.get(cancelled, timeout=30)


@pytest.mark.slow
def test_a_watch_follows_a_durable_actor_that_has_resumed(tmp_path: Path) -> None:
    @zray.remote(num_cpus=0)
    def reason_in_a_task(actor: Any) -> str:
        return reason_of(zray.watch(actor))

    durable = Mortal.options(name="watched", recovery="replay", durable=str(tmp_path))
    first = durable.remote()
    zray.get(first.pid.remote(), timeout=30)
    watch = zray.watch(first)
    zray.kill(first)
    assert reason_of(watch) == reason_of(zray.watch(first)) == "killed"
    assert zray.get(reason_in_a_task.remote(first), timeout=30) == "killed"
    second = durable.remote()
    watch = zray.watch(first)
    zray.get(second.pid.remote(), timeout=30)
    assert zray.wait([watch], timeout=0)[0] == []
    second.exit.remote()
    assert reason_of(watch) == "exited"


def test_a_ref_says_how_to_cancel_it() -> None:
    with pytest.raises(AttributeError, match=r"call zray.cancel\(ref\)"):
        zray.put(1).cancel()


def test_watch_refuses_anything_but_a_handle() -> None:
    with pytest.raises(TypeError, match="takes an actor handle"):
        zray.watch(zray.put(1))
