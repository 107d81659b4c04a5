"""Which refs the arguments of calls have, read from their bytes.

What    taken_in_batch() finds the ids in the arguments of each task of a batch. They are named
        where a value was written into a pickle (pickles.py) or stands beside it (outcome.py), and
        where a ref lies inside of a value.
Never   unpickles: a byte string that looks like a ref's pickle is taken for one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from zray.errors import RemoteProtocolError

from . import outcome
from .ids import OBJECT_ID_BYTES
from .packing import unpackb
from .pickles import written_into

_HOME = b"zray.refs"
"""Where a ref's pickle says that it is to be made."""
_INSIDE = re.compile(rb"C\x10(.{%d})\x94\x85\x94R" % OBJECT_ID_BYTES, re.DOTALL)
"""An id as the one argument of what is called there."""

_STOP = ord(".")
_MODE_MAP = 1

SOME = -1
"""In the place of an item: nobody knows which."""


def _taken(arguments: bytes) -> list[bytes]:
    """Return the ids of the refs among the arguments of a call, each once."""
    return list(dict.fromkeys(identity for _place, identity in _named(arguments)))


def taken_in_batch(payload: bytes, *, is_map: bool) -> list[tuple[int, list[bytes]]]:
    """Return the items of a batch that take refs, with their ids.

    Args:
        payload: of the batch, as it was submitted.
        is_map: it is one list of items; refs inside of these are said of the item SOME.

    Raises:
        RemoteProtocolError: it is malformed.
    """
    found: dict[int, list[bytes]] = {}
    try:
        if is_map:
            for place, identity in _named(payload):
                found.setdefault(place if isinstance(place, int) else SOME, []).append(identity)
        else:
            names_refs = _HOME in payload
            for item, call in enumerate(unpackb(payload)):
                if not names_refs and call and call[0] == outcome.PICKLE and call[-1] == _STOP:
                    continue  # As mostly: a pickle and nothing else.
                refs = _taken(call)
                if refs:
                    found[item] = refs
    except Exception as error:  # msgpack raises a dozen types for malformed input
        raise RemoteProtocolError(f"a batch that can't be read: {error!r}") from None
    return list(found.items())


def refs_taken(row: list[Any], payload: bytes) -> list[tuple[int, list[bytes]]] | None:
    """Return the same of a row of SUBMIT; None: it can't be read, and its worker fails on it."""
    try:
        return taken_in_batch(payload, is_map=row[5] == _MODE_MAP)
    except RemoteProtocolError:
        return None


def _named(arguments: bytes) -> Iterable[tuple[int | str, bytes]]:
    """Yield (position or name, id); of refs inside of values the name is empty."""
    if arguments[:1] == bytes((outcome.HOLDING,)):
        contained, inner = outcome.held(arguments)
        yield from (("", identity) for identity in contained)
        yield from _named(inner)
    elif arguments[:1] == bytes((outcome.NAMED,)):
        yield from _named(outcome.without_name(arguments))
    elif arguments[:1] == bytes((outcome.ARGUMENTS,)):
        inner, filled = outcome.arguments_parts(arguments)
        if inner:  # Else the one object is the arguments themselves.
            yield from ((place, outcome.ref_of(named)) for place, named in filled.items())
            yield from _named(inner)
    else:
        yield from enumerate(written_into(arguments))
        if _HOME in arguments:
            yield from (("", match[1]) for match in _INSIDE.finditer(arguments))
