"""Reference counting within one process, and the part of it that the node must know.

An object must live while any process can use it, yet most objects never leave the process that
created them and should cost no messages. Counting therefore has two levels. This module counts the
local references: ObjectRefs and arrays that view shared memory. The node's object directory counts
*units* for each process, and frees an object when no process and no other object holds it.

A *key* is an int (the object number) for an object of this process, and the 16-byte id otherwise.

- Private. A new object is known only here. Its first reference is implicit and `extra` counts the
  others, so putting, getting and dropping it needs no message.
- Shared. When a reference is first pickled, share() registers the object with the node. If the
  outcome is still pending, it is published when it arrives. A process that unpickles a reference
  takes a unit with ADD_REF, unless it holds one already.
- Registered. A worker stores a large result at the node on its caller's behalf, so the node counts
  the caller as a holder without any message from it.
- Released. A dropped reference only appends its key to `garbage`, because the garbage collector may
  run in the middle of any code and must not take a lock. collect() later subtracts the counts.
  After the last local reference, it returns all units in one REMOVE_REF.

Invariants:

- The node learns of an object before any other process does: SHARE is an RPC, and RPCs are sent
  before messages. References therefore need no acknowledgements.
- The location of an object is cached only while the node counts this process as a holder. LOCATE
  carries a ticket, so a reply from before a release is never accepted.
- An asynchronous exception may interrupt any method. Each step is either atomic or idempotent.

If this process dies, the node drops its units. If a worker dies between storing a result and
reporting it, the node holds a result that this process has never seen. Such orphaned results, and
the duplicates that retries produce, are released through `unwanted`.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence, Sized
from functools import partial
from itertools import repeat
from operator import itemgetter
from typing import Any

from zray.interrupts.atomic import atomically, called, run_all
from zray.protocol import knobs, messages, outcome
from zray.protocol.attempts import AttemptId, checksum_in, split_attempt
from zray.protocol.codec import encode
from zray.protocol.ids import (
    ObjectId,
    ProcessId,
    node_of,
    number_of,
    object_id,
    owner_of,
    return_number,
    task_number_of,
)
from zray.protocol.limits import PIGGYBACK_BYTES_MAX, PIGGYBACK_FIRST_REFS_MAX
from zray.protocol.purposes import Purpose

from .eager_results import EagerResults
from .outbox import Outbox
from .unhandled_errors import UnhandledErrorTracker

RefKey = int | bytes


_REGISTERED = (outcome.STORED, outcome.WITH_REFS, outcome.REMOTE)
"""The tags of results that the node holds on their owner's behalf."""
_ABSENT = outcome.REMOTE_OUTCOME
_tag_of = itemgetter(0)
_BULK_MIN = 16
_BULK_MAX = knobs.tunes(256, tiny=2)
"""The least and the most dropped references that are collected in bulk."""


class ReferenceCounter:
    """The reference counts of one process. All methods need the session's lock."""

    def __init__(
        self, process: ProcessId, node: ProcessId, results: dict[RefKey, bytes], outbox: Outbox
    ) -> None:
        self.process = process
        self.node = node
        self.results = results
        self.outbox = outbox
        self.eager = EagerResults(results, outbox)
        self.garbage: deque[RefKey] = deque()
        self.extra: dict[RefKey, int] = {}
        """The number of local references beyond the first."""
        self.units: dict[RefKey, int] = {}
        """The units that the node counts for this process. A private object has no entry."""
        self.registered: set[RefKey] = set()
        """Results that the node holds for this process: stored ones, or ones that contain refs."""
        self.checksums: dict[RefKey, int] = {}
        """The checksums that tasks have sent with their stored results."""
        self.attempts: dict[RefKey, AttemptId] = {}
        """The attempt ids of the stored results that have not been shared yet."""
        self.task_arguments: set[RefKey] = set()
        """Objects of other nodes that are held only as arguments. Their owner nodes may not count
        this process, so the first unpickled reference to one takes another unit."""
        self.orphaned: set[int] = set()
        """Results that a dead worker stored for pending tasks. A retry may supersede them."""
        self.unwanted: list[ObjectId] = []
        """Results to release that this process never kept: those of failed or repeated tasks."""
        self.released: dict[ObjectId, int] = {}
        """The units that the next REMOVE_REF returns."""
        self.contained: dict[RefKey, list[object]] = {}
        """The references nested in each value that this process has put."""
        self.views: dict[RefKey, int] = {}
        """Open views of each object. The counts change only under the session's lock."""
        self._closed_views: deque[RefKey] = deque()
        """Views that any thread has closed, and that collect() has yet to subtract."""
        self.dropped_pending: set[RefKey] = set()
        self.shared_pending: list[int] = []
        """The results that were shared since the last flush, before they had arrived."""
        self.unpublished: set[int] = set()
        """Objects that were shared while pending. The node gets their outcomes on arrival."""
        self.locating: dict[RefKey, int] = {}
        """Objects with an unanswered LOCATE, each with its most urgent purpose."""
        self._tickets: dict[RefKey, int] = {}
        """The ticket of the first unanswered LOCATE for each of those objects."""
        self._last_ticket = 0
        self.adopted: set[RefKey] = set()
        """Own objects whose reference came back after a release. Only the node has their value."""
        self.arrivals: list[RefKey] = []
        """Keys whose outcomes have arrived since the session last notified its waiters."""
        self.unhandled_errors = UnhandledErrorTracker()
        self.recreated: dict[ObjectId, int] = {}
        """The local numbers of a dead process's objects that this process creates again."""
        self.restored = 0
        """The number of references that were unpickled here."""
        self.actors: set[RefKey] = set()
        """Referenced actors that were created here, and whose death no call has reported."""
        self.waiting: tuple[Sized, ...] = ()
        """The session's tables of waiters. While all are empty, arrivals are not recorded."""
        self.free_private: Callable[[int], None] = lambda _number: None
        """Set by the store client. Frees the extent of a private object."""
        self.register_private: Callable[[int, list[ObjectId]], None] = lambda _number, _held: None
        """Set by the store client. Hands the extent of a private object to the node and adds the
        object to `registered`, in one atomic step."""
        self.store_private: Callable[[int], None] = lambda _number: None
        """Set by the store client. Moves an inline value into an extent, if one is idle."""
        self.watches: Container[RefKey] = ()
        self.watch_dropped: Callable[[Any], None] = lambda _number: None
        """Set by Watches. Called when the last local reference to one of `watches` is dropped."""
        self.trusts_node = False
        """Set by the I/O layer: whether tasks may depend on values that only this node has."""
        self._last_repeated_task = 0
        """The last task for which the node may have had a different result than this process."""

    def id_of(self, key: RefKey) -> ObjectId:
        return object_id(self.process, key) if isinstance(key, int) else key

    def ref_key_of(self, object_id: ObjectId) -> RefKey:
        if self.recreated and object_id in self.recreated:
            return self.recreated[object_id]
        return number_of(object_id) if owner_of(object_id) == self.process else object_id

    # -- local counting ------------------------------------------------------------------

    def add(self, key: RefKey) -> None:
        """Count another local reference to an object that already has one."""
        self.extra[key] = self.extra.get(key, 0) + 1

    @property
    def has_refs_at_node(self) -> bool:
        """Whether the node holds any object for this process."""
        return bool(self.units or self.registered)

    def is_dropped(self, number: int, returns: int) -> bool:
        """Return whether no process holds a reference to a pending call, as of collect()."""
        numbers = (return_number(number, index) for index in range(max(1, returns)))
        return all(n in self.dropped_pending and n not in self.unpublished for n in numbers)

    def is_shared(self, key: RefKey) -> bool:
        """Return whether the node counts this process among the holders."""
        return key in self.units or key in self.registered

    def ref_granted(self, key: RefKey, location: bytes, *, for_task: bool = False) -> bytes:
        """Count a reference that the node has granted, and return the object's outcome."""
        if self.is_shared(key):
            self.add(key)
        elif for_task and isinstance(key, bytes) and node_of(key) != self.node:
            self.task_arguments.add(key)
        self.units[key] = self.units.get(key, 0) + 1
        known = self.results.get(key)
        if known is None or known[0] == outcome.REMOTE:
            self.results[key] = known = location
            self.record_arrivals((key,))
        return known

    def actor_created(self, number: int) -> None:
        """Count the reference that CREATE_ACTOR implies. An actor's number gets no outcome."""
        atomically(
            partial(self.units.__setitem__, number, 1),
            partial(self.adopted.add, number),
            partial(self.actors.add, number),
        )

    def actor_died(self, actor: ObjectId, cause: bytes, *, reported: bool) -> None:
        """Record the death of an actor created here as an error, unless a call has reported it."""
        key = self.ref_key_of(actor)
        if key in self.actors:
            self.actors.discard(key)
            if not reported:
                self.unhandled_errors.record(key, cause)

    def piggyback_value(self, key: RefKey, nth: int) -> bytes | None:
        """Return the value to send along with a reference, or None if the reader must fetch it.

        Args:
            nth: the position of the reference among those in the enclosing value.
        """
        result = self.results.get(key)
        if result is None or result[0] not in outcome.VALUES or outcome.is_medium(result):
            return None
        is_first = nth <= PIGGYBACK_FIRST_REFS_MAX and not self.is_shared(key)
        return result if is_first or len(result) <= PIGGYBACK_BYTES_MAX else None

    def accept_piggybacked(self, key: RefKey, result: bytes) -> None:
        """Keep the value that was piggybacked on an unpickled reference."""
        if isinstance(key, bytes) and key not in self.locating:  # Otherwise the node will reply.
            self.results.setdefault(key, result)
            self.record_arrivals((key,))

    def restore(self, key: RefKey) -> None:
        """Count an unpickled reference. The first one takes a unit at the node."""
        self.restored += 1
        if isinstance(key, int) and key in self.results and not self.is_shared(key):
            # An earlier reference is still counted, perhaps in `garbage`. Its release must not drop
            # the value.
            self.share(key)
        if key in self.task_arguments and key in self.units:
            add_unit = partial(self.units.__setitem__, key, self.units[key] + 1)
            steps = add_unit, partial(self.task_arguments.discard, key)
            self.outbox.call(messages.AddRef([self.id_of(key)], False), then=steps)
        if key in self.units or key in self.registered:
            self.extra[key] = self.extra.get(key, 0) + 1
            return
        counted = [partial(self.units.__setitem__, key, 1)]
        if key in self.dropped_pending:
            # The reference came back before the outcome, which will arrive without a request.
            counted.append(partial(self.dropped_pending.discard, key))
        elif isinstance(key, int):
            counted.append(partial(self.adopted.add, key))
        self.outbox.call(messages.AddRef([self.id_of(key)], False), then=counted)

    def collect(self) -> None:
        """Subtract the references that were dropped since the last call.

        A key leaves `garbage` only after it is handled, so an interrupted call can be repeated.
        """
        garbage, extra, results = self.garbage, self.extra, self.results
        unhandled = self.unhandled_errors
        if self.released or self.unwanted:
            self._release()  # Left over from an interrupted call.
        if self._closed_views:
            self._subtract_closed_views()
        singly = 0
        while garbage:
            if singly:
                singly -= 1
            elif len(garbage) > _BULK_MIN:
                if self._collect_in_bulk():
                    continue
                singly = _BULK_MAX
            key = garbage[0]
            count = extra.get(key)
            if count is not None:
                first = map(called, (garbage.popleft,))
                run_all(
                    map(extra.pop, first)
                    if count == 1
                    else map(extra.__setitem__, first, (count - 1,))
                )
                continue
            result = results.get(key)
            if (
                result is not None
                and (result[0] == outcome.PICKLE or result[0] == outcome.BLOB)
                and not (unhandled.keys or self.contained or key in self.units)
                and key not in self.registered
            ):
                run_all(map(results.pop, map(called, (garbage.popleft,))))  # Small and unshared.
            else:
                self._drop_last(key, result)
        if self.released or self.unwanted:
            self._release()

    def _drop_last(self, key: RefKey, result: bytes | None) -> None:
        """Handle the last reference to an object, whose key is at the head of `garbage`."""
        units = self.units.get(key, 0)
        if key in self.unhandled_errors.keys:
            is_shared = isinstance(key, int) and units > 0 and key not in self.adopted
            self.unhandled_errors.dropped(key, is_here=result is not None, is_shared=is_shared)
        if isinstance(key, int):
            self._drop_own(key, result, units)
        if self.contained:
            self.contained.pop(key, None)
        if units:
            self.locating.pop(key, None)
            self._tickets.pop(key, None)
            self.actors.discard(key)
            atomically(
                partial(self.released.__setitem__, self.id_of(key), units),
                partial(self.units.pop, key),
                partial(self.adopted.discard, key),
                partial(self.task_arguments.discard, key),
                self.garbage.popleft,
            )
        else:
            self.garbage.popleft()
        if result is not None:
            self.results.pop(key, None)
        elif key in self.watches:
            self.watch_dropped(key)

    def _drop_own(self, number: int, result: bytes | None, units: int) -> None:
        """Release the value of an object of this process, or mark it if that is still pending."""
        if result is None and number not in self.adopted:
            self.dropped_pending.add(number)
            if units:
                self.unhandled_errors.passed_on(number)
        elif number in self.registered:
            self.discard_result(number)
            self.attempts.pop(number, None)
            self.checksums.pop(number, None)
            self.registered.discard(number)
        elif result is not None and result[0] == outcome.STORED and not units:
            self.free_private(number)

    def _collect_in_bulk(self) -> bool:
        """Collect the next keys in one step; return False if they must be handled one by one.

        Most dropped objects are small private values. Handling each separately would cost a sixth
        of the time of the tasks that produced them.
        """
        garbage, results = self.garbage, self.results
        if self.unhandled_errors.keys or self.contained:
            return False
        keys = [garbage[at] for at in range(min(len(garbage), _BULK_MAX))]
        if not (
            self.extra.keys().isdisjoint(keys)
            and self.units.keys().isdisjoint(keys)
            and self.registered.isdisjoint(keys)
            and outcome.VALUES.issuperset(map(_tag_of, map(results.get, keys, repeat(_ABSENT))))
        ):
            return False
        run_all(map(results.pop, map(called, repeat(garbage.popleft, len(keys)))))
        return True

    def _release(self) -> None:
        releases, voided = list(self.released.items()), [*self.unwanted]
        clear = (self.released.clear, self.unwanted.clear)
        self.outbox.call(messages.RemoveRef(releases, voided), then=clear)

    def transfer(
        self, process: ProcessId, keys: Iterable[RefKey]
    ) -> tuple[list[tuple[ObjectId, bytes]], list[Callable[[], object]]]:
        """Take references to stored objects on behalf of a process that is about to receive them.

        Returns:
            The [object id, outcome] of each object in shared memory, which saves the receiver a
            request, and the steps to run atomically with the send, so that the node is notified
            exactly once.
        """
        stored: dict[bytes, bytes] = {}
        for key in keys:
            result = self.results.get(key)
            if result is not None and result[0] == outcome.STORED:
                self.share(key)
                stored[self.id_of(key)] = result
        if not stored:
            return [], []
        rpc = encode(messages.TransferRefs(process, list(stored)))
        return list(stored.items()), [partial(self.outbox.calls.append, rpc)]

    def accept_transfer(self, transferred: Sequence[Sequence[bytes]]) -> list[RefKey]:
        """Take over the references that a sender's transfer() has registered for this process.

        Each returned key counts as one local reference, which the caller must put into `garbage`.
        """
        keys = [self.ref_key_of(object_id) for object_id, _result in transferred]
        for key, (_object_id, result) in zip(keys, transferred, strict=True):
            self.ref_granted(key, result)
        return keys

    # -- views ----------------------------------------------------------------------------

    def view_opened(self, key: RefKey) -> Callable[[], None]:
        """Count a view of an object, and return the function that closes it.

        That function is atomic and idempotent, and it takes no lock: any thread, the garbage
        collector and an exception handler may call it.
        """
        self.add(key)
        self.views[key] = self.views.get(key, 0) + 1
        once = [key]
        closed, dropped = self._closed_views.extend, self.garbage.extend
        return lambda: run_all(map(called, (closed, dropped, list.clear), (once, once, once)))

    def _subtract_closed_views(self) -> None:
        closed, views = self._closed_views, self.views
        while closed:
            count = views.get(closed[0], 0)
            first = map(called, (closed.popleft,))
            step = views.__setitem__ if count > 1 else views.pop
            run_all(map(called, (step,), first, (count - 1,)))

    def unpin(self, object_ids: list[ObjectId]) -> list[ObjectId]:
        """Forget the locations of the objects that no array views, and return those objects."""
        forgotten = []
        for each in object_ids:
            key = self.ref_key_of(each)
            result = self.results.get(key)
            if result is None or key in self.locating or self.views.get(key):
                continue  # In use, or a location is in flight and must stay valid.
            if result[0] == outcome.STORED:
                self.results[key] = outcome.REMOTE_OUTCOME
            forgotten.append(each)
        return forgotten

    # -- Registration with the node --------------------------------------------------------------

    def share(self, key: RefKey) -> None:
        """Register an object with the node, because a reference leaves the process. Idempotent."""
        if self.unhandled_errors.keys:
            self.unhandled_errors.dismiss(key)  # The new holder may retrieve the error.
        if key in self.eager.unread:
            self.eager.passed_on(key)
        if key in self.attempts:
            self._accept(key, is_shared=True)
        if key in self.units or not isinstance(key, int):
            return
        result = self.results.get(key)
        if result is not None and result[0] in (outcome.STORED, outcome.REMOTE):
            if key not in self.registered:
                self.register_private(key, self._ids_in(key))
                self.registered.add(key)
            return
        counted = partial(self.units.__setitem__, key, 1)
        if result is None:
            listed = partial(self.shared_pending.append, key)
            awaited = (counted, partial(self.unpublished.add, key), listed)
            self.outbox.call(messages.Share(self.id_of(key), None, [], True), then=awaited)
            return
        self._publish(key, result, first=True, then=counted)

    def _accept(self, key: RefKey, *, is_shared: bool = False) -> None:
        """Tell the node which attempt of a stored result counts. Idempotent."""
        if (attempt := self.attempts.get(key)) is not None:
            done = [partial(self.attempts.pop, key)] if is_shared else []
            self.outbox.call(messages.Accept(self.id_of(key), attempt, is_shared), then=done)

    def move_to_store(self, key: RefKey) -> bytes:
        """Move a value into shared memory if possible, and return its outcome.

        A value that the node knows cannot move, because other processes already have its outcome.
        """
        if (
            isinstance(key, int)
            and self.results[key][0] in outcome.VALUES
            and not self.is_shared(key)
            and task_number_of(key) > self._last_repeated_task
        ):
            self.store_private(key)
        return self.results[key]

    def share_medium(self, key: RefKey) -> bytes:
        """Have the node store a medium value, and return the outcome for an argument record."""
        self.share(key)
        return outcome.AT_NODE

    def is_at_node(self, key: RefKey) -> bool:
        """Return whether the local node has this inline value and serves it to new holders."""
        if (
            not self.trusts_node
            or key not in self.units
            or self.results[key][0] not in outcome.VALUES
        ):
            return False
        if isinstance(key, bytes):
            return node_of(key) == self.node
        return key not in self.unpublished

    def arrived(self, number: int, result: bytes) -> None:
        """Record the outcome of one of this process's objects. Idempotent."""
        tag = result[0]
        if tag == outcome.STORED or tag == outcome.REMOTE:
            self.registered.add(number)
            result, attempt = split_attempt(result)
            if attempt:
                self.attempts[number] = attempt
                if checksum := checksum_in(attempt):
                    self.checksums[number] = checksum
        elif tag == outcome.WITH_REFS:
            self.registered.add(number)
            _contained, result = outcome.split_refs(result)
        elif tag == outcome.ERROR:
            # An earlier attempt may have died between storing a result and reporting it.
            self.unwanted.append(self.id_of(number))
            self.unhandled_errors.record(number, result)
        if number in self.orphaned:
            if tag not in _REGISTERED:
                self.discard_result(number)
            self._record_repeat(number)
            self.orphaned.discard(number)
        self.results[number] = result
        self.record_arrivals((number,))
        if number in self.unpublished:
            if tag != outcome.STORED and tag != outcome.REMOTE:
                published = partial(self.unpublished.discard, number)
                self._publish(number, result, first=False, then=published)
            else:
                self._accept(number, is_shared=True)
                self.unpublished.discard(number)
        if number in self.dropped_pending:
            atomically(
                partial(self.garbage.append, number), partial(self.dropped_pending.discard, number)
            )

    def record_arrivals(self, keys: Iterable[RefKey]) -> None:
        """Record new outcomes, so that waiters check only these keys and not all of theirs."""
        if any(self.waiting):
            self.arrivals.extend(keys)

    def duplicate_arrived(self, number: int, result: bytes) -> None:
        """Release the outcome of a repeated execution, unless the first result is still held."""
        if result[0] in _REGISTERED:
            self._record_repeat(number)
            if number not in self.registered:
                self.unwanted.append(self.id_of(number))

    def _record_repeat(self, number: int) -> None:
        """Record that the node may have another value than the one that this process keeps."""
        self._last_repeated_task = max(self._last_repeated_task, task_number_of(number))
        self._accept(number)  # A drain waits for the choice.

    def result_orphaned(self, number: int, *, is_awaited: bool) -> None:
        """Handle a result that a dead worker has stored. Release it unless a retry may claim it."""
        self._record_repeat(number)
        if number in self.registered:
            return
        if is_awaited:
            self.orphaned.add(number)
        else:
            self.discard_result(number)

    def release_orphans(self, numbers: Iterable[int]) -> None:
        """Release the orphaned results among these, which no later outcome will claim."""
        for number in self.orphaned.intersection(numbers):
            self.discard_result(number)
            self.orphaned.discard(number)

    def discard_result(self, number: int) -> None:
        """Release any result that a failed task or call stored before it could report it."""
        self.unwanted.append(self.id_of(number))

    def _ids_in(self, key: int) -> list[ObjectId]:
        return [getattr(ref, "id", b"") for ref in self.contained.get(key, ())]

    def _publish(self, key: int, result: bytes, *, first: bool, then: Callable[[], object]) -> None:
        share = messages.Share(self.id_of(key), result, self._ids_in(key), first)
        self.outbox.call(share, then=(then,))

    def locate(self, key: RefKey, purpose: int = Purpose.GET) -> bool:
        """Ask the node for a value; return False if the value will arrive without a request."""
        if isinstance(key, int) and key not in self.adopted:
            result = self.results.get(key)
            if result is None or result[0] != outcome.REMOTE:
                return False
        pending_purpose = self.locating.get(key)
        if pending_purpose is None or purpose < pending_purpose:
            self._accept(key)
            self._last_ticket = ticket = self._last_ticket + 1
            if pending_purpose is None:
                self._tickets[key] = ticket
            record = (partial(self.locating.__setitem__, key, purpose),)
            self.outbox.call(
                messages.Locate([self.id_of(key)], Purpose(purpose), ticket), then=record
            )
        return True

    def on_located(self, object_id: ObjectId, outcome_bytes: bytes, ticket: int) -> None:
        """Handle LOCATED, unless the reply is older than the current request.

        A reply may be in flight while this process releases or unpins the object and then asks for
        it again. The extent that such a reply names may hold another object by now.
        """
        key = self.ref_key_of(object_id)
        if key not in self.locating or ticket < self._tickets[key]:
            return
        if self.is_shared(key):
            known = self.results.get(key)
            self.results[key] = outcome_bytes
            self.record_arrivals((key,))
            if outcome_bytes[0] == outcome.ERROR and (known is None or known[0] != outcome.ERROR):
                self.unhandled_errors.record(key, outcome_bytes)
        if outcome_bytes[0] != outcome.REMOTE or self.locating.get(key) == Purpose.PLACE:
            self.locating.pop(key, None)  # Otherwise a reply with the value will follow.
            self._tickets.pop(key, None)

    # -- Diagnostics -----------------------------------------------------------------------------

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        assert all(count > 0 for count in self.extra.values()), "a reference count is not positive"
        assert all(units > 0 for units in self.units.values()), "a unit count is not positive"
        assert all(count > 0 for count in self.views.values()), "a view count is not positive"
        for number in self.unpublished:
            assert number not in self.results, f"{number:x} has arrived but is not published"
        for key in self.dropped_pending:
            assert key not in self.results, f"{key!r} is dropped but has an outcome"
            assert not self.is_shared(key), f"{key!r} is dropped but still shared"
        assert self.adopted <= self.units.keys(), "an adopted object has no unit"
        assert self.attempts.keys() <= self.registered, "a released result has an attempt id"
        assert self.registered <= self.results.keys(), "a registered result has no outcome"
        for key, result in self.results.items():
            assert result[0] != outcome.WITH_REFS, f"the references in {key!r} were not unwrapped"
            if isinstance(key, bytes) or result[0] == outcome.REMOTE:
                assert self.is_shared(key), f"{key!r} has a location but no reference"
