"""Computes the ids of the function table's entries, and finds them in pickles and in texts.

The search parses nothing, and is conservative: it finds every id, and may also return bytes that
only look like one. Such a false match at worst keeps an entry that could have been deleted.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b

from . import knobs

CODE_ID_BYTES = 16
_IN_PICKLE = b"C" + bytes([CODE_ID_BYTES])
"""The opcode SHORT_BINBYTES with the length of an id."""
MATCH_BYTES = len(_IN_PICKLE) + CODE_ID_BYTES
"""The parts of a pickle that is searched in steps must overlap by this much."""
_IN_TEXT = re.compile(r"(?<![0-9a-f])[0-9a-f]{32}(?![0-9a-f])")
_IN_PICKLED_OPTIONS = (re.compile(rb":gcs-([0-9a-f]{32})"), re.compile(rb"\x8c ([0-9a-f]{32})"))
"""How a captured remote function names an archive in the GCS, and its setup hook. A pattern with a
literal prefix is searched much faster than one with alternatives."""
_LIST_BYTES_MAX = knobs.tunes(64 << 10)
"""The list of an archive's parts is smaller than this."""


def code_hash(code: bytes | memoryview) -> bytes:
    """Return the id of an entry."""
    return blake2b(code, digest_size=CODE_ID_BYTES).digest()


def ids_in_pickle(data: bytes | bytearray) -> Iterator[bytes]:
    """Yield the ids by which a pickle names classes, closures and source texts."""
    start = data.find(_IN_PICKLE)
    while start >= 0:
        yield bytes(data[start + len(_IN_PICKLE) : start + MATCH_BYTES])
        start = data.find(_IN_PICKLE, start + 1)


def ids_in_text(text: str) -> Iterator[bytes]:
    """Yield the ids by which a runtime_env names archives, hooks and snapshots of modules."""
    return map(bytes.fromhex, _IN_TEXT.findall(text))


def ids_in_list(data: bytes) -> list[bytes]:
    """Return the ids in the entry that lists the parts of an archive."""
    return [data[start : start + CODE_ID_BYTES] for start in range(0, len(data), CODE_ID_BYTES)]


def ids_in_entry(code: bytes) -> set[bytes]:
    """Return the ids in an entry of any kind."""
    named = {*ids_in_pickle(code)}
    for pattern in _IN_PICKLED_OPTIONS:
        named.update(bytes.fromhex(each.decode()) for each in pattern.findall(code))
    if len(code) < _LIST_BYTES_MAX and len(code) % CODE_ID_BYTES == 0:
        named.update(ids_in_list(code))
    return named


def with_dependencies(
    roots: Iterable[bytes], code_of: Callable[[bytes], bytes | None]
) -> dict[bytes, bytes]:
    """Return entries and all that they name, in topological order, which the table's index needs.

    An entry can't name itself or its dependents, because its id is the hash of its content.
    """
    found: dict[bytes, bytes] = {}
    for code_id in roots:
        _add_after_dependencies(code_id, code_of, found)
    return found


def _add_after_dependencies(
    code_id: bytes, code_of: Callable[[bytes], bytes | None], found: dict[bytes, bytes]
) -> None:
    if code_id not in found and (code := code_of(code_id)) is not None:
        for named in sorted(ids_in_entry(code)):
            _add_after_dependencies(named, code_of, found)
        found[code_id] = code
