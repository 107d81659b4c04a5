"""Turns the arguments of a call into an argument record (zray/protocol/arguments.py).

Encoding depends on each argument's type. It may run user code, so it takes no lock. Placement
depends on the size of each encoded part: it goes into the message, into a slab that several calls
share, or into an object of its own. After placement the record is a snapshot: it no longer
refers to the caller's memory.

Medium arguments for another node go into the message too, because the receiver would need a round
trip to fetch an object. The caller keeps such eager arguments on its heap until the call has
finished, so they have a budget.
"""

import pickle
import weakref
from typing import TYPE_CHECKING, Any

from zray.client.slab import Slab, share_extent
from zray.errors import SerializationError
from zray.protocol import knobs, outcome
from zray.protocol.arguments import SOLE_ENTRY, ArgumentRecord, Entry, Position, StoredValues
from zray.protocol.limits import (
    EAGER_ARGUMENTS_BYTES_MAX,
    INLINE_BYTES_MAX,
    SLAB_PART_BYTES_MIN,
)
from zray.refs import ObjectRef
from zray.serialization import arrays, blob
from zray.serialization.blob import PLAIN
from zray.serialization.pickler import INBAND_BUFFER_BYTES_MAX

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.session.dependency_resolver import RefArgs

_dumps = pickle.dumps
_new = tuple.__new__
_FIRST: list[Position] = [0]
_ARRAY_ENTRIES_MAX = knobs.tunes(4, tiny=1)
"""More arrays than this are pickled together, so that they need only one object."""


class Charge:
    """A part of an EagerBudget, which is free again after this object has been dropped."""


class _ChargedRefs(list[Any]):
    """The references that a call keeps alive, together with the charge for its arguments."""

    def __init__(self, refs: list[Any], charge: Charge) -> None:
        super().__init__(refs)
        self.charge = charge

    def __bool__(self) -> bool:
        return True  # A call does not keep an empty list.


class EagerBudget:
    """The size of the eager arguments of one process's pending calls."""

    def __init__(self) -> None:
        self._charges: dict[weakref.ref[Charge], int] = {}

    def charge(self, nbytes: int) -> Charge | None:
        """Return a charge for the call to keep, or None if its arguments must be stored."""
        charges = self._charges
        if nbytes > EAGER_ARGUMENTS_BYTES_MAX - sum(charges.values()):
            return None
        charge = Charge()
        charges[weakref.ref(charge, charges.pop)] = nbytes
        return charge


class Arguments:
    """The encoded arguments of one call.

    A deferred call passes an instance as its only argument, because it has encoded them already.
    """

    __slots__ = ("arrays", "encoded", "keepalive", "ref_args")

    plain: object = None
    """The values themselves if they are known, for the checksum of a journaled sender."""

    def __init__(self) -> None:
        self.encoded: blob.Encoded
        """The arguments that have no entry of their own. The buffers may be the caller's memory."""
        self.arrays: dict[Position, blob.Encoded] = {}
        self.ref_args: RefArgs = {}
        """The references that the dependency resolver must turn into entries."""
        self.keepalive: list[Any] = []
        """The references that must stay alive until the call has finished."""

    @staticmethod
    def of(encoded: blob.Encoded) -> Arguments:
        """Wrap an encoded value as arguments without entries."""
        arguments = Arguments()
        arguments.encoded = encoded
        return arguments

    def snapshot(self) -> Arguments:
        """Copy the caller's buffers, for a call that is placed later."""
        self.encoded = self.encoded.with_copied_buffers()
        self.arrays = {
            position: array.with_copied_buffers() for position, array in self.arrays.items()
        }
        return self

    def place(
        self,
        client: CoreWorker,
        slab: Slab | None = None,
        *,
        is_task: bool = False,
        eager_bytes_max: int = 0,
        name: str = "",
    ) -> ArgumentRecord:
        """Put each part inline, in the slab or in its own object, and return the record."""
        encoded, session = self.encoded, client.session
        nested: dict[bytes, bytes | None] = {}
        if encoded.refs:
            self.keepalive += encoded.refs
            with client.lock:
                for ref in encoded.refs:
                    session.references.share(ref.key)
                    # The node pins these objects as long as it may have to run the task again.
                    if is_task and (object_id := ref.id) not in session.actors.routes:
                        nested[object_id] = None
        slab_bytes_min = SLAB_PART_BYTES_MIN if is_task else INLINE_BYTES_MAX
        entries: dict[Position, Entry] = {}
        for position, array in self.arrays.items():
            entries[position] = None, self._write(array, client, slab, slab_bytes_min)
        is_medium = INLINE_BYTES_MAX < encoded.nbytes <= eager_bytes_max
        values: bytes | StoredValues
        if is_medium and (charge := client.eager_budget.charge(encoded.nbytes)):
            values, self.keepalive = blob.to_bytes(encoded), _ChargedRefs(self.keepalive, charge)
        else:
            values = self._write(encoded, client, slab, slab_bytes_min)
        return _new(ArgumentRecord, (values, entries, nested, name, None, None))

    def stored_bytes(self, record: ArgumentRecord) -> int:
        """Return the size of the parts that place() has copied into the store."""
        nbytes = 0 if isinstance(record.values, bytes) else self.encoded.nbytes
        for position, array in self.arrays.items():
            if not isinstance(record.entries[position][1], bytes):
                nbytes += array.nbytes
        return nbytes

    def with_nested(self, client: CoreWorker, record: ArgumentRecord) -> ArgumentRecord:
        """List the nested references in the record of a call, so that a journal can own them."""
        nested: dict[bytes, bytes | None] = {}
        for ref in self.encoded.refs:
            if not (ref.id in client.session.actors.routes or client.actors.has_address(ref)):
                result = client.results.get(ref.key) if type(ref.key) is int else None
                is_local = result is not None and result[0] not in (outcome.ERROR, outcome.REMOTE)
                nested[ref.id] = outcome.REMOTE_OUTCOME if is_local else None
        return record._replace(nested=nested)

    def _write(
        self, encoded: blob.Encoded, client: CoreWorker, slab: Slab | None, slab_bytes_min: int
    ) -> bytes | StoredValues:
        stored = slab.write(encoded) if slab and encoded.nbytes > slab_bytes_min else None
        if stored is None and encoded.nbytes <= INLINE_BYTES_MAX:
            return blob.to_bytes(encoded)
        location, holder = stored or _store(client, encoded)
        self.keepalive.append(holder)
        return location


def plain_arguments(args: tuple[Any, ...], kwargs: dict[str, Any], bytes_max: int) -> bytes | None:
    """Return the packed record of small, plain arguments; None for any others.

    This fast path gives the same bytes as encode_arguments() and place() in a fifth of the time.
    """
    for value in (*args, *kwargs.values()) if kwargs else args:
        if type(value) not in PLAIN:
            return None
    data = _dumps([args, kwargs] if kwargs else args, 5)
    return data if len(data) <= bytes_max else None


def reference_arguments(
    client: CoreWorker, args: tuple[Any, ...]
) -> tuple[ArgumentRecord, RefArgs] | None:
    """Return the record and the references of small, plain arguments and refs; None for others.

    This fast path for pipelines gives the same result as encode_arguments() and place().
    """
    if len(args) == 1 and type(ref := args[0]) is ObjectRef and ref.client is client:
        return _new(ArgumentRecord, (SOLE_ENTRY, {}, {}, "", None, None)), {ref.key: _FIRST}
    ref_args: RefArgs = {}
    values = [*args]
    for position, value in enumerate(args):
        if type(value) is ObjectRef and value.client is client and value.key not in ref_args:
            ref_args[value.key] = [position]
            values[position] = None
        elif type(value) not in PLAIN:
            return None
    if not ref_args or len(data := _dumps(tuple(values), 5)) > INLINE_BYTES_MAX:
        return None
    return _new(ArgumentRecord, (data, {}, {}, "", None, None)), ref_args


def encode_arguments(
    client: CoreWorker,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    *,
    pickle_arrays: bool = False,
    eager_bytes_max: int = 0,
) -> Arguments:
    """Encode the arguments of a call; with `pickle_arrays`, no array gets an entry.

    Arrays within `eager_bytes_max` get no entries either, because packing copies each entry.

    Raises:
        SerializationError: an argument cannot be pickled.
    """
    arguments = Arguments()
    ref_args = arguments.ref_args
    array_args: dict[Position, Any] = {}
    needs_pickler, array_bytes = False, 0
    positional: Any = list(args)
    keywords: Any = kwargs and {**kwargs}
    items: Any = (*enumerate(args), *kwargs.items()) if kwargs else enumerate(args)
    for position, value in items:
        kind = type(value)
        if kind in PLAIN:
            continue
        if isinstance(value, ObjectRef):
            if value.client is not client:
                value.check_session(client)
            ref_args.setdefault(value.key, []).append(position)
            arguments.keepalive.append(value)
            (positional if type(position) is int else keywords)[position] = None
        elif kind is arrays.array_type or (arrays.install_reducers() and kind is arrays.array_type):
            array_args[position] = value
            array_bytes += value.nbytes
        elif isinstance(value, Arguments):
            return value
        else:
            needs_pickler = True
    pickle_arrays = pickle_arrays or array_bytes <= eager_bytes_max
    # Arrays stay in the pickle if they are small, or if another argument might contain one.
    if array_bytes >= INBAND_BUFFER_BYTES_MAX and not (needs_pickler or pickle_arrays):
        arguments.arrays = _encode_arrays(array_args)
        for position in arguments.arrays:
            (positional if type(position) is int else keywords)[position] = None
    needs_pickler = needs_pickler or len(array_args) > len(arguments.arrays)
    call = [tuple(positional), keywords] if kwargs else tuple(positional)
    arguments.encoded = _pickle(call) if needs_pickler else blob.encode_plain(call)
    return arguments


def _encode_arrays(by_position: dict[Position, Any]) -> dict[Position, blob.Encoded]:
    """Encode all arrays, or none if they are many, if one repeats, or if one needs a pickle."""
    if (
        len(by_position) > 1
        and not len(set(map(id, by_position.values()))) == len(by_position) <= _ARRAY_ENTRIES_MAX
    ):
        return {}
    encoded: dict[Position, blob.Encoded] = {}
    for position, array in by_position.items():
        if (encoded_array := blob.encode_array(array)) is None:
            return {}
        encoded[position] = encoded_array
    return encoded


def _pickle(call: Any) -> blob.Encoded:
    try:
        return blob.encode(call)
    except SerializationError as error:
        if error.__cause__ is None:
            raise
        from zray.serialization.inspect import pickling_error

        args, kwargs = (call, {}) if type(call) is tuple else call
        parts: dict[str, object] = {"args": args, "kwargs": kwargs}
        raise pickling_error(parts, "an argument", error.__cause__) from error.__cause__


def _store(client: CoreWorker, encoded: blob.Encoded) -> tuple[StoredValues, ObjectRef[Any]]:
    """Write values into an object of their own; return its location and a reference to it."""
    offset, extent_bytes = client.objects.write(encoded)
    with client.lock:
        holder = share_extent(client, offset, extent_bytes, encoded.nbytes)
        return StoredValues(holder.id, client.results[holder.key]), holder
