"""Pickles put together without reading them.

What    with_values() writes the values of other objects into a call's arguments: where these are
        small pickles too, the worker reads one pickle, and not one for each. Whose values they are
        stands behind the pickle's end, where no reader looks: the lineage is made of it.
Never   pickles or unpickles.
"""

from __future__ import annotations

from typing import Any

from .ids import OBJECT_ID_BYTES, ObjectId

START = b"\x80\x05"
FRAME = 0x95
_FRAMED_AT, _BARE_AT = 11, 2
_BYTES_MAX = 32 * 1024
"""Larger pickles come in several frames."""
_NONE, _NOTE = ord("N"), b"\x94"
ONE_NONE = START + b"N\x85\x94."
"""The tuple (None,): the arguments of a call with a ref and nothing else."""
_LAST = {b"\x85\x94.": 0, b"\x86\x94.": 1, b"\x87\x94.": 2}
"""How the pickle of a tuple ends, and the place of its last member."""
_HOW_MANY = (b"", b"\1", b"\2")
"""The last byte where ids stand behind a pickle: that of a pickle alone is its end, a full stop."""


def content(pickled: bytes) -> bytes | None:
    """Return what a small pickle says between its beginning and its end; None: it is none."""
    if len(pickled) > _BYTES_MAX or pickled[:2] != START:
        return None
    return pickled[_FRAMED_AT if pickled[2] == FRAME else _BARE_AT : -1]


def with_values(call: bytes, filled: dict[Any, Any]) -> bytes | None:
    """Return the arguments of a call with values in the first and the last place of a tuple.

    Args:
        call: the tuple, pickled, with None in these places.
        filled: [object id, pickled value] by place, two at the most.

    Returns:
        bytes | None: None where that can't be: pickle notes each text and container and names it
        by its number where it comes again, so nothing may come in front of what names something.
    """
    # Slices cost less than calls: this is in the way of each task that takes another's result.
    if call == ONE_NONE:
        (only,) = filled.values()
        return with_one(only[1], only[0])
    if len(call) > _BYTES_MAX:
        return None
    body, ids = call[_FRAMED_AT if call[2] == FRAME else _BARE_AT :], _HOW_MANY[len(filled)]
    for place, named in filled.items():
        value = named[1]
        if value[:2] != START or len(value) > _BYTES_MAX:
            return None
        made = value[_FRAMED_AT if value[2] == FRAME else _BARE_AT : -1]
        if place == 0 and body[0] == _NONE:
            if body.find(_NOTE, 0, -3) >= 0 and _names(body):
                return None
            body = made + body[1:]
        elif place == _LAST.get(body[-3:]) and body[-4] == _NONE:
            if body.find(_NOTE, 0, -4) >= 0 and _names(made):
                return None
            body = body[:-4] + made + body[-3:]
        else:
            return None
        ids = named[0] + ids
    return START + body + ids


def with_one(value: bytes, identity: ObjectId) -> bytes | None:
    """Return the arguments of a call that takes one value of another object and nothing else.

    Args:
        value: the pickled value.
        identity: of the object.

    Returns:
        bytes | None: None where it is no small pickle.
    """
    if value[:2] != START or len(value) > _BYTES_MAX:
        return None
    made = value[_FRAMED_AT if value[2] == FRAME else _BARE_AT : -1]
    return b"%b%b\x85\x94.%b\1" % (START, made, identity)


def written_into(arguments: bytes) -> list[bytes]:
    """Return the ids of the objects whose values with_values() has written into these arguments."""
    count = arguments[-1] if arguments[:2] == START else 0
    if not 0 < count < len(_HOW_MANY):
        return []
    begin = len(arguments) - 1 - count * OBJECT_ID_BYTES
    return [
        arguments[at : at + OBJECT_ID_BYTES]
        for at in range(begin, len(arguments) - 1, OBJECT_ID_BYTES)
    ]


def _names(part: bytes) -> bool:
    """Whether something may be named that came before: a byte that says so, or looks like it."""
    return b"h" in part or b"j" in part
