"""Writes and reads the values of this process, inline or in the node's shared memory.

put() keeps a small value as bytes and writes a larger one into an extent (buffer_pool.py). The
value stays private to this process until its reference escapes or the node asks for it.
"""

import threading
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.buffer_pool import BufferPool
from zray.client.rpc import RpcClient
from zray.interrupts.atomic import atomically
from zray.interrupts.locks import interrupt_safe
from zray.net.fds import release_in_child
from zray.protocol import knobs, messages, outcome
from zray.protocol.attempts import AttemptId
from zray.protocol.ids import ObjectId, ProcessId, node_of
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.outcome import ON_DISK
from zray.serialization import blob
from zray.serialization.exceptions import decode_exception

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.object_waiter import ObjectWaiter
    from zray.client.sender import Sender
    from zray.session.reference_counter import RefKey
    from zray.store.segment import Segment
    from zray.store.views import CachedView

_STORED = outcome.STORED
_stored_location = lru_cache(maxsize=knobs.memoized(1024))(outcome.stored_location)
"""Locations repeat, because objects are read again and extents are reused."""


class StoreClient:
    """One process's access to the object store."""

    def __init__(
        self,
        connection: Connection,
        descriptors: tuple[int, int],
        *,
        sender: Sender,
        rpc: RpcClient,
        waiter: ObjectWaiter,
        hooks: Hooks,
    ) -> None:
        self._connection = connection
        self._sender = sender
        self._waiter = waiter
        self._hooks = hooks
        self._unread = connection.session.references.eager.unread
        self._disk_path: str = connection.welcome["disk_extents"]
        self.capacity_bytes: int = connection.welcome["capacity"]
        self._descriptors = descriptors
        self._segment: Segment | None = None
        self._segment_lock = threading.Lock()
        self.extents = BufferPool(connection, sender, rpc)
        self.private_extents: dict[int, tuple[int, int]] = {}
        """The offset and size of each private object's extent, by object number."""
        self.before_result: Callable[[ObjectId, blob.Encoded], None] | None = None
        """A worker's callback for each result that is about to be registered with the node."""
        self.cached_views: dict[RefKey, CachedView] = {}
        """Open views for the next value_cached(). A thread pops a view to use it exclusively."""
        references = connection.session.references
        references.free_private = self._free_private
        references.register_private = self._register_private

    @property
    def segment(self) -> Segment:
        """The node's segment, mapped lazily because most workers need neither it nor numpy."""
        if self._segment is None:
            with self._segment_lock:
                if self._segment is None:
                    Segment = _segment_class()
                    self._segment = Segment.attach(
                        *self._descriptors, self.capacity_bytes, self._disk_path
                    )
        return self._segment

    # -- writing ---------------------------------------------------------------------------------

    @interrupt_safe
    def put[Ref](self, value: Any, make_ref: Callable[[int], Ref]) -> Ref:
        """Store a value as a new private object, and return a reference to it.

        `make_ref` creates the reference from the object's number. It runs before the value is
        recorded, so that after an interrupt the dropped reference frees the value.
        """
        connection = self._connection
        session = connection.session
        encoded = blob.encode(value)
        if encoded.refs:
            with connection.lock:
                for ref in encoded.refs:
                    session.references.share(ref.key)
        inline, extent = b"", (0, 0)
        if encoded.nbytes <= INLINE_BYTES_MAX:
            inline = blob.to_bytes(encoded)
        else:
            extent = self.write(encoded)
        with connection.lock:
            number = session.tasks.take_numbers()
            new_ref = make_ref(number)
            if inline:
                session.results[number] = inline
            else:
                self.adopt(number, *extent, encoded.nbytes)
            if encoded.refs:
                session.references.contained[number] = list(encoded.refs)
            if session.references.garbage:
                session.references.collect()
        return new_ref

    def adopt(self, number: int, offset: int, extent_bytes: int, nbytes: int) -> None:
        """Make an extent from write() the value of a private object."""
        self._connection.session.results[number] = outcome.stored(offset, nbytes)
        atomically(
            partial(self.private_extents.__setitem__, number, (offset, extent_bytes)),
            self.extents.assign_step(offset),
        )

    def write(self, encoded: blob.Encoded) -> tuple[int, int]:
        """Write a value into a new extent, and return the extent's offset and size.

        Raises:
            ObjectStoreFullError: neither spilling nor waiting has freed enough space.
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
            self.extents.release_taken()
            raise
        return offset, extent_bytes

    def reserve(self, nbytes: int) -> tuple[int, int] | None:
        """Take an in-memory extent and return its offset and size, or None if the store is full."""
        offset, extent_bytes, fresh = self.extents.take(nbytes)
        try:
            if offset >= ON_DISK:
                self.extents.release_taken()
                return None
            if fresh:
                self.segment.commit(offset, extent_bytes)
        except BaseException:
            self.extents.release_taken()
            raise
        return offset, extent_bytes

    def take_idle(self, nbytes: int) -> tuple[int, int] | None:
        """Take an idle extent, or return None if there is none or it cannot be committed."""
        extent = self.extents.take_idle(nbytes)
        if extent is None:
            return None
        offset, extent_bytes, fresh = extent
        if fresh:
            try:
                self.segment.commit(offset, extent_bytes)
            except errors.ObjectStoreFullError:
                with self._connection.lock:
                    assign = (self.extents.assign_step(offset),)
                    self._connection.session.outbox.call(messages.Free([offset]), then=assign)
                return None
        return offset, extent_bytes

    def move_to_store(self, number: int) -> None:
        """Move the inline value of a private object into an extent, if one is idle.

        The caller holds the session's lock, so this must not block. If no extent is idle, the value
        stays inline and a prefetch starts. All values use one extent size, so that extents are
        reused.
        """
        results = self._connection.session.results
        inline = results[number]
        if len(inline) > INLINE_BYTES_MAX:
            return  # An item of a map can be larger.
        try:
            segment = self.segment
            extent = self.take_idle(INLINE_BYTES_MAX)
        except errors.ObjectStoreFullError:
            return  # The store cannot be mapped now, so the value stays inline.
        if extent is not None:
            segment.writable(extent[0], len(inline))[:] = inline
            atomically(
                partial(self.private_extents.__setitem__, number, extent),
                partial(results.__setitem__, number, outcome.stored(extent[0], len(inline))),
                self.extents.assign_step(extent[0]),
            )

    def after_interrupt(self) -> None:
        """Release this thread's locks and taken extents while an exception leaves zray."""
        self._connection.after_interrupt()
        self.extents.release_taken()

    def write_result(
        self,
        encoded: blob.Encoded,
        result_id: ObjectId,
        holder: ProcessId,
        contained: list[ObjectId],
        attempt: AttemptId,
        *,
        push: bool = False,
    ) -> bytes:
        """Write and register a result for another process. Return its outcome and attempt id.

        A flush sends RPCs before messages, so the outcome cannot overtake the registration.
        """
        offset, _extent_bytes = self.write(encoded)
        connection, assign = self._connection, (self.extents.assign_step(offset),)
        if self.before_result is not None:
            self.before_result(result_id, encoded)
        with connection.lock:
            fields = (result_id, offset, encoded.nbytes, contained, holder, push, attempt)
            connection.session.outbox.call(messages.Register(*fields), then=assign)
        if node_of(holder) != connection.node:
            return outcome.REMOTE_OUTCOME + attempt  # The holder's node will locate it.
        return outcome.stored(offset, encoded.nbytes) + attempt

    # -- reading -----------------------------------------------------------------------------

    def value(
        self,
        key: RefKey,
        result: bytes,
        *,
        writable: bool = False,
    ) -> Any:
        """Return the value of an outcome, or raise its error."""
        tag = result[0]
        if tag == _STORED or tag == outcome.REMOTE:
            return self._read(key, result, writable)
        if tag == outcome.PICKLE or tag == outcome.BLOB:
            if key in self._unread:
                self._record_read(key, result)
            return blob.decode(result, writable=writable)
        if tag == outcome.ERROR:
            raise self.error(key, result)
        if tag == outcome.WITH_REFS:
            return self.value(key, outcome.split_refs(result)[1], writable=writable)
        raise errors.InternalError(f"an outcome of kind {tag} reached a reader")

    def value_cached(self, key: RefKey, result: bytes, writable: bool) -> Any:
        """Return the value of a STORED outcome, and cache its view for the next read."""
        cached = self.cached_views.pop(key, None)
        view = None if cached is None else cached.reuse()
        if view is None:
            result, unpin = self._pin(key, result)
            if unpin is None:
                return self.value(key, result, writable=writable)
            view = self._view(result, unpin)
            cached = self.segment.readers.cache(view)
        value = blob.decode(view, writable=writable)
        if cached is not None:
            self.cached_views[key] = cached
        return value

    def read_encoded(self, key: RefKey) -> bytes | memoryview:
        """Return the blob or the error outcome of a ready object."""
        result, unpin = self._pin(key, self._connection.session.results[key])
        return result if unpin is None else self._view(result, unpin)

    def read_held(self, stored_id: ObjectId) -> bytes | memoryview | None:
        """Return the blob of an object that this process holds in its node's store, or None."""
        session = self._connection.session
        key = session.references.ref_key_of(stored_id)
        is_held = session.results.get(key, outcome.REMOTE_OUTCOME)[0] == _STORED
        return self.read_encoded(key) if is_held else None

    def _read(self, key: RefKey, result: bytes, writable: bool) -> Any:
        result, unpin = self._pin(key, result)
        if unpin is None:
            return self.value(key, result, writable=writable)
        view = self._view(result, unpin)
        if key in self._unread:
            self._record_read(key, result)
        return blob.decode(view, writable=writable)

    def _record_read(self, key: RefKey, result: bytes) -> None:
        """Record the first read of a result from another node, so that the next come sooner."""
        connection, session = self._connection, self._connection.session
        # A journal would copy each eager result that its actor reads, and only names an object.
        if connection.closed or self._hooks.recorder is not None:
            return
        is_stored = result[0] == _STORED
        nbytes = _stored_location(result)[1] if is_stored else len(result)
        with connection.lock:
            session.references.eager.read(key, nbytes)
            if is_stored and isinstance(key, int):
                session.streams.read_ahead(key, nbytes)
        if session.outbox:
            self._sender.flush_soon()

    def _view(self, result: bytes, unpin: Callable[[], None]) -> memoryview:
        offset, nbytes = _stored_location(result)
        try:
            return self.segment.readers.view(offset, nbytes, unpin)
        except BaseException:
            unpin()
            raise

    def read_part(
        self, key: RefKey, result: bytes, start: int, nbytes: int, *, writable: bool
    ) -> Any:
        """Return the value in one part of a slab. Arrays are copied, so that they do not pin it."""
        location, unpin = self._pin(key, result)
        if unpin is None:
            raise self.error(key, location)
        try:
            offset, _nbytes = _stored_location(location)
            view = self.segment.readable(offset + start, nbytes)
            return blob.decode(view, writable=writable)
        finally:
            unpin()

    def _pin(self, key: RefKey, result: bytes) -> tuple[bytes, Callable[[], None] | None]:
        """Pin an object, and return its outcome and the function that unpins it.

        The function is None if the outcome is no longer STORED.
        """
        connection = self._connection
        results = connection.session.results
        while True:
            with connection.lock:
                # Under memory pressure the node may have reclaimed the extent since the lookup.
                # After view_opened() it cannot.
                result = results.get(key, result)
                if result[0] == _STORED:
                    return result, connection.session.references.view_opened(key)
            if result[0] != outcome.REMOTE:
                return result, None
            self._waiter.await_keys([key], None)

    def error(self, key: RefKey, result: bytes) -> BaseException:
        """Return the exception of an error outcome, and mark it as retrieved."""
        connection = self._connection
        references = connection.session.references
        with connection.lock:
            references.unhandled_errors.mark_retrieved(key, result)
        error = decode_exception(result[1:])
        if isinstance(error, errors.ObjectStoreFullError):
            # The store had no space to restore the spilled object. The next get tries again.
            with connection.lock:
                results = connection.session.results
                if references.is_shared(key) and results.get(key) is result:
                    results[key] = outcome.REMOTE_OUTCOME
        return error

    # -- releasing memory ------------------------------------------------------------------------

    def _free_private(self, number: int) -> None:
        extent = self.private_extents.get(number)
        if extent is None:
            return
        self.extents.recycle(*extent, partial(self.private_extents.pop, number))

    def _register_private(self, number: int, contained: list[ObjectId]) -> None:
        offset, _extent_bytes = self.private_extents[number]
        session = self._connection.session
        _offset, nbytes = outcome.stored_location(session.results[number])
        registered = partial(session.references.registered.add, number)
        session.outbox.call(
            messages.Register(
                session.references.id_of(number),
                offset,
                nbytes,
                contained,
                self._connection.process,
            ),
            then=(partial(self.private_extents.pop, number), registered),
        )

    def release_memory(self) -> None:
        """Under memory pressure, free idle extents and let the node spill private objects."""
        connection = self._connection
        self.extents.collect_prefetches()
        with connection.lock:
            references = connection.session.references
            references.collect()
            self.extents.free_idle()
            for number in list(self.private_extents):
                references.share(number)
            # An empty FREE tells the node that this process has nothing more to release.
            connection.session.outbox.call(messages.Free([]))
        self._sender.flush()

    def after_fork(self) -> None:
        """Detach a forked child. Its arrays stay readable, and only they keep the memory mapped."""
        release_in_child(self._descriptors)

    def close(self) -> None:
        """Unmap the store. Live views keep their memory."""
        if self._segment is not None:
            self._segment.close()
        else:
            import os

            for descriptor in self._descriptors:
                os.close(descriptor)
        self._descriptors = (-1, -1)


def _segment_class() -> type[Segment]:
    """Import Segment, and numpy with it. Raise ObjectStoreFullError if no file can be opened."""
    try:
        from zray.store.segment import Segment
    except OSError as error:
        raise errors.ObjectStoreFullError(
            f"this process can't use the object store now ({error}): close files, or raise the"
            " limit (ulimit -n)"
        ) from error
    return Segment
