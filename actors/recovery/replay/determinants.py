"""Records and replays determinants, the results of nondeterministic events in a call."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from zray.journal import journal_reader
from zray.protocol import knobs
from zray.protocol.packing import packb

from ..attempt_log import AttemptLog
from ..call_log import CallLog
from ..checkpointer import Checkpointer

_DETERMINANTS_PER_CALL_MAX = knobs.tunes(100_000, tiny=4)
"""A call that reads more values ends with a checkpoint, so that no replay needs them."""


class DeterminantLog:
    """Records clock readings and random bytes in the journal, and returns them during replay."""

    def __init__(self, log: CallLog, checkpointer: Checkpointer, attempts: AttemptLog) -> None:
        self._log, self._checkpointer, self._attempts = log, checkpointer, attempts
        self.is_paused = False
        """The running code is not part of a replay."""
        self.is_pickling = False
        """That code pickles an output, which a repeat of the call must pickle alike."""
        self._replayed: deque[Any] = deque()
        self._is_recording = False
        self._last_call = self._count = 0
        """The last call that read a determinant, and how many it read."""

    def load(self, values: Iterable[Any] = (), *, record: bool) -> None:
        """Serve the next reads from `values`, and record the reads after those if `record`."""
        self._replayed, self._is_recording = deque(values), record

    def read(self, name: str, source: Callable[[], Any]) -> Any:
        """Return the next replayed value, or a new value from `source`."""
        if self.is_paused:
            return self._attempts.read(f"pickled {name}", source) if self.is_pickling else source()
        if self._replayed and not self._log.is_rerun:
            return self._replayed.popleft()
        if not self._is_recording:
            return self._attempts.read(name, source)
        number = self._log.commits.running
        if number and not self._log.commits.is_in_call:
            return source()  # The call has finished, so the reader is zray itself.
        # A rerun has a new record in the journal, which needs the old values too.
        if self._replayed:
            value = self._replayed.popleft()
            self._attempts.read(name, lambda: value)
        else:
            value = self._attempts.read(name, source)
        if number != self._last_call:
            self._last_call, self._count = number, 0
        self._count += 1
        if self._count > _DETERMINANTS_PER_CALL_MAX and not self._checkpointer.failure:
            # A checkpoint costs less than a polling loop.
            self._log.interactions.mark_unreplayable()
        else:
            self._log.journal.append(journal_reader.VALUE, packb((number, value)))
        return value
