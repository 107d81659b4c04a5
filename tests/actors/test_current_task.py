"""Tests the tracking of the current task and its children, and recursive cancellation."""

import threading
from collections.abc import Iterator
from contextvars import copy_context
from typing import Any

import pytest

from tests.actors.fakes import CALLER, FakeRuntime
from tests.argument_records import submit_map
from zray.actors import current_task
from zray.client.task_context import Execution, ExecutionInfo
from zray.protocol.ids import object_id
from zray.protocol.specs import TaskSpec
from zray.session.batches import TaskClass

DONE = b"\x80done"


def execution(number: int = 7) -> Execution:
    return Execution(CALLER, number, "f", ExecutionInfo({}, []))


@pytest.fixture
def runtime() -> Any:
    return FakeRuntime()


@pytest.fixture
def function(runtime) -> TaskClass:
    return runtime.session.tasks.register_class(TaskSpec(b"f", "f", {}, 1, 0, None, 0, {}, 0))


@pytest.fixture
def running() -> Iterator[Execution]:
    """Return the main thread's execution."""
    current_task.main = execution()
    yield current_task.main
    current_task.main = None


# -- current task --------------------------------------------------------------------------------


def test_the_current_task_number_advances_with_each_result_of_a_range():
    run = execution(100)
    assert run.task_id == object_id(CALLER, 100)
    run.values = ["a", "b"]
    assert run.current_number() == 102
    assert run.task_id == object_id(CALLER, 102)


def test_a_cancel_affects_only_its_task_number():
    run = execution(100)
    run.values = []
    run.cancelled = 101
    assert not run.is_cancelled
    run.values.append("a")
    assert run.is_cancelled
    run.values.append("b")
    assert not run.is_cancelled


def test_children_submitted_after_a_cancel_are_not_cancelled(runtime, running):
    current_task.record_child(runtime, 3)
    running.cancel(running.number)
    current_task.record_child(runtime, 4)
    assert running.children_to_cancel == [3]


def test_there_is_no_current_task_outside_of_tasks():
    assert current_task.current() is None


def test_another_thread_or_coroutine_has_its_own_execution(running):
    own = execution(8)
    seen: dict[str, Execution | None] = {}

    def method() -> None:
        current_task.local.set(own)
        seen["inside"] = current_task.current()

    def look() -> None:
        seen["beside"] = current_task.current()

    for target in (method, look):
        thread = threading.Thread(target=copy_context().run, args=(target,))
        thread.start()
        thread.join()
    assert seen == {"inside": own, "beside": running}
    assert current_task.current() is running


# -- children --------------------------------------------------------------------------------------


def test_children_are_recorded_on_their_parent(runtime, running):
    for number in (1, 2, -3):
        current_task.record_child(runtime, number)
    assert running.children == [1, 2, -3]


def test_a_submission_outside_of_a_task_is_not_recorded(runtime):
    current_task.record_child(runtime, 1)
    assert current_task.current() is None


def test_finished_children_are_pruned_periodically(runtime, function, running, monkeypatch):
    monkeypatch.setattr(current_task, "_PRUNE_INTERVAL", 4)
    session = runtime.session
    task = session.tasks.submit(function, b"", None)
    done = session.tasks.submit(function, b"", None)
    session.tasks.close_open()
    batch = submit_map(session, function, 3)
    session.results[done] = DONE
    call = session.tasks.take_numbers()
    session.actors.by_number[call] = object()
    never_heard_of = session.tasks.take_numbers()
    for number in (task, done, call):
        current_task.record_child(runtime, number)
    assert running.children == [task, done, call]
    current_task.record_child(runtime, -batch.first)
    assert running.children == [task, call, -batch.first]
    current_task.record_child(runtime, never_heard_of)
    assert running.children == [task, call, -batch.first], (
        "a fifth child was added, and one has finished"
    )


def test_a_finished_map_is_pruned(runtime, function, running, monkeypatch):
    monkeypatch.setattr(current_task, "_PRUNE_INTERVAL", 1)
    batch = submit_map(runtime.session, function, 3)
    current_task.record_child(runtime, -batch.first)
    del runtime.session.tasks.batches[batch.first]
    current_task.record_child(runtime, -batch.first)
    assert running.children == []


def test_every_child_and_each_unfinished_item_of_a_map_is_cancelled(runtime, function):
    session = runtime.session
    task = session.tasks.submit(function, b"", None)
    batch = submit_map(session, function, 4)
    batch.done[1] = 1
    current_task.cancel_children(runtime, [task, -batch.first, -999])
    assert runtime.cancelled == [
        (task, True),
        *((batch.first + item, True) for item in (0, 2, 3)),
    ]


def test_a_task_without_children_cancels_nothing(runtime):
    current_task.cancel_children(runtime, None)
    assert runtime.cancelled == []
