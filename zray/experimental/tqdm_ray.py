"""Progress bars for tasks and actors.

A worker sends its bar to the driver, which draws all bars together. Bars that several processes
drew directly would overwrite each other.
"""

import os
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any

from zray.client import global_state
from zray.client.progress import bars, encode_state

_FLUSH_S = 0.2


class tqdm:
    """A progress bar, as in ``for item in tqdm(items, desc="read"): ...``.

    Args:
        iterable: the items to count. Without it, call update().
        desc: the label in front of the count.
        total: the expected count. The default is the length of the iterable, if it has one.
        unit: the name of the counted unit.
        position: ignored. Bars appear in the order in which they start.
        flush_interval_s: the minimum time between two updates to the driver, in seconds.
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
            for item in self._iterable:
                yield item
                self.update()
        finally:
            self.close()

    def __enter__(self) -> tqdm:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def update(self, n: int = 1) -> None:
        """Advance the bar by ``n``."""
        self.n += n
        if time.monotonic() - self._shown_at > self._flush_s:
            self.refresh()

    def set_description(self, desc: str) -> None:
        """Change the label in front of the count."""
        self._name = desc
        self.refresh()

    def refresh(self) -> None:
        """Redraw the bar now."""
        self._shown_at = time.monotonic()
        state = {"id": self._id, "name": self._name, "count": self.n, "total": self.total}
        state |= {"unit": self._unit, "closed": self._is_closed}
        if global_state.in_worker:
            print(encode_state(state), file=sys.stderr, flush=True)
        else:
            bars.update(state)

    def close(self) -> None:
        """Finish the bar. Further calls do nothing."""
        if not self._is_closed:
            self._is_closed = True
            self.refresh()


def safe_print(*args: Any, **kwargs: Any) -> None:
    """Call print(). zray's bars need no special handling of other output."""
    print(*args, **kwargs)


__all__ = ["safe_print", "tqdm"]
