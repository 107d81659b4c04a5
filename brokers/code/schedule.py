"""Decides when a cycle of the code collector runs, and which entries it examines."""

from collections.abc import Collection, Iterable, Mapping

from zray.protocol import knobs

from ..gcs.code_index import IndexRow

POLL_S = knobs.tunes(2.0, tiny=0.2)
"""The interval between two looks at the table's stamp, and the shortest one between two cycles."""
_PAUSE_S_MAX = knobs.tunes(300.0, tiny=1.0)
"""The longest interval between two cycles. It doubles while nothing is uploaded or deleted."""
_IDLE_RATIO = knobs.tunes(10, tiny=0)
"""The collector rests this many times as long as the nodes took to answer it."""
_WORTH_BYTES = knobs.tunes(1 << 20, tiny=1)
"""Less garbage than this is not worth a search of all values, except once in _SMALL_GARBAGE_S."""
_SMALL_GARBAGE_S = 60.0
_ENTRY_BYTES = 2048
"""The assumed overhead of one function-table entry, for its GCS rows and cached copies."""


def unreachable(index: Mapping[bytes, IndexRow], roots: Iterable[bytes]) -> set[bytes]:
    """Return the entries that are neither roots nor named, directly or indirectly, by a root."""
    garbage, stack = set(index), list(roots)
    while stack:
        code_id = stack.pop()
        if code_id in garbage:
            garbage.remove(code_id)
            stack += index[code_id].names
    return garbage


class Schedule:
    """The timing of the cycles for one table."""

    def __init__(self, now: float) -> None:
        self._stamp = b""
        self._pause_s = POLL_S
        self._due_at = self._rests_until = self._searched_at = now

    def is_due(self, stamp: bytes, now: float) -> bool:
        """Return whether a cycle starts now, given the stamp of the table's latest upload."""
        if stamp != self._stamp:
            self._stamp, self._pause_s, self._due_at = stamp, POLL_S, now
        return now >= max(self._due_at, self._rests_until)

    def is_worth_search(self, garbage: Collection[IndexRow], now: float) -> bool:
        """Return whether to search all values for these entries, which no spec names."""
        nbytes = sum(_ENTRY_BYTES + row.nbytes for row in garbage)
        is_late = now - self._searched_at >= _SMALL_GARBAGE_S
        if not garbage or (nbytes < _WORTH_BYTES and not is_late):
            return False
        self._searched_at = now
        return True

    def cycle_ended(self, now: float, *, marking_s: float, has_deleted: bool) -> None:
        self._due_at = now + self._pause_s
        self._rests_until = now + min(_IDLE_RATIO * marking_s, _PAUSE_S_MAX)
        self._pause_s = POLL_S if has_deleted else min(2 * self._pause_s, _PAUSE_S_MAX)
