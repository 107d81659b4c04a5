"""Values of this process: inline bytes, or extents of the node's shared memory.

put() keeps a small value as bytes and writes a larger one into an extent (buffer_pool.py). The
value stays private to this process until its reference escapes or the node asks for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, TypeVar

from zray import errors
from zray.client.buffer_pool import Extents
from zray.client.rpc import RpcClient
from zray.interrupts.atomic import at_once
from zray.interrupts.locks import whole
from zray.net.fds import leave_to_parent
from zray.protocol import messages, outcome
from zray.protocol.ids import ObjectId, ProcessId, node_of
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.outcome import ON_DISK
from zray.serialization import blob
from zray.serialization.exceptions import decode_exception

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.object_waiter import ObjectWaiter
    from zray.client.sender import Sender
    from zray.session.reference_counter import Key
    from zray.store.segment import Segment
    from zray.store.views import KeptView

Ref = TypeVar("Ref")
_STORED = outcome.STORED
_stored_location = lru_cache(maxsize=1024)(outcome.stored_location)
"""An object is read more than once, or its extent soon is another's of the same size."""


class Objects:
    """The values that this process made or reads."""

    def __init__(
        self,
        connection: Connection,
        descriptors: tuple[int, int],
        *,
        sender: Sender,
        rpc: RpcClient,
        waiter: ObjectWaiter,
    ) -> None:
        self._connection = connection
        self._sender = sender
        self._waiter = waiter
        self._disk_path: str = connection.welcome["disk_extents"]
        self.capacity_bytes: int = connection.welcome["capacity"]
        self._descriptors = descriptors
        self._segment: Segment | None = None
        self._segment_lock = threading.Lock()
        self.extents = Extents(connection, sender, rpc)
        self.own: dict[int, tuple[int, int]] = {}
        """The extents of private objects, by their numbers: where each begins, and its bytes."""
        self.before_result: Callable[[ObjectId], None] | None = None
        """In a worker: called with a result that the node is about to hear of."""
        self.kept_views: dict[Key, KeptView] = {}
        """Open for the next value_again(). Whoever pops one has it for itself."""
        references = connection.session.references
        references.free_private = self._free_private
        references.register_private = self._register_private

    @property
    def segment(self) -> Segment:
        """The node's segment, mapped at first use: most workers never need it (nor numpy)."""
        if self._segment is None:
            with self._segment_lock:
                if self._segment is None:
                    Segment = _segment_class()
                    self._segment = Segment.attach(
                        *self._descriptors, self.capacity_bytes, self._disk_path
                    )
        return self._segment

    # -- making ------------------------------------------------------------------------------

    @whole
    def put(self, value: Any, refer: Callable[[int], Ref]) -> Ref:
        """Keep a value as a new private object; returns what refers to it.

        Args:
            value: anything.
            refer: makes the reference of a number. It is made before there is anything to keep:
                whoever is cut off has one that is dropped.
        """
        connection = self._connection
        session = connection.session
        encoded = blob.encode(value)
        if encoded.refs:
            with connection.lock:
                for ref in encoded.refs:
                    session.references.share(ref.key)
        found, extent = b"", (0, 0)
        if encoded.nbytes <= INLINE_BYTES_MAX:
            found = blob.to_bytes(encoded)
        else:
            extent = self.write(encoded)
        with connection.lock:
            number = session.tasks.take_numbers()
            made = refer(number)
            if found:
                session.results[number] = found
            else:
                self.adopt(number, *extent, encoded.nbytes)
            if encoded.refs:
                session.references.contained[number] = list(encoded.refs)
            if session.references.garbage:
                session.references.collect()
        return made

    def adopt(self, number: int, offset: int, extent_bytes: int, nbytes: int) -> None:
        """Name what write() wrote: a private object of this process from now on."""
        self._connection.session.results[number] = outcome.stored(offset, nbytes)
        at_once(
            partial(self.own.__setitem__, number, (offset, extent_bytes)),
            self.extents.named(offset),
        )

    def write(self, encoded: blob.Encoded) -> tuple[int, int]:
        """Write a value into an extent of ours: (offset, bytes of the extent).

        Raises ObjectStoreFullError where neither spilling nor waiting made room.
        """
        offset, extent_bytes, fresh = self.extents.take(encoded.nbytes)
        try:
            if offset >= ON_DISK:
                self.segment.disk.write(offset, encoded.to_parts())
                return offset, extent_bytes
            if fresh:
                self.segment.commit(offset, extent_bytes)
            blob.write_into(encoded, self.segment.writable(offset, encoded.nbytes))
        except BaseException:
            self.extents.give_up()
            raise
        return offset, extent_bytes

    def reserve(self, nbytes: int) -> tuple[int, int] | None:
        """Return an extent in memory to write to, as (offset, bytes); None if the store is full."""
        offset, extent_bytes, fresh = self.extents.take(nbytes)
        try:
            if offset >= ON_DISK:
                self.extents.give_up()
                return None
            if fresh:
                self.segment.commit(offset, extent_bytes)
        except BaseException:
            self.extents.give_up()
            raise
        return offset, extent_bytes

    def idle(self, nbytes: int) -> tuple[int, int] | None:
        """Return an extent that lies idle here; None: there is none, or no memory for it."""
        found = self.extents.take_idle(nbytes)
        if found is None:
            return None
        offset, extent_bytes, fresh = found
        if fresh:
            try:
                self.segment.commit(offset, extent_bytes)
            except errors.ObjectStoreFullError:
                with self._connection.lock:
                    named = (self.extents.named(offset),)
                    self._connection.session.outbox.call(messages.FREE, [offset], then=named)
                return None
        return offset, extent_bytes

    def store(self, number: int) -> None:
        """Move the value of a private object into an extent. The caller holds the session's lock.

        So it waits for nothing. Where no extent is idle the value stays, and the node is asked for
        some. All are of one size, whatever the value's: those of the last one serve the next.
        """
        results = self._connection.session.results
        found = results[number]
        if len(found) > INLINE_BYTES_MAX:
            return  # An item of a map may be.
        try:
            segment = self.segment
            extent = self.idle(INLINE_BYTES_MAX)
        except errors.ObjectStoreFullError:
            return  # This process can't map the store now. Messages do as well.
        if extent is not None:
            segment.writable(extent[0], len(found))[:] = found
            at_once(
                partial(self.own.__setitem__, number, extent),
                partial(results.__setitem__, number, outcome.stored(extent[0], len(found))),
                self.extents.named(extent[0]),
            )

    def after_interrupt(self) -> None:
        """An exception leaves a call of ours."""
        self._connection.after_interrupt()
        self.extents.give_up()

    def write_result(
        self, encoded: blob.Encoded, identity: ObjectId, holder: ProcessId, held: list[ObjectId]
    ) -> bytes:
        """Write a result for another process and register it; returns its outcome.

        The node hears of it with the next flush, which sends calls before messages: the outcome
        can't overtake it.
        """
        offset, _extent_bytes = self.write(encoded)
        connection, named = self._connection, (self.extents.named(offset),)
        if self.before_result is not None:
            self.before_result(identity)
        with connection.lock:
            connection.session.outbox.call(
                messages.REGISTER, identity, offset, encoded.nbytes, held, holder, then=named
            )
        if node_of(holder) != connection.node:
            return outcome.ELSEWHERE_OUTCOME  # Its node will know where.
        return outcome.stored(offset, encoded.nbytes)

    # -- reading -----------------------------------------------------------------------------

    def value(
        self,
        key: Key,
        found: bytes,
        *,
        writable: bool = False,
    ) -> Any:
        """Return the value of an outcome; raises it where it is an error."""
        tag = found[0]
        if tag == _STORED or tag == outcome.ELSEWHERE:
            return self._read(key, found, writable)
        if tag == outcome.PICKLE or tag == outcome.BLOB:
            return blob.decode(found, writable=writable)
        if tag == outcome.ERROR:
            raise self.error(key, found)
        if tag == outcome.HOLDING:
            return self.value(key, outcome.held(found)[1], writable=writable)
        raise errors.InternalError(f"an outcome of kind {tag} reached a reader")

    def value_again(self, key: Key, found: bytes, writable: bool) -> Any:
        """Return what value() does of a STORED outcome, where the same will be asked for soon."""
        kept = self.kept_views.pop(key, None)
        view = None if kept is None else kept.again()
        if view is None:
            found, gone = self._in_use(key, found)
            if gone is None:
                return self.value(key, found, writable=writable)
            view = self._view(found, gone)
            kept = self.segment.readers.kept(view)
        value = blob.decode(view, writable=writable)
        if kept is not None:
            self.kept_views[key] = kept
        return value

    def _read(self, key: Key, found: bytes, writable: bool) -> Any:
        found, gone = self._in_use(key, found)
        if gone is None:
            return self.value(key, found, writable=writable)
        return blob.decode(self._view(found, gone), writable=writable)

    def _view(self, found: bytes, gone: Callable[[], None]) -> memoryview:
        offset, nbytes = _stored_location(found)
        try:
            return self.segment.readers.view(offset, nbytes, gone)
        except BaseException:
            gone()
            raise

    def part(self, key: Key, found: bytes, begin: int, nbytes: int, *, writable: bool) -> Any:
        """Return the value that lies in a part of an object; its arrays have memory of their own.

        One that is kept does not keep the others: that is why they are copied.
        """
        place, gone = self._in_use(key, found)
        if gone is None:
            raise self.error(key, place)
        try:
            offset, _nbytes = _stored_location(place)
            view = self.segment.readable(offset + begin, nbytes)
            return blob.decode(view, writable=writable)
        finally:
            gone()

    def _in_use(self, key: Key, found: bytes) -> tuple[bytes, Callable[[], None] | None]:
        """Return where an object lies, which it does until the function is called.

        Without a function it lies nowhere: its outcome is another one.
        """
        connection = self._connection
        results = connection.session.results
        while True:
            with connection.lock:
                # Memory is short: the node may have asked for the extent since it was looked up.
                # From view_opened() on it is not given away any more.
                found = results.get(key, found)
                if found[0] == _STORED:
                    return found, connection.session.references.view_opened(key)
            if found[0] != outcome.ELSEWHERE:
                return found, None
            self._waiter.await_keys([key], None)

    def error(self, key: Key, found: bytes) -> BaseException:
        """Return what an outcome that is an error raises."""
        connection = self._connection
        references = connection.session.references
        with connection.lock:
            references.unheard.asked(key, found)
        error = decode_exception(found[1:])
        if isinstance(error, errors.ObjectStoreFullError):
            # There was no room to bring it back from disk; it is still there, for the next get.
            with connection.lock:
                results = connection.session.results
                if references.is_shared(key) and results.get(key) is found:
                    results[key] = outcome.ELSEWHERE_OUTCOME
        return error

    # -- giving back ---------------------------------------------------------------------------

    def _free_private(self, number: int) -> None:
        place = self.own.get(number)
        if place is None:
            return
        self.extents.keep(*place, partial(self.own.pop, number))

    def _register_private(self, number: int, held: list[ObjectId]) -> None:
        offset, _extent_bytes = self.own[number]
        session = self._connection.session
        _offset, nbytes = outcome.stored_location(session.results[number])
        registered = partial(session.references.registered.add, number)
        session.outbox.call(
            messages.REGISTER,
            session.references.id_of(number),
            offset,
            nbytes,
            held,
            self._connection.process,
            then=(partial(self.own.pop, number), registered),
        )

    def give_back(self) -> None:
        """Memory is short at the node: free idle extents, hand over private objects."""
        connection = self._connection
        self.extents.hear_ahead()
        with connection.lock:
            references = connection.session.references
            references.collect()
            self.extents.give_back()
            for number in list(self.own):
                references.share(number)
            # An empty FREE tells the node that this process has nothing more to give.
            connection.session.outbox.call(messages.FREE, [])
        self._sender.flush()

    def forked(self) -> None:
        """In a forked child: arrays stay readable, and nothing but they keeps the node's memory."""
        leave_to_parent(self._descriptors)

    def close(self) -> None:
        """Unmap; views that are alive keep their memory."""
        if self._segment is not None:
            self._segment.close()
        else:
            import os

            for descriptor in self._descriptors:
                os.close(descriptor)
        self._descriptors = (-1, -1)


def _segment_class() -> type[Segment]:
    """Load what maps the store, and numpy with it.

    Raises ObjectStoreFullError where this process can't open one more file for it.
    """
    try:
        from zray.store.segment import Segment
    except OSError as error:
        raise errors.ObjectStoreFullError(
            f"this process can't use the object store now ({error}): close files, or raise the"
            " limit (ulimit -n)"
        ) from error
    return Segment
