"""The arguments of a call on their way out.

What    References at top level become values where the call runs; the rest is bytes, in a message
        or, where it is much, in shared memory.
Never   waits for an outcome: whoever submits the call sees to that.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from zray.client.parcels import PART_BYTES_MIN, Parcels
from zray.protocol import outcome
from zray.protocol.ids import object_id
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.pickles import ONE_NONE
from zray.refs import ObjectRef
from zray.serialization import arrays, blob
from zray.serialization.calls import encode_call, small_call
from zray.serialization.own_values import PLAIN, pickled_call
from zray.session.shared_argument import ONLY, SharedArguments, Slots

if TYPE_CHECKING:
    from zray.client.gets import Gets
    from zray.session.references import Key

_dumps = pickle.dumps


class Arguments:
    """Arguments as bytes, the refs they need filled in, and what must stay alive."""

    __slots__ = ("blob", "inside", "keep", "slots")

    def __init__(self, data: bytes, slots: Slots | None, keep: list[Any] | None) -> None:
        self.blob = data
        self.slots = slots
        self.keep = keep
        self.inside: Sequence[ObjectRef[Any]] = ()
        """Refs that are part of a value: what runs gets them as they are."""

    @property
    def refs(self) -> tuple[Key, ...]:
        """All refs among the arguments, by their keys."""
        return (*(self.slots or ()), *(ref.key for ref in self.inside))


def arguments_of(parcels: Parcels, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    """Encode arguments.

    Args:
        parcels: where those of middle size go.
        args: positional ones.
        kwargs: the others.
    """
    runtime = parcels.runtime
    if len(args) == 1 and not kwargs:
        (only,) = args
        if type(only) is ObjectRef and only.client is runtime:
            return Arguments(ONE_NONE, {only.key: ONLY}, [only])
        if type(only) is arrays.array_type:
            small = small_call(only)
            if small is not None:
                return Arguments(small, None, None)
        if not isinstance(only, ObjectRef):
            # As encode_call() does, for two thirds.
            own = pickled_call(only) if type(only).__module__ == "__main__" else None
            if own is None:
                return _packed(parcels, encode_call(args, kwargs), None, None)
            if len(own) > PART_BYTES_MIN:
                return arguments_in(parcels, own)
            return Arguments(own, None, None)
    slots: Slots | None = None
    keep: list[Any] | None = None
    is_plain = True
    left: list[Any] = []
    """Positional arguments without the refs."""
    given: Iterable[tuple[Any, Any]] = enumerate(args)
    for place, value in (*given, *kwargs.items()) if kwargs else given:
        if type(value) in PLAIN:
            continue
        if not isinstance(value, ObjectRef):
            is_plain = False
            continue
        if value.client is not runtime:
            value.check_session(runtime)
        if slots is None or keep is None:
            slots, keep, left = {}, [], list(args)
            kwargs = kwargs and {**kwargs}
        key = value.key
        slots[key] = (*slots[key], place) if key in slots else (place,)
        keep.append(value)
        if isinstance(place, str):
            kwargs[place] = None
        else:
            left[place] = None
    if slots is not None:
        args = tuple(left)
        if is_plain:
            data = _dumps([args, kwargs] if kwargs else args, 5)
            if len(data) <= INLINE_BYTES_MAX:
                return Arguments(data, slots, keep)
    return _packed(parcels, encode_call(args, kwargs), slots, keep)


def with_shared(runtime: Gets, args: tuple[Any, ...], shared: SharedArguments) -> bytes | None:
    """Return the arguments of a call that takes the objects which some before it took.

    None: it is not as simple.

    Args:
        runtime: the session's.
        args: positional, and all that there are.
        shared: what is known of calls that began with the same ref.
    """
    others: list[Any] = list(args)
    count = len(args)
    for place, key in shared.places:
        ref = args[place] if place < count else None
        if type(ref) is not ObjectRef or ref.key != key or ref.client is not runtime:
            return None
        others[place] = None
    for value in others:
        if type(value) not in PLAIN:
            return None
    data = _dumps(tuple(others), 5)
    return shared.with_others(data, runtime.results) if len(data) <= PART_BYTES_MIN else None


def arguments_in(parcels: Parcels, data: bytes) -> Arguments:
    """Return plain arguments that are pickled already, as arguments_of() does."""
    return _packed(parcels, blob.Encoded(data, (), (), len(data)), None, None)


def _packed(
    parcels: Parcels,
    encoded: blob.Encoded,
    slots: Slots | None,
    keep: list[Any] | None,
) -> Arguments:
    """Write arguments to where they go with such a size."""
    runtime, nbytes = parcels.runtime, encoded.nbytes
    if encoded.refs:
        keep = [*(keep or ()), *encoded.refs]
        with runtime.lock:
            for ref in encoded.refs:
                runtime.session.references.share(ref.key)
    if nbytes > PART_BYTES_MIN and parcels.takes(nbytes):
        data, holder = parcels.write(encoded)
        packed = Arguments(data, slots, [*keep, holder] if keep else [holder])
    elif nbytes <= INLINE_BYTES_MAX:
        packed = Arguments(blob.to_bytes(encoded), slots, keep)
    else:
        packed = in_shared_memory(runtime, encoded, slots, keep)
    if encoded.refs:
        packed.inside = encoded.refs
    return packed


def in_shared_memory(
    runtime: Gets,
    encoded: blob.Encoded,
    slots: Slots | None,
    keep: list[Any] | None,
) -> Arguments:
    """Write what is beyond the inline limit into shared memory, as one object."""
    return with_object(runtime, (*runtime.objects.write(encoded), encoded.nbytes), slots, keep)


def with_object(
    runtime: Gets,
    place: tuple[int, int, int],
    slots: Slots | None = None,
    keep: list[Any] | None = None,
) -> Arguments:
    """Make arguments an object that were written to such a place."""
    with runtime.lock:
        number = runtime.session.tasks.take_numbers()
        holder: ObjectRef[Any] = ObjectRef(runtime, number)
        runtime.objects.adopt(number, *place)
        runtime.session.references.share(number)
        found = runtime.results[number]
    data = outcome.arguments(b"", {"": (object_id(runtime.process, number), found)})
    return Arguments(data, slots, [*(keep or ()), holder])
