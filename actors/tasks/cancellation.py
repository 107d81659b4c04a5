"""Cancels the task in the main thread by raising KeyboardInterrupt in its user code.

The signal handler inspects the stack and raises only if the innermost frames are the user's and the
cancelled task is still running. Inside zray it does nothing, and the signal is repeated with
backoff. A wait in zray.get() is woken by a message, and raises at a point where its state is
consistent.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.net.retry import start_thread
from zray.protocol import knobs
from zray.serialization import closure_tasks
from zray.serialization.blob import PLAIN

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_PACKAGE = os.path.dirname(os.path.abspath(errors.__file__)) + os.sep
_RETRY_S = 0.001
_RETRY_S_MAX = knobs.tunes(0.1)
"""The longest pause before the signal is repeated."""

END: Any = object()
"""The value that advance() returns at the end of a generator."""


# The entry points into user code. An interrupt may be raised in these frames too, because they have
# no state that an exception could leave inconsistent.


@calls_user_code
def invoke(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return function(*args, **kwargs)


@calls_user_code
def invoke_each(
    function: Callable[..., Any], items: list[Any], results: list[Any], encode: Callable[[Any], Any]
) -> None:
    """Call a user's function with each item. A mutable result is encoded before the next call."""
    append = results.append
    for item in items:
        value = function(item)
        append(value if type(value) in PLAIN else encode(value))


@calls_user_code
def advance(iterator: Iterator[Any]) -> Any:
    """Return the next value of a user's generator, or END."""
    return next(iterator, END)


def gather(values: Any, into: list[Any]) -> None:
    """Append the values of a user's iterable. Those before an exception are kept."""
    into.extend(values)


def is_cancellation(error: BaseException) -> bool:
    """Return whether this is the error of a cancelled task, or of a wait for a cancelled child."""
    return isinstance(error, (KeyboardInterrupt, errors.TaskCancelledError)) or (
        isinstance(error, errors.TaskError)
        and isinstance(error.cause, (KeyboardInterrupt, errors.TaskCancelledError))
    )


_ENTRY_POINTS = frozenset(
    each.__code__ for each in (invoke, invoke_each, advance, gather, closure_tasks.call)
)


def _in_user_code(frame: FrameType | None) -> bool:
    """Return whether only user frames lie between this frame and an entry point."""
    while frame is not None:
        if frame.f_code in _ENTRY_POINTS:
            return True
        if frame.f_code.co_filename.startswith(_PACKAGE):
            return False
        frame = frame.f_back
    return False


class TaskInterrupter:
    """Interrupts cancelled tasks in one worker's main thread.

    Args:
        wake_main: wakes the main thread if it waits for messages.
    """

    def __init__(self, runtime: CoreWorker, wake_main: Callable[[], None]) -> None:
        self.running: Execution | None = None
        """The task that the main thread is running."""
        self._runtime = runtime
        self._wake_main = wake_main
        self._main_thread = threading.get_ident()
        self._target: tuple[bytes, int] | None = None

    def install(self) -> None:
        """Install the signal handler. Only the main thread may call this."""
        signal.signal(signal.SIGUSR2, self._on_signal)

    def request(self, client: bytes, number: int) -> Execution | None:
        """Interrupt this task if it is running, and return its execution (any other thread)."""
        running = self.running
        if running is None or running.submitter != client or running.current_number() != number:
            return None
        running.cancel(number)
        self._target = (client, number)
        self._runtime.hooks.check_interrupt = self._check
        repeat = partial(self._repeat_signal, client, number)
        start_thread(threading.Thread(target=repeat, name="zray-interrupt", daemon=True))
        return running

    def _repeat_signal(self, client: bytes, number: int) -> None:
        """Repeat the signal with backoff until the interrupt is raised or the task has ended."""
        target, pause_s = (client, number), _RETRY_S
        while self._target == target and self._is_running(target):
            signal.pthread_kill(self._main_thread, signal.SIGUSR2)
            self._wake_main()
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, _RETRY_S_MAX)
        if self._target == target:
            self._target = None
        if self._target is None:
            self._runtime.hooks.check_interrupt = None

    def _is_running(self, target: tuple[bytes, int]) -> bool:
        running = self.running
        return running is not None and (running.submitter, running.current_number()) == target

    def _consume(self) -> bool:
        """Consume the pending interrupt if it is for the running task (main thread)."""
        target = self._target
        if target is None or not self._is_running(target):
            return False
        self._target = None
        return True

    def _on_signal(self, _number: int, frame: FrameType | None) -> None:
        if self._target is not None and _in_user_code(frame) and self._consume():
            raise KeyboardInterrupt

    def _check(self) -> None:
        """Raise the pending interrupt. Waits call this at points where they can end safely."""
        if threading.get_ident() == self._main_thread and self._consume():
            raise KeyboardInterrupt
