"""Exceptions and calls that come in the middle of zray's own work, at a place of one's choice.

What    An interpreter's hook sees each line, or each event of a profiler, of what a program calls.
        places_of() returns where a call comes by; interrupted_at() raises there once, as Ctrl-C or
        a time limit may; calling_everywhere() calls back at each of them, as a finalizer may.
Never   raises in a __del__, where Python itself drops the exception.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

Place = tuple[str, str, int]
"""File, event, and line; with a profiler's event, the offset of the bytecode."""

_TESTS = __file__.rsplit("/", 3)[0]
_SKIPPED = ("<", f"{_TESTS}/cluster/", f"{_TESTS}/whitebox/", f"{_TESTS}/probes.py")
"""Prefixes of the files in which no interrupt is injected."""


class Interrupted(BaseException):
    """Comes from outside."""


def _place(frame: FrameType, event: str) -> Place | None:
    """Return where a hook is called, None where it is no place to raise at."""
    code = frame.f_code
    if code.co_filename.startswith(_SKIPPED) or code.co_name == "__del__":
        return None
    return code.co_filename, event, frame.f_lineno if event == "line" else frame.f_lasti


@contextmanager
def _hooked(hook: Callable[[FrameType, str], None], *, by_profiler: bool) -> Iterator[None]:
    def trace(frame: FrameType, event: str, _argument: Any) -> Any:
        if event == "line" or by_profiler:
            hook(frame, event)
        return trace

    install = sys.setprofile if by_profiler else sys.settrace
    # The collector runs callbacks of other libraries at any time, and reports what they raise.
    callbacks, gc.callbacks[:] = list(gc.callbacks), []
    install(trace)
    try:
        yield
    finally:
        install(None)
        gc.callbacks[:] = callbacks


def places_of(call: Callable[[], object], *, by_profiler: bool = False) -> Counter[Place]:
    """Return the places that a call comes by, in that order, and how often."""
    seen: Counter[Place] = Counter()

    def note(frame: FrameType, event: str) -> None:
        place = _place(frame, event)
        if place is not None:
            seen[place] += 1

    with _hooked(note, by_profiler=by_profiler):
        call()
    return seen


def interrupted_at(
    place: Place, time: int, call: Callable[[], object], *, by_profiler: bool = False
) -> object:
    """Make a call that is interrupted where it comes by a place for the time given.

    Returns what it returned, None where it was interrupted.
    """
    left = time

    def interrupt(frame: FrameType, event: str) -> None:
        nonlocal left
        if left and _place(frame, event) == place:
            left -= 1
            if not left:
                raise Interrupted(place)

    try:
        with _hooked(interrupt, by_profiler=by_profiler):
            return next(_apart(call))
    except Interrupted:
        return None


def _apart(call: Callable[[], object]) -> Iterator[object]:
    """Make a call in a generator, which has a stack of handled exceptions of its own.

    Where a hook raises at the end of an `except`, Python takes that exception for one that is still
    being handled, and each later one of the thread would have it as its context.
    """
    yield call()


def calling_everywhere(call: Callable[[], object], finalizer: Callable[[], None]) -> object:
    """Make a call in which a finalizer runs at each line, once for each line of the code."""
    seen: set[Place] = set()

    def finalize(frame: FrameType, event: str) -> None:
        place = _place(frame, event)
        if place is not None and place not in seen:
            seen.add(place)
            finalizer()

    with _hooked(finalize, by_profiler=False):
        return call()
