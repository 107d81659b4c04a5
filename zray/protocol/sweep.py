"""Amortizes the scan of a table whose entries may become garbage without notice."""

from . import knobs

_ENTRIES = knobs.tunes(64, tiny=1)
"""The number of entries that each occasion for a scan pays for."""


class Sweep:
    """Allows the scan of a small table on each occasion, and that of a large one more rarely."""

    def __init__(self) -> None:
        self._credit = 0

    def is_due(self, entries: int) -> bool:
        self._credit += _ENTRIES
        if self._credit < entries:
            return False
        self._credit = 0
        return True
