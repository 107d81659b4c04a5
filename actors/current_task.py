"""What runs in this worker now, per thread and per coroutine.

What    current() finds the Execution that the caller is part of: get_runtime_context() and
        recursive cancels read it.
Never   decides.
"""

from __future__ import annotations

from contextvars import ContextVar

from zray.client.core_worker import Runtime
from zray.client.task_context import Execution

_CHILDREN_KEPT = 4096
"""Children noted before those that have ended are looked for and forgotten."""


main: Execution | None = None
"""What the main thread runs: a global, because setting a ContextVar costs 0.1 us a task."""

local: ContextVar[Execution | None] = ContextVar("zray_execution", default=None)
"""What another thread or a coroutine runs."""


def current() -> Execution | None:
    """Return what the caller is part of; None where no user code of a task or call runs."""
    return local.get() or main


def note_child(runtime: Runtime, number: int) -> None:
    """Remember a task (a map: the negative of its batch) that the caller has submitted."""
    execution = current()
    if execution is None:
        return
    if execution.values is not None:
        runtime.lineage.submitted(execution, number)
    children = execution.children
    if children is None:
        execution.children = children = [number]
        if execution.values is None:
            runtime.lineage.submits(execution, children)
        return
    children.append(number)
    if len(children) % _CHILDREN_KEPT == 0:
        # Numbers, not refs, and only of what still runs: a long task that submits without end
        # must not keep every result alive, nor remember every number.
        with runtime.lock:
            execution.children = [each for each in children if _runs(runtime, each)]
        if execution.values is None:
            runtime.lineage.submits(execution, execution.children)


def _runs(runtime: Runtime, number: int) -> bool:
    session = runtime.session
    if number < 0:
        return -number in session.tasks.batches
    if number in session.results:
        return False
    return number in session.actors.by_number or session.tasks.is_outstanding(number)


def cancel_children(runtime: Runtime, children: list[int] | None) -> None:
    """Cancel what a cancelled task has submitted and nobody has an outcome of."""
    for number in list(children or ()):
        if number < 0:
            batch = runtime.session.tasks.batches.get(-number)
            if batch is not None:
                for low, high in list(batch.missing()):
                    for item in range(low, high):
                        runtime.tasks.cancel_number(batch.first + item, recursive=True)
        else:
            runtime.tasks.cancel_number(number, recursive=True)
