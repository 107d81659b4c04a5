"""Records and replays determinants, the results of nondeterministic events in a call."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from zray.protocol.packing import packb
from zray.store import journal_reader
from zray.store.journal import RUNNING

from .call_log import CallLog
from .checkpointer import Checkpointer
from .interactions import InteractionTracker

_DETERMINANTS_PER_CALL_MAX = 100_000


class DeterminantLog:
    """Records clock readings and random bytes in the journal, and returns them during replay."""

    def __init__(
        self, log: CallLog, interactions: InteractionTracker, checkpointer: Checkpointer
    ) -> None:
        self._log, self._interactions, self._checkpointer = log, interactions, checkpointer
        self._replayed: deque[Any] = deque()
        self._is_recording = False
        self._last_call = self._count = 0
        """The last call that read a determinant, and how many it read."""

    def load(self, values: Iterable[Any] = (), *, record: bool) -> None:
        """Serve the next reads from `values`, and record the reads after those if `record`."""
        self._replayed, self._is_recording = deque(values), record

    def read(self, source: Callable[[], Any]) -> Any:
        """Return the next replayed value, or a new value from `source`."""
        if self._replayed:
            return self._replayed.popleft()
        if not self._is_recording:
            return source()
        value, number = source(), self._log.journal.cells[RUNNING]
        if number and number <= self._log.completed:
            return value  # The call has finished, so the reader is zray itself.
        if number != self._last_call:
            self._last_call, self._count = number, 0
        self._count += 1
        if self._count > _DETERMINANTS_PER_CALL_MAX and not self._checkpointer.failure:
            self._interactions.mark_unreplayable()  # A checkpoint costs less than a polling loop.
        else:
            self._log.journal.append(journal_reader.VALUE, packb((number, value)))
        return value
