"""Who in this process refers to what, and what the node must know of it.

What    A key is an int for an object of this process, the 16-byte id for one of another. An
        object is private until its reference escapes (is pickled); then the node's directory
        is its home and counts this process's units. Refs and arrays that view the segment
        count alike: the last one to go gives all units back in one RELEASE.
Never   takes a lock in drop(): the collector calls it in the middle of anything.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sized
from functools import partial
from itertools import repeat
from operator import itemgetter

from zray.interrupts.atomic import at_once, called, run_all
from zray.protocol import frames, messages, outcome
from zray.protocol.ids import (
    ObjectId,
    ProcessId,
    node_of,
    number_of,
    object_id,
    owner_of,
    task_number_of,
)
from zray.protocol.limits import ALONG_BYTES_MAX, ALONG_FIRST_REFS_MAX
from zray.protocol.purposes import Purpose

from .outbox import Outbox
from .unhandled_errors import Unheard

Key = int | bytes


_REGISTERED = (outcome.STORED, outcome.HOLDING, outcome.ELSEWHERE)
"""Outcomes of what the node keeps for its owner."""
_ABSENT = outcome.ELSEWHERE_OUTCOME
_tag_of = itemgetter(0)
_FEW, _TOGETHER = 16, 256
"""So many references that were dropped are worth a look at them together, and at most so many."""


class References:
    """References of one process. All methods but drop() need the session's lock."""

    def __init__(
        self, process: ProcessId, node: ProcessId, results: dict[Key, bytes], outbox: Outbox
    ) -> None:
        self.process = process
        self.node = node
        self.results = results
        self.outbox = outbox
        self.garbage: deque[Key] = deque()
        self.extra: dict[Key, int] = {}
        """Local references beyond the first."""
        self.units: dict[Key, int] = {}
        """Units that the node counts for this process; absent: private."""
        self.registered: set[Key] = set()
        """Results that the node holds for this process, as objects or for what they contain."""
        self.doubtful: set[int] = set()
        """What dead workers have made for tasks that are not over: their outcome may be another."""
        self.voided: list[ObjectId] = []
        """Results to be given up that are not kept here: of failed tasks, of second executions."""
        self.released: dict[ObjectId, int] = {}
        """Units that the next RELEASE gives back."""
        self.contained: dict[Key, list[object]] = {}
        """References that a value put by this process holds."""
        self.views: dict[Key, int] = {}
        """Open views of each object. The counts change only under the session's lock."""
        self._closed_views: deque[Key] = deque()
        """Views that any thread has closed, and that collect() has yet to subtract."""
        self.dropped: set[Key] = set()
        self.publish: set[int] = set()
        """Shared while pending: their outcome goes to the directory when it arrives."""
        self.located: dict[Key, int] = {}
        """What the node was asked for and has not answered, with the most urgent purpose."""
        self._tickets: dict[Key, int] = {}
        """For each of those, the ticket of the first LOCATE that is still unanswered."""
        self._last_ticket = 0
        self.adopted: set[Key] = set()
        """Own numbers that came home from elsewhere: only the node knows their value."""
        self.news: list[Key] = []
        """Whose outcome has come since the session last served those who wait for one."""
        self.unheard = Unheard()
        self.made_again: dict[ObjectId, int] = {}
        """Objects that a dead process was to make, and this one makes: our numbers for them."""
        self.restored = 0
        """References that have arrived pickled."""
        self.actors: set[Key] = set()
        """Actors made here, as long as they are referred to and no call has told of their end."""
        self.waiting: tuple[Sized, ...] = ()
        """Set by the session: those who wait. Where nobody does, no news are kept."""
        self.free_private: Callable[[int], None] = lambda _number: None
        """Set by the store client: give the extent of a private object back."""
        self.register_private: Callable[[int, list[ObjectId]], None] = lambda _number, _held: None
        """Set by the store client: hand the extent of a private object to the node, in one step
        with noting it here as registered."""
        self.store_private: Callable[[int], None] = lambda _number: None
        """Set by the store client: move a value that lies here into an extent, if one is idle."""
        self.trusts_node = False
        """Set by the shell: whether tasks may depend on what this node alone has."""
        self._made_twice = 0
        """The last task of which the node may have had a result that is not the one here."""

    def id_of(self, key: Key) -> ObjectId:
        """Return the 16-byte id of a key."""
        return object_id(self.process, key) if isinstance(key, int) else key

    def key_of(self, identity: ObjectId) -> Key:
        """Return the key of a 16-byte id."""
        if self.made_again and identity in self.made_again:
            return self.made_again[identity]
        return number_of(identity) if owner_of(identity) == self.process else identity

    # -- local counting ------------------------------------------------------------------

    def add(self, key: Key) -> None:
        """Count one more local reference to an object that has one already."""
        self.extra[key] = self.extra.get(key, 0) + 1

    @property
    def holds_at_node(self) -> bool:
        """Whether the node keeps something for this process."""
        return bool(self.units or self.registered)

    def is_shared(self, key: Key) -> bool:
        """Return whether the node counts this process among the holders."""
        return key in self.units or key in self.registered

    def fetched(self, key: Key, place: bytes) -> bytes:
        """A HOLD was granted, for one more local reference; returns where the value lies."""
        if self.is_shared(key):
            self.add(key)
        self.units[key] = self.units.get(key, 0) + 1
        known = self.results.get(key)
        if known is None or known[0] == outcome.ELSEWHERE:
            self.results[key] = known = place
            self.heard((key,))
        return known

    def created(self, number: int) -> None:
        """CREATE_ACTOR counts as our first hold; no outcome of this number will come."""
        at_once(
            partial(self.units.__setitem__, number, 1),
            partial(self.adopted.add, number),
            partial(self.actors.add, number),
        )

    def actor_died(self, actor: ObjectId, cause: bytes, *, told: bool) -> None:
        """An actor is dead; where it was made here, and no call fails for it, that is an error."""
        key = self.key_of(actor)
        if key in self.actors:
            self.actors.discard(key)
            if not told:
                self.unheard.came(key, cause)

    def along(self, key: Key, nth: int) -> bytes | None:
        """Return the value that is to travel with a reference; None: its reader asks the node.

        Args:
            key: of its object.
            nth: which of the references in one value it is.
        """
        found = self.results.get(key)
        if found is None or found[0] not in outcome.VALUES:
            return None
        is_first = nth <= ALONG_FIRST_REFS_MAX and not self.is_shared(key)
        return found if is_first or len(found) <= ALONG_BYTES_MAX else None

    def came_along(self, key: Key, found: bytes) -> None:
        """A reference that was just restored has brought its value."""
        if isinstance(key, bytes) and key not in self.located:  # Else the node's answer is awaited.
            self.results.setdefault(key, found)

    def restore(self, key: Key) -> None:
        """Count a reference that arrived pickled; the first one takes a hold at the node."""
        self.restored += 1
        if key in self.units or key in self.registered:
            self.extra[key] = self.extra.get(key, 0) + 1
            return
        counted = [partial(self.units.__setitem__, key, 1)]
        if key in self.dropped:
            # It came home before its outcome, which comes by itself.
            counted.append(partial(self.dropped.discard, key))
        elif isinstance(key, int):
            counted.append(partial(self.adopted.add, key))
        self.outbox.call(messages.HOLD, [self.id_of(key)], False, then=counted)

    def collect(self) -> None:
        """Settle what was dropped since the last call.

        A key stays in the garbage until it is settled: whoever is cut off begins with it again.
        """
        garbage, extra, results, unheard = self.garbage, self.extra, self.results, self.unheard
        if self.released or self.voided:
            self._release()  # What one that was cut off has left.
        if self._closed_views:
            self._subtract_closed_views()
        apart = 0
        while garbage:
            if apart:
                apart -= 1
            elif len(garbage) > _FEW:
                if self._collect_together():
                    continue
                apart = _TOGETHER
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
            found = results.get(key)
            if (
                found is not None
                and (found[0] == outcome.PICKLE or found[0] == outcome.BLOB)
                and not (unheard.keys or self.contained or key in self.units)
                and key not in self.registered
            ):
                run_all(map(results.pop, map(called, (garbage.popleft,))))  # Small and unshared.
                continue
            units = self.units.get(key, 0)
            if unheard.keys and key in unheard.keys:
                is_shared = isinstance(key, int) and units > 0 and key not in self.adopted
                unheard.dropped(key, is_here=found is not None, is_shared=is_shared)
            if isinstance(key, int):
                if found is None and key not in self.adopted:
                    self.dropped.add(key)
                    if units:
                        unheard.passed_on(key)
                elif key in self.registered:
                    self.void(key)
                    self.registered.discard(key)
                elif found is not None and found[0] == outcome.STORED and not units:
                    self.free_private(key)
            if self.contained:
                self.contained.pop(key, None)
            if units:
                self.located.pop(key, None)
                self._tickets.pop(key, None)
                self.actors.discard(key)
                at_once(
                    partial(self.released.__setitem__, self.id_of(key), units),
                    partial(self.units.pop, key),
                    partial(self.adopted.discard, key),
                    garbage.popleft,
                )
            else:
                garbage.popleft()
            if found is not None:
                results.pop(key, None)
        if self.released or self.voided:
            self._release()

    def _collect_together(self) -> bool:
        """Settle the next of the garbage in one step; False: it takes a look at each of them.

        Mostly these are small values that nobody else has, and one by one they take a sixth of the
        time of the tasks that made them.
        """
        garbage, results = self.garbage, self.results
        if self.unheard.keys or self.contained:
            return False
        keys = [garbage[at] for at in range(min(len(garbage), _TOGETHER))]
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
        releases, voided = list(self.released.items()), [*self.voided]
        said = (self.released.clear, self.voided.clear)
        self.outbox.call(messages.RELEASE, releases, voided, then=said)

    def transfer(
        self, process: ProcessId, keys: Iterable[Key]
    ) -> tuple[list[list[bytes]], list[Callable[[], object]]]:
        """Take holds for a process that is about to be sent the values of these objects.

        Returns [object id, outcome] of each that lies in shared memory: it need not ask for those.
        And what is to happen in the step that sends them: the node is told so once.
        """
        held: dict[bytes, bytes] = {}
        for key in keys:
            found = self.results.get(key)
            if found is not None and found[0] == outcome.STORED:
                self.share(key)
                held[self.id_of(key)] = found
        if not held:
            return [], []
        told = frames.pack(messages.TRANSFER, process, list(held))
        return [list(pair) for pair in held.items()], [partial(self.outbox.calls.append, told)]

    def accept(self, held: list[list[bytes]]) -> list[Key]:
        """Take over what transfer() says; each key returned is one local reference to drop."""
        keys = [self.key_of(identity) for identity, _found in held]
        for key, (_identity, found) in zip(keys, held, strict=True):
            self.fetched(key, found)
        return keys

    # -- views ----------------------------------------------------------------------------

    def view_opened(self, key: Key) -> Callable[[], None]:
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

    def unpin(self, identities: list[ObjectId]) -> list[ObjectId]:
        """Forget where these lie unless an array views them; returns the forgotten."""
        forgotten = []
        for identity in identities:
            key = self.key_of(identity)
            found = self.results.get(key)
            if found is None or key in self.located or self.views.get(key):
                continue  # In use, or news of its place are on their way and must stay true.
            if found[0] == outcome.STORED:
                self.results[key] = outcome.ELSEWHERE_OUTCOME
            forgotten.append(identity)
        return forgotten

    # -- what the node must know -----------------------------------------------------------

    def share(self, key: Key) -> None:
        """The reference escapes: make the directory the object's home (once)."""
        if self.unheard.keys:
            self.unheard.dismiss(key)  # Its new holder may ask.
        if key in self.units or not isinstance(key, int):
            return
        found = self.results.get(key)
        if found is not None and found[0] in (outcome.STORED, outcome.ELSEWHERE):
            if key not in self.registered:
                self.register_private(key, self._ids_in(key))
                self.registered.add(key)
            return
        counted = partial(self.units.__setitem__, key, 1)
        if found is None:
            awaited = (counted, partial(self.publish.add, key))
            self.outbox.call(messages.SHARE, self.id_of(key), None, [], True, then=awaited)
            return
        self._publish(key, found, first=True, then=counted)

    def stored(self, key: Key) -> bytes:
        """Have a value lie in shared memory from now on, where that can be; returns its outcome.

        It can't where the node knows of the object: others have been told what it is.
        """
        if (
            isinstance(key, int)
            and self.results[key][0] in outcome.VALUES
            and not self.is_shared(key)
            and task_number_of(key) > self._made_twice
        ):
            self.store_private(key)
        return self.results[key]

    def is_at_node(self, key: Key) -> bool:
        """Whether this node has the value that lies here, and tells it whoever takes a hold."""
        if (
            not self.trusts_node
            or key not in self.units
            or self.results[key][0] not in outcome.VALUES
        ):
            return False
        if isinstance(key, bytes):
            return node_of(key) == self.node
        return key not in self.publish and task_number_of(key) > self._made_twice

    def arrived(self, number: int, found: bytes) -> None:
        """An outcome for one of this process's numbers is here: keep it, or let it go.

        May be called again with the same: each step leaves what the next ones need.
        """
        tag = found[0]
        if tag == outcome.STORED or tag == outcome.ELSEWHERE:
            self.registered.add(number)
        elif tag == outcome.HOLDING:
            self.registered.add(number)
            _contained, found = outcome.held(found)
        elif tag == outcome.ERROR:
            # An execution before this one may have died between making a result and saying so.
            self.voided.append(self.id_of(number))
            self.unheard.came(number, found)
        if number in self.doubtful:
            if tag not in _REGISTERED:
                self.void(number)
            self.doubtful.discard(number)
        self.results[number] = found
        self.heard((number,))
        if number in self.publish:
            if tag != outcome.STORED and tag != outcome.ELSEWHERE:
                said = partial(self.publish.discard, number)
                self._publish(number, found, first=False, then=said)
            else:
                self.publish.discard(number)
        if number in self.dropped:
            at_once(partial(self.garbage.append, number), partial(self.dropped.discard, number))

    def heard(self, keys: Iterable[Key]) -> None:
        """Outcomes of these are here: whoever waits looks at them alone, not at all it awaits."""
        if any(self.waiting):
            self.news.extend(keys)

    def arrived_again(self, number: int, found: bytes) -> None:
        """An outcome of a second execution: give it up unless the first is still here."""
        if found[0] in _REGISTERED and number not in self.registered:
            self._made_twice = max(self._made_twice, task_number_of(number))
            self.voided.append(self.id_of(number))

    def left_behind(self, number: int, *, is_awaited: bool) -> None:
        """A dead worker has made this for us, and no word of it is here: give it up, or wait."""
        self._made_twice = max(self._made_twice, task_number_of(number))
        if is_awaited:
            self.doubtful.add(number)
        else:
            self.void(number)

    def over(self, numbers: Iterable[int]) -> None:
        """No more word of these will come, or none that names what the node keeps."""
        for number in self.doubtful.intersection(numbers):
            self.void(number)
            self.doubtful.discard(number)

    def void(self, number: int) -> None:
        """A task or call has failed: it may have died between making its result and saying so."""
        self.voided.append(self.id_of(number))

    def _ids_in(self, key: int) -> list[ObjectId]:
        return [getattr(ref, "id", b"") for ref in self.contained.get(key, ())]

    def _publish(self, key: int, found: bytes, *, first: bool, then: Callable[[], object]) -> None:
        fields = (self.id_of(key), found, self._ids_in(key), first)
        self.outbox.call(messages.SHARE, *fields, then=(then,))

    def locate(self, key: Key, purpose: int = Purpose.GET) -> bool:
        """Ask the node for a value only it knows; False where the value will come by itself."""
        if isinstance(key, int) and key not in self.adopted:
            found = self.results.get(key)
            if found is None or found[0] != outcome.ELSEWHERE:
                return False
        asked = self.located.get(key)
        if asked is None or purpose < asked:
            self._last_ticket = ticket = self._last_ticket + 1
            if asked is None:
                self._tickets[key] = ticket
            asks = (partial(self.located.__setitem__, key, purpose),)
            self.outbox.call(messages.LOCATE, [self.id_of(key)], int(purpose), ticket, then=asks)
        return True

    def found(self, identity: ObjectId, outcome_bytes: bytes, ticket: int) -> None:
        """LOCATED: take the node's answer, unless it is older than the question.

        An answer may be in flight while this process releases or unpins the object and then asks
        for it again. The extent that such an answer names may hold another object by now.
        """
        key = self.key_of(identity)
        if key not in self.located or ticket < self._tickets[key]:
            return
        if self.is_shared(key):
            known = self.results.get(key)
            self.results[key] = outcome_bytes
            self.heard((key,))
            if outcome_bytes[0] == outcome.ERROR and (known is None or known[0] != outcome.ERROR):
                self.unheard.came(key, outcome_bytes)
        if outcome_bytes[0] != outcome.ELSEWHERE or self.located.get(key) == Purpose.PLACE:
            self.located.pop(key, None)  # Else it answers an earlier question: the value will come.
            self._tickets.pop(key, None)

    # -- for people and tests --------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return counts for status and tests."""
        return {
            "results": len(self.results),
            "shared": len(self.units),
            "views": sum(self.views.values()) - len(self._closed_views),
            "awaited": len(self.located),
            "dropped_early": len(self.dropped),
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        assert all(count > 0 for count in self.extra.values()), "a count of no references"
        assert all(units > 0 for units in self.units.values()), "a count of no units"
        assert all(count > 0 for count in self.views.values()), "a count of no views"
        for number in self.publish:
            assert number not in self.results, f"{number:x} is here and not published"
        for key in self.dropped:
            assert key not in self.results, f"{key!r} is kept for nobody"
            assert not self.is_shared(key), f"{key!r} is dropped and held"
        assert self.adopted <= self.units.keys(), "adopted without a hold"
        assert self.registered <= self.results.keys(), "a result is registered and not here"
        for key, found in self.results.items():
            assert found[0] != outcome.HOLDING, f"the holds of {key!r} were not taken over"
            if isinstance(key, bytes) or found[0] == outcome.ELSEWHERE:
                assert self.is_shared(key), f"the place of {key!r} is known and not held"
