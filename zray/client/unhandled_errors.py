"""Prints task errors that the program never retrieved.

Each kind of error is printed once with its traceback, and repeats are only counted. Errors are of
one kind if they have the same type and traceback, whatever their messages. Deliberate failures,
such as cancellations, are not printed. The code of a user's exception class never runs here.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable

from zray import errors
from zray.alias import variables as ray_variables
from zray.client.driver_logs import write_lines
from zray.serialization.exceptions import report_of

_REPEAT_INTERVAL_S = 10.0
"""The minimum interval between two reports of a kind's repeat count."""
_KINDS_MAX = 1000
_DELIBERATE_ERRORS = (
    errors.TaskCancelledError,
    errors.TaskPlacementGroupRemovedError,
    errors.ActorPlacementGroupRemovedError,
)
_DELIBERATE_DEATHS = (  # These must match the death reasons in brokers/ and actors/.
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
    """One kind of error, and the count of its unreported repeats."""

    def __init__(self, headline: str, printed_at: float) -> None:
        self.headline = headline
        self.printed_at = printed_at
        self.repeats = 0


class UnhandledErrorLog:
    """The log of one process's unhandled errors."""

    def __init__(self) -> None:
        self.is_enabled = True
        """The errors_to_driver setting."""
        self._kinds: dict[str, _Kind] = {}
        self._lock = threading.Lock()

    def log(self, unhandled: Iterable[tuple[str, bytes, bool]], now: float) -> None:
        """Print new kinds of errors, and count repeats.

        Args:
            unhandled: each error's object id, its outcome, and whether the same error was raised
                for another object.
            now: the monotonic time in seconds.
        """
        # The variable is read each time, because Modin sets it after init().
        if not self.is_enabled or ray_variables.value_of("RAY_IGNORE_UNHANDLED_ERRORS") == "1":
            return
        lines: list[str] = []
        with self._lock:
            fresh: dict[str, str] = {}
            for object_id, packed, was_raised in unhandled:
                report = _decode(packed)
                if report is None or (was_raised and not isinstance(report, errors.TaskError)):
                    continue  # One actor's death fails many calls.
                kind = _kind_of(report)
                if kind not in self._kinds:
                    if len(self._kinds) >= _KINDS_MAX:
                        lines += self._all_repeat_lines()
                        self._kinds.clear()
                    text = str(report)
                    if not isinstance(report, errors.TaskError):
                        text = f"{object_id}: {text}"  # The message may not name the object.
                    self._kinds[kind] = _Kind(text.partition("\n")[0], now)
                    fresh[kind] = text
                elif isinstance(report, errors.TaskError):
                    self._kinds[kind].repeats += 1
            for kind, text in fresh.items():
                lines.append(f"zray: unhandled error: {text}")
                lines += self._repeat_lines(self._kinds[kind], now, with_headline=False)
            for entry in self._kinds.values():
                if now - entry.printed_at >= _REPEAT_INTERVAL_S:
                    lines += self._repeat_lines(entry, now, with_headline=True)
        write_lines(sys.stderr, lines)

    def close(self) -> None:
        """Print the remaining repeat counts."""
        with self._lock:
            lines = self._all_repeat_lines()
        write_lines(sys.stderr, lines)

    def _all_repeat_lines(self) -> list[str]:
        return [
            line
            for entry in self._kinds.values()
            for line in self._repeat_lines(entry, 0, with_headline=True)
        ]

    def _repeat_lines(self, kind: _Kind, now: float, *, with_headline: bool) -> list[str]:
        if not kind.repeats:
            return []
        count, kind.repeats, kind.printed_at = kind.repeats, 0, now
        return [
            f"zray: … and {count} more like it" + (f": {kind.headline}" if with_headline else "")
        ]


def _decode(packed: bytes) -> errors.ZrayError | None:
    """Decode an error outcome, or return None if the failure was deliberate."""
    try:
        report = report_of(packed[1:])
    except errors.SerializationError as error:
        return error
    if isinstance(report, _DELIBERATE_ERRORS):
        return None
    if isinstance(report, errors.ActorDiedError) and report.reason.startswith(_DELIBERATE_DEATHS):
        return None
    return report


def _kind_of(report: errors.ZrayError) -> str:
    if not isinstance(report, errors.TaskError):
        return f"{type(report).__name__}: {report}"
    frames = [line for line in report.traceback_text.splitlines() if line.startswith("  File ")]
    return "\n".join([report.function_name, report.summary.partition(":")[0], *frames])
