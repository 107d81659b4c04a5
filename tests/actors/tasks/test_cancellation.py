"""Tests that a cancel raises KeyboardInterrupt only in the user code of the targeted task.

Some tests use real signals; others call the handler with prepared frames. An entry point is a
function through which zray calls user code.
"""

import signal
import sys
import threading
import time
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

import pytest

from tests.actors.fakes import CALLER, OTHER, FakeRuntime
from tests.waiting import wait_until
from zray.actors.tasks import cancellation
from zray.actors.tasks.cancellation import (
    END,
    TaskInterrupter,
    advance,
    gather,
    invoke,
    invoke_each,
)
from zray.client.task_context import Execution, ExecutionInfo

TASK, DEADLINE_S = 7, 10.0


@pytest.fixture
def runtime() -> Any:
    return FakeRuntime()


@pytest.fixture
def woken() -> list[int]:
    """Return a list that records each wakeup of the main thread."""
    return []


@pytest.fixture
def installed(runtime, woken) -> Iterator[TaskInterrupter]:
    before = signal.getsignal(signal.SIGUSR2)
    made = TaskInterrupter(runtime, lambda: woken.append(1))
    made.install()
    yield made
    made.running = None
    wait_until(lambda: made._target is None)
    wait_until(lambda: not [t for t in threading.enumerate() if t.name == "zray-interrupt"])
    signal.signal(signal.SIGUSR2, before)


@pytest.fixture
def quiet(runtime, monkeypatch) -> TaskInterrupter:
    """Return interrupts that send no signal, so that the test can call the handler."""
    monkeypatch.setattr(TaskInterrupter, "_repeat_signal", lambda *_: None)
    return TaskInterrupter(runtime, lambda: None)


def execution(number: int = TASK) -> Execution:
    return Execution(CALLER, number, "f", ExecutionInfo({}, []))


def loop_until(flag: list[Any]) -> str:
    """Spin in user bytecode until the list is not empty."""
    deadline = time.monotonic() + DEADLINE_S
    while not flag and time.monotonic() < deadline:
        pass
    return "ended by itself"


def in_zray(source: str) -> CodeType:
    """Compile source as if it were in the zray package."""
    return compile(source, cancellation._PACKAGE + "client.py", "exec")


# -- real signals ----------------------------------------------------------------------------------


def test_a_task_is_interrupted_in_user_code(installed, runtime, woken):
    installed.running = running = execution()

    def task() -> str:
        assert installed.request(CALLER, TASK) is running
        return loop_until([])

    with pytest.raises(KeyboardInterrupt):
        invoke(task, (), {})
    assert running.is_cancelled
    assert woken, "the thread may have been blocked on a message"


def test_an_interrupt_is_deferred_until_zray_code_returns_to_user_code(installed):
    installed.running = execution()
    state: dict[str, Any] = {"time": time, "woken": installed._wake_main, "steps": 0}
    exec(
        in_zray(
            "def critical():\n"
            "    global steps\n"
            "    until = time.monotonic() + 0.1\n"
            "    while time.monotonic() < until:\n"
            "        steps += 1\n"
            "    return 'whole'\n"
        ),
        state,
    )
    found: list[str] = []

    def task() -> None:
        installed.request(CALLER, TASK)
        found.append(state["critical"]())
        loop_until([])

    with pytest.raises(KeyboardInterrupt):
        invoke(task, (), {})
    assert found == ["whole"]
    assert state["steps"] > 0


def test_an_interrupt_is_dropped_if_its_task_ends_first(installed, runtime):
    installed.running = execution()
    # No signal raises outside of an entry point, so the task appears to end before the first one.
    installed.request(CALLER, TASK)
    installed.running = execution(TASK + 1)
    wait_until(
        lambda: runtime.hooks.check_interrupt is None, what="the end of the insisting thread"
    )
    flag: list[int] = []
    threading.Timer(0.05, flag.append, (1,)).start()
    assert invoke(loop_until, (flag,), {}) == "ended by itself"


def test_two_tasks_are_interrupted_one_after_the_other(installed):
    for number in (TASK, TASK + 1):
        installed.running = execution(number)

        def task(number: int = number) -> None:
            assert installed.request(CALLER, number)
            loop_until([])

        with pytest.raises(KeyboardInterrupt):
            invoke(task, (), {})


# -- targeting -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("client", "number"), [(OTHER, TASK), (CALLER, TASK + 1)], ids=["caller", "number"]
)
def test_a_request_for_another_task_does_nothing(quiet, runtime, client, number):
    quiet.running = execution()
    assert quiet.request(client, number) is None
    assert runtime.hooks.check_interrupt is None
    assert not quiet.running.is_cancelled


def test_a_request_without_a_running_task_does_nothing(quiet, runtime):
    assert quiet.request(CALLER, TASK) is None
    assert runtime.hooks.check_interrupt is None


def test_a_request_in_a_map_targets_the_running_item(quiet):
    quiet.running = execution(100)
    quiet.running.values = ["a", "b"]
    assert quiet.request(CALLER, 100) is None
    assert quiet.request(CALLER, 102) is quiet.running
    quiet.running.values.append("c")
    assert raised_in(quiet, invoke) is False, "the cancellation must not hit the next item"


# -- where the handler raises --------------------------------------------------------------------


def raised_by(interrupts_: TaskInterrupter, frame: FrameType | None) -> bool:
    """Return whether the handler raises for a signal in this frame."""
    try:
        interrupts_._on_signal(signal.SIGUSR2, frame)
    except KeyboardInterrupt:
        return True
    return False


def raised_in(interrupts_: TaskInterrupter, door: Any) -> bool:
    """Return whether the handler raises in user code called through an entry point."""
    frames: list[FrameType] = []

    def users(*_: object) -> int:
        frames.append(sys._getframe())
        return 1

    if door is invoke:
        invoke(users, (), {})
    elif door is invoke_each:
        invoke_each(users, [1], [], repr)
    elif door is gather:
        gather(map(users, [1]), [])
    else:
        door(map(users, [1]))
    return raised_by(interrupts_, frames[0])


@pytest.mark.parametrize("door", [invoke, invoke_each, advance, gather])
def test_user_code_is_interrupted_under_each_entry_point(quiet, door):
    quiet.running = execution()
    quiet.request(CALLER, TASK)
    assert raised_in(quiet, door)
    assert not raised_in(quiet, door), "once"


def test_without_a_request_a_signal_does_nothing(quiet):
    quiet.running = execution()
    assert not raised_in(quiet, invoke)


def test_frames_outside_of_an_entry_point_are_not_interrupted(quiet):
    quiet.running = execution()
    quiet.request(CALLER, TASK)
    assert not raised_by(quiet, sys._getframe())
    assert not raised_by(quiet, None)


def test_user_code_called_back_by_zray_is_not_interrupted(quiet):
    """An exception in a user's __reduce__ during pickling would leave zray's state inconsistent."""
    quiet.running = execution()
    quiet.request(CALLER, TASK)
    frames: list[FrameType] = []
    state: dict[str, Any] = {"users": lambda: frames.append(sys._getframe())}
    exec(in_zray("def pickle():\n    users()\n"), state)
    invoke(state["pickle"], (), {})
    assert not raised_by(quiet, frames[0])


# -- waits -----------------------------------------------------------------------------------------


def test_a_wait_of_the_main_thread_raises_once(quiet, runtime):
    quiet.running = execution()
    quiet.request(CALLER, TASK)
    with pytest.raises(KeyboardInterrupt):
        runtime.hooks.check_interrupt()
    runtime.hooks.check_interrupt()


def test_a_wait_of_another_thread_does_not_raise(quiet, runtime):
    quiet.running = execution()
    quiet.request(CALLER, TASK)
    failures: list[BaseException] = []

    def wait() -> None:
        try:
            runtime.hooks.check_interrupt()
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    thread.join()
    assert failures == []
    with pytest.raises(KeyboardInterrupt):
        runtime.hooks.check_interrupt()


# -- entry points --------------------------------------------------------------------------------


def test_entry_points_return_the_results_of_user_code():
    assert invoke(lambda x, y: x - y, (5,), {"y": 3}) == 2
    found: list[int] = []
    invoke_each(lambda x: x + 1, [1, 2], found, repr)
    assert found == [2, 3]
    iterator = iter([1])
    assert advance(iterator) == 1
    assert advance(iterator) is END
    gather((x for x in (1, 2)), into := [])
    assert into == [1, 2]


def test_a_mutable_map_result_is_encoded_before_the_next_call():
    buffer, results = [], []

    def fill(item):
        buffer[:] = [item]
        return buffer

    invoke_each(fill, [1, 2], results, repr)
    assert results == ["[1]", "[2]"]
