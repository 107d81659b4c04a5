"""Logs the errors of tasks and calls that the program never retrieved.

Each kind of error is printed once with its traceback, and repeats are only counted. Errors are of
one kind if they have the same type and traceback, whatever their messages. Deliberate failures,
such as cancellations, are not printed. The code of a user's exception class never runs here.

No setting hides such an error altogether. The node lists it, and logs it if this process does not.
"""

import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable

from zray import errors
from zray.alias import variables as ray_variables
from zray.client.console import write_lines
from zray.protocol import knobs, messages
from zray.protocol.limits import ERROR_MESSAGE_CHARACTERS_MAX
from zray.protocol.rows import ErrorRow
from zray.protocol.sizes import truncated
from zray.serialization.exceptions import report_or_error_of

REPEAT_INTERVAL_S = 10.0
"""The minimum interval between two reports of a kind's repeat count."""
_KINDS_MAX = knobs.rebuilds(1000)
"""The number of kinds of errors whose repeats are counted. One more prints all counts, and the next
error of each kind is printed in full again."""
_DELIBERATE_ERRORS = (errors.TaskCancelledError, errors.TaskPlacementGroupRemovedError)
# These must match the death reasons in brokers/ and actors/.
_EXITS = (
    "it ended itself: exit_actor()",
    "it ended itself: __ray_terminate__",
    "it ended itself: sys.exit(0)",
    "it ended itself: sys.exit(None)",
)
_UNREFERENCED = "its last handle was dropped"
_DELIBERATE_DEATHS = (
    *_EXITS,
    _UNREFERENCED,
    "zray.kill() ended it",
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
        self.write: Callable[[list[str]], None] = lambda lines: write_lines(sys.stderr, lines)
        """An embedding program replaces this, because its output goes through `logging`."""
        self.report: Callable[[messages.UnhandledErrors], None] = lambda _message: None
        """Queues a message for the node."""
        self.has_node: Callable[[], bool] = lambda: True
        """Returns False once the node is lost. Only this process can then log anything."""
        self._kinds: dict[str, _Kind] = {}
        self._lock = threading.Lock()

    @property
    def has_repeats(self) -> bool:
        """Whether a count is still to be printed."""
        return any(kind.repeats for kind in self._kinds.copy().values())

    def log(self, unhandled: Iterable[tuple[str, bytes, bool]], now: float) -> None:
        """Print new kinds of errors, and count repeats.

        Args:
            unhandled: each error's object id, its outcome, and whether the same error was raised
                for another object.
            now: the monotonic time in seconds.
        """
        lines: list[str] = []
        unrecorded = Counter[tuple[str, str, str]]()
        with self._lock:
            fresh: dict[str, str] = {}
            reports: dict[bytes, errors.ZrayError] = {}  # One actor's death fails many calls.
            for object_id, packed, was_raised in unhandled:
                if (report := reports.get(packed)) is None:
                    report = reports[packed] = report_or_error_of(packed[1:])
                is_from_worker = isinstance(report, errors.TaskError)
                if _is_deliberate(report, object_id) or (was_raised and not is_from_worker):
                    continue
                if not is_from_worker:
                    unrecorded[_describe(report)] += 1
                kind = _kind_of(report)
                if kind in self._kinds:
                    self._kinds[kind].repeats += 1
                    continue
                if len(self._kinds) >= _KINDS_MAX:
                    knobs.reached("_KINDS_MAX")
                    lines += self._take_fresh(fresh, now) + self._all_repeat_lines()
                    self._kinds.clear()
                # The message of any other error may not name the object.
                fresh[kind] = str(report) if is_from_worker else f"{object_id}: {report}"
                self._kinds[kind] = _Kind(str(report).partition("\n")[0], now)
            lines += self._take_fresh(fresh, now)
            for entry in self._kinds.values():
                if now - entry.printed_at >= REPEAT_INTERVAL_S:
                    lines += self._repeat_lines(entry, now, with_headline=True)
        rows: list[ErrorRow] = [
            ("unretrieved result", kind, actor, message, "", count, time.time())
            for (kind, actor, message), count in unrecorded.items()
        ]
        self._output(lines, rows)

    def print_repeats(self) -> None:
        """Print the remaining repeat counts."""
        with self._lock:
            lines = self._all_repeat_lines()
        self._output(lines, [])

    def _output(self, lines: list[str], rows: list[ErrorRow]) -> None:
        # The variable is read each time, because Modin sets it after init().
        if self.is_enabled and ray_variables.value_of("RAY_IGNORE_UNHANDLED_ERRORS") != "1":
            if lines:
                self.write(lines)
            lines = []
        if lines and not self.has_node():
            self.write(lines)
        elif rows or lines:
            self.report(messages.UnhandledErrors(rows, [*map(_packable, lines)]))

    def _take_fresh(self, fresh: dict[str, str], now: float) -> list[str]:
        lines: list[str] = []
        for kind, text in fresh.items():
            lines.append(f"zray: unhandled error: {text}")
            lines += self._repeat_lines(self._kinds[kind], now, with_headline=False)
        fresh.clear()
        return lines

    def _all_repeat_lines(self) -> list[str]:
        return [
            line
            for entry in self._kinds.values()
            for line in self._repeat_lines(entry, entry.printed_at, with_headline=True)
        ]

    def _repeat_lines(self, kind: _Kind, now: float, *, with_headline: bool) -> list[str]:
        if not kind.repeats:
            return []
        count, kind.repeats, kind.printed_at = kind.repeats, 0, now
        return [
            f"zray: … and {count} more like it" + (f": {kind.headline}" if with_headline else "")
        ]


def _is_deliberate(report: errors.ZrayError, object_id: str) -> bool:
    """Return whether the program has asked for this failure, so that no message was lost."""
    if not isinstance(report, errors.ActorDiedError):
        return isinstance(report, _DELIBERATE_ERRORS)
    if object_id == report.actor_id:
        is_removed = isinstance(report, errors.ActorPlacementGroupRemovedError)
        return is_removed or report.reason.startswith(_DELIBERATE_DEATHS)
    if report.reason.startswith(_EXITS):
        return report._interrupted is None or object_id in report._interrupted
    return report.reason.startswith(_UNREFERENCED)  # Only timers and topics call such an actor.


def _describe(report: errors.ZrayError) -> tuple[str, str, str]:
    """Return the type, the actor and the message for the node's list of errors."""
    actor = report.actor_id if isinstance(report, errors.ActorError) else ""
    line = str(report).partition("\n")[0]
    message = truncated(
        line, ERROR_MESSAGE_CHARACTERS_MAX, lambda: knobs.reached("ERROR_MESSAGE_CHARACTERS_MAX")
    )
    return type(report).__name__, actor, _packable(message)


def _packable(text: str) -> str:
    return text.encode(errors="replace").decode()


def _kind_of(report: errors.ZrayError) -> str:
    if not isinstance(report, errors.TaskError):
        return f"{type(report).__name__}: {report}"
    frames = [line for line in report.traceback_text.splitlines() if line.startswith("  File ")]
    return "\n".join([report.function_name, report.summary.partition(":")[0], *frames])
