"""Unloads the least recently used functions, because a program may define one for each call."""

from __future__ import annotations

from collections import OrderedDict

from zray.protocol import knobs

from ..work_queue import LoadedTaskClass

_FUNCTIONS_MAX = knobs.rebuilds(256)
"""The functions that a worker keeps loaded. It loads an older one again for its next task."""
_FUNCTION_BYTES_MAX = knobs.rebuilds(4 << 20)
"""The same limit on the size of their pickles. It does not apply to the latest 16 functions."""
_FUNCTIONS_MIN = 16


class LoadedFunctions(OrderedDict[LoadedTaskClass, int]):
    """The task classes that have their function, each with the bytes that were loaded for it."""

    def __init__(self) -> None:
        super().__init__()
        self._nbytes = 0

    def add(self, task_class: LoadedTaskClass, nbytes: int) -> None:
        self[task_class] = nbytes
        self._nbytes += nbytes
        while self._is_full():
            oldest, oldest_bytes = self.popitem(last=False)
            oldest.function = None
            self._nbytes -= oldest_bytes

    def _is_full(self) -> bool:
        if len(self) > _FUNCTIONS_MAX:
            knobs.reached("_FUNCTIONS_MAX")
        elif len(self) > _FUNCTIONS_MIN and self._nbytes > _FUNCTION_BYTES_MAX:
            knobs.reached("_FUNCTION_BYTES_MAX")
        else:
            return False
        return True
