"""Cyclic garbage, which may keep references and arrays while the object store is full.

What    Has Python collect it when memory is short at the node. Python itself does so after so many
        new objects, and an object of a gigabyte is one.
Never   collects in a thread that others wait for: finalizers are the user's code.
"""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Callable

_PAUSE_S = 0.5
_PAUSES_PER_COLLECTION = 50
"""A collection stops all Python threads: it takes 2 % of the time at most."""


class Cycles:
    """When garbage is collected for the store.

    Args:
        collected: called after each time (any thread): refs may have been dropped.
    """

    def __init__(self, collected: Callable[[], None]) -> None:
        self._collected = collected
        self._lock = threading.Lock()
        self._again_at = 0.0

    def begin(self) -> None:
        """Memory is short: collect in a thread of its own, unless that has just been done."""
        if time.monotonic() < self._again_at or not self._lock.acquire(False):
            return
        try:
            threading.Thread(target=self._collect, name="zray-cycles", daemon=True).start()
        except RuntimeError:  # No thread can begin now. The node asks again while memory is short.
            self._lock.release()

    def _collect(self) -> None:
        try:
            began = time.monotonic()
            gc.collect()
            ended = time.monotonic()
            self._again_at = ended + max(_PAUSE_S, _PAUSES_PER_COLLECTION * (ended - began))
            self._collected()
        finally:
            self._lock.release()
