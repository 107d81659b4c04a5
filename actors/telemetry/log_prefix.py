"""Prefixes each line that Python code prints in a worker with the name of its task or actor.

This covers sys.stdout and sys.stderr, and so warnings, logging and tracebacks too. A thread keeps
the name of the task that started it. The node strips the prefix again. The output of replayed calls
is suppressed, because it has already been shown.
"""

import contextlib
import io
import sys
import threading
from collections.abc import Generator
from typing import Any

from zray.host.stdlib_patches import patch
from zray.protocol.log_lines import name_prefix

from .. import current_task

_STARTER = "_zray_started_by"
_silent: list[int] = []
"""The threads whose output is suppressed."""
unfinished: list[PrefixedStream] = []
"""The streams on which a task has left an unterminated line, which is not forwarded yet."""


def install() -> None:
    """Replace the standard streams, and make new threads inherit their starter's name."""
    patch("sys.stdout", PrefixedStream(sys.stdout))
    patch("sys.stderr", PrefixedStream(sys.stderr))
    start = threading.Thread.start

    def start_with_name(thread: threading.Thread) -> None:
        setattr(thread, _STARTER, _current_name())
        start(thread)

    patch("threading.Thread.start", start_with_name)


def finish_lines() -> None:
    """Terminate the last lines of finished tasks, so that no later task continues them."""
    while unfinished:
        with contextlib.suppress(OSError, ValueError):  # A task may have closed the stream.
            unfinished.pop().finish_line()


@contextlib.contextmanager
def silent() -> Generator[None]:
    """Suppress this thread's output."""
    thread = threading.get_ident()
    _silent.append(thread)
    try:
        yield
    finally:
        _silent.remove(thread)


class PrefixedStream(io.TextIOWrapper):
    """A text stream that replaces another, and writes a name before each line."""

    def __init__(self, stream: Any) -> None:
        encoding, errors = stream.encoding, stream.errors
        super().__init__(stream.detach(), encoding, errors, line_buffering=True)
        self._is_new_line = True
        self._line_task = 0
        """The task that has written the unterminated line."""

    def write(self, text: str) -> int:
        if text and not (_silent and threading.get_ident() in _silent):
            name, task = _current_name(), _task_number()
            prefix = name_prefix(name) if name else ""
            if not self._is_new_line and task != self._line_task:
                super().write("\n")
                self._is_new_line = True
            self._line_task = task
            *lines, rest = text.split("\n")
            output = f"\n{prefix}".join(lines) + "\n" if lines else ""
            output += rest and (prefix + rest if lines else rest)
            super().write(prefix + output if self._is_new_line else output)
            self._is_new_line = not rest
            if rest and not task:
                self.flush()  # An actor or thread may not finish the line for a long time.
            elif rest and self not in unfinished:
                unfinished.append(self)
        return len(text)

    def finish_line(self) -> None:
        if not self._is_new_line:
            super().write("\n")
            self._is_new_line = True


def _task_number() -> int:
    """Return the running task's number; 0 for an actor, whose next call may continue a line."""
    execution = current_task.current()
    return 0 if execution is None or execution.info.class_name else execution.current_number()


def _current_name() -> str:
    """Return the name of the task or actor that the calling thread belongs to."""
    execution = current_task.local.get()
    if execution is None:
        thread = threading.current_thread()
        if thread is not threading.main_thread() and hasattr(thread, _STARTER):
            return str(getattr(thread, _STARTER))
        execution = current_task.main
    return "" if execution is None else execution.info.printed_name or execution.name
