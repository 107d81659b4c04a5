"""References to the results of tasks, actor calls and put()."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import numbers
import threading
import time
import warnings
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from zray import errors
from zray.client.asyncio_futures import asyncio_future_of
from zray.client.thread_futures import future_of
from zray.protocol.ids import OBJECT_ID_BYTES, is_external_process, owner_of, return_number, task_of
from zray.serialization import contained_refs
from zray.serialization.reducers import reducers_of_refs

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.hooks import CallbackLoop, EmbeddingLoop
    from zray.session.batches import TaskBatch
    from zray.session.generators import Stream


# A type parameter would be inferred as invariant, because the futures of a ref are.
T_co = TypeVar("T_co", covariant=True)

_current: Callable[[], CoreWorker] | None = None
_ACKNOWLEDGE_S = 0.05
"""A slow reader acknowledges each item, so that its actor does not take it for a stalled one."""


def set_current(current: Callable[[], CoreWorker]) -> None:
    """Set the function through which unpickled refs find the core worker of this process."""
    global _current
    _current = current


class ObjectRef(Generic[T_co]):  # noqa: UP046
    """A reference to a value that may not have been computed yet.

    Pass it to zray.get() or ``await`` it to obtain the value, or pass it to a task or actor call as
    an argument. Reference counting keeps the value while any process holds a ref to it.
    """

    __slots__ = ("__weakref__", "client", "key")

    def __init__(self, client: "CoreWorker", key: int | bytes) -> None:  # noqa: UP037
        self.client = client
        self.key = key

    def __del__(self) -> None:
        # The garbage collector can run this anywhere, so it only appends and takes no lock.
        try:
            self.client.garbage.append(self.key)
        except AttributeError:
            return  # __init__ was interrupted.

    @property
    def id(self) -> bytes:
        """The 16-byte id."""
        return self.client.session.references.id_of(self.key)

    def binary(self) -> bytes:
        """Return the 16-byte id."""
        return self.id

    def hex(self) -> str:
        """Return the id as 32 hexadecimal digits."""
        return self.id.hex()

    def task_id(self) -> bytes:
        """Return the id of the task that produces the value."""
        return task_of(self.id)

    def job_id(self) -> bytes:
        """Return the id of the job that the ref belongs to."""
        owner = owner_of(self.id)
        return owner if is_external_process(owner) else self.client.connection.job

    def is_nil(self) -> bool:
        """Return False. zray has no nil refs."""
        return False

    @staticmethod
    def size() -> int:
        """Return the size of an id in bytes."""
        return OBJECT_ID_BYTES

    def __repr__(self) -> str:
        return f"ObjectRef({self.hex()})"

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectRef) and other.id == self.id

    def __bool__(self) -> bool:
        # An error would break programs that keep either a ref or None in a variable.
        warnings.warn(
            "an ObjectRef is always true: test zray.get(ref) for its value, or `ref is not None`",
            stacklevel=2,
        )
        return True

    def __reduce__(self) -> tuple[Any, ...]:
        return (restore, (self.id,)) if self.escape() else (_restore_plain, (_current, self.id))

    def check_session(self, client: "CoreWorker") -> None:  # noqa: UP037
        """Raise if the ref belongs to an earlier, closed session instead of ``client``'s."""
        if self.client is not client:
            self.client.connection.check_usable()

    def travel_in(self, refs: list[Any]) -> None:
        """Add the ref to ``refs``, the references contained in the value that is being pickled."""
        if self.client.connection.closed:
            self.client.connection.check_usable()
        refs.append(self)

    def escape(self) -> bool:
        """Record that the ref is being pickled, and return whether the pickler is zray's own.

        zray's own picklers keep the object alive in transit. A plain pickle does not, but the node
        must know the object before another process can load that pickle.
        """
        client = self.client
        if client.connection.closed:
            client.connection.check_usable()
        if contained_refs.record(self):
            return True
        client.connection.refuse_reentry()
        try:
            with client.lock:
                client.session.references.share(self.key)
            client.sender.flush()
        except BaseException:
            client.connection.after_interrupt()
            raise
        return False

    def __copy__(self) -> ObjectRef[T_co]:
        return self

    def __deepcopy__(self, _memo: Any) -> ObjectRef[T_co]:
        return self

    # -- asyncio -----------------------------------------------------------------------------

    def __await__(self) -> Generator[Any, None, T_co]:
        if self.client.hooks.check_await is not None:
            self.client.hooks.check_await(self.key)
        if self.client.hooks.on_read is not None:
            return self._await_then(self.client.hooks.on_read)
        return asyncio_future_of(self).__await__()

    def _await_then(self, on_read: Callable[[Sequence[Any]], None]) -> Generator[Any, None, T_co]:
        """Report the read from the awaiting task. A callback of the loop gets the value."""
        try:
            value: T_co = yield from asyncio_future_of(self).__await__()
        except Exception:
            on_read((self,))
            raise
        on_read((self,))
        return value

    def as_future(self) -> asyncio.Future[T_co]:
        """Return an asyncio future for the value, on this thread's event loop, running or not."""
        return asyncio_future_of(self, asyncio.get_event_loop())

    # asyncio.wait() needs the following methods of Future. gather() and similar functions wrap any
    # awaitable in a task. A ref does not pose as a Future, which would save that task, because one
    # wait_for() that timed out would then cancel it for every waiter.
    def done(self) -> bool:
        """Return whether the value or error is available."""
        self.client.hooks.on_unreplayable()
        return self.client.waiter.is_ready(self.key)

    def cancelled(self) -> bool:
        """Return whether the task was cancelled."""
        return isinstance(self.exception(), errors.TaskCancelledError) if self.done() else False

    if not TYPE_CHECKING:  # Python itself would suggest cancelled(), which cancels nothing.

        @property
        def cancel(self) -> None:
            raise AttributeError("an ObjectRef has no cancel: call zray.cancel(ref)", name=None)

    def result(self) -> T_co:
        """Wait for the value and return it, like zray.get()."""
        value: T_co = self.client.getter.get_one(self, None)
        return value

    def exception(self) -> BaseException | None:
        """Wait for the task, and return its error, or None if it succeeded."""
        client = self.client
        if client.hooks.reader_loop is not None and self.key not in client.results:
            client.hooks.reader_loop.before_untimed_wait()  # An error here is not the task's.
        try:
            client.getter.get_one(self, None)
        except errors.GetTimeoutError:
            raise
        except BaseException as error:
            return error
        return None

    def add_done_callback(self, callback: Callable[[Any], object], *, context: Any = None) -> None:
        """Call ``callback(ref)`` when the value or error is available.

        The callback runs in the current asyncio loop. In a session created by zray.embed(), it runs
        inside process(), whichever loop calls that.

        Raises:
            RuntimeError: there is neither a running asyncio loop nor an embedded session.
        """
        embedding = self.client.hooks.embedding
        if embedding is not None and embedding.loop.serves_loop(asyncio._get_running_loop()):
            loop: CallbackLoop = embedding.loop
        elif (running := asyncio._get_running_loop()) is not None:
            loop = running
        else:
            raise RuntimeError(
                "ref.add_done_callback() needs a running asyncio loop or zray.embed(). In a plain"
                " script, use ref.future().add_done_callback(callback)"
            )
        if self.client.waiter.when_ready(self.key, _DoneCallback(self, callback, loop, context)):
            loop.call_soon(callback, self, context=context)

    def remove_done_callback(self, callback: Callable[[Any], object]) -> int:
        """Remove a pending callback, and return the number of registrations removed."""
        client = self.client
        with client.lock:
            waiting = client.session.callbacks.get(self.key, [])
            remaining = [
                entry
                for entry in waiting
                if not (isinstance(entry, _DoneCallback) and entry.callback == callback)
            ]
            removed = len(waiting) - len(remaining)
            if remaining:
                client.session.callbacks[self.key] = remaining
            elif removed:
                del client.session.callbacks[self.key]
        return removed

    def future(self) -> concurrent.futures.Future[T_co]:
        """Return a concurrent.futures.Future for the value."""
        self.client.hooks.on_unreplayable()
        return future_of(self)

    def _on_completed(self, callback: Callable[[Any], object]) -> ObjectRef[T_co]:
        """Call ``callback`` with the value or the error. Libraries written for Ray use this."""

        def deliver(future: concurrent.futures.Future[T_co]) -> None:
            error = future.exception()
            callback(future.result() if error is None else error)

        self.future().add_done_callback(deliver)
        return self


def _reject_operator(_ref: ObjectRef[Any], other: object) -> Any:
    if not isinstance(other, numbers.Number | str | bytes | ObjectRef):
        return NotImplemented  # The other operand may know what to do with a ref.
    raise TypeError("an ObjectRef is not its value: call zray.get(ref) first, or `await ref`")


# The operators are added here so that type checkers go on rejecting them.
for _name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow"):
    setattr(ObjectRef, f"__{_name}__", _reject_operator)
    setattr(ObjectRef, f"__r{_name}__", _reject_operator)
for _name in ("lt", "le", "gt", "ge"):
    setattr(ObjectRef, f"__{_name}__", _reject_operator)


class _DoneCallback:
    """Passes a callback of add_done_callback() from the reader thread to its event loop."""

    __slots__ = ("callback", "context", "loop", "ref")

    def __init__(
        self,
        ref: ObjectRef[Any],
        callback: Callable[[Any], object],
        loop: CallbackLoop,
        context: Any,
    ) -> None:
        self.ref = ref
        self.callback = callback
        self.loop = loop
        self.context = context

    def __call__(self) -> None:
        try:
            self.loop.call_soon_threadsafe(self.callback, self.ref, context=self.context)
        except RuntimeError:
            return  # The loop is closed.


def drop_returns(client: CoreWorker, number: int, returns: int) -> None:
    """Release the returns of a submitted task after an interrupt prevented creating their refs."""
    if number:
        client.garbage.extend(index << 40 | number for index in range(max(returns, 1)))


def restore(object_id: bytes, inlined: bytes | None = None) -> ObjectRef[Any]:
    """Unpickle an ObjectRef. `inlined` is its outcome, if that was sent with it."""
    if _current is None:
        raise errors.NotInitializedError("an ObjectRef was unpickled before zray.init()")
    client = _current()
    references = client.session.references
    key = references.ref_key_of(object_id)
    # Use `with`: a Ctrl-C between acquire() and `try` would leak the lock for good.
    with client.lock:
        references.restore(key)
        if inlined is not None:
            references.accept_piggybacked(key, inlined)
    ref: ObjectRef[Any] = ObjectRef(client, key)
    if client.hooks.recorder is not None:
        client.hooks.recorder.track(ref)
    return ref


def _restore_plain(current: Callable[[], CoreWorker], object_id: bytes) -> ObjectRef[Any]:
    """Load a ref from a plain pickle. Like a handle, it starts a session if there is none.

    An error here would kill a spawned child, and could block its parent on the pipe forever.
    """
    current()
    return restore(object_id)


def _reduce_in_value(ref: ObjectRef[Any], refs: list[Any]) -> tuple[Any, ...]:
    """Pickle a ref inside a value, which keeps its object alive in transit."""
    ref.travel_in(refs)
    inlined = ref.client.session.references.piggyback_value(ref.key, len(refs))
    return restore, (ref.id,) if inlined is None else (ref.id, inlined)


reducers_of_refs[ObjectRef] = _reduce_in_value


class ObjectRefGenerator[T]:
    """An iterator over the refs of the items that a generator task or method yields.

    Use it with ``for`` or ``async for``, or pass it to zray.wait(). Items arrive in order while the
    task runs, and backpressure limits how far the task runs ahead. Closing or dropping this object
    stops the task. If the task raises or its worker dies, a final ref holds the error.
    """

    def __init__(self, client: "CoreWorker", number: int, stream: "Stream") -> None:  # noqa: UP037
        self._client = client
        self._stream = stream
        self._completion: ObjectRef[Any] = ObjectRef(client, number)
        self._has_failed = False
        self._acknowledge_at = time.monotonic() + _ACKNOWLEDGE_S

    def completed(self) -> ObjectRef[int]:
        """Return a ref that resolves to the number of items when the task has finished."""
        client, stream = self._client, self._stream
        if not stream.awaits_end and self._completion.key not in client.results:
            stream.awaits_end = True  # The generator would resume by itself, but seconds later.
            if stream.arrived > stream.consumed and not client.connection.closed:
                with client.lock:
                    client.session.streams.acknowledge(stream)
                client.sender.flush()
        return self._completion

    def __iter__(self) -> Iterator[ObjectRef[T]]:
        return self

    def __next__(self) -> ObjectRef[T]:
        return self._next(None)

    def next_ready(self) -> bool:
        """Return whether next() would finish without blocking."""
        stream = self._stream
        return stream.arrived > stream.consumed or self._client.waiter.is_ready(
            self._completion.key
        )

    def is_finished(self) -> bool:
        """Return whether all items and any error have been consumed, so next() would stop."""
        client, stream = self._client, self._stream
        if stream.arrived > stream.consumed or not client.waiter.is_ready(self._completion.key):
            return False
        if client.waiter.has_error(self._completion.key):
            return self._has_failed
        count: int = client.getter.get_one(self._completion, None)
        return stream.consumed >= count

    def next_keys(self) -> tuple[int | bytes, int | bytes]:
        """Return the keys of the next item and of the completion. next() waits for either."""
        stream = self._stream
        return return_number(stream.number, stream.consumed + 1), self._completion.key

    def _next(self, timeout_s: float | None) -> ObjectRef[T]:
        if (check := self._client.hooks.check_wait) is not None and not self.next_ready():
            check((self._completion.key,), timeout_s)
        if not self._client.receiver.wait_until(
            self.next_ready, timeout_s, keys=(self._stream.number,)
        ):
            raise errors.GetTimeoutError(f"no item within {timeout_s} s")
        return self._take()

    def _take(self) -> ObjectRef[T]:
        try:
            return self._take_next()
        except BaseException:
            self._client.connection.after_interrupt()
            raise

    def _take_next(self) -> ObjectRef[T]:
        client, stream = self._client, self._stream
        if stream.arrived > stream.consumed:
            with client.lock:
                number = client.session.streams.consume(stream)
                if (now := time.monotonic()) >= self._acknowledge_at:
                    self._acknowledge_at = now + _ACKNOWLEDGE_S
                    client.session.streams.acknowledge(stream)
            if client.session.outbox.messages:
                client.sender.flush()
            return ObjectRef(client, number)
        if self._has_failed:
            raise StopIteration
        if client.waiter.has_error(self._completion.key):
            self._has_failed = True
            return self._completion
        count = client.getter.get_one(self._completion, None)
        if stream.consumed < count:
            client.receiver.wait_until(lambda: stream.arrived > stream.consumed)
            return self._take()
        raise StopIteration

    def __aiter__(self) -> AsyncIterator[ObjectRef[T]]:
        return self

    async def __anext__(self) -> ObjectRef[T]:
        while not self.next_ready():
            if self._client.hooks.check_await is not None:
                self._client.hooks.check_await(self._completion.key)
            loop = asyncio.get_running_loop()
            woken = asyncio.Event()

            def wake(loop: asyncio.AbstractEventLoop = loop, woken: asyncio.Event = woken) -> None:
                # The loop may be closed.
                with contextlib.suppress(RuntimeError):
                    loop.call_soon_threadsafe(woken.set)

            self._client.waiter.when_item(self._stream, self._completion.key, wake)
            try:
                await woken.wait()
            except BaseException:
                del self  # The traceback would keep the stream from being dropped.
                raise
            self._client.waiter.notify_resumed()
        try:
            return self._take()
        except StopIteration:
            raise StopAsyncIteration from None

    def close(self) -> None:
        """Stop the task and drop the items that have not been consumed."""
        with self._client.lock:
            self._client.session.streams.close(self._stream)
        if not self._client.connection.closed:
            self._client.sender.flush()

    async def aclose(self) -> None:
        """Do as close() does, for contextlib.aclosing()."""
        self.close()

    def __del__(self) -> None:
        try:
            client = self._client
            client.sender.dropped_generators.append(self._stream)
            if self._completion.key not in client.results and not client.connection.closed:
                client.timers.arm()  # The generator holds up its actor until the next flush.
        except AttributeError:
            return  # __init__ was interrupted.

    def __repr__(self) -> str:
        return f"ObjectRefGenerator({self._completion.hex()})"

    def __reduce__(self) -> tuple[Any, ...]:
        raise errors.SerializationError(
            "an ObjectRefGenerator can't be passed to another process: iterate it here and pass"
            " the refs, or pass list(generator)"
        )


class RefSequence[T](Sequence[ObjectRef[T]]):
    """The result of ``f.map(items)``: a sequence of ObjectRefs that are created on access.

    zray.get() fetches the values of the whole sequence in bulk.
    """

    def __init__(self, client: "CoreWorker", batches: "list[TaskBatch]") -> None:  # noqa: UP037
        self.client = client
        self.batches = batches
        *self._starts, self._count = accumulate((batch.count for batch in batches), initial=0)
        self._refs: dict[int, ObjectRef[T]] = {}

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, index: int) -> ObjectRef[T]: ...
    @overload
    def __getitem__(self, index: slice) -> list[ObjectRef[T]]: ...
    def __getitem__(self, index: int | slice) -> ObjectRef[T] | list[ObjectRef[T]]:
        if isinstance(index, slice):
            return [self[i] for i in range(*index.indices(self._count))]
        if index < 0:
            index += self._count
        if not 0 <= index < self._count:
            raise IndexError(f"map has {self._count} refs")
        ref = self._refs.get(index)
        if ref is None:
            batch_index = bisect_right(self._starts, index) - 1
            number = self.client.getter.materialize_item(
                self.batches[batch_index], index - self._starts[batch_index]
            )
            ref = self._refs[index] = ObjectRef(self.client, number)
        return ref

    def __await__(self) -> Generator[Any, None, list[T]]:
        """Wait for all values, like zray.get()."""
        return self._get_all().__await__()

    async def _get_all(self) -> list[T]:
        if self.client.hooks.embedding is not None:
            return await self._get_all_embedded(self.client.hooks.embedding.loop)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[list[T]] = loop.create_future()

        def settle(values: list[T] | None, error: BaseException | None) -> None:
            if not future.done():
                future.set_result(values or []) if error is None else future.set_exception(error)

        def wait() -> None:
            result: tuple[list[T] | None, BaseException | None]
            try:
                result = self.client.getter.get_map(self.batches, None), None
            except BaseException as error:
                result = None, error
            # The loop may be closed.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(settle, *result)

        # A thread of the loop's default executor would block the loop's shutdown after a cancel.
        run = contextvars.copy_context().run
        threading.Thread(target=run, args=(wait,), name="zray-map", daemon=True).start()
        return await future

    async def _get_all_embedded(self, embedding_loop: EmbeddingLoop) -> list[T]:
        """Wait for all values without a thread, if the program's loop drives the session."""
        client, loop = self.client, asyncio.get_running_loop()
        finished: asyncio.Future[None] = loop.create_future()

        def settle() -> None:
            if not finished.done():
                finished.set_result(None)

        def notify() -> None:
            with contextlib.suppress(RuntimeError):  # The loop may be closed.
                loop.call_soon_threadsafe(settle)

        with client.getter.watch_map(self.batches) as is_complete:
            embedding_loop.call_when(lambda: finished.done() or is_complete(), notify)
            await finished
        return client.getter.get_map(self.batches, 0.0)

    def __del__(self) -> None:
        try:
            self.client.sender.dropped_maps.append((self.batches, frozenset(self._refs)))
        except AttributeError:
            return  # __init__ was interrupted.

    def __repr__(self) -> str:
        return f"<RefSequence of {self._count} refs>"

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)
