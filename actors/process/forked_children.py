"""Ends a task's forked child if it returns from the task into the worker's code.

os.fork() copies the whole worker, including its loop and connections. The child must run only the
user's code: it must not send results or start the next task. The exits are patched in the child, so
the worker itself pays nothing.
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
    """An object whose every method exits the process."""

    def __getattr__(self, _name: str) -> Callable[..., NoReturn]:
        return _leave


def watch(context: Worker, tasks: TaskRunner) -> None:
    """Make every forked child of this worker exit before it would act as the worker."""
    os.register_at_fork(after_in_child=lambda: _close_ways(context, tasks))


def _close_ways(context: Any, tasks: TaskRunner) -> None:
    leave_to_parent([context.notes.descriptor])
    tasks.forget_batch()
    context.outbound = context.streams.outbound = _Way()
    context.values.make_outcome, context.values.make_error = _leave, _leave_with
    context.crash = _leave


def _leave(status: object = 0, *_others: object) -> NoReturn:
    """Exit like a program that has finished or called sys.exit()."""
    for stream in (sys.stdout, sys.stderr):
        if stream is not None and not stream.closed:
            stream.flush()
    os._exit(status if isinstance(status, int) else 0)


def _leave_with(error: BaseException, *_others: object) -> NoReturn:
    traceback.print_exception(error)
    _leave(1)
