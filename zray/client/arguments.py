"""Turns the arguments of a call into an argument record (zray/protocol/arguments.py).

Encoding depends on each argument's type. It may run user code, so it takes no lock. Placement
depends on the size of the pickled values: they go into the message, into a slab that several calls
share, or into an object of their own. After placement the record is a snapshot: it no longer
refers to the caller's memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zray.client.slab import Slab, share_extent
from zray.errors import SerializationError
from zray.protocol.arguments import ArgumentRecord, Entry, Position, StoredValues
from zray.protocol.limits import INLINE_BYTES_MAX, SLAB_PART_BYTES_MIN
from zray.refs import ObjectRef
from zray.serialization import arrays, blob
from zray.serialization.blob import PLAIN

if TYPE_CHECKING:
    from zray.client.gets import Gets
    from zray.session.dependency_resolver import RefArgs

_new = tuple.__new__


class Arguments:
    """The encoded arguments of one call.

    A deferred call passes an instance as its only argument, because it has encoded them already.
    """

    __slots__ = ("encoded", "entries", "keep", "ref_args")

    def __init__(self) -> None:
        self.encoded: blob.Encoded
        """The arguments that have no entry. Its buffers may be the caller's own memory."""
        self.entries: dict[Position, Entry] = {}
        self.ref_args: RefArgs = {}
        """The references that the dependency resolver must turn into entries."""
        self.keep: list[Any] = []
        """The references that must stay alive until the call has finished."""

    @staticmethod
    def of(encoded: blob.Encoded) -> Arguments:
        """Return arguments that have no entries."""
        arguments = Arguments()
        arguments.encoded = encoded
        return arguments

    def snapshot(self) -> Arguments:
        """Copy the caller's buffers, for a call that is placed later."""
        self.encoded = self.encoded.copied()
        return self

    def place(
        self, client: Gets, slab: Slab | None = None, *, is_task: bool = False, name: str = ""
    ) -> ArgumentRecord:
        """Write the values where their size puts them, and return the record."""
        encoded, session = self.encoded, client.session
        nested: dict[bytes, bytes | None] = {}
        if encoded.refs:
            self.keep += encoded.refs
            with client.lock:
                for ref in encoded.refs:
                    session.references.share(ref.key)
                    # The node pins these objects as long as it may have to run the task again.
                    if is_task and (object_id := ref.id) not in session.actors.routes:
                        nested[object_id] = None
        stored = None
        if slab and encoded.nbytes > (SLAB_PART_BYTES_MIN if is_task else INLINE_BYTES_MAX):
            stored = slab.write(encoded)
        if stored is None:
            if encoded.nbytes <= INLINE_BYTES_MAX:
                return _new(ArgumentRecord, (blob.to_bytes(encoded), self.entries, nested, name))
            stored = _store(client, encoded)
        values, holder = stored
        self.keep.append(holder)
        return _new(ArgumentRecord, (values, self.entries, nested, name))


def encode_arguments(client: Gets, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    """Encode the arguments of a call.

    Raises:
        SerializationError: an argument cannot be pickled.
    """
    arguments = Arguments()
    ref_args = arguments.ref_args
    found_arrays: dict[Position, Any] = {}
    needs_pickler = False
    positional: Any = list(args)
    named: Any = kwargs and {**kwargs}
    given: Any = (*enumerate(args), *kwargs.items()) if kwargs else enumerate(args)
    for position, value in given:
        kind = type(value)
        if kind in PLAIN:
            continue
        if isinstance(value, ObjectRef):
            if value.client is not client:
                value.check_session(client)
            ref_args.setdefault(value.key, []).append(position)
            arguments.keep.append(value)
            (positional if type(position) is int else named)[position] = None
        elif kind is arrays.array_type or (arrays.learn() and kind is arrays.array_type):
            found_arrays[position] = value
        elif isinstance(value, Arguments):
            return value
        else:
            needs_pickler = True
    # An array stays in the pickle if another argument might contain it.
    if found_arrays and not needs_pickler:
        arguments.entries = _array_entries(found_arrays)
        needs_pickler = not arguments.entries
        for position in arguments.entries:
            (positional if type(position) is int else named)[position] = None
    call = [tuple(positional), named] if kwargs else tuple(positional)
    arguments.encoded = _pickle(call) if needs_pickler else blob.pickled(call)
    return arguments


def _array_entries(found: dict[Position, Any]) -> dict[Position, Entry]:
    """Return an entry for each array, or none if they are large, repeated or need a pickle."""
    entries: dict[Position, Entry] = {}
    nbytes = 0
    if len(found) > 1 and len(set(map(id, found.values()))) < len(found):
        return {}
    for position, array in found.items():
        nbytes += array.nbytes
        encoded = blob.encode_array(array) if nbytes <= SLAB_PART_BYTES_MIN else None
        if encoded is None:
            return {}
        entries[position] = (None, blob.to_bytes(encoded))
    return entries


def _pickle(call: Any) -> blob.Encoded:
    try:
        return blob.encode(call)
    except SerializationError as error:
        if error.__cause__ is None:
            raise
        from zray.serialization.inspect import refusal

        args, kwargs = (call, {}) if type(call) is tuple else call
        parts = {"args": args, "kwargs": kwargs}
        raise refusal(parts, "an argument", error.__cause__) from error.__cause__


def _store(client: Gets, encoded: blob.Encoded) -> tuple[StoredValues, ObjectRef[Any]]:
    """Write values into an object of their own; return its location and a reference to it."""
    offset, extent_bytes = client.objects.write(encoded)
    with client.lock:
        holder = share_extent(client, offset, extent_bytes, encoded.nbytes)
        return StoredValues(holder.id, client.results[holder.key]), holder
