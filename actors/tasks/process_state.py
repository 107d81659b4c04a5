"""What a task changes of its process, and the next task of that worker finds as it was.

What    Folder, umask, limits, alarms, blocked signals, standard streams. The functions that change
        them note, before they do, how it is undone; what has been noted is undone when the task has
        ended. So a task that changes nothing costs nothing.
Never   undoes what importing a task's code has changed, or what an actor does in its own process.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TextIO

Undo = Callable[[], object]
_HANDLED = (signal.SIGUSR2, signal.SIGPIPE, signal.SIGCHLD)
"""Signals whose handlers tasks have in common: one cancels them, see cancellation.py; one would end
the worker when a caller has died; by one they know how a process of theirs has ended."""

# As they are before anybody watches them.
_chdir, _umask, _dup2, _close = os.chdir, os.umask, os.dup2, os.close
_signal, _setitimer, _set_mask = signal.signal, signal.setitimer, signal.pthread_sigmask
_setrlimit, _set_timeout = resource.setrlimit, socket.setdefaulttimeout


class Surroundings:
    """The surroundings of the tasks of one worker.

    Args:
        on_change: called when a task is about to change them: what is to follow it must wait.
    """

    def __init__(self, on_change: Callable[[], object]) -> None:
        self.changed: dict[str, Undo] = {}
        """What a task has changed, and how it is undone."""
        self._on_change = on_change
        self._pid = os.getpid()
        self._streams: tuple[TextIO | None, TextIO | None] = (sys.stdout, sys.stderr)

    def watch(self) -> None:
        """Have the functions that change something tell of it. Called before any user code."""
        self._streams = (sys.stdout, sys.stderr)
        watched: tuple[tuple[ModuleType, str, Callable[..., None]], ...] = (
            (os, "chdir", self._folder),
            (os, "fchdir", self._folder),
            (os, "umask", self._mode),
            (os, "close", lambda descriptor: self._descriptors(descriptor, descriptor + 1)),
            (os, "closerange", self._descriptors),
            (os, "dup2", lambda _from, to, *_inherited: self._descriptors(to, to + 1)),
            (signal, "pthread_sigmask", self._blocked),
            (signal, "signal", self._handler),
            (signal, "alarm", self._alarm),
            (signal, "setitimer", self._alarm),
            (resource, "setrlimit", self._limit),
            (socket, "setdefaulttimeout", self._timeout),
        )
        resource.setrlimit = setrlimit
        for module, name, note in watched:
            self._watch(module, name, note)

    def _watch(self, module: ModuleType, name: str, note: Callable[..., None]) -> None:
        change = getattr(module, name)

        @functools.wraps(change)
        def noted(*args: Any, **options: Any) -> Any:
            if os.getpid() == self._pid:  # What a forked copy does is its own affair.
                # Wrong arguments are told of by the function itself.
                with contextlib.suppress(OSError, ValueError, TypeError):
                    note(*args, *options.values())
            return change(*args, **options)

        noted.__module__ = module.__name__  # Where a pickle finds it again.
        # os.chdir is posix.chdir, which is what a function pickled elsewhere asks for.
        for home in (module, sys.modules.get(change.__module__)):
            if getattr(home, name, None) is change:
                setattr(home, name, noted)

    def keep(self) -> None:
        """Let stay what has been changed: the modules that a task's code imports did it."""
        self.changed.clear()
        self._streams = (sys.stdout, sys.stderr)

    def restore(self) -> list[str]:
        """Undo what a task has changed; returns what could not be undone, and why."""
        failed = []
        while self.changed:
            what, undo = self.changed.popitem()
            try:
                undo()
            except (OSError, ValueError) as error:
                failed.append(f"{what}: {error}")
        return failed

    def restore_streams(self) -> None:
        """Print where it was printed before: a task may have silenced itself for good."""
        out, err = self._streams
        if out is not None and out.closed:
            out = standard_stream(1)
        if err is not None and err.closed:
            err = standard_stream(2)
        if sys.stdout is not out or sys.stderr is not err:
            self._streams = sys.stdout, sys.stderr = out, err

    # -- how it is undone ------------------------------------------------------------------------

    def _note(self, what: str, undo: Undo) -> None:
        if what not in self.changed:
            self._on_change()
            self.changed[what] = undo

    def _folder(self, *_path: object) -> None:
        self._note("the current folder", functools.partial(_chdir, os.getcwd()))

    def _mode(self, *_mask: object) -> None:
        mask = _umask(0o077)
        _umask(mask)
        self._note("the umask", functools.partial(_umask, mask))

    def _descriptors(self, low: int, high: int) -> None:
        for descriptor in range(max(low, 0), min(high, 3)):
            if f"descriptor {descriptor}" not in self.changed:
                kept = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 3)
                self._note(f"descriptor {descriptor}", functools.partial(_put, kept, descriptor))

    def _blocked(self, *_change: object) -> None:
        mask = _set_mask(signal.SIG_BLOCK, ())
        self._note("the blocked signals", functools.partial(_set_mask, signal.SIG_SETMASK, mask))

    def _handler(self, number: int, _handler: object) -> None:
        if number in _HANDLED:
            handler = signal.getsignal(number)
            self._note(f"the handler of {number}", functools.partial(_signal, number, handler))

    def _alarm(self, *_seconds: object) -> None:
        self._note("an alarm", functools.partial(_setitimer, signal.ITIMER_REAL, 0.0))

    def _limit(self, kind: int, *_limits: object) -> None:
        limits = resource.getrlimit(kind)
        self._note(f"limit {kind}", functools.partial(_raise_again, kind, limits))

    def _timeout(self, *_seconds: object) -> None:
        self._note(
            "the sockets' timeout", functools.partial(_set_timeout, socket.getdefaulttimeout())
        )


def standard_stream(descriptor: int) -> TextIO:
    """Return what a worker prints to. What can't be encoded must not fail a print of the user's."""
    return os.fdopen(
        descriptor, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False
    )


def _put(kept: int, descriptor: int) -> None:
    _dup2(kept, descriptor)
    _close(kept)


def setrlimit(kind: int, limits: tuple[int, int]) -> None:
    """Set a limit of a worker. The hard one is not lowered: it would be so for all tasks to come.

    What a task starts is bound by the soft one as well, until it raises that itself.
    """
    soft, hard = limits
    _current_soft, current_hard = resource.getrlimit(kind)
    _setrlimit(kind, (soft, _higher(hard, current_hard)))


def _higher(one: int, other: int) -> int:
    return resource.RLIM_INFINITY if resource.RLIM_INFINITY in (one, other) else max(one, other)


def _raise_again(kind: int, before: tuple[int, int]) -> None:
    """Undo that a limit was lowered. One that was raised stays: a module may need it."""
    soft, hard = resource.getrlimit(kind)
    if _higher(soft, before[0]) != soft:
        _setrlimit(kind, (before[0], hard))
