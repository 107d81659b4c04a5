"""Gives the node the reports of errors that user code may still handle.

A worker may be killed at any time, so its node publishes these reports when the worker or its job
ends. The worker retracts a report ahead of its next output. A driver that has the result of the
call that handled the error therefore never sees the report.
"""

import traceback
from collections.abc import Callable
from itertools import count

from zray.client.core_worker import CoreWorker
from zray.protocol import knobs
from zray.protocol.messages import ProvisionalReport

_REPORTS_MAX = knobs.waits(100)
"""The provisional reports of one worker, which checks all of them before each output."""


def format_failure(label: str, error: BaseException) -> str:
    return f"zray: unhandled error in {label}:\n{''.join(traceback.format_exception(error))}"


class ProvisionalReports:
    """The reports that the node holds for one worker (any thread)."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime, self._numbers = runtime, count()
        self.held: dict[int, Callable[[], bool]] = {}
        """By the number of a report, the function that returns whether it is still valid."""

    def add(self, label: str, error: BaseException, is_valid: Callable[[], bool]) -> bool:
        """Queue a report. Return False if the caller must offer it again later."""
        if len(self.held) >= _REPORTS_MAX:
            knobs.reached("_REPORTS_MAX")
            return False
        text = format_failure(label, error).encode(errors="backslashreplace").decode()
        with self._runtime.lock:
            number = next(self._numbers)
            self._runtime.session.outbox.call(ProvisionalReport(number, text))
            self.held[number] = is_valid
        return True

    def flush(self) -> None:
        """Send the queued reports and the retractions that are due."""
        if self.held:
            self._runtime.sender.flush()

    def retract_invalid(self) -> None:
        """Queue the retractions that are due. The caller holds the session's lock."""
        for number, is_valid in [*self.held.items()]:
            if not is_valid():
                self._runtime.session.outbox.call(ProvisionalReport(number, ""))
                del self.held[number]
