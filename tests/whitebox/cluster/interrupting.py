"""Injects exceptions and re-entrant calls at chosen points in zray's code.

A trace or profile hook sees each line or event of a call. places_of() lists these points.
interrupted_at() raises at one of them, as Ctrl-C would. calling_everywhere() runs a callback at
each, as a finalizer would. Nothing is raised in __del__, where Python discards exceptions.
"""

import dis
import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType
from typing import Any

Place = tuple[str, str, int]
"""The file, the event, and the line number (or the bytecode offset, for a profiler event)."""

_TESTS = __file__.rsplit("/", 3)[0]
_SKIPPED = ("<", f"{_TESTS}/cluster/", f"{_TESTS}/whitebox/", f"{_TESTS}/probes.py")
"""Prefixes of the files in which no interrupt is injected."""


class Interrupted(BaseException):
    """The injected asynchronous exception."""


@cache
def _unprotected_nops(code: CodeType) -> set[int]:
    """Return the offsets of the nested `try:` lines that Python leaves out of the outer block.

    Such a line is a NOP, where no signal handler runs. An exception from a trace hook would skip
    the outer block's handler, which no real interrupt can.
    """
    entries = dis.Bytecode(code).exception_entries
    protected = {at for each in entries for at in range(each.start, each.end, 2)}
    ends = {each.end for each in entries} - protected
    return {at for at in ends if code.co_code[at : at + 1] == bytes([dis.opmap["NOP"]])}


def _place(frame: FrameType, event: str) -> Place | None:
    """Return the hook's current point, or None if nothing may be injected there."""
    code = frame.f_code
    if code.co_filename.startswith(_SKIPPED) or code.co_name == "__del__":
        return None
    if event == "line" and frame.f_lasti in _unprotected_nops(code):
        return None
    return code.co_filename, event, frame.f_lineno if event == "line" else frame.f_lasti


@contextmanager
def _hooked(hook: Callable[[FrameType, str], None], *, by_profiler: bool) -> Iterator[None]:
    def trace(frame: FrameType, event: str, _argument: Any) -> Any:
        if event == "line" or by_profiler:
            hook(frame, event)
        return trace

    install = sys.setprofile if by_profiler else sys.settrace
    # Other libraries' GC callbacks can run at any time, and their exceptions would be reported.
    callbacks, gc.callbacks[:] = list(gc.callbacks), []
    install(trace)
    try:
        yield
    finally:
        install(None)
        gc.callbacks[:] = callbacks


def places_of(call: Callable[[], object], *, by_profiler: bool = False) -> Counter[Place]:
    """Count the visits to each point that a call passes, in order of first visit."""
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
    """Run a call, and interrupt it on visit number `time` to a point.

    Returns the call's result, or None if it was interrupted.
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
    """Run a call inside a generator, which has its own exception state.

    If a hook raises at the end of an `except` block, Python considers the exception still being
    handled. It would become the context of every later exception in the thread.
    """
    yield call()


def calling_everywhere(call: Callable[[], object], finalizer: Callable[[], None]) -> object:
    """Run a call, and run a finalizer on the first visit to each line."""
    seen: set[Place] = set()

    def finalize(frame: FrameType, event: str) -> None:
        place = _place(frame, event)
        if place is not None and place not in seen:
            seen.add(place)
            finalizer()

    with _hooked(finalize, by_profiler=False):
        return call()
