"""Encodes the items of f.map() so that each task gets what f.remote(item) would give it.

Immutable items are pickled together as a tuple, which the worker unpickles once. Any other item is
encoded as an ordinary call at the moment when the iterable yields it. A large buffer that several
items have in common, such as one array, is stored once and each task gets its own view of it.
"""

from collections.abc import Hashable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.client.arguments import Arguments, encode_arguments
from zray.protocol import knobs
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX, INLINE_BYTES_MAX, MAP_CHUNK_TASKS
from zray.refs import ObjectRef
from zray.serialization import arrays, blob, tensors
from zray.serialization.blob import PLAIN
from zray.serialization.pickler import Buffer
from zray.session.batches import MODE_CALLS, MODE_MAP

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.slab import Slab
    from zray.session.dependency_resolver import RefArgs

_BULK_MIN = 4
"""Fewer immutable items between mutable ones are not worth a batch of their own."""
_BUFFERS_MAX = knobs.rebuilds(16, tiny=1)
"""The number of large buffers that are remembered, so that items share one stored copy."""


class Chunk(NamedTuple):
    """The encoded items of one batch."""

    mode: int
    items: int
    """With MODE_MAP, the number of items."""
    calls: list[tuple[ArgumentRecord, RefArgs]]
    """With MODE_CALLS a record for each item; with MODE_MAP one record for all of them."""
    keepalive: list[Any]


class MapEncoder:
    """Encodes the items of one map.

    Args:
        slab: the slab for mid-sized items.
        spread: whether each item is a tuple of arguments, as for itertools.starmap().
    """

    def __init__(self, runtime: CoreWorker, slab: Slab | None, *, spread: bool) -> None:
        arrays.install_reducers()
        self._runtime = runtime
        self._slab = slab
        self._spread = spread
        self.chunks: list[Chunk] = []
        self._free_bytes = 0
        """The bytes that the last chunk can still take, if it has MODE_CALLS."""
        self._buffers: dict[Hashable, tuple[Any, ObjectRef[Any] | None]] = {}
        """Recent large buffers by address and size, with a stored copy from their second use on.
        Keeping a buffer alive keeps its address from being reused. The temporary copy of a tensor
        with gaps counts by that tensor, and is always compared."""

    def add_sequence(self, items: Iterable[Any]) -> None:
        """Encode items that all exist already, so that none changes while the next is read."""
        iterator = iter(items)
        while chunk := tuple(islice(iterator, MAP_CHUNK_TASKS)):
            if _are_immutable(chunk):
                record = (arguments := Arguments.of(blob.encode(chunk))).place(self._runtime)
                self.chunks.append(Chunk(MODE_MAP, len(chunk), [(record, {})], arguments.keepalive))
                self._free_bytes = 0
            else:
                for item in chunk:
                    self._add_call(item, may_change=False)

    def add_iterable(self, items: Iterable[Any]) -> None:
        """Encode each item before the iterable can change it for the next one."""
        immutable: list[Any] = []
        for item in items:
            if type(item) in PLAIN or _are_immutable((item,)):
                immutable.append(item)
                continue
            if len(immutable) >= _BULK_MIN:
                self.add_sequence(immutable)
                immutable.clear()
            for pending in (*immutable, item):
                self._add_call(pending, may_change=True)
            immutable.clear()
        self.add_sequence(immutable)

    def _add_call(self, item: Any, *, may_change: bool) -> None:
        runtime = self._runtime
        args = item if self._spread else (item,)
        arguments = encode_arguments(runtime, args, {}, pickle_arrays=True)
        encoded = arguments.encoded
        if encoded.nbytes > INLINE_BYTES_MAX:
            stored = [self._stored_copy(buffer, may_change) for buffer in encoded.buffers]
            if any(ref is not None for ref in stored):
                arguments.encoded = blob.with_stored_buffers(encoded, stored)
        record = arguments.place(runtime, self._slab, is_task=True)
        if self._free_bytes <= 0 or len(self.chunks[-1].calls) >= BATCH_TASKS_MAX:
            self.chunks.append(Chunk(MODE_CALLS, 0, [], []))
            self._free_bytes = BATCH_BYTES_MAX
        self.chunks[-1].calls.append((record, arguments.ref_args))
        self.chunks[-1].keepalive.extend(arguments.keepalive)
        self._free_bytes -= min(encoded.nbytes, INLINE_BYTES_MAX)

    def _stored_copy(self, buffer: Buffer, may_change: bool) -> ObjectRef[Any] | None:
        """Return a reference to a copy of a large buffer if an earlier item had it too."""
        if len(buffer) <= INLINE_BYTES_MAX or not isinstance(buffer, memoryview):
            return None
        import numpy as np

        array = np.frombuffer(buffer, np.uint8)
        source = tensors.source_of(buffer)
        key = (array.ctypes.data, len(array)) if source is None else source
        may_change |= source is not None  # Nothing keeps that address in use.
        is_repeated, (_array, ref) = key in self._buffers, self._buffers.pop(key, (None, None))
        if is_repeated and (
            ref is None or (may_change and not np.array_equal(ref.result(), array))
        ):
            ref = self._runtime.objects.put(array, partial(ObjectRef, self._runtime))
        if len(self._buffers) >= _BUFFERS_MAX:
            knobs.reached("_BUFFERS_MAX")
            del self._buffers[next(iter(self._buffers))]
        self._buffers[key] = array, ref
        return ref


def _are_immutable(items: Sequence[Any]) -> bool:
    """Return whether all items are numbers, strings, or tuples of those."""
    kinds = set(map(type, items)) - PLAIN
    if tuple in kinds:
        kinds.remove(tuple)
        if not _are_immutable([member for item in items if type(item) is tuple for member in item]):
            return False
    return kinds <= {complex, range, *arrays.reducers} - {arrays.array_type}


class MapResults:
    """Splits the lists in which plain results of a map arrive. Plain values run no user code."""

    def __init__(self) -> None:
        self._last: tuple[bytes, list[Any]] = (b"", [])

    def item(self, values: bytes, index: int) -> bytes:
        """Return the outcome of one item. The list is cached, because callers read it in order."""
        if self._last[0] is not values:
            self._last = (values, blob.decode(values))
        return blob.encode_plain(self._last[1][index]).inband
