"""What programs pass most, as a pickle put together by hand.

What    Values of the program's own classes that hold plain data only, such as a dataclass of
        numbers; actor handles, and lists of these or of refs. A pickler that looks at every part
        takes three times as long. So pickle writes the attributes, and own_code.value_of() is named
        in front of them; reading is pickle's matter as ever.
Never   takes a value whose class pickles in a way of its own.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from zray.protocol.pickles import FRAME, START, content

PLAIN = frozenset((int, float, bool, str, bytes, type(None)))
"""Types whose values pickle alone takes, and takes whole."""

writers_of_refs: dict[type[Any], Callable[[Any, list[Any]], bytes]] = {}
"""Exact type -> what writes one, with nothing noted, and appends the references in it to the list.
"""

_TUPLES = {1: b"\x85.", 2: b"\x86.", 3: b"\x87."}
_REFS_MAX = 64
_dumps = pickle.dumps


def pickled_value(value: Any) -> bytes | None:
    """Return the pickle of a value of this kind; None: it is none."""
    made = _made(value)
    return None if made is None else START + made + b"."


def pickled_call(value: Any) -> bytes | None:
    """Return the pickle of a tuple with a value of this kind and nothing else; None: it is none."""
    made = _made(value)
    return None if made is None else START + made + b"\x85."


def pickled_tuple(values: tuple[Any, ...], refs: list[Any]) -> bytes | None:
    """Return the pickle of one, two or three values; None: another way is needed.

    Args:
        values: plain ones, handles and lists of refs, and one at most of an own class.
        refs: gets the references in them.
    """
    end = _TUPLES.get(len(values))
    if end is None:
        return None
    parts = [START]
    has_own = False
    for value in values:
        kind = type(value)
        if kind in PLAIN:
            # Nothing in front of the attributes may be noted for later: they count from zero.
            dumped = _dumps(value, 5)
            part = dumped[2:-1] if dumped[2] != FRAME else content(dumped)
            if part is not None and (kind is str or kind is bytes):
                part = part[:-1]
        elif kind in writers_of_refs:
            part = writers_of_refs[kind](value, refs)
        elif kind is list and value and type(value[0]) in writers_of_refs:
            is_twice = [*map(id, values)].count(id(value)) > 1  # It is one on the other side too.
            part = None if is_twice else _list_of_refs(value, refs)
        elif has_own:
            return None
        else:
            has_own, part = True, _made(value)
        if part is None:
            return None
        parts.append(part)
    parts.append(end)
    return b"".join(parts)


def _list_of_refs(value: list[Any], refs: list[Any]) -> bytes | None:
    """Return what makes a list of refs and handles; one that is there twice is left to pickle."""
    if len(value) == 1:
        return b"]%ba" % writers_of_refs[type(value[0])](value[0], refs)
    if len(value) > _REFS_MAX or len(set(map(id, value))) < len(value):
        return None
    if not writers_of_refs.keys() >= set(map(type, value)):
        return None
    return b"](%be" % b"".join([writers_of_refs[type(each)](each, refs) for each in value])


def _made(_value: Any) -> bytes | None:
    """Return None: the pickler in sending.py handles instances of classes of __main__."""
    return None
