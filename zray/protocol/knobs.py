"""Declares limits, and lets tests shrink them, as FoundationDB's knobs do.

Every bound, cache, ring, retention time and counter width is a module constant. The function that
declares it says what happens at the limit:

    _CALLS_MAX = knobs.waits(1024, tiny=2)

    waits      The sender waits, or the rest of the work goes into the next batch or step.
    raises     The operation, or the connection that asked for it, fails with a typed error.
    rebuilds   zray drops only what it can compute or fetch again, or what nothing needs any more.
    counts     zray drops diagnostics, and counts them or shows that it has cut a text.
    tunes      Nothing fills up: the value selects between equivalent paths, or caps a delay.

The branch that handles a full limit calls ``reached()`` with the constant's name. Such a mark, as
in TigerBeetle, proves to a test that it has entered the branch. Only ``tunes`` needs no mark.

A declaration returns a plain number, so a limit costs nothing where it is read. tests/knobs.py sets
the two environment variables below. They are not options, and may change in any release.
"""

import os
import sys
from types import FrameType

VALUES_VARIABLE = "_ZRAY_TEST_KNOBS"
"""Replaces limits, as in `zray.protocol.limits.CALLS_MAX=2,zray.brokers.cluster._NODES_MAX=1`."""
MARKS_VARIABLE = "_ZRAY_TEST_MARKS"
"""Names a file to which each process appends a mark when it first reaches it."""
MEMOIZED = f"{__name__}.MEMOIZED"
"""The name under which a test replaces the size of every lru_cache."""

_replaced = dict(item.split("=") for item in os.environ.get(VALUES_VARIABLE, "").split(",") if item)
_marks_path = os.environ.get(MARKS_VARIABLE)

marks: dict[tuple[str, str], int] = {}
"""How often this process has reached each mark, by module and limit."""


def _module_of(frame: FrameType) -> str:
    # __name__ would be "__main__" in the module that a process was started with.
    return str(frame.f_globals["__spec__"].name)


def _declare[Number: (int, float)](value: Number, *, tiny: Number | None = None) -> Number:
    """Return ``value``, unless a test has replaced the constant that is being assigned.

    Args:
        tiny: the value for seeded runs of whole test suites. Their programs must still give the
            right result or the documented error, whichever other limits are tiny too.
    """
    if not _replaced:
        return value
    import linecache

    frame = sys._getframe(1)
    name = linecache.getline(frame.f_code.co_filename, frame.f_lineno).partition(" ")[0]
    return type(value)(_replaced.get(f"{_module_of(frame)}.{name}", value))


waits = raises = rebuilds = counts = tunes = _declare


def memoized(entries: int) -> int:
    """Declare the size of an lru_cache. Its function must be able to rebuild any entry."""
    return int(_replaced.get(MEMOIZED, entries))


def reached(name: str) -> None:
    """Mark the branch that handles a full limit. ``name`` is its constant in the calling module."""
    mark = (_module_of(sys._getframe(1)), name)
    count = marks[mark] = marks.get(mark, 0) + 1
    if count == 1 and _marks_path is not None:
        with open(_marks_path, "a", encoding="ascii") as file:
            file.write(f"{mark[0]} {name}\n")
