"""Prints the output of workers in the driver.

Lines arrive on the control channel and go to stdout or stderr with the prefix ``(name pid)``.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from zray.client.console import write_lines
from zray.client.job_state import JobState
from zray.client.progress import bars
from zray.protocol import messages
from zray.protocol.log_lines import (
    EDITED_IMPORT_PREFIX,
    MODULE_WARNING_PREFIX,
    PROGRESS_PREFIX,
    SLOW_IMPORT_PREFIX,
)


def control_handlers(job: JobState) -> dict[type[messages.Control], Callable[[Any], None]]:
    """Return a driver's handlers for the control channel."""
    return {messages.Log: partial(_print_lines, _PreloadAdvice(), job, set())}


class _PreloadAdvice:
    """Suggests `preload` once, when a second worker reports the same slow import."""

    def __init__(self) -> None:
        self._reports: set[str] = set()
        self._is_given = False

    def on_slow_import(self, report: str) -> list[tuple[str, bool, str]]:
        """Return the lines to print for "MODULE TEMPLATE". A worker reports a module only once."""
        if self._is_given or report not in self._reports:
            self._reports.add(report)
            return []
        self._is_given = True
        module, _space, _template = report.partition(" ")
        text = (
            f"several workers have each spent more than a second importing {module}. To import it"
            f' once for each node, name it in zray.init(preload=["{module}"]).'
        )
        return [("zray", True, text)]


def _print_lines(
    advice: _PreloadAdvice, job: JobState, warned: set[str], message: messages.Log
) -> None:
    rows: list[tuple[str, bool, str]] = []
    for label, is_err, text in message.lines:
        if text.startswith(PROGRESS_PREFIX):
            bars.on_line(text)
        elif SLOW_IMPORT_PREFIX in text:  # It may follow an unfinished line of the worker.
            text, _prefix, report = text.partition(SLOW_IMPORT_PREFIX)
            rows += [(label, is_err, text)] if text else []
            rows += advice.on_slow_import(report)
        elif EDITED_IMPORT_PREFIX in text:
            text, _prefix, report = text.partition(EDITED_IMPORT_PREFIX)
            rows += [(label, is_err, text)] if text else []
            if job.modules is not None:
                job.modules.on_edited_import(report)
        elif text not in warned:
            if text.startswith(MODULE_WARNING_PREFIX):
                warned.add(text)
            rows.append((label, is_err, text))
    for is_stderr in (False, True):
        lines = [f"({label}) {text}" for label, is_err, text in rows if is_err == is_stderr]
        write_lines(sys.stderr if is_stderr else sys.stdout, lines)
