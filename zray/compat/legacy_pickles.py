"""Functions that only the stored pickles of earlier releases refer to."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from zray.serialization import class_cache, functions, stored_code
from zray.serialization.class_state import set_class_state
from zray.serialization.snapshots import NotCacheableError, Snapshot

_loaded: dict[bytes, tuple[bytes, Any, Snapshot | None]] = {}


def class_of(digest: bytes, data: bytes | None = None) -> Any:
    """Return the class or function with this digest; the GCS has its pickle if `data` is None."""
    known, loaded, snapshot = _loaded.get(digest, (data, None, None))
    if snapshot is not None and snapshot.is_unchanged():
        return loaded
    data = known or stored_code.fetch(digest)
    loaded, snapshot = functions.load(data), None
    if isinstance(loaded, type):
        with suppress(NotCacheableError):  # Without a snapshot, each use loads the class again.
            snapshot = class_cache.take_snapshot(loaded)[0]
    class_cache.cache_put(_loaded, digest, (data, loaded, snapshot))
    return loaded


def value_of(digest: bytes) -> Any:
    """Return an instance without attributes of the class with this digest."""
    return object.__new__(class_of(digest))


def _comes(cls: type[Any], state: tuple[Any, Any]) -> None:  # pyright: ignore[reportUnusedFunction]
    setter, (attributes, slots) = state
    set_class_state(cls, (attributes, slots, setter, (), True))
