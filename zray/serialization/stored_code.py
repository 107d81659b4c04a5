"""The by-value classes, closures and source texts that this process's values have named by digest.

They are in the GCS, which a journal may outlive. A journal therefore copies `used`, and its reader
passes that code to provide(). It leaves out a text that one of its sources has (source_records.py).

A service sees the classes of ever new programs, so forget() drops the code that no value names.
"""

import threading
import weakref
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from zray.errors import SerializationError
from zray.protocol import knobs
from zray.protocol.code_ids import ids_in_pickle

from . import sources
from .source_records import Source, sources_in, texts_of

_ORPHANS_MAX = knobs.tunes(256)
"""From this many entries of classes that no longer exist, a search for their uses is worthwhile."""
CODE_LOADER = b"_rebuild_code"
"""Each pickle with a code object has this name (reducers.py)."""

used: dict[bytes, bytes] = {}
"""The code that values have needed so far, in order of first use."""
provided: dict[bytes, bytes] = {}
_provided_sources: dict[bytes, Source] = {}
"""The sources among the provided code, by the ids of their texts."""
_source_digests: dict[bytes, bytes] = {}
"""The digest of each source that was added to `used`, by the ids of its text."""
found_texts: dict[bytes, bytes] = {}
"""The texts that an earlier release has not stored, and that a file has supplied."""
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
        return [entry for entry in new if _source_digests.get(entry[0]) not in used]

    def reset(self) -> None:
        with _lock:
            self.count = 0


def add(digest: bytes, data: bytes) -> None:
    used.setdefault(digest, data)


def add_source(source: Source) -> bytes:
    """Have this process's journals copy a source, and return its digest."""
    add(source.digest, source.packed)
    _source_digests.update(dict.fromkeys(source.text_ids, source.digest))
    return source.digest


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
        if dropped:  # The code that stays keeps its texts.
            kept = (data for digest, data in used.copy().items() if digest not in dropped)
            dropped.difference_update(*map(ids_in_pickle, kept))
        for each in copies:  # This comes first, so that no journal seems complete too early.
            each.count -= len(dropped)
        for digest in dropped:
            del used[digest]
            _definitions.pop(digest, None)


def provide(code: Mapping[bytes, bytes]) -> None:
    """Make code available without the GCS."""
    provided.update(code)
    for source in sources_in(code).values():
        _provided_sources.update(dict.fromkeys(source.text_ids, source))


def text(text_id: bytes) -> bytes:
    """Return a used or provided source text, or b"" if this process has none with that hash."""
    if (source := _provided_sources.get(text_id)) is not None:
        return used.get(text_id) or texts_of(source.text)[text_id]
    return used.get(text_id) or provided.get(text_id, b"")


def named_in(pickles: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the used or provided code that any of these pickles names, with its source texts."""
    joined = b"".join(pickles)
    code = {digest: data for digest, data in (provided | used).items() if digest in joined}
    return texts_in((joined, *code.values())) | code


def texts_in(pickles: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the used or provided source texts of the code objects in these pickles."""
    with_code = (data for data in pickles if CODE_LOADER in data)
    text_ids = {text_id for data in with_code for text_id in ids_in_pickle(data)}
    return {text_id: data for text_id in sorted(text_ids) if (data := text(text_id))}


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
