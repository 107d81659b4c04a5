"""Finds the ids of the function table's entries in pickles and in texts, without parsing them.

The search is conservative: it finds every id, and may also return bytes that only look like one.
Such a false match at worst keeps an entry that could have been deleted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

CODE_ID_BYTES = 16
_IN_PICKLE = b"C" + bytes([CODE_ID_BYTES])
"""The opcode SHORT_BINBYTES with the length of an id."""
MATCH_BYTES = len(_IN_PICKLE) + CODE_ID_BYTES
"""The parts of a pickle that is searched in steps must overlap by this much."""
_IN_TEXT = re.compile(r"(?<![0-9a-f])[0-9a-f]{32}(?![0-9a-f])")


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
