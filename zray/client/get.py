"""The waits of get(): for one value, for many, for a map; and callbacks of who awaits one.

A get raises as soon as one of its references has failed. Client polls the sockets.
"""

from __future__ import annotations

import pickle
import time
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from zray import errors
from zray.client.connection import Client
from zray.interrupts.locks import whole
from zray.protocol import outcome
from zray.protocol.ids import return_number
from zray.protocol.purposes import Purpose
from zray.serialization import blob
from zray.session.reference_counter import Key
from zray.session.unhandled_errors import Alarm
from zray.session.wait_set import Watch

if TYPE_CHECKING:
    from zray.session.batches import TaskBatch
    from zray.session.generators import Stream

_REFUSALS_S = 10.0
_WAITING_MANY = 64
_kind_of = itemgetter(0)
_loads = pickle.loads
_ELSEWHERE = outcome.ELSEWHERE
_ERROR = outcome.ERROR
_PICKLE = outcome.PICKLE


class Ref(Protocol):
    """What keeps an outcome as long as it lives: see zray/refs.py."""

    client: Gets
    key: Key


class CallsBack(Protocol):
    """As an asyncio loop does."""

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> object:
        """Call callback(*args) soon."""

    def call_soon_threadsafe(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> object:
        """Do the same from any thread."""


class DrivingLoop(CallsBack, Protocol):
    """The loop of a program that drives its session itself."""

    def is_for(self, running: object) -> bool:
        """Whether it is the one to call back who is on this asyncio loop, or on none."""
        ...

    def call_when(self, ready: Callable[[], bool], callback: Callable[[], object]) -> None:
        """Call back once ready() is true, which is asked after each turn (any thread)."""


R = TypeVar("R", bound=Ref)


class Gets(Client):
    """A connected process that can wait for values."""

    def __init__(
        self, directory: str, process: bytes, role: str, details: dict[str, Any] | None = None
    ) -> None:
        super().__init__(directory, process, role, details)
        self.results = self.session.results
        self.garbage = self.session.references.garbage
        self.abandoned_streams: deque[Stream] = deque()
        self.abandoned_batches: deque[tuple[list[TaskBatch], frozenset[int]]] = deque()
        self.loop: DrivingLoop | None = None
        """Set where the program's own loop drives this session: makes calls in its next turn."""
        self.on_awaited: Callable[[], None] | None = None
        self.on_resumed: Callable[[], None] | None = None
        """In a worker: somebody awaits an outcome without a thread in get(), or goes on."""
        self.check_wait: Callable[[Sequence[Key], float | None], None] | None = None
        """In an actor: raises if a wait for these keys, with this timeout, is a deadlock."""

    def is_ready(self, key: Key) -> bool:
        """Return whether an outcome (value or error) is here."""
        found = self.results.get(key)
        return found is not None and found[0] != _ELSEWHERE

    def has_error(self, key: Key) -> bool:
        """Return whether an error is here."""
        found = self.results.get(key)
        return found is not None and found[0] == _ERROR

    # -- one -----------------------------------------------------------------------------------

    def get_one(self, ref: Ref, timeout_s: float | None, *, writable: bool = False) -> Any:
        """Wait for one ref and return its value, or raise its error."""
        key = ref.key
        try:
            found = self.results.get(key)
            if found is None and type(key) is int and key not in self.session.references.adopted:
                if self.check_wait is not None:
                    self.check_wait((key,), timeout_s)
                # Only the outcome itself changes this condition, so C code can watch for it.
                came = partial(self.results.__contains__, key)
                deadline = timeout_s and time.monotonic() + timeout_s
                if not self.wait_until(came, timeout_s, first=key, only=key):
                    raise self._timed_out([key], timeout_s)
                timeout_s = deadline and max(0.0, deadline - time.monotonic())
                found, self.waits_for_each = self.results.get(key), True
            if found is None or found[0] == _ELSEWHERE:
                self.await_keys([key], timeout_s)
                found = self.results[key]
            if found[0] == _PICKLE and not writable:
                try:
                    return _loads(found)
                except Exception:
                    self.objects.value(key, found)  # This says what can't be rebuilt.
                    raise  # Or it came from outside: a time limit of the program, say.
            return self.objects.value(key, found, writable=writable)
        except BaseException:
            self.put_right()
            raise

    def heard(self, key: Key) -> None:
        """Somebody has looked at an error that was read for a future."""
        found = self.results.get(key)
        if found is not None and found[0] == _ERROR:
            with self.lock:
                self.session.references.unheard.asked(key, found)

    def heard_for(self, refs: Iterable[Ref]) -> None:
        """An error was raised that stands for those of these refs too, now and later."""
        with self.lock:
            keys = [ref.key for ref in refs]
            self.session.references.unheard.asked_together(keys, self.results)

    def not_heard(self, key: Key) -> bool:
        """An error was read for a future that nobody has looked at yet; False: it is none."""
        found = self.results.get(key)
        if found is None or found[0] != _ERROR or not isinstance(key, int):
            return False
        with self.lock:
            self.session.references.unheard.not_asked(key, found)
        return True

    # -- many ----------------------------------------------------------------------------------

    @whole
    def get_many(
        self, refs: Sequence[Ref], timeout_s: float | None, *, writable: bool = False
    ) -> list[Any]:
        """Wait for all and return their values in order, or raise the first error at once."""
        results = self.results
        keys = [ref.key for ref in refs]
        for key in keys:
            found = results.get(key)
            if found is None or found[0] == _ELSEWHERE:
                if self._await_all(keys, timeout_s):
                    break
                return self._get_spilled(keys, timeout_s, writable=writable)
        value = self.objects.value
        try:
            return [
                _loads(found)
                if (found := results[key])[0] == _PICKLE and not writable
                else value(key, found, writable=writable)
                if found[0] != _ERROR
                else self._raise_first(keys)
                for key in keys
            ]
        except errors.ZrayError:
            raise
        except Exception:
            for key in keys:
                value(key, results[key], writable=writable)  # As in get_one().
            raise

    def split_ready(self, refs: list[R], num_returns: int) -> tuple[list[R], list[R]] | None:
        """Return what zray.wait() does of a few refs where enough are ready; None: they are not.

        Who keeps some tasks under way waits for each of them, and finds every other one here. A
        look at what else may be given takes four times as long. The list is used up.
        """
        try:
            keys = [ref.key for ref in refs if ref.client is self]
        except AttributeError:
            return None  # There is a generator, or what is no ref.
        results, positions = self.results, list[int]()
        for position, key in enumerate(keys):
            if key in results and results[key][0] != _ELSEWHERE:
                positions.append(position)
                if len(positions) == num_returns:
                    break
        if len(positions) < num_returns or len(set(keys)) < len(refs):
            return None
        ready = [refs[position] for position in positions]
        for position in reversed(positions):
            del refs[position]
        return ready, refs

    def _await_all(self, keys: list[Key], timeout_s: float | None) -> bool:
        """Wait until all have an outcome, or raise the first error.

        Returns False, at once, where some are elsewhere: they are read one by one.
        """
        results = self.results
        with self._alarm(partial(frozenset, keys)) as alarm:
            # What failed before the alarm was set is among what is here now.
            kinds = set(map(_kind_of, filter(None, map(results.get, keys))))
            if _ERROR in kinds:
                self._raise_first(keys)
            if _ELSEWHERE in kinds:
                return False
            self.await_keys(keys, timeout_s, alarm=alarm)
            if alarm.rang():
                self._raise_first(keys)
        return True

    def await_next(self, ref: R, others: list[R]) -> R:
        """Wait for a ref and return it; or return another one that has failed meanwhile."""
        with self._alarm(lambda: {each.key for each in others}) as alarm:
            while not self.is_ready(ref.key):
                for each in others:
                    found = self.results.get(each.key)
                    if found is not None and found[0] == _ERROR:
                        return each
                self.await_keys([ref.key], None, alarm=alarm)
        return ref

    @contextmanager
    def _alarm(self, awaited: Callable[[], Container[Key]]) -> Generator[Alarm]:
        """Have an alarm ring when one of these fails."""
        alarm = Alarm(awaited)
        alarms = self.session.references.unheard.alarms
        with self.lock:
            alarms.append(alarm)
        try:
            yield alarm
        finally:
            with self.lock:
                alarms.remove(alarm)

    def _raise_first(self, keys: Sequence[Key]) -> Any:
        """Raise the first error that is here; it stands for all that were asked for with it."""
        results = self.results
        for key in keys:
            found = results.get(key)
            if found is not None and found[0] == _ERROR:
                with self.lock:
                    self.session.references.unheard.asked_together(keys, results)
                errors_found = [self.objects.error(key, found)]
                if isinstance(errors_found[0], errors.ObjectStoreFullError):
                    self._await_refusals(keys)
                raise errors_found.pop()  # A frame must not keep what will keep the frame.
        raise errors.InternalError("a get was told of an error that is not here")

    def _await_refusals(self, keys: Sequence[Key]) -> None:
        """There was no room for one value: others were asked for, and may be refused as well.

        They are still there, and a refusal that came after this get would be the next one's.
        """
        results, located = self.results, self.session.references.located
        unanswered = [
            key for key in keys if key in located and results.get(key, b"-")[0] == _ELSEWHERE
        ]

        def ready() -> bool:
            while unanswered and unanswered[-1] not in located:
                unanswered.pop()
            return not unanswered

        self.wait_until(ready, _REFUSALS_S)
        for key in keys:
            found = results.get(key)
            if found is not None and found[0] == _ERROR:
                self.objects.error(key, found)  # It forgets a refusal.

    def _get_spilled(
        self, keys: list[Key], timeout_s: float | None, *, writable: bool
    ) -> list[Any]:
        """Wait for all, and read each as it comes: what is not read yet may have to make room.

        A list that is larger than memory would else come back from disk twice.
        """
        session, results, value = self.session, self.results, self.objects.value
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        values: dict[Key, list[Any]] = {}
        pending = Counter(keys)  # Each occurrence of a ref gets an independent value.
        watch = Watch()
        try:
            with self.lock:
                session.follow(watch, keys)
            while pending:
                left = None if deadline is None else max(0.0, deadline - time.monotonic())
                if not self.wait_until(partial(watch.has, 1), left):
                    raise self._timed_out(keys, timeout_s)
                key = watch.arrived.popleft()
                found = results[key]
                if found[0] == _ELSEWHERE:
                    with self.lock:
                        session.follow(watch, (key,))  # It had to make room before we came to it.
                    continue
                if found[0] == _ERROR:
                    values.clear()  # The error's frames would keep them.
                    self._raise_first(keys)
                for _ in range(pending.pop(key, 0)):
                    values.setdefault(key, []).append(value(key, found, writable=writable))
        finally:
            watch.closed = True
        return [values[key].pop() for key in keys]

    def await_keys(
        self,
        keys: list[Key],
        timeout_s: float | None,
        purpose: int = Purpose.GET,
        *,
        alarm: Alarm | None = None,
    ) -> None:
        """Wait until every key has an outcome, or the alarm has rung; raises GetTimeoutError."""
        results = self.results
        if self.check_wait is not None:
            self.check_wait(keys, timeout_s)
        self.locate(keys, purpose)
        position = 0
        count = len(keys)

        def ready() -> bool:
            nonlocal position
            while position < count:
                found = results.get(keys[position])
                if found is None:
                    return alarm is not None and alarm.rang()
                if found[0] == _ELSEWHERE:
                    self.locate(keys[position : position + 1], purpose)
                    self.flush()
                    return alarm is not None and alarm.rang()
                position += 1
            return True

        if not ready() and not self.wait_until(ready, timeout_s, first=keys[position]):
            raise self._timed_out(keys, timeout_s)

    def _timed_out(self, keys: list[Key], timeout_s: float | None) -> errors.GetTimeoutError:
        waiting = [key for key in keys if not self.is_ready(key)] or keys[-1:]
        return errors.GetTimeoutError(
            f"{len(waiting)} of {len(keys)} objects are not there after {timeout_s} s;"
            f" `zray-node why {self.session.references.id_of(waiting[0]).hex()}` says what the"
            " first of them waits for",
            timeout_s=timeout_s or 0.0,
        )

    def locate(self, keys: Sequence[Key], purpose: int) -> None:
        """Ask the node where the values of these lie, of those that it alone can know."""
        results, references = self.results, self.session.references
        units, registered = references.units, references.registered
        if (not units or units.keys().isdisjoint(keys)) and (
            not registered or registered.isdisjoint(keys)
        ):
            return  # It knows only of what it counts for us.
        adopted = references.adopted
        absent = [
            key
            for key in keys
            if (
                found[0] == _ELSEWHERE
                if (found := results.get(key))
                else type(key) is not int or key in adopted  # Else it comes by itself.
            )
        ]
        if absent:
            with self.lock:
                for key in absent:
                    references.locate(key, purpose)

    # -- a map ---------------------------------------------------------------------------------

    @whole
    def get_map(
        self, batches: list[TaskBatch], timeout_s: float | None, *, writable: bool = False
    ) -> list[Any]:
        """Wait for a whole map and return its values in order, or raise the first error at once."""
        if self.closed:
            self.check_usable()
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        items = _Items(batches)
        values: list[Any] = []
        with self._alarm(lambda: items) as alarm:
            self._raise_first_item(batches, items)
            for batch in batches:
                if batch.done.find(0) >= 0:
                    left = None if deadline is None else max(0.0, deadline - time.monotonic())
                    ready = partial(_is_over, batch.done, alarm)
                    if not self.wait_until(ready, left, first=batch.first):
                        missing = sum(b.done.count(0) for b in batches)
                        count = sum(b.count for b in batches)
                        raise errors.GetTimeoutError(
                            f"{missing} of {count} map results are not there after {timeout_s} s",
                            timeout_s=timeout_s or 0.0,
                        )
                    if alarm.rang():
                        self._raise_first_item(batches, items)
                self._extend(values, batch, writable)
        return values

    @contextmanager
    def map_watched(self, batches: list[TaskBatch]) -> Generator[Callable[[], bool]]:
        """Return what tells whether get_map() has something to return or to raise."""
        items = _Items(batches)

        def is_over() -> bool:
            is_complete = all(batch.done.find(0) < 0 for batch in batches)
            return is_complete or alarm.rang() or self.closed or self.node_died is not None

        with self._alarm(lambda: items) as alarm:
            self._raise_first_item(batches, items)
            yield is_over

    @whole
    def watch_item(self, batch: TaskBatch, item: int) -> int:
        """Make item ``item`` of a map an object of its own; returns its number."""
        if self.closed:
            self.check_usable()
        with self.lock:
            return self.session.tasks.watch_item(batch, item)

    def _raise_first_item(self, batches: list[TaskBatch], items: _Items) -> None:
        """Raise the first error of a map that is here; it stands for all of the map."""
        for batch in batches:
            for item in _apart(batch) if batch.done.find(1) >= 0 else ():
                number = batch.first + item
                found = self.results.get(number)
                if found is not None and found[0] == _ERROR:
                    with self.lock:
                        self.session.references.unheard.asked_in_group(items)
                    raise self.objects.error(number, found)

    def _extend(self, values: list[Any], batch: TaskBatch, writable: bool) -> None:
        assert batch.values is not None
        if len(batch.values) == 1 and batch.values[0][1] == batch.count:
            values.extend(blob.decode(batch.values[0][2], writable=writable))
            return
        chunk: list[Any] = [None] * batch.count
        for low, count, data in batch.values:
            chunk[low : low + count] = blob.decode(data, writable=writable)
        for item in _apart(batch):
            number = batch.first + item
            chunk[item] = self.objects.value(number, self.results[number], writable=writable)
        values.extend(chunk)

    # -- without a thread that waits --------------------------------------------------------------

    @whole
    def when_ready(
        self,
        key: Key,
        callback: Callable[[], None],
        *,
        send_soon: Callable[[Gets], None] | None = None,
    ) -> bool:
        """Call back (from any thread) once the outcome is here; True: it is, nothing is called.

        Args:
            key: of the ref.
            callback: called once.
            send_soon: has flush() called in a moment, by when more may have gathered.
        """
        self.check_usable()
        with self.lock:
            if self.is_ready(key):
                return True
            is_first = not self.session.callbacks
            waiting = self.session.callbacks.setdefault(key, [])
            if len(waiting) % _WAITING_MANY == _WAITING_MANY - 1:  # Some may be given up by now.
                waiting[:] = [each for each in waiting if not getattr(each, "is_over", False)]
            waiting.append(callback)
            self.session.references.locate(key)
        self._awaits()
        if self.inbox_loop is None or not self.inbox_loop.sends_soon():
            if self.on_blocked is not None or any(self.unsent):
                if send_soon is None or is_first or self.on_blocked is not None:
                    self.flush()
                else:
                    send_soon(self)
            if is_first:  # Else somebody reads already, until nobody awaits anything.
                self.wake.set()
        return False

    def send_unsent(self) -> None:
        """Send the tasks and calls that gather, if any do; what was dropped has time."""
        if (self.session.tasks.open or self.session.has_unsent) and not self.closed:
            self.flush()

    def call_back(self, key: Key, callback: Callable[[], None]) -> bool:
        """Do as when_ready() does, for who reads the inbox and sends what gathers itself."""
        with self.lock:
            if self.is_ready(key):
                return True
            self.session.callbacks.setdefault(key, []).append(callback)
            self.session.references.locate(key)
            return False

    @whole
    def when_item(self, stream: Stream, completion: Key, callback: Callable[[], None]) -> None:
        """Call back when a generator has an item or has ended."""
        self.check_usable()
        with self.lock:
            callbacks = self.session.callbacks
            ready = stream.arrived > stream.consumed or self.is_ready(completion)
            if not ready:
                item = return_number(stream.number, stream.consumed + 1)
                callbacks.setdefault(item, []).append(callback)
                callbacks.setdefault(completion, []).append(callback)
        if ready:
            callback()
        else:
            self._awaits()
            self.flush()
            self.wake.set()

    def _awaits(self) -> None:
        """What runs here awaits something, and may wait for it, in whichever way."""
        if self.on_awaited is not None:
            if self.before_wait is not None:
                self.before_wait()
            self.on_awaited()

    def goes_on(self) -> None:
        """Something awaited is here, and who awaits it runs on."""
        if self.on_resumed is not None:
            self.on_resumed()


class _Items:
    """The task numbers of a map, given its batches in the order of submission."""

    def __init__(self, batches: list[TaskBatch]) -> None:
        self._firsts = [batch.first for batch in batches]
        self._counts = [batch.count for batch in batches]

    def __contains__(self, key: object) -> bool:
        if not isinstance(key, int):
            return False
        at = bisect_right(self._firsts, key) - 1
        return at >= 0 and key < self._firsts[at] + self._counts[at]


def _apart(batch: TaskBatch) -> Iterator[int]:
    """Yield the items of a map that did not come in a list with others: errors, large values."""
    covered = bytearray(batch.count)
    for low, count, _data in batch.values or ():
        covered[low : low + count] = b"\1" * count
    item = -1
    while (item := covered.find(0, item + 1)) >= 0:
        yield item


def _is_over(done: bytearray, alarm: Alarm) -> bool:
    return done.find(0) < 0 or alarm.rang()
