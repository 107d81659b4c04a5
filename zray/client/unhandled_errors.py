"""Errors that nobody asked for, on stderr.

What    UnheardErrors prints each kind of error once, with its traceback, and counts those like it.
        Alike are errors of one type from one place in the code, whatever their message.
Never   tells of what somebody did on purpose, or runs code of an exception's class.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable

from zray import errors
from zray.client.driver_logs import write_lines
from zray.serialization.exceptions import report_of

_AGAIN_S = 10.0
"""A kind that was told of is told of again after so long, as a number."""
_KINDS_MAX = 1000
_PURPOSES = (
    errors.TaskCancelledError,
    errors.TaskPlacementGroupRemovedError,
    errors.ActorPlacementGroupRemovedError,
)
_ENDED_ON_PURPOSE = (  # Reasons, as brokers and actors give them.
    "zray.kill() ended it",
    "it ended itself: exit_actor()",
    "it ended itself: __ray_terminate__",
    "it ended itself: sys.exit(0)",
    "it ended itself: sys.exit(None)",
    "its last handle was dropped",
    "its driver has ended",
    "the program that served it has closed its session",
)


class _Kind:
    """Errors that are alike."""

    def __init__(self, headline: str, told_at: float) -> None:
        self.headline = headline
        self.told_at = told_at
        self.untold = 0


class UnheardErrors:
    """What is printed by one process."""

    def __init__(self) -> None:
        self.is_on = True
        """What errors_to_driver says."""
        self._kinds: dict[str, _Kind] = {}
        self._lock = threading.Lock()

    def tell(self, left: Iterable[tuple[str, bytes, bool]], now: float) -> None:
        """Print these, or count them.

        Args:
            left: id, outcome, and whether the very same error was raised to somebody.
            now: seconds of a clock that never goes back.
        """
        if not self.is_on:
            return
        lines: list[str] = []
        with self._lock:
            fresh: dict[str, str] = {}
            for identity, found, was_raised in left:
                report = _report(found)
                if report is None or (was_raised and not isinstance(report, errors.TaskError)):
                    continue  # One death is the error of many calls.
                kind = _kind_of(report)
                if kind not in self._kinds:
                    if len(self._kinds) >= _KINDS_MAX:
                        lines += self._rest()
                        self._kinds.clear()
                    text = str(report)
                    if not isinstance(report, errors.TaskError):
                        text = f"{identity}: {text}"  # Its text may say "it".
                    self._kinds[kind] = _Kind(text.partition("\n")[0], now)
                    fresh[kind] = text
                elif isinstance(report, errors.TaskError):
                    self._kinds[kind].untold += 1
            for kind, text in fresh.items():
                lines.append(f"zray: an error that nobody asked for: {text}")
                lines += self._more(self._kinds[kind], now, named=False)
            for each in self._kinds.values():
                if now - each.told_at >= _AGAIN_S:
                    lines += self._more(each, now, named=True)
        write_lines(sys.stderr, lines)

    def end(self) -> None:
        """Print how many there were of each kind that was told of."""
        with self._lock:
            lines = self._rest()
        write_lines(sys.stderr, lines)

    def _rest(self) -> list[str]:
        return [line for each in self._kinds.values() for line in self._more(each, 0, named=True)]

    def _more(self, kind: _Kind, now: float, *, named: bool) -> list[str]:
        if not kind.untold:
            return []
        count, kind.untold, kind.told_at = kind.untold, 0, now
        return [f"zray: … and {count} more like it" + (f": {kind.headline}" if named else "")]


def _report(found: bytes) -> errors.ZrayError | None:
    """Return what an outcome says; None where somebody has meant it to be so."""
    try:
        report = report_of(found[1:])
    except errors.SerializationError as error:
        return error
    if isinstance(report, _PURPOSES):
        return None
    if isinstance(report, errors.ActorDiedError) and report.reason.startswith(_ENDED_ON_PURPOSE):
        return None
    return report


def _kind_of(report: errors.ZrayError) -> str:
    if not isinstance(report, errors.TaskError):
        return f"{type(report).__name__}: {report}"
    frames = [line for line in report.traceback_text.splitlines() if line.startswith("  File ")]
    return "\n".join([report.function_name, report.summary.partition(":")[0], *frames])
