"""Runs one task: loads its arguments, calls its function, and encodes its outcomes.

An exception from user code becomes an outcome or a retry. Only sys.exit() ends the worker.
"""

import sys
import time
from collections.abc import Sequence
from typing import Any

from zray.client.actor_client import STREAMING
from zray.client.deadlines import deadline_exceeded
from zray.client.task_context import Execution
from zray.errors import SerializationError
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import return_number

from .. import current_task
from ..multiple_returns import split_returns
from ..process.worker_process import WorkerProcess
from ..work_queue import LoadedTaskClass
from .cancellation import invoke, is_cancellation


class WorkerExitError(BaseException):
    """A task has called sys.exit(), so the worker ends as if it had crashed."""

    def __init__(self, code: object) -> None:
        super().__init__(code)
        self.status = code if isinstance(code, int) else 0 if code is None else 1
        # The worker's last output is included in the caller's error.
        sys.stderr.write(f"SystemExit: {0 if code is None else code}\n")


class _ExpiredError(BaseException):
    """The deadline of a task has passed before its start."""


class TaskInvoker:
    """Invokes the tasks of one worker, in its main thread."""

    def __init__(self, context: WorkerProcess) -> None:
        self.context = context
        self.values = context.values
        self._yielded: list[Any] = []
        """The values yielded so far by a running task with several returns."""
        self.values.on_deadline = self._on_deadline

    def _on_deadline(self, deadline: Sequence[Any]) -> None:
        work, running = self.values.work, current_task.main
        if work is None or running is None or work.reconstruct:
            return  # A reconstruction repeats a task that has met its deadline.
        if running.deadline is None:  # A retry keeps it.
            running.deadline = self.context.local_deadline(deadline, None)
        if running.deadline is not None and time.monotonic() >= running.deadline:
            raise _ExpiredError

    def run_one(self, running: Execution, task_class: LoadedTaskClass, data: bytes) -> bytes:
        """Run a task with one return value."""
        running.deadline = None
        try:
            try:
                args, kwargs = self.values.load_arguments(data, task_class.writable)
            except SerializationError as error:
                self.context.load_failed(error)
                raise
            if task_class.retry_types is None:
                value = invoke(task_class.function, args, kwargs)
            else:
                value = self._call_with_retries(running, task_class, data, args, kwargs)
            if running.unchecked_calls is not None:
                self._check_calls(running)
            return self.values.make_outcome(value, running.submitter, running.number)
        except BaseException as error:
            return self.error_outcome(running, error)

    def _check_calls(self, running: Execution) -> None:
        calls, running.unchecked_calls = running.unchecked_calls, None
        calls.check()

    def _call_with_retries(
        self,
        running: Execution,
        task_class: LoadedTaskClass,
        data: bytes,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Retry while the task raises one of retry_exceptions; the last error propagates."""
        attempts, retry_types = task_class.retries, task_class.retry_types
        assert isinstance(retry_types, tuple)
        while True:
            try:
                return self._call(running, task_class, args, kwargs)
            except retry_types:
                if attempts == 0 or running.is_cancelled:
                    raise
            attempts -= 1 if attempts > 0 else 0
            # Load the arguments again, because the failed attempt may have mutated them.
            args, kwargs = self.values.load_arguments(data, task_class.writable)

    def _call(
        self,
        running: Execution,
        task_class: LoadedTaskClass,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        value = invoke(task_class.function, args, kwargs)
        returns = task_class.returns
        work = self.values.work
        if returns == STREAMING and work is not None and work.reconstruct:
            last = work.reconstruct - 1
            return self.context.streams.reconstruct(value, running.submitter, running.number, last)
        if returns == STREAMING:
            return self.context.streams.run(
                value, running.submitter, running.number, task_class.backlog
            )
        if returns <= 1:
            return value
        self._yielded = []
        return split_returns(value, returns, f"task {running.name}", yielded=self._yielded)

    def run_many(self, running: Execution, task_class: LoadedTaskClass, data: bytes) -> list[bytes]:
        """Run a task with zero, several or streaming returns."""
        in_cluster = self.context.runtime.connection.welcome["in_cluster"]
        returns = task_class.returns
        if task_class.is_compared and (returns == STREAMING or (returns > 1 and in_cluster)):
            self.values.fingerprints.begin()
        try:
            return self._run_many(running, task_class, data)
        finally:
            self.values.fingerprints.end()

    def _run_many(
        self, running: Execution, task_class: LoadedTaskClass, data: bytes
    ) -> list[bytes]:
        returns = task_class.returns
        client, number = running.submitter, running.number
        self._yielded, running.deadline = [], None
        value: Any = self._yielded
        failed: list[bytes] = []
        try:
            try:
                args, kwargs = self.values.load_arguments(data, task_class.writable)
            except SerializationError as error:
                self.context.load_failed(error)
                raise
            if task_class.retry_types is None:
                value = self._call(running, task_class, args, kwargs)
            else:
                value = self._call_with_retries(running, task_class, data, args, kwargs)
            if running.unchecked_calls is not None:
                self._yielded = []  # A refusal fails all results.
                self._check_calls(running)
        except BaseException as error:
            value = self._yielded
            failed = [self.error_outcome(running, error)] * (max(1, returns) - len(value))
        if returns <= 0:
            value = None if returns == 0 else value
            return failed or [self.values.make_outcome(value, client, number)]
        return [
            self.encode_return(running, part, return_number(number, index))
            for index, part in enumerate(value)
        ] + failed

    def encode_return(self, running: Execution, value: Any, number: int) -> bytes:
        """Encode one of several returns. A pickling error affects only this one."""
        try:
            return self.values.make_outcome(value, running.submitter, number)
        except BaseException as error:
            return self.error_outcome(running, error)

    # -- Errors ----------------------------------------------------------------------------------

    def error_outcome(self, running: Execution, error: BaseException) -> bytes:
        """Return the outcome for the running task's exception.

        Raises WorkerExitError, or the error itself if the task must go back to its scheduler.
        """
        running.unchecked_calls = None
        if error is self.context.load_error:
            raise error
        if isinstance(error, SystemExit):
            raise WorkerExitError(error.code)
        if isinstance(error, _ExpiredError):
            return deadline_exceeded(running.name)
        if running.is_cancelled and is_cancellation(error):
            return self.cancelled_outcome(
                running.name, running.submitter, running.current_number(), had_begun=True
            )
        return self.values.make_error(error, running.name)

    def cancelled_outcome(
        self, name: str, client: bytes, number: int, *, had_begun: bool = False
    ) -> bytes:
        error = task_cancelled(f"task {name} was cancelled", client, number, had_begun=had_begun)
        return self.values.make_error(error, name)
