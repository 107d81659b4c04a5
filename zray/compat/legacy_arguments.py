"""Readers for the argument formats that release 0.1 wrote to lineage logs, journals and backups.

Nothing writes these formats any more. They nest in any order:

- ``0x05`` and msgpack ``[arguments, {position: [object id, outcome, ...]}]``: resolved references.
  The position "" holds the stored arguments themselves, and a negative position holds the value of
  a nested reference. ``start, nbytes`` may follow, and then the id of the original reference.
- ``0x04`` and msgpack ``[object ids, arguments]``: nested references.
- ``0x08``, a length byte, a task name, and the arguments.
- A pickle, followed by the ids of up to two objects whose values were spliced in, and their count.
- A pickle of ``[args, kwargs, arrays]``, with arrays as ``(position, dtype, shape, memory)``.
"""

import copyreg
import re
from collections.abc import Callable
from typing import Any

from zray.protocol import outcome
from zray.protocol.ids import OBJECT_ID_BYTES, ObjectId
from zray.protocol.packing import unpackb

_RESOLVED, _NAMED = 0x05, 0x08
_PICKLED_REF = re.compile(rb"C\x10(.{%d})\x94\x85\x94R" % OBJECT_ID_BYTES, re.DOTALL)
_EXTENSION_CODES = {
    31233: ("zray.refs", "restore"),
    31234: ("zray.actor", "restore_packed"),
    31235: ("zray.compat.legacy_pickles", "value_of"),
}


def register_extension_codes() -> None:
    """Let pickle read the extension codes in old values.

    copyreg.add_extension() would also make pickle write them, into the program's own pickles too.
    """
    vars(copyreg).get("_inverted_registry", {}).update(_EXTENSION_CODES)


def record_fields(data: bytes) -> tuple[Any, dict[Any, Any], dict[ObjectId, bytes | None], str]:
    """Return the fields of an ArgumentRecord for any of the old formats."""
    entries: dict[Any, Any] = {}
    nested: dict[ObjectId, bytes | None] = {}
    name, stored = "", None
    while data and data[0] not in outcome.VALUES:
        if data[0] == _NAMED:
            name, data = data[2 : 2 + data[1]].decode(), data[2 + data[1] :]
        elif data[0] == outcome.WITH_REFS:
            object_ids, data = outcome.split_refs(data)
            nested = dict.fromkeys(object_ids) | nested
        elif data[0] == _RESOLVED:
            data, resolved = unpackb(data[1:], strict_map_key=False)
            for position, (object_id, result, *part) in resolved.items():
                if position == "" and not data:
                    stored = (object_id, result, *part)
                elif isinstance(position, int) and position < 0:
                    nested[object_id] = result
                elif part:  # A copy in a shared object: the original has the same value.
                    entries[position] = (part[-1], outcome.REMOTE_OUTCOME)
                else:
                    entries[position] = (object_id, result)
        else:
            break  # The decoder reports that these bytes are not a blob.
    return stored or data, entries, nested, name


def references_in_pickle(values: bytes) -> list[ObjectId]:
    """Return the ids of the references that only the pickle of the arguments names."""
    object_ids: list[ObjectId] = []
    if values[:2] == b"\x80\x05" and values[-1] in (1, 2):
        start = len(values) - 1 - values[-1] * OBJECT_ID_BYTES
        starts = range(start, len(values) - 1, OBJECT_ID_BYTES)
        object_ids += [values[at : at + OBJECT_ID_BYTES] for at in starts]
    if b"zray.refs" in values:
        object_ids += _PICKLED_REF.findall(values)
    return object_ids


def with_arrays(call: list[Any], make_array: Callable[..., Any], *, writable: bool) -> list[Any]:
    """Return ``[args, kwargs]`` for an unpickled ``[args, kwargs, arrays]``."""
    args, kwargs, arrays = call
    args = list(args)
    for position, dtype, shape, memory in arrays:
        array = make_array(dtype, shape, memory)
        target: Any = kwargs if isinstance(position, str) else args
        target[position] = array.copy() if writable and not array.flags.writeable else array
    return [tuple(args), kwargs]
