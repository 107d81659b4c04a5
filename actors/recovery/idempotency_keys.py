"""Idempotency keys for actor calls: (parent, position).

A task is retried after its worker dies, and so is the interrupted call of a recovered actor. Both
then repeat their outgoing calls, under new numbers. The key of such a call stays the same: it is
the *parent* (the task or call that makes it) and its position among the parent's calls to that
actor. The actor can thus deduplicate (dedup_table.py), and is told which parents have finished for
good. Calls from several threads of one parent may get other positions in a retry.

The calls to each key of KeyedActors are counted apart, in a *lane*: the high bits of the position
are a hash of that key.

The key is appended to the call's wire name, which no other layer interprets.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b
from zlib import crc32

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.ids import object_id
from zray.protocol.method_names import MethodField, key_of
from zray.protocol.packing import packb, unpackb

ParentId = bytes
"""A 16-byte id: that of a task, or the result of parent_id_of() for an actor call."""
_LIST_OF_FOUR = b"\x94"
"""The first byte of a MessagePack list of four."""
_LIST_OF_THREE, _EIGHT_BYTES = b"\x93", b"\xcf"
POSITION_BYTES = 8
"""The position ends a keyed name. The prefix is the same for all of a parent's calls to one method,
so neither side packs or parses it for each call."""
_KEY_BYTES = 16 + len(_EIGHT_BYTES) + POSITION_BYTES
_FEW = 8
LANE_LEN = 1 << 32
_LANES = (1 << 30) - 1


class IdempotencyKey(Struct):
    """The key of one call, and a piggybacked list of finished parents."""

    parent: ParentId
    """b"" if the call only reports finished parents."""
    position: int
    finished: list[ParentId]
    """Parents that will never call again, whose entries the actor may drop."""


def with_key(method: MethodField, key: IdempotencyKey) -> bytes:
    """Return a method's wire name with a key appended."""
    return keyed_prefix(method, key.parent, key.finished) + key.position.to_bytes(
        POSITION_BYTES, "big"
    )


def keyed_prefix(method: MethodField, parent: ParentId, finished: list[ParentId]) -> bytes:
    """Return a keyed wire name without the position at its end."""
    key = packb(finished) + packb(parent) + _EIGHT_BYTES
    return _name_prefix(method) + _LIST_OF_THREE + key


@lru_cache(maxsize=knobs.memoized(1024))
def _name_prefix(method: MethodField) -> bytes:
    if isinstance(method, bytes):
        return _LIST_OF_FOUR + method[1:]  # Replaces the header of a list of three.
    name, _at, group = method.partition("@")
    return _LIST_OF_FOUR + packb(name) + packb(group) + packb({})


def split_key(method: MethodField) -> tuple[MethodField, IdempotencyKey | None]:
    """Split a wire name into the plain name and the key, if it has one."""
    if isinstance(method, str) or method[:1] != _LIST_OF_FOUR:
        return method, None
    name, group, overrides, (finished, parent, position) = unpackb(method)
    key = IdempotencyKey(parent, position, finished)
    if overrides:
        return packb((name, group, overrides)), key
    return f"{name}@{group}" if group else name, key


def lane_of(method: MethodField) -> int:
    """Return the position below a parent's first call with this wire name."""
    key = key_of(method)
    return 0 if key is None else (crc32(key) % _LANES + 1) * LANE_LEN


def key_bytes_of(wire_name: MethodField) -> bytes:
    """Return the parent and position at the end of a wire name, or b"" if it has no key."""
    return (
        wire_name[-_KEY_BYTES:]
        if type(wire_name) is bytes and wire_name[:1] == _LIST_OF_FOUR
        else b""
    )


def parent_id_of(actor: bytes, caller: bytes, number: int, key: IdempotencyKey | None) -> ParentId:
    """Return the id of an actor call as the parent of other calls.

    Args:
        number: the caller's number for the call, which stays the same if it is resent.
        key: the call's own key, if any. It takes precedence, because a retry has another caller.
    """
    if key is None or not key.parent:
        return object_id(caller, number)
    return blake2b(packb([actor, key.parent, key.position]), digest_size=16).digest()


class _ParentCalls(Struct):
    """The calls that one parent has made."""

    counts: dict[tuple[bytes, int], int]
    """The last position for each actor and lane."""
    numbers: dict[tuple[bytes, int], int]
    """The task number of the call with that position."""


class KeyGenerator:
    """Assigns the keys of a worker's outgoing calls, and tracks which parents have finished."""

    def __init__(self) -> None:
        self._parent: ParentId = b""
        self._run: object = None
        self._calls = _ParentCalls({}, {})
        self._returned: dict[ParentId, _ParentCalls] = {}
        """Parents that have returned but may still be retried, because their results are unsent."""
        self._settle_above = 0
        """Amortizes settle(), because thousands of parents may have an unanswered call."""
        self._unreported: dict[bytes, dict[ParentId, None]] = {}
        """The finished parents that have not been reported to each actor."""

    @property
    def has_unreported(self) -> bool:
        """Whether any parent has yet to be reported as finished."""
        return bool(self._parent or self._returned or self._unreported)

    def begin(self, parent: ParentId, run: object = None) -> bool:
        """Make this the current parent; return whether earlier parents are waiting for settle().

        Args:
            run: identifies the attempt, because a task may be retried in the same worker.
        """
        if parent == self._parent and run is self._run:
            return False
        self.end()
        self._parent, self._run = parent, run
        self._returned.pop(parent, None)
        for parents in self._unreported.values():
            parents.pop(parent, None)
        return len(self._returned) > self._settle_above

    def next(self, actor: bytes, lane: int = 0) -> IdempotencyKey:
        """Return the key of the current parent's next call to an actor."""
        position = self.next_position(actor, lane)
        return IdempotencyKey(self._parent, position, list(self._unreported.pop(actor, ())))

    def next_position(self, actor: bytes, lane: int = 0) -> int:
        """Count a call, and return only its position."""
        counts, target = self._calls.counts, (actor, lane)
        counts[target] = position = counts.get(target, lane) + 1
        return position

    def suspend(self) -> tuple[ParentId, _ParentCalls]:
        """Set the current parent aside for resume(), because it waits while others run."""
        state, self._parent, self._calls = (self._parent, self._calls), b"", _ParentCalls({}, {})
        return state

    def resume(self, state: tuple[ParentId, _ParentCalls] | None) -> None:
        if state is not None:
            self.end()
            self._parent, self._calls = state

    def key_at(self, position: int) -> IdempotencyKey:
        """Return the key for a position from next_position()."""
        return IdempotencyKey(self._parent, position, [])

    def record_number(self, actor: bytes, number: int, lane: int = 0) -> None:
        self._calls.numbers[actor, lane] = number

    def roll_back(self, actor: bytes, key: IdempotencyKey) -> None:
        """Take back the key of a call whose submission has failed."""
        target = actor, key.position - key.position % LANE_LEN
        if self._parent == key.parent and self._calls.counts.get(target) == key.position:
            self._calls.counts[target] -= 1
        if key.finished:
            self._unreported[actor] = dict.fromkeys(key.finished) | self._unreported.get(actor, {})

    def end(self) -> None:
        """Record that the current parent has returned."""
        if self._calls.counts:
            self._returned[self._parent] = self._calls
        self._parent, self._run, self._calls = b"", None, _ParentCalls({}, {})

    def settle(self, is_awaited: Callable[[int], bool]) -> None:
        """Mark the returned parents as finished, except those with an unanswered call.

        Args:
            is_awaited: returns whether a call is unanswered, and so may be resent after a restart.
        """
        for parent, calls in list(self._returned.items()):
            if not any(map(is_awaited, calls.numbers.values())):
                del self._returned[parent]
                for actor, _lane in calls.counts:
                    self._unreported.setdefault(actor, {})[parent] = None
        self._settle_above = 2 * len(self._returned) if len(self._returned) > _FEW else 0

    def take_finished(self) -> dict[bytes, list[ParentId]]:
        """Remove and return the finished parents to report to each actor."""
        finished, self._unreported = self._unreported, {}
        return {actor: list(parents) for actor, parents in finished.items()}
