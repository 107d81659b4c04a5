"""Counts the work of a simulated cluster exactly: executed lines of zray, and written bytes.

All processes of a scenario share one thread, so one trace function sees the driver, the workers,
the nodes and the GCS. A loop inside a builtin, such as the copy of a list, counts as one line.
"""

import os
import sys
from collections import Counter
from collections.abc import Callable
from functools import cache
from types import CodeType, FrameType
from typing import Any, NamedTuple

import pytest

import zray
from zray.actors.keyed import database
from zray.journal.journal import Journal

_SOURCE = os.path.dirname(zray.__file__) + os.sep
_TOOL_ID = 4
"""An id of sys.monitoring that Python has assigned to no kind of tool."""


class Work(NamedTuple):
    lines: Counter[str]
    """The executed lines, by function."""
    written_bytes: int
    """Those of journals and of the databases of shards."""


class WorkMeter:
    """Measures one piece of a scenario at a time. Create it before the scenario starts."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        _instrument_all_code()
        self._written_bytes = 0
        self._count(monkeypatch, Journal, "append", lambda _self, _kind, data: len(data))
        self._count(monkeypatch, Journal, "append_parts", lambda _self, _kind, x: sum(map(len, x)))
        self._count(monkeypatch, database, "_commit", lambda _file, rows: _size_of(rows))

    def _count(self, monkeypatch: Any, owner: Any, name: str, size: Callable[..., int]) -> None:
        write = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            self._written_bytes += size(*arguments)
            return write(*arguments)

        monkeypatch.setattr(owner, name, counted)

    def measure(self, run: Callable[[], object]) -> Work:
        counts: dict[CodeType, list[int]] = {}
        tracers: dict[CodeType, Any] = {}

        def tracer_of(code: CodeType) -> Any:
            if not code.co_filename.startswith(_SOURCE):
                return None
            count = counts[code] = [0]

            def on_line(_frame: FrameType, _event: str, _argument: object) -> Any:
                count[0] += 1
                return on_line

            return on_line

        def on_call(frame: FrameType, _event: str, _argument: object) -> Any:
            try:
                return tracers[frame.f_code]
            except KeyError:
                return tracers.setdefault(frame.f_code, tracer_of(frame.f_code))

        before, outer = self._written_bytes, sys.gettrace()
        sys.settrace(on_call)
        try:
            run()
        finally:
            sys.settrace(outer)
        lines = Counter[str]()
        for code, (count,) in counts.items():
            lines[f"{code.co_filename.removeprefix(_SOURCE)}: {code.co_qualname}"] += count
        return Work(lines, self._written_bytes - before)


@cache
def _instrument_all_code() -> None:
    """Avoid a crash of Python 3.15 at an exception in a greenlet that predates sys.settrace().

    The crash needs a frame whose code has never been instrumented. Each function disables this
    event at its first call, so the later calls cost nothing.
    """
    monitoring = sys.monitoring
    monitoring.use_tool_id(_TOOL_ID, "work meter")
    start = monitoring.events.PY_START
    monitoring.register_callback(_TOOL_ID, start, lambda _code, _offset: monitoring.DISABLE)
    monitoring.set_events(_TOOL_ID, start)


def _size_of(rows: dict[bytes, bytes | None]) -> int:
    return sum(len(key) + len(value or b"") for key, value in rows.items())
