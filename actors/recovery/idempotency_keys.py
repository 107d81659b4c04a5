"""Idempotency keys for actor calls: (parent, position).

A task is retried after its worker dies, and so is the interrupted call of a recovered actor. Both
then repeat their outgoing calls, under new numbers. The idempotency key of such a call stays the
same: it is the *parent* (the task or call that makes it) and its position among the parent's calls
to that actor. The actor can thus deduplicate (dedup_table.py), and is told which parents have
finished for good. A task may call in another order in its retry, so the actor matches its calls by
their fingerprints (call_matching.py).

A parent whose worker is killed reports nothing. So its id begins with its *origin*, after whose end
it cannot run again: the owner of a task, or the actor of a call. The receiver then forgets the
parent by itself (lifecycle/dead_callers.py). An actor that can resume under a new id has no origin.

The calls to each key of KeyedActors are counted apart, in a *lane*: the high bits of the position
are a hash of that key. The calls inside each step have lanes of their own. So have the calls of
generators, above all others.
"""

from collections.abc import Callable
from hashlib import blake2b
from zlib import crc32

from msgspec import Struct

from zray.protocol.ids import OBJECT_ID_BYTES, object_id
from zray.protocol.method_names import POSITION_BYTES, IdempotencyKey, MethodField, ParentId, key_of
from zray.protocol.packing import packb
from zray.session.routes import ActorName

_FEW = 8
LANE_LEN = 1 << 32
_LANES = (1 << 30) - 1
_STREAM_LANES = 1 << 62
STREAM = b"\xc1"
"""Ends the name of a sequence of such calls (attempts.py)."""


def lane_of(method: MethodField, is_stream: bool = False, step: int = 0) -> int:
    """Return the position below a parent's first call with this method field."""
    key = key_of(method)
    if step:
        key = STREAM + packb(step) + (key or b"")
    lane = 0 if key is None else (crc32(key) % _LANES + 1) * LANE_LEN
    return lane + _STREAM_LANES if is_stream else lane


def lane_at(position: int) -> int:
    return position - position % LANE_LEN


def is_of_stream(position: int) -> bool:
    return position >= _STREAM_LANES


def origin_of(parent: ParentId) -> bytes:
    """Return the process or actor that a parent cannot outlive, or b"" if there is none."""
    return parent[:-OBJECT_ID_BYTES]


def parent_id_of(
    actor: bytes, caller: bytes, number: int, idempotency_key: IdempotencyKey | None
) -> ParentId:
    """Return the id of an actor call as the parent of other calls.

    Args:
        number: the caller's number for the call, which stays the same if it is resent.
        idempotency_key: the call's own. It takes precedence, because a retry has another caller.
    """
    if idempotency_key is None or not idempotency_key.parent:
        return object_id(caller, number)
    return blake2b(
        packb([actor, idempotency_key.parent, idempotency_key.position]), digest_size=16
    ).digest()


class _ParentCalls(Struct):
    """The calls that one parent has made."""

    counts: dict[tuple[bytes, int], int]
    """The last position for each actor and lane."""
    numbers: dict[tuple[bytes, int], int]
    """The task number of the call with that position."""
    first_ids: dict[ActorName, bytes]
    """The id by which the parent has first called each named actor."""


class IdempotencyKeys:
    """Numbers a worker's outgoing calls, and tracks which parents have finished."""

    def __init__(self) -> None:
        self._parent: ParentId = b""
        self._run: object = None
        self.attempt = 0
        """The number of the current parent's attempt among all attempts in this worker."""
        self._calls = _ParentCalls({}, {}, {})
        self._returned: dict[ParentId, _ParentCalls] = {}
        """Parents that have returned but may still be retried, because their results are unsent."""
        self._settle_above = 0
        """Amortizes settle(), because thousands of parents may have an unanswered call."""
        self._unreported: dict[bytes, dict[ParentId, None]] = {}
        """The finished parents that have not been reported to each actor."""
        self.unconfirmed: dict[ParentId, list[bytes]] = {}
        """The tasks whose submitters the I/O layer must ask for a receipt, with their actors."""

    @property
    def has_unreported(self) -> bool:
        """Whether any parent has yet to be reported as finished."""
        return bool(self._parent or self._returned or self._unreported)

    @property
    def returned_count(self) -> int:
        return len(self._returned)

    def begin(self, parent: ParentId, run: object = None) -> bool:
        """Make this the current parent; return whether earlier parents are waiting for settle().

        Args:
            run: identifies the attempt, because a task may be retried in the same worker.
        """
        if parent == self._parent and run is self._run:
            return False
        self.end()
        self._parent, self._run = parent, run
        self.attempt += 1
        self._returned.pop(parent, None)
        for parents in self._unreported.values():
            parents.pop(parent, None)
        return len(self._returned) > self._settle_above

    def next(self, actor: bytes, lane: int = 0, name: ActorName | None = None) -> IdempotencyKey:
        """Return the idempotency key of the current parent's next call to an actor."""
        position = self.next_position(actor, lane, name)
        return IdempotencyKey(self._parent, position, list(self._unreported.pop(actor, ())))

    def next_position(self, actor: bytes, lane: int = 0, name: ActorName | None = None) -> int:
        """Count a call, and return only its position.

        Two ids of one name may reach the same revived actor, which would take equal positions for
        a repeat. The later id therefore has its own lanes. The lane must depend on the parent's
        calls alone, because the state of a route differs between attempts.
        """
        if name is not None and self._calls.first_ids.setdefault(name, actor) != actor:
            own = (crc32(actor + lane.to_bytes(POSITION_BYTES, "big")) % _LANES + 1) * LANE_LEN
            lane = own + _STREAM_LANES if is_of_stream(lane) else own
        counts, target = self._calls.counts, (actor, lane)
        counts[target] = position = counts.get(target, lane) + 1
        return position

    def suspend(self) -> tuple[ParentId, _ParentCalls]:
        """Set the current parent aside for resume(), because it waits while others run."""
        state, self._parent, self._calls = (
            (self._parent, self._calls),
            b"",
            _ParentCalls({}, {}, {}),
        )
        return state

    def resume(self, state: tuple[ParentId, _ParentCalls] | None) -> None:
        if state is not None:
            self.end()
            self._parent, self._calls = state

    def at(self, position: int) -> IdempotencyKey:
        """Return the idempotency key for a position from next_position()."""
        return IdempotencyKey(self._parent, position, [])

    def record_number(self, actor: bytes, number: int, lane: int = 0) -> None:
        self._calls.numbers[actor, lane] = number

    def roll_back(self, actor: bytes, idempotency_key: IdempotencyKey) -> None:
        """Take back the idempotency key of a call whose submission has failed."""
        target = actor, lane_at(idempotency_key.position)
        if (
            self._parent == idempotency_key.parent
            and self._calls.counts.get(target) == idempotency_key.position
        ):
            self._calls.counts[target] -= 1
        if idempotency_key.finished:
            unreported = self._unreported.get(actor, {})
            self._unreported[actor] = dict.fromkeys(idempotency_key.finished) | unreported

    def end(self) -> None:
        """Record that the current parent has returned."""
        if self._calls.counts:
            self._returned[self._parent] = self._calls
        self._parent, self._run, self._calls = b"", None, _ParentCalls({}, {}, {})

    def settle(
        self,
        is_awaited: Callable[[int], bool],
        needs_receipt: Callable[[ParentId], bool] = lambda _parent: False,
    ) -> None:
        """Mark the returned parents as finished, except those with an unanswered call.

        Args:
            is_awaited: returns whether a call is unanswered, and so may be resent after a restart.
            needs_receipt: returns whether a parent's result can be lost after it has been sent.
        """
        for parent, calls in list(self._returned.items()):
            if not any(map(is_awaited, calls.numbers.values())):
                del self._returned[parent]
                actors = [*dict.fromkeys(actor for actor, _lane in calls.counts)]
                if needs_receipt(parent):
                    self.unconfirmed[parent] = actors
                else:
                    self.finish(parent, actors)
        self._settle_above = 2 * len(self._returned) if len(self._returned) > _FEW else 0

    def finish(self, parent: ParentId, actors: list[bytes]) -> None:
        """Queue the reports of a parent's end, unless it has begun again."""
        if parent != self._parent and parent not in self._returned:
            for actor in actors:
                self._unreported.setdefault(actor, {})[parent] = None

    def take_finished(self) -> dict[bytes, list[ParentId]]:
        """Remove and return the finished parents to report to each actor."""
        finished, self._unreported = self._unreported, {}
        return {actor: list(parents) for actor, parents in finished.items()}
