"""Keeps each function, and with it its globals, for as long as one of its owners can call it.

An *owner* is a process that has submitted the function's tasks. A program may define a function for
each call, so the worker asks its node about the older ones, and unloads those that all their owners
have dropped. It asks whenever their number or size has grown by half.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from zray.protocol import knobs
from zray.protocol.rows import FunctionUse
from zray.serialization.closure_tasks import is_transient

_FUNCTIONS_MAX = knobs.rebuilds(256)
"""The latest functions stay in a worker even if they are dropped, because an equal one may follow,
as in a loop over zray.remote(f).remote()."""
_FUNCTION_BYTES_MAX = knobs.rebuilds(4 << 20)
"""The same limit on the size of their pickles. It does not apply to the latest 16 functions."""
_FUNCTIONS_MIN = 16


class _Loaded(NamedTuple):
    function: Any
    nbytes: int
    uses: dict[bytes, FunctionUse]
    """The latest use by each owner that may still have the function."""


class LoadedFunctions:
    """The functions of one worker, by their ids."""

    is_code_cache = True

    def __init__(self) -> None:
        self._recent: OrderedDict[bytes, _Loaded] = OrderedDict()
        self._older: dict[bytes, _Loaded] = {}
        self._recent_bytes = 0
        self._credit = self._credit_bytes = 0
        """The functions, and the bytes, that may be loaded before the next question."""
        self._is_asking = False

    def __contains__(self, function_id: bytes) -> bool:
        return function_id in self._recent or function_id in self._older

    def add(self, function_id: bytes, function: Any, nbytes: int) -> None:
        self._older[function_id] = _Loaded(function, nbytes, {})
        self._credit -= 1
        self._credit_bytes -= nbytes

    def use(self, use: FunctionUse) -> Any:
        """Return a function that is loaded, and record its owner."""
        function_id = use.function_id
        loaded = self._recent.get(function_id) or self._older[function_id]
        if use.class_no >= loaded.uses.get(use.owner, use).class_no:
            loaded.uses[use.owner] = use
        if function_id in self._recent:
            self._recent.move_to_end(function_id)
        elif not is_transient(loaded.function):
            self._recent[function_id] = self._older.pop(function_id)
            self._recent_bytes += loaded.nbytes
            while self._is_full():
                oldest_id, oldest = self._recent.popitem(last=False)
                self._recent_bytes -= oldest.nbytes
                if oldest.uses:
                    self._older[oldest_id] = oldest
        return loaded.function

    def _is_full(self) -> bool:
        if len(self._recent) > _FUNCTIONS_MAX:
            knobs.reached("_FUNCTIONS_MAX")
        elif len(self._recent) > _FUNCTIONS_MIN and self._recent_bytes > _FUNCTION_BYTES_MAX:
            knobs.reached("_FUNCTION_BYTES_MAX")
        else:
            return False
        return True

    def take_question(self) -> list[FunctionUse]:
        """Return the uses to ask the node about, if it is time. on_dropped() takes the answer."""
        if self._is_asking or min(self._credit, self._credit_bytes) > 0:
            return []
        uses = [use for each in self._older.values() for use in each.uses.values()]
        self._is_asking = bool(uses)
        return uses

    def on_dropped(self, dropped: Iterable[FunctionUse]) -> None:
        self._forget(dropped)
        self._is_asking, self._credit = False, len(self._older) // 2
        self._credit_bytes = sum(each.nbytes for each in self._older.values()) // 2

    def on_owners_gone(self, gone: Collection[bytes]) -> None:
        functions = (*self._recent.values(), *self._older.values())
        self._forget([use for each in functions for use in each.uses.values() if use.owner in gone])

    def _forget(self, uses: Iterable[FunctionUse]) -> None:
        for use in uses:
            loaded = self._recent.get(use.function_id) or self._older.get(use.function_id)
            # The owner may have created an equal function since the question.
            if loaded is not None and loaded.uses.get(use.owner) == use:
                del loaded.uses[use.owner]
                if not loaded.uses:
                    self._older.pop(use.function_id, None)
