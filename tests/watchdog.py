"""Complements pytest-timeout with diagnostics for child processes and a hard time limit.

pytest-timeout fails a test from a signal handler and prints the threads of this process. Shortly
before that, the watchdog reports what each child process is doing. Well after it, the watchdog ends
a run whose main thread is stuck in C code, where no signal handler can run.
"""

import faulthandler
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO

import psutil

BEFORE_LIMIT_S = 1.0
AFTER_LIMIT_S = 20.0


def catches(pid: int, number: signal.Signals) -> bool:
    """Return whether a process has a handler for the signal. Without one, the signal kills it."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
    masks = [line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")]
    return bool(masks and int(masks[0], 16) >> (number - 1) & 1)


def describe_children(out: TextIO) -> None:
    """Write one line per descendant, and request stack dumps from those that handle SIGUSR1."""
    for child in psutil.Process().children(recursive=True):
        try:
            line = f"{child.pid} {child.status()} {' '.join(child.cmdline())[:200]}"
            waits = Path(f"/proc/{child.pid}/wchan")
            where = waits.read_text() if waits.exists() else "?"
            asked = catches(child.pid, signal.SIGUSR1)
            if asked:
                # zray's processes dump their stacks to stderr with faulthandler.
                os.kill(child.pid, signal.SIGUSR1)
        except psutil.NoSuchProcess, ProcessLookupError, PermissionError:
            continue
        out.write(f"  child {line}; waits in {where or '0'}; stacks asked for: {asked}\n")
    out.flush()


def set_hard_limit(limit_s: float, last_words: TextIO) -> None:
    """End this process, with a dump of its stacks, well after ``limit_s`` seconds from now."""
    faulthandler.dump_traceback_later(limit_s + AFTER_LIMIT_S, exit=True, file=last_words)


@contextmanager
def time_limit(name: str, limit_s: float, last_words: TextIO) -> Iterator[None]:
    """Watch one test that pytest-timeout ends after ``limit_s`` seconds.

    Args:
        name: the test's name, for the report.
        limit_s: the test's time limit in seconds.
        last_words: a file that pytest does not capture, because a hard exit loses captured output.
    """
    out = sys.__stderr__ or sys.stderr

    def report() -> None:
        out.write(f"\n{name} is about to pass its limit of {limit_s:g} s. Child processes:\n")
        describe_children(out)

    timer = threading.Timer(max(limit_s - BEFORE_LIMIT_S, limit_s / 2), report)
    timer.daemon = True
    timer.name = "test-watchdog"
    timer.start()
    set_hard_limit(limit_s, last_words)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()
        timer.cancel()
        timer.join()
