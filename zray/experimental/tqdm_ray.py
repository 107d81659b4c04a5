"""tqdm: a progress bar of a task or an actor, shown by the driver with all others.

What    tqdm() as in Ray: around an iterable, or moved by update().
Never   writes to a terminal itself: bars that do so from many processes are a heap of lines.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any

from zray import _global_state
from zray.client.progress import bars, packed

_FLUSH_S = 0.2


class tqdm:
    """A bar: ``for item in tqdm(items, desc="read"): ...``.

    Args:
        iterable: whose items are counted; None: call update().
        desc: what it says before the count.
        total: how many there will be; None: the length of the iterable, where it has one.
        unit: what is counted.
        position: taken for Ray's programs: bars stand in the order they begin.
        flush_interval_s: seconds between two words to the driver.
    """

    def __init__(
        self,
        iterable: Iterable[Any] | None = None,
        desc: str | None = None,
        total: int | None = None,
        *,
        unit: str = "it",
        position: int | None = None,
        flush_interval_s: float = _FLUSH_S,
    ) -> None:
        del position
        if total is None and hasattr(iterable, "__len__"):
            total = len(iterable)  # type: ignore[arg-type]
        self.n = 0
        self.total = total
        self._iterable = iterable
        self._name = desc or ""
        self._unit = unit
        self._flush_s = flush_interval_s
        self._id = f"{os.getpid()}-{id(self)}-{time.monotonic_ns()}"
        self._shown_at = 0.0
        self._is_closed = False

    def __iter__(self) -> Iterator[Any]:
        if self._iterable is None:
            raise ValueError("tqdm() was given no iterable: call update() instead")
        try:
            for each in self._iterable:
                yield each
                self.update()
        finally:
            self.close()

    def __enter__(self) -> tqdm:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def update(self, n: int = 1) -> None:
        """Count so many more."""
        self.n += n
        if time.monotonic() - self._shown_at > self._flush_s:
            self.refresh()

    def set_description(self, desc: str) -> None:
        """Say something else before the count."""
        self._name = desc
        self.refresh()

    def refresh(self) -> None:
        """Show the bar as it is now."""
        self._shown_at = time.monotonic()
        state = {"id": self._id, "name": self._name, "count": self.n, "total": self.total}
        state |= {"unit": self._unit, "closed": self._is_closed}
        if _global_state.in_worker:
            print(packed(state), file=sys.stderr, flush=True)
        else:
            bars.changed(state)

    def close(self) -> None:
        """The bar has ended; nothing happens where it has before."""
        if not self._is_closed:
            self._is_closed = True
            self.refresh()


def safe_print(*args: Any, **kwargs: Any) -> None:
    """Do as print() does: bars make way for whole lines."""
    print(*args, **kwargs)


__all__ = ["safe_print", "tqdm"]
