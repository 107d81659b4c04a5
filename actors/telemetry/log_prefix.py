"""What Python code prints in a worker says which task or actor it is of.

What    sys.stdout and sys.stderr, and so warnings, logging and tracebacks of threads, begin each
        line with the name of what runs in the thread that writes it; a thread that a task has
        started is that task's, also when another one runs by then. What a call prints that runs
        once more, to have an actor as it was, is left out: people have read it.
Never   changes what is printed: the node takes the names off.
"""

from __future__ import annotations

import contextlib
import io
import sys
import threading
from collections.abc import Iterator
from typing import Any

from zray.protocol.log_lines import named

from .. import current_task

_STARTER = "_zray_started_by"
_silent: list[int] = []
"""The thread whose lines are left out, if there is one."""
unfinished: list[NamedStream] = []
"""Where a task has written a line without its end: nobody reads it before that."""


def install() -> None:
    """Name what is printed from now on."""
    sys.stdout, sys.stderr = NamedStream(sys.stdout), NamedStream(sys.stderr)
    threads: Any = threading.Thread
    start = threads.start

    def start_as_mine(thread: threading.Thread) -> None:
        setattr(thread, _STARTER, _running())
        start(thread)

    threads.start = start_as_mine


def finish_lines() -> None:
    """End the lines of tasks that are over: no later one goes on with them."""
    while unfinished:
        with contextlib.suppress(OSError, ValueError):  # A task may have closed it: it has no line.
            unfinished.pop().finish_line()


@contextlib.contextmanager
def silent() -> Iterator[None]:
    """Leave out what this thread prints."""
    thread = threading.get_ident()
    _silent.append(thread)
    try:
        yield
    finally:
        _silent.remove(thread)


class NamedStream(io.TextIOWrapper):
    """A text stream that takes the place of another and writes a name before each line."""

    def __init__(self, stream: Any) -> None:
        encoding, errors = stream.encoding, stream.errors
        super().__init__(stream.detach(), encoding, errors, line_buffering=True)
        self._is_new_line = True
        self._unfinished = 0
        """The task that has written a line without its end."""

    def write(self, text: str) -> int:
        """Write text; returns its length."""
        if text and not (_silent and threading.get_ident() in _silent):
            name, task = _running(), _task()
            begin = named(name) if name else ""
            if not self._is_new_line and task != self._unfinished:
                super().write("\n")
                self._is_new_line = True
            self._unfinished = task
            *lines, rest = text.split("\n")
            whole = f"\n{begin}".join(lines) + "\n" if lines else ""
            whole += rest and (begin + rest if lines else rest)
            super().write(begin + whole if self._is_new_line else whole)
            self._is_new_line = not rest
            if rest and not task:
                self.flush()  # Nobody knows when an actor or a thread goes on with it.
            elif rest and self not in unfinished:
                unfinished.append(self)
        return len(text)

    def finish_line(self) -> None:
        """End the line that was begun, if it still is."""
        if not self._is_new_line:
            super().write("\n")
            self._is_new_line = True


def _task() -> int:
    """Return the number of the task that runs here; 0 for actors, who may go on with a line."""
    execution = current_task.current()
    return 0 if execution is None or execution.place.class_name else execution.at()


def _running() -> str:
    """Return the name of the task or the actor that the calling thread is of."""
    execution = current_task.local.get()
    if execution is None:
        thread = threading.current_thread()
        if thread is not threading.main_thread() and hasattr(thread, _STARTER):
            return str(getattr(thread, _STARTER))
        execution = current_task.main
    return "" if execution is None else execution.place.printed_name or execution.name
