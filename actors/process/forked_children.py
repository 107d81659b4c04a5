"""Ends a task's forked child if it returns from the task into the worker's code.

os.fork() copies the whole worker, including its loop and connections. The child must run only the
user's code: it must not send results or start the next task. The exits are patched in the child, so
the worker itself pays nothing.
"""

import os
import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from zray.net.fds import release_in_child

from ..tasks.task_executor import TaskExecutor
from .worker_process import WorkerProcess


class _ExitOnUse:
    """An object whose every method exits the process."""

    def __getattr__(self, _name: str) -> Callable[..., NoReturn]:
        return _exit_child


def install(context: WorkerProcess, tasks: TaskExecutor) -> None:
    """Make every forked child of this worker exit before it would act as the worker."""
    os.register_at_fork(after_in_child=lambda: _patch_child(context, tasks))


def _patch_child(context: Any, tasks: TaskExecutor) -> None:
    release_in_child([context.started_calls.descriptor])
    tasks.after_fork()
    context.outbound = context.streams.outbound = _ExitOnUse()
    context.values.make_outcome, context.values.make_error = _exit_child, _exit_with_error
    context.crash = _exit_child


def _exit_child(status: object = 0, *_others: object, **_options: object) -> NoReturn:
    """Exit like a program that has finished or called sys.exit()."""
    for stream in (sys.stdout, sys.stderr):
        if stream is not None and not stream.closed:
            stream.flush()
    os._exit(status if isinstance(status, int) else 0)


def _exit_with_error(error: BaseException, *_others: object) -> NoReturn:
    traceback.print_exception(error)
    _exit_child(1)
