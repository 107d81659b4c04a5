"""get(): returns the values of one reference, of a list or of a map.

A get raises as soon as one of its references has failed, without waiting for the others.
"""

import pickle
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Protocol

from zray import errors
from zray.interrupts.locks import interrupt_safe
from zray.protocol import outcome
from zray.protocol.purposes import Purpose
from zray.serialization import blob
from zray.session.reference_counter import RefKey
from zray.session.unhandled_errors import FirstErrorWaiter
from zray.session.wait_set import WaitSet

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.object_waiter import ObjectWaiter
    from zray.client.receiver import Receiver
    from zray.client.sender import Sender
    from zray.client.store_client import StoreClient
    from zray.session.batches import TaskBatch

_STORE_FULL_WAIT_S = 10.0
_kind_of = itemgetter(0)
_loads = pickle.loads
_REMOTE = outcome.REMOTE
_ERROR = outcome.ERROR
_PICKLE = outcome.PICKLE


class _Ref(Protocol):
    key: RefKey


class Getter:
    """Waits for objects and deserializes them."""

    def __init__(
        self,
        connection: Connection,
        sender: Sender,
        receiver: Receiver,
        *,
        waiter: ObjectWaiter,
        objects: StoreClient,
        hooks: Hooks,
    ) -> None:
        self._connection = connection
        self._session = connection.session
        self._results = connection.session.results
        self._lock = connection.lock
        self._sender = sender
        self._receiver = receiver
        self._waiter = waiter
        self._objects = objects
        self._hooks = hooks
        self.after_interrupt = connection.after_interrupt

    def get_one(self, ref: _Ref, timeout_s: float | None, *, writable: bool = False) -> Any:
        """Wait for one ref and return its value, or raise its error."""
        key = ref.key
        if self._hooks.recorder is not None and self._hooks.recorder.is_recording():
            read = partial(self._get_as_list, ref, timeout_s, writable=writable)
            return self._hooks.recorder.get([ref], read, writable=writable)[0]
        try:
            result = self._results.get(key)
            if result is None and type(key) is int and key not in self._session.references.adopted:
                if self._hooks.check_wait is not None:
                    self._hooks.check_wait((key,), timeout_s)
                # Only the outcome itself changes this condition, so C code can watch for it.
                has_arrived = partial(self._results.__contains__, key)
                deadline = timeout_s and time.monotonic() + timeout_s
                if not self._receiver.wait_until(has_arrived, timeout_s, first=key, only=key):
                    raise self._waiter.timeout_error([key], timeout_s)
                timeout_s = deadline and max(0.0, deadline - time.monotonic())
                result, self._sender.is_synchronous = self._results.get(key), True
            if result is None or result[0] == _REMOTE:
                self._waiter.await_keys([key], timeout_s)
                result = self._results[key]
            if result[0] == _PICKLE and not writable:
                try:
                    return _loads(result)
                except Exception:
                    # Raises a descriptive error if unpickling fails.
                    self._objects.value(key, result)
                    raise  # Otherwise the error was an interrupt, such as a time limit.
            return self._objects.value(key, result, writable=writable)
        except BaseException:
            self.after_interrupt()
            raise
        finally:
            if self._hooks.on_read is not None:
                self._hooks.on_read((ref,))

    def _get_as_list(self, ref: _Ref, timeout_s: float | None, *, writable: bool) -> list[Any]:
        return [self.get_one(ref, timeout_s, writable=writable)]

    def mark_retrieved(self, key: RefKey) -> None:
        """Mark an error as retrieved, so that it is not logged as unhandled."""
        result = self._results.get(key)
        if result is not None and result[0] == _ERROR:
            with self._lock:
                self._session.references.unhandled_errors.mark_retrieved(key, result)

    def mark_all_retrieved(self, refs: Iterable[_Ref]) -> None:
        """Mark the present and future errors of these refs as retrieved, after one was raised."""
        with self._lock:
            keys = [ref.key for ref in refs]
            self._session.references.unhandled_errors.mark_all_retrieved(keys, self._results)

    def mark_unretrieved(self, key: RefKey) -> bool:
        """Mark an error that only a future holds as unretrieved; return False for a value."""
        result = self._results.get(key)
        if result is None or result[0] != _ERROR or not isinstance(key, int):
            return False
        with self._lock:
            self._session.references.unhandled_errors.mark_unretrieved(key, result)
        return True

    @interrupt_safe
    def get_many(
        self, refs: Sequence[_Ref], timeout_s: float | None, *, writable: bool = False
    ) -> list[Any]:
        """Wait for all refs and return their values in order, or raise the first error at once."""
        recorder = self._hooks.recorder
        if recorder is not None and recorder.is_recording():
            read = partial(self.get_many, refs, timeout_s, writable=writable)
            return list(recorder.get(refs, read, writable=writable))
        try:
            return self._get_all([ref.key for ref in refs], timeout_s, writable=writable)
        finally:
            if self._hooks.on_read is not None:
                self._hooks.on_read(refs)

    def _get_all(self, keys: list[RefKey], timeout_s: float | None, *, writable: bool) -> list[Any]:
        results = self._results
        for key in keys:
            result = results.get(key)
            if result is None or result[0] == _REMOTE:
                if self._await_all(keys, timeout_s):
                    break
                return self._get_spilled(keys, timeout_s, writable=writable)
        value = self._objects.value
        try:
            return [
                _loads(result)
                if (result := results[key])[0] == _PICKLE and not writable
                else value(key, result, writable=writable)
                if result[0] != _ERROR
                else self._raise_first(keys)
                for key in keys
            ]
        except errors.ZrayError:
            raise
        except Exception:
            for key in keys:
                value(key, results[key], writable=writable)  # As in get_one().
            raise

    def _await_all(self, keys: list[RefKey], timeout_s: float | None) -> bool:
        """Wait until all keys have an outcome, or raise the first error.

        Return False at once if some values are remote or spilled. The caller reads those one by
        one.
        """
        results = self._results
        with self._watch_for_error(partial(frozenset, keys)) as error_waiter:
            # This check covers the errors that arrived before the waiter was registered.
            kinds = set(map(_kind_of, filter(None, map(results.get, keys))))
            if _ERROR in kinds:
                self._raise_first(keys)
            if _REMOTE in kinds:
                return False
            self._waiter.await_keys(keys, timeout_s, error_waiter=error_waiter)
            if error_waiter.has_failed():
                self._raise_first(keys)
        return True

    def await_next[R: _Ref](self, ref: R, others: list[R]) -> R:
        """Wait for a ref and return it; or return another one that has failed meanwhile."""
        with self._watch_for_error(lambda: {other.key for other in others}) as error_waiter:
            while not self._waiter.is_ready(ref.key):
                for other in others:
                    result = self._results.get(other.key)
                    if result is not None and result[0] == _ERROR:
                        return other
                self._waiter.await_keys([ref.key], None, error_waiter=error_waiter)
        return ref

    @contextmanager
    def _watch_for_error(
        self, awaited: Callable[[], Container[RefKey]]
    ) -> Generator[FirstErrorWaiter]:
        """Register a waiter that is notified when one of the awaited keys fails."""
        error_waiter = FirstErrorWaiter(awaited)
        waiters = self._session.references.unhandled_errors.waiters
        with self._lock:
            waiters.append(error_waiter)
        try:
            yield error_waiter
        finally:
            with self._lock:
                waiters.remove(error_waiter)

    def _raise_first(self, keys: Sequence[RefKey]) -> Any:
        """Raise the first available error, and mark the errors of all keys as retrieved."""
        results = self._results
        for key in keys:
            result = results.get(key)
            if result is not None and result[0] == _ERROR:
                with self._lock:
                    self._session.references.unhandled_errors.mark_all_retrieved(keys, results)
                first_error = [self._objects.error(key, result)]
                if isinstance(first_error[0], errors.ObjectStoreFullError):
                    self._await_failed_fetches(keys)
                raise first_error.pop()  # A local would form a cycle with the traceback.
        raise errors.InternalError("a get was notified of an error that it cannot find")

    def _await_failed_fetches(self, keys: Sequence[RefKey]) -> None:
        """Wait for the other fetches after one has failed because the store is full.

        They may fail too. Their objects still exist, so a late failure must not reach the next get.
        """
        results, located = self._results, self._session.references.locating
        unanswered = [
            key for key in keys if key in located and results.get(key, b"-")[0] == _REMOTE
        ]

        def ready() -> bool:
            while unanswered and unanswered[-1] not in located:
                unanswered.pop()
            return not unanswered

        self._receiver.wait_until(ready, _STORE_FULL_WAIT_S)
        for key in keys:
            result = results.get(key)
            if result is not None and result[0] == _ERROR:
                self._objects.error(key, result)  # This resets a store-full error.

    def _get_spilled(
        self, keys: list[RefKey], timeout_s: float | None, *, writable: bool
    ) -> list[Any]:
        """Read each value as it arrives, because later fetches may spill the unread ones again.

        A list that is larger than the store would otherwise be restored from disk twice.
        """
        session, results, value = self._session, self._results, self._objects.value
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        values: dict[RefKey, list[Any]] = {}
        pending = Counter(keys)  # Each occurrence of a ref gets an independent value.
        wait_set = WaitSet()
        try:
            with self._lock:
                session.add_to_wait_set(wait_set, keys)
            while pending:
                left_s = None if deadline is None else max(0.0, deadline - time.monotonic())
                if not self._receiver.wait_until(
                    partial(wait_set.has_at_least, 1), left_s, keys=wait_set.keys
                ):
                    raise self._waiter.timeout_error(keys, timeout_s)
                key = wait_set.arrived.popleft()
                result = results[key]
                if result[0] == _REMOTE:
                    with self._lock:
                        # It was spilled again before it was read.
                        session.add_to_wait_set(wait_set, (key,))
                    continue
                if result[0] == _ERROR:
                    values.clear()  # The error's traceback would keep them alive.
                    self._raise_first(keys)
                for _ in range(pending.pop(key, 0)):
                    values.setdefault(key, []).append(value(key, result, writable=writable))
        finally:
            wait_set.closed = True
        return [values[key].pop() for key in keys]

    @interrupt_safe
    def get_map(
        self, batches: list[TaskBatch], timeout_s: float | None, *, writable: bool = False
    ) -> list[Any]:
        """Wait for a whole map and return its values in order, or raise the first error at once."""
        if self._connection.closed:
            self._connection.check_usable()
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        items = _MapNumbers(batches)
        values: list[Any] = []
        with self._watch_for_error(lambda: items) as error_waiter:
            self._raise_first_item(batches, items)
            for batch in batches:
                if batch.done.find(0) >= 0:
                    left_s = None if deadline is None else max(0.0, deadline - time.monotonic())
                    ready = partial(_is_batch_finished, batch.done, error_waiter)
                    if not self._receiver.wait_until(ready, left_s, first=batch.first):
                        missing = sum(b.done.count(0) for b in batches)
                        count = sum(b.count for b in batches)
                        raise errors.GetTimeoutError(
                            f"{missing} of {count} map results are not there after {timeout_s} s",
                            timeout_s=timeout_s or 0.0,
                        )
                    if error_waiter.has_failed():
                        self._raise_first_item(batches, items)
                if self._connection.welcome["in_cluster"]:
                    self._fetch_items(batch, batches)
                self._extend(values, batch, writable)
        return values

    def _fetch_items(self, batch: TaskBatch, batches: list[TaskBatch]) -> None:
        """If a batch has remote values that were not requested, request all that its map has."""
        locating, is_ready = self._session.references.locating, self._waiter.is_ready
        numbers = (batch.first + item for item in _separate_items(batch))
        if not all(is_ready(number) or number in locating for number in numbers):
            later = [each for each in batches if each.first >= batch.first and 1 in each.done]
            keys = [each.first + item for each in later for item in _separate_items(each)]
            self._waiter.locate(keys, Purpose.GET)

    @contextmanager
    def watch_map(self, batches: list[TaskBatch]) -> Generator[Callable[[], bool]]:
        """Yield a function that returns whether get_map() would finish without blocking."""
        items = _MapNumbers(batches)

        def is_finished() -> bool:
            is_complete = all(batch.done.find(0) < 0 for batch in batches)
            return (
                is_complete
                or error_waiter.has_failed()
                or self._connection.closed
                or self._connection.node_died is not None
            )

        with self._watch_for_error(lambda: items) as error_waiter:
            self._raise_first_item(batches, items)
            yield is_finished

    @interrupt_safe
    def materialize_item(self, batch: TaskBatch, item: int) -> int:
        """Give one item of a map its own object, and return its number."""
        if self._connection.closed:
            self._connection.check_usable()
        with self._lock:
            return self._session.tasks.materialize_item(batch, item)

    def _raise_first_item(self, batches: list[TaskBatch], items: _MapNumbers) -> None:
        """Raise the first available error of a map, and mark all its errors as retrieved."""
        for batch in batches:
            for item in _separate_items(batch) if batch.done.find(1) >= 0 else ():
                number = batch.first + item
                result = self._results.get(number)
                if result is not None and result[0] == _ERROR:
                    with self._lock:
                        self._session.references.unhandled_errors.mark_group_retrieved(items)
                    raise self._objects.error(number, result)

    def _extend(self, values: list[Any], batch: TaskBatch, writable: bool) -> None:
        assert batch.values is not None
        if len(batch.values) == 1 and batch.values[0][1] == batch.count:
            values.extend(blob.decode(batch.values[0][2], writable=writable))
            return
        chunk: list[Any] = [None] * batch.count
        for low, count, data in batch.values:
            chunk[low : low + count] = blob.decode(data, writable=writable)
        for item in _separate_items(batch):
            number = batch.first + item
            chunk[item] = self._objects.value(number, self._results[number], writable=writable)
        values.extend(chunk)


class _MapNumbers:
    """The task numbers of a map, given its batches in the order of submission."""

    def __init__(self, batches: list[TaskBatch]) -> None:
        self._firsts = [batch.first for batch in batches]
        self._counts = [batch.count for batch in batches]

    def __contains__(self, key: object) -> bool:
        if not isinstance(key, int):
            return False
        index = bisect_right(self._firsts, key) - 1
        return index >= 0 and key < self._firsts[index] + self._counts[index]


def _separate_items(batch: TaskBatch) -> Iterator[int]:
    """Yield the items of a batch that have their own outcomes: errors and large values."""
    covered = bytearray(batch.count)
    for low, count, _data in batch.values or ():
        covered[low : low + count] = b"\1" * count
    item = -1
    while (item := covered.find(0, item + 1)) >= 0:
        yield item


def _is_batch_finished(done: bytearray, error_waiter: FirstErrorWaiter) -> bool:
    return done.find(0) < 0 or error_waiter.has_failed()
