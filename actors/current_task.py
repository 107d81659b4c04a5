"""Tracks the task or call that each thread and coroutine of this worker is running.

get_runtime_context() and recursive cancellation depend on this.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from threading import get_ident
from typing import Any
from weakref import WeakKeyDictionary

from zray.client.core_worker import CoreWorker
from zray.client.task_context import Execution, RunningStep, running_step, step_of
from zray.errors import TaskCancelledError
from zray.protocol.cancelled import task_cancelled

_PRUNE_INTERVAL = 4096
"""The interval, in submitted children, at which the finished ones are pruned."""


main: Execution | None = None
"""The main thread's execution. It is a global because setting a ContextVar costs 0.1 us."""

local: ContextVar[Execution | None] = ContextVar("zray_execution", default=None)
"""The execution of any other thread or coroutine."""


class Scope:
    """The asyncio tasks that one call or hook of a journaled actor has created."""

    has_ended = False
    is_undone = False
    """Whether the call will never commit, so that its tasks must send nothing more."""


scope: ContextVar[Scope | None] = ContextVar("zray_scope", default=None)


def is_background() -> bool:
    """Return whether the calling asyncio task has outlived its call, and is part of no other."""
    return (own := scope.get()) is not None and own.has_ended


@dataclass(slots=True)
class _Branch:
    path: int = 0
    """A hash of the task's place in the tree of its call's tasks, which no timing changes."""
    children: int = 0


_branches = WeakKeyDictionary[object, _Branch]()


def add_branch(parent: object, task: object) -> None:
    """Record that one asyncio task has created another."""
    if running_step.get() is not None:
        return  # An attempt that skips the step must number its other tasks alike.
    own = _branches.setdefault(parent, _Branch())
    own.children += 1
    _branches[task] = _Branch(hash((own.path, own.children)) & 0xFFFFFFFF)


def branch() -> int:
    """Return a number that the calling asyncio task has in every attempt of its call."""
    if not _branches:
        return 0
    asyncio = sys.modules["asyncio"]
    task = asyncio._get_running_loop() and asyncio.current_task()
    return _branches[task].path if task and task in _branches else 0


def current() -> Execution | None:
    """Return the caller's execution, or None outside of a task or call."""
    return local.get() or main


def raise_if_stop_due() -> None:
    """Raise if the calling method runs on after its deadline, and has been cancelled.

    The method gets this error or a CancelledError at an `await`, and only one, so it can clean up.
    """
    running = local.get() or main
    if running is None or not (running.is_stop_due and running.is_cancelled):
        return
    if running.thread == get_ident() and not (running.task and _is_other_task(running.task)):
        running.is_stop_due = False
        if isinstance(sys.exception(), TaskCancelledError):
            return  # The cancellation of an awaited child has stopped it, and this is its cleanup.
        text = f"call {running.name} was cancelled"
        raise task_cancelled(text, running.submitter, running.number)


def _is_other_task(task: Any) -> bool:
    return task is not sys.modules["asyncio"].current_task(task.get_loop())


def step() -> RunningStep | None:
    """Return the recorded step that the calling code is a part of."""
    running = step_of(local.get() or main)
    return running if running is not None and running.position else None


def deadline(main_thread: int) -> float | None:
    """Return the deadline that the caller's submissions inherit.

    A thread that user code has started inherits none: it may have nothing to do with this call.
    """
    execution = local.get() or (main if get_ident() == main_thread else None)
    return None if execution is None or is_background() else execution.deadline


def record_child(runtime: CoreWorker, number: int) -> None:
    """Record a task that the running one has submitted. A map is its negated batch number."""
    execution = current()
    if execution is None or (execution.task is not None and is_background()):
        return
    if execution.values is not None:
        runtime.lineage.record_map_child(execution, number)
    children = execution.children
    if children is None:
        execution.children = children = [number]
        if execution.values is None:
            runtime.lineage.track_parent(execution, children)
        return
    children.append(number)
    if len(children) % _PRUNE_INTERVAL == 0:
        # Keep only numbers, and only those of pending tasks: a long task that submits endlessly
        # must not pin every result or remember every number.
        with runtime.lock:
            execution.children = [each for each in children if _is_pending(runtime, each)]
        if execution.values is None:
            runtime.lineage.track_parent(execution, execution.children)


def _is_pending(runtime: CoreWorker, number: int) -> bool:
    session = runtime.session
    if number < 0:
        return -number in session.tasks.batches
    if number in session.results:
        return False
    return number in session.actors.by_number or session.tasks.is_outstanding(number)


def numbers_of(runtime: CoreWorker, children: Iterable[int] | None) -> Iterator[int]:
    """Yield the numbers of children, with the pending tasks of each map in place of the map."""
    for number in list(children or ()):
        if number >= 0:
            yield number
        elif (batch := runtime.session.tasks.batches.get(-number)) is not None:
            for low, high in list(batch.missing()):
                yield from range(batch.first + low, batch.first + high)


def cancel_children(
    runtime: CoreWorker, children: list[int] | None, is_implicit: bool = False
) -> None:
    """Cancel the pending children of a cancelled task."""
    for number in numbers_of(runtime, children):
        runtime.tasks.cancel_number(number, recursive=True, is_implicit=is_implicit)


def separate_decimal_context() -> Callable[[], None] | None:
    """Copy the decimal context, which programs change in place, and copy_context() shares.

    Returns a function that writes the changed settings of the copy back, or None without decimal.
    """
    decimal: Any = sys.modules.get("decimal")
    if not hasattr(decimal, "setcontext"):
        return None
    shared = decimal.getcontext()
    before, own = shared.copy(), shared.copy()
    decimal.setcontext(own)

    def write_back() -> None:
        for name in ("prec", "rounding", "traps", "Emin", "Emax", "capitals", "clamp"):
            if getattr(own, name) != getattr(before, name):
                setattr(shared, name, getattr(own, name))

    return write_back
