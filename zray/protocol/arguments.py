"""The argument record: the one wire format for the arguments of a task or an actor call.

A record has an entry for each argument that is a reference or a large array. All other arguments
are pickled together as ``values``, so that an object which two of them share arrives as one object.
A record that has nothing but inline ``values`` is sent as those bytes alone.

This module never unpickles, so the node can use it to find names and dependencies.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from zray.compat import legacy_arguments
from zray.errors import RemoteProtocolError

from . import outcome
from .ids import ObjectId
from .packing import unpackb

Position = int | str
"""The index of a positional argument, or the name of a keyword argument."""
Entry = tuple[ObjectId | None, Any]
"""A reference as (its id, its outcome), or an array as (None, its blob or a StoredValues row)."""

UNKNOWN_ITEM = -1
"""The placeholder for the index of a map item if the items were pickled together."""

_UNDECODED_ITEMS = msgspec.msgpack.Decoder(list[msgspec.Raw])
SOLE_ENTRY = b"\x80\x05\x95\x04\x00\x00\x00\x00\x00\x00\x00N\x85\x94."
"""The ``values`` of a call whose only argument is an entry: the pickle of ``(None,)``."""
_TUPLE1_STOP = b"\x85."

_RECORD = bytes([outcome.RECORD])
_IN_STORE = (outcome.STORED, outcome.REMOTE)
_new = tuple.__new__
_encode = msgspec.msgpack.encode


class StoredValues(NamedTuple):
    """The location of a blob that is too large for a message."""

    object_id: ObjectId
    outcome: bytes
    start: int = 0
    nbytes: int = 0
    """With ``start``, the part of a slab. Zero means that the values fill the whole object."""


ANCESTRY_SINCE = 8
"""The cluster version from which a record may have an Ancestry."""


class Ancestry(NamedTuple):
    """The place of a child task below tasks that may run again (actors/task_ancestry.py)."""

    family: bytes
    """The hash of the parent and of the child's name. Each attempt of the parent has the same."""
    ordinal: int
    """The number of earlier children in the family. The items of a map count on from it."""
    ancestors: Sequence[ObjectId]
    """The tasks above the child that may run again, outermost first."""
    is_retry: bool
    is_reconstruction: bool


class ArgumentRecord(NamedTuple):
    """The arguments of one call."""

    values: bytes | StoredValues
    """A blob of ``args``, or of ``[args, kwargs]``, with None at the position of each entry."""
    entries: dict[Position, Entry]
    nested: dict[ObjectId, bytes | None]
    """The references inside ``values``, each with its value if the submitter waited for it.

    A call lists them only for a journaled actor. REMOTE_OUTCOME then marks the sender's own objects
    whose values are on its node. Any other object may be pending."""
    name: str = ""
    """If not empty, a name that replaces the one in the task's spec."""
    deadline: Sequence[Any] | None = None
    """A task's Deadline (deadlines.py). The wire format omits None."""
    ancestry: Sequence[Any] | None = None
    """A task's Ancestry. The wire format omits None."""

    def pack(self) -> bytes:
        """Return the record in its wire format."""
        values, entries, nested, name, deadline, ancestry = self
        if ancestry:
            return _RECORD + _encode(self)
        if isinstance(values, bytes) and not (entries or nested or name or deadline):
            return values
        return _RECORD + _encode(self[:-1] if deadline else self[:-2])

    def stored(self) -> dict[ObjectId, bytes]:
        """Return the outcomes of the objects that the worker must read from an object store."""
        outcomes: dict[ObjectId, bytes] = {}
        for object_id, data in (*self.entries.values(), (None, self.values)):
            if not isinstance(data, bytes):
                object_id, data, *_part = data
            if object_id is not None and data[0] in _IN_STORE:
                outcomes[object_id] = data
        return outcomes


def sole_argument(pickled: bytes) -> bytes:
    """Return the packed record of a call with one pickled value, by wrapping that in a tuple."""
    return pickled[:-1] + _TUPLE1_STOP


def unpack_record(data: bytes) -> ArgumentRecord:
    """Return the record of packed arguments, including those that older releases stored."""
    fields: Sequence[Any]
    if data[:1] == _RECORD:
        fields = unpackb(data[1:], strict_map_key=False)
    elif not data or data[0] in outcome.VALUES:
        return _new(ArgumentRecord, (data, {}, {}, "", None, None))
    else:
        fields = legacy_arguments.record_fields(data)
    if not isinstance(fields[0], bytes):
        fields = (StoredValues(*fields[0]), *fields[1:])
    return _new(ArgumentRecord, (*fields, None, None)[:6])


def stored_inputs(data: bytes) -> dict[ObjectId, bytes]:
    """Return ArgumentRecord.stored() of packed arguments."""
    return {} if not data or data[0] in outcome.VALUES else unpack_record(data).stored()


def nested_inputs(data: bytes) -> dict[ObjectId, bytes | None]:
    """Return ArgumentRecord.nested of packed arguments."""
    return unpack_record(data).nested if data[:1] == _RECORD else {}


def ancestry_in(data: bytes) -> Ancestry | None:
    """Return ArgumentRecord.ancestry of packed arguments."""
    fields = unpack_record(data).ancestry if data[:1] == _RECORD else None
    return None if fields is None else Ancestry(*fields)


def copied_inputs(data: bytes) -> list[ObjectId]:
    """Return the objects with the large values of a call. No program has a reference to them."""
    record = unpack_record(data)
    passed = {object_id for object_id, _data in record.entries.values()}
    return [each for each in record.stored() if each not in passed]


def dependencies(data: bytes) -> tuple[ObjectId, ...]:
    """Return the objects that must exist for a task with these arguments to run again."""
    record = unpack_record(data)
    return (*record.stored(), *record.nested)


# -- batches ---------------------------------------------------------------------------------------


def calls_in(payload: bytes) -> list[bytes]:
    """Return the packed arguments of each task of a batch, or nothing if it is malformed."""
    try:
        return list(unpackb(payload))
    except Exception:  # msgpack raises a dozen types for malformed input.
        return []


def only_calls(payload: bytes, low: int, high: int) -> bytes:
    """Return a batch's arguments, with empty ones for the tasks outside [low, high)."""
    try:
        calls = _UNDECODED_ITEMS.decode(payload)
    except msgspec.DecodeError:
        return payload  # The worker reports malformed arguments when it runs the task.
    return msgspec.msgpack.encode([*[b""] * low, *calls[low:high], *[b""] * (len(calls) - high)])


def task_name(calls: Sequence[bytes], item: int) -> str:
    """Return the name in the arguments of one task, or "" if there is no readable name."""
    try:
        name: object = unpack_record(calls[item]).name
    except Exception:  # The worker reports malformed arguments when it runs the task.
        return ""
    return name if isinstance(name, str) else ""


def references_in_batch(payload: bytes, *, is_map: bool) -> list[tuple[int, list[ObjectId]]]:
    """Return the index of each task that takes references, with their ids, for the lineage.

    Raises:
        RemoteProtocolError: the batch is malformed.
    """
    try:
        if is_map:
            record = unpack_record(payload)
            by_item = [
                (item, [object_id])
                for item, (object_id, _outcome) in record.entries.items()
                if isinstance(item, int) and object_id is not None
            ]
            by_item.append((UNKNOWN_ITEM, _references(record._replace(entries={}))))
        else:
            by_item = list(enumerate(map(_references, map(unpack_record, unpackb(payload)))))
    except Exception as error:  # msgpack raises a dozen types for malformed input.
        raise RemoteProtocolError(f"malformed batch: {error!r}") from None
    return [(item, object_ids) for item, object_ids in by_item if object_ids]


def references_in_row(row: list[Any], payload: bytes) -> list[tuple[int, list[ObjectId]]] | None:
    """Return references_in_batch() for a row of SUBMIT, or None if the batch is malformed."""
    _class_number, _first, _count, _low, _high, mode, *_rest = row
    try:
        return references_in_batch(payload, is_map=bool(mode))
    except RemoteProtocolError:
        return None


def _references(record: ArgumentRecord) -> list[ObjectId]:
    object_ids = [object_id for object_id, _outcome in record.entries.values() if object_id]
    object_ids += record.nested
    if isinstance(record.values, bytes):  # No tag tells an old pickle from a current one.
        object_ids += legacy_arguments.references_in_pickle(record.values)
    return list(dict.fromkeys(object_ids))
