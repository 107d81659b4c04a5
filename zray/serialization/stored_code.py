"""The by-value classes and closures that this process's values have named by digest.

Their code is in the GCS, which a journal may outlive. A journal therefore copies `used`, and its
reader passes that code to provide().

A service sees the classes of ever new programs, so forget() drops the code that no value names.
"""

import threading
import weakref
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from zray.errors import SerializationError
from zray.protocol import knobs

from . import sources

_ORPHANS_MAX = knobs.tunes(256)
"""From this many entries of classes that no longer exist, a search for their uses is worthwhile."""

used: dict[bytes, bytes] = {}
"""The code that values have needed so far, in order of first use."""
provided: dict[bytes, bytes] = {}
copies: weakref.WeakSet[Copy] = weakref.WeakSet()
_definitions: dict[bytes, weakref.ref[Any]] = {}
"""The class or function behind each entry that only journals have (stored_names.py)."""
_dead_definitions: deque[weakref.ref[Any]] = deque(maxlen=_ORPHANS_MAX)
_lock = threading.RLock()


class Copy:
    """The part of `used` that one journal has."""

    def __init__(self) -> None:
        self.count = 0
        """The journal has this many of the first entries."""
        with _lock:
            copies.add(self)

    def take_new(self) -> list[tuple[bytes, bytes]]:
        """Return the entries that the journal lacks. The caller writes them."""
        with _lock:
            new = [*used.copy().items()][self.count :]
            self.count += len(new)
        return new

    def reset(self) -> None:
        with _lock:
            self.count = 0


def add(digest: bytes, data: bytes) -> None:
    used.setdefault(digest, data)


def add_definition(digest: bytes, data: bytes, definition: Any) -> None:
    """Add code that the GCS does not have. It stays at least for as long as its definition."""
    with _lock:
        add(digest, data)
        _definitions[digest] = weakref.ref(definition, _dead_definitions.append)


def has_many_orphans() -> bool:
    return len(_dead_definitions) >= _ORPHANS_MAX


def forget(deleted: set[bytes], named: set[bytes]) -> None:
    """Drop the code that the GCS deletes, and that of the definitions that no longer exist.

    Args:
        named: the ids in the pickles that this process keeps, whose code stays.
    """
    with _lock:
        _dead_definitions.clear()
        dead = {digest for digest, definition in _definitions.items() if definition() is None}
        unused = ((deleted - _definitions.keys()) | dead) - named
        digests = [*used]
        # A running call may be the only one to name an entry that its journal lacks so far.
        copied = min((each.count for each in copies), default=len(digests))
        dropped = unused.intersection(digests[:copied])
        for each in copies:  # This comes first, so that no journal seems complete too early.
            each.count -= len(dropped)
        for digest in dropped:
            del used[digest]
            _definitions.pop(digest, None)


def provide(code: Mapping[bytes, bytes]) -> None:
    """Make code available without the GCS."""
    provided.update(code)


def named_in(pickles: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the used or provided code that any of these pickles names."""
    joined = b"".join(pickles)
    return {digest: data for digest, data in (provided | used).items() if digest in joined}


def fetch(digest: bytes) -> bytes:
    """Return the code with this digest."""
    data = used.get(digest) or provided.get(digest)
    if data is None:
        runtime = sources.current_runtime()
        if runtime is None:
            raise SerializationError(
                "a value of a class that is defined in a program can't be read without that"
                " program's session: call zray.init() first"
            )
        data = runtime.functions.fetch(digest)
    return used.setdefault(digest, data)
