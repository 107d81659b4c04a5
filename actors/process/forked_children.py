"""A process that a task has forked, and that comes back out of the task: it ends there.

What    os.fork() copies the worker, with its place in its loop and its connections. Such a copy is
        to run what the user wrote for it, and nothing of the worker's: no results, no next task.
Never   costs the worker anything: what a copy meets on its way back is changed in the copy.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from zray.net.fds import leave_to_parent

from ..tasks.task_executor import TaskRunner
from .worker_process import Worker


class _Way:
    """Whatever is asked of it ends the process."""

    def __getattr__(self, _name: str) -> Callable[..., NoReturn]:
        return _leave


def watch(workplace: Worker, tasks: TaskRunner) -> None:
    """Have every copy of this worker end where it would go on as the worker."""
    os.register_at_fork(after_in_child=lambda: _close_ways(workplace, tasks))


def _close_ways(workplace: Any, tasks: TaskRunner) -> None:
    leave_to_parent([workplace.notes.descriptor])
    tasks.forget_batch()
    workplace.outbound = workplace.streams.outbound = _Way()
    workplace.values.make_outcome, workplace.values.make_error = _leave, _leave_with
    workplace.crash = _leave


def _leave(status: object = 0, *_others: object) -> NoReturn:
    """End as a program does that has come to its end, or called sys.exit()."""
    for stream in (sys.stdout, sys.stderr):
        if stream is not None and not stream.closed:
            stream.flush()
    os._exit(status if isinstance(status, int) else 0)


def _leave_with(error: BaseException, *_others: object) -> NoReturn:
    traceback.print_exception(error)
    _leave(1)
