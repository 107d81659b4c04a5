"""Undoes the changes that a task makes to its process, so that the next task does not see them.

This covers the working directory, the umask, resource limits, alarms, signal masks and handlers,
the socket timeout, the standard streams and the fork server of multiprocessing. The functions that
change them are wrapped to record an undo action first, so a task that changes nothing costs
nothing. Changes made by importing a task's code, or by an actor, are kept.
"""

import contextlib
import fcntl
import functools
import os
import resource
import signal
import socket
import sys
import threading
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any, TextIO

from zray.host import interpreter
from zray.host.stdlib_patches import patch

Undo = Callable[[], object]
_HANDLED = (signal.SIGUSR2, signal.SIGPIPE, signal.SIGCHLD)
"""The signals whose handlers are restored. SIGUSR2 cancels tasks (cancellation.py), SIGPIPE would
kill the worker if a caller dies, and SIGCHLD affects the exit statuses of subprocesses."""

# The original functions, before they are wrapped.
_chdir, _umask, _dup2, _close = os.chdir, os.umask, os.dup2, os.close
_signal, _setitimer, _set_mask = signal.signal, signal.setitimer, signal.pthread_sigmask
_setrlimit, _set_timeout = resource.setrlimit, socket.setdefaulttimeout


class ProcessState:
    """Tracks and undoes the changes that one worker's tasks make to the process.

    Args:
        on_change: called before a change, so that the next task does not start before the undo.
    """

    def __init__(self, on_change: Callable[[], object]) -> None:
        self.changed: dict[str, Undo] = {}
        """The undo action for each thing that the running task has changed."""
        self._on_change = on_change
        self._pid = os.getpid()
        self._streams: tuple[TextIO | None, TextIO | None] = (sys.stdout, sys.stderr)

    def install(self) -> None:
        """Wrap the functions that change process state. This must precede all user code."""
        self._streams = (sys.stdout, sys.stderr)
        watched: tuple[tuple[ModuleType, str, Callable[..., None]], ...] = (
            (os, "chdir", self._save_directory),
            (os, "fchdir", self._save_directory),
            (os, "umask", self._save_umask),
            (os, "close", self._before_close),
            (os, "closerange", self._save_descriptors),
            (os, "dup2", lambda _from, to, *_inherited: self._save_descriptors(to, to + 1)),
            (signal, "pthread_sigmask", self._save_signal_mask),
            (signal, "signal", self._save_handler),
            (signal, "alarm", self._save_alarm),
            (signal, "setitimer", self._save_alarm),
            (resource, "setrlimit", self._save_limit),
            (socket, "setdefaulttimeout", self._save_timeout),
        )
        for module, name, record in watched:
            self._wrap(module, name, record)

    def _wrap(self, module: ModuleType, name: str, record: Callable[..., None]) -> None:
        original = getattr(module, name)
        change = setrlimit if module is resource else original

        @functools.wraps(change)
        def noted(*args: Any, **options: Any) -> Any:
            if os.getpid() == self._pid:  # Changes in a forked child are not tracked.
                # The wrapped function reports bad arguments itself.
                with contextlib.suppress(OSError, ValueError, TypeError):
                    record(*args, *options.values())
            return change(*args, **options)

        noted.__module__ = module.__name__  # So that pickle finds it by name.
        # Also patch posix.chdir and the like, the names that other processes' pickles use.
        for owner in {module.__name__, original.__module__}:
            if owner in (module.__name__, "posix", "_signal", "_socket"):
                patch(f"{owner}.{name}", noted)

    def commit(self) -> None:
        """Keep the changes so far, which the imports of a task's code have made."""
        self.changed.clear()
        self._streams = (sys.stdout, sys.stderr)

    def restore(self) -> list[str]:
        """Undo a task's changes, and return a description of each that could not be undone."""
        failed = []
        while self.changed:
            name, undo = self.changed.popitem()
            try:
                undo()
            except (OSError, ValueError) as error:
                failed.append(f"{name}: {error}")
        return failed

    def restore_streams(self) -> None:
        """Restore sys.stdout and sys.stderr, which a task may have replaced or closed."""
        out, err = self._streams
        if out is not None and out.closed:
            out = standard_stream(1)
        if err is not None and err.closed:
            err = standard_stream(2)
        if sys.stdout is not out or sys.stderr is not err:
            self._streams = sys.stdout, sys.stderr = out, err

    # -- Undo actions ----------------------------------------------------------------------------

    def _record(self, name: str, undo: Undo) -> None:
        if name not in self.changed:
            self._on_change()
            self.changed[name] = undo

    def _save_directory(self, *_path: object) -> None:
        self._record("the working directory", functools.partial(_chdir, os.getcwd()))

    def _save_umask(self, *_mask: object) -> None:
        mask = _umask(0o077)
        _umask(mask)
        self._record("the umask", functools.partial(_umask, mask))

    def _before_close(self, descriptor: int) -> None:
        self._save_descriptors(descriptor, descriptor + 1)
        # multiprocessing closes a pipe whenever it starts its fork server or a child of that.
        module = sys.modules.get("multiprocessing.forkserver")
        server = getattr(module, "_forkserver", None)
        if server is not None and interpreter.is_known and server._forkserver_authkey:
            self._record("the fork server", functools.partial(_retire_fork_server, module))

    def _save_descriptors(self, low: int, high: int) -> None:
        for descriptor in range(max(low, 0), min(high, 3)):
            if f"descriptor {descriptor}" not in self.changed:
                saved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 3)
                self._record(
                    f"descriptor {descriptor}",
                    functools.partial(_restore_descriptor, saved, descriptor),
                )

    def _save_signal_mask(self, *_change: object) -> None:
        mask = _set_mask(signal.SIG_BLOCK, ())
        self._record("the blocked signals", functools.partial(_set_mask, signal.SIG_SETMASK, mask))

    def _save_handler(self, number: int, _handler: object) -> None:
        if number in _HANDLED:
            handler = signal.getsignal(number)
            self._record(f"the handler of {number}", functools.partial(_signal, number, handler))

    def _save_alarm(self, *_seconds: object) -> None:
        self._record("an alarm", functools.partial(_setitimer, signal.ITIMER_REAL, 0.0))

    def _save_limit(self, kind: int, *_limits: object) -> None:
        limits = resource.getrlimit(kind)
        self._record(f"limit {kind}", functools.partial(_restore_limit, kind, limits))

    def _save_timeout(self, *_seconds: object) -> None:
        self._record(
            "the sockets' timeout", functools.partial(_set_timeout, socket.getdefaulttimeout())
        )


def standard_stream(descriptor: int) -> TextIO:
    """Open a worker's stdout or stderr. Unencodable text must not make a user's print() fail."""
    return os.fdopen(
        descriptor, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False
    )


def _retire_fork_server(module: Any) -> None:
    """Make multiprocessing start a new fork server, whose children get the next task's settings.

    The thread of a pool that a task has kept may be using the old ForkServer, so that object stays
    intact until nothing refers to it. Its server then exits after its last child.
    """
    retired = module._forkserver
    module._forkserver = fresh = type(retired)()
    vars(fresh).update({name: each for name, each in vars(retired).items() if "preload" in name})
    for name, each in [*vars(module).items()]:
        if getattr(each, "__self__", None) is retired:
            setattr(module, name, getattr(fresh, name))
    weakref.finalize(retired, _stop_fork_server, vars(retired)).atexit = False


def _stop_fork_server(attributes: dict[str, Any]) -> None:
    server = sys.modules["multiprocessing.forkserver"].ForkServer()
    vars(server).update(attributes)

    def stop() -> None:
        with contextlib.suppress(ChildProcessError):  # A task's os.wait() has reaped the server.
            server._stop_unlocked()

    threading.Thread(target=stop, name="zray-fork-server", daemon=True).start()


def _restore_descriptor(saved: int, descriptor: int) -> None:
    _dup2(saved, descriptor)
    _close(saved)


def setrlimit(kind: int, limits: tuple[int, int]) -> None:
    """Set a resource limit, but never lower the hard limit, which later tasks could not raise.

    The soft limit still binds the task's subprocesses, unless they raise it themselves.
    """
    soft, hard = limits
    _current_soft, current_hard = resource.getrlimit(kind)
    _setrlimit(kind, (soft, _higher(hard, current_hard)))


def _higher(first: int, second: int) -> int:
    return (
        resource.RLIM_INFINITY if resource.RLIM_INFINITY in (first, second) else max(first, second)
    )


def _restore_limit(kind: int, before: tuple[int, int]) -> None:
    """Restore a limit that was lowered. One that was raised stays, because a module may need it."""
    soft, hard = resource.getrlimit(kind)
    if _higher(soft, before[0]) != soft:
        _setrlimit(kind, (before[0], hard))
