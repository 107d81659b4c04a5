"""Idempotency keys for actor calls: (parent, position).

A task is retried after its worker dies, and so is the interrupted call of a recovered actor. Both
then repeat their outgoing calls, under new numbers. The key of such a call stays the same: it is
the *parent* (the task or call that makes it) and its position among the parent's calls to that
actor. The actor can thus deduplicate (dedup_table.py), and is told which parents have finished for
good. Calls from several threads of one parent may get other positions in a retry.

The key is appended to the call's wire name, which no other layer interprets.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b

from zray._records import define
from zray.protocol.ids import object_id
from zray.protocol.packing import packb, unpackb

Maker = bytes
"""A 16-byte id: that of a task, or the result of parent_id_of() for an actor call."""
_ONE_BYTE = b"\x94"
"""The first byte of a MessagePack list of four."""
_LIST_OF_THREE, _EIGHT_BYTES = b"\x93", b"\xcf"
POSITION_BYTES = 8
"""The position ends a keyed name. The prefix is the same for all of a parent's calls to one method,
so neither side packs or parses it for each call."""


@define
class Mark:
    """The key of one call, and a piggybacked list of finished parents."""

    maker: Maker
    """b"" if the call only reports finished parents."""
    position: int
    over: list[Maker]
    """Parents that will never call again, whose entries the actor may drop."""


def with_mark(method: str | bytes, key: Mark) -> bytes:
    """Return a method's wire name with a key appended."""
    return named_by(method, key.maker, key.over) + key.position.to_bytes(POSITION_BYTES, "big")


def named_by(method: str | bytes, parent: Maker, finished: list[Maker]) -> bytes:
    """Return a keyed wire name without the position at its end."""
    key = packb(finished) + packb(parent) + _EIGHT_BYTES
    return _beginning(method) + _LIST_OF_THREE + key


@lru_cache(maxsize=1024)
def _beginning(method: str | bytes) -> bytes:
    if isinstance(method, bytes):
        return _ONE_BYTE + method[1:]  # Replaces the header of a list of three.
    name, _at, group = method.partition("@")
    return _ONE_BYTE + packb(name) + packb(group) + packb({})


def mark_of(method: str | bytes) -> tuple[str | bytes, Mark | None]:
    """Split a wire name into the plain name and the key, if it has one."""
    if isinstance(method, str) or method[:1] != _ONE_BYTE:
        return method, None
    name, group, overrides, (finished, parent, position) = unpackb(method)
    key = Mark(parent, position, finished)
    if overrides:
        return packb((name, group, overrides)), key
    return f"{name}@{group}" if group else name, key


def maker_of(actor: bytes, caller: bytes, number: int, key: Mark | None) -> Maker:
    """Return the id of an actor call as the parent of other calls.

    Args:
        number: the caller's number for the call, which stays the same if it is resent.
        key: the call's own key, if any. It takes precedence, because a retry has another caller.
    """
    if key is None or not key.maker:
        return object_id(caller, number)
    return blake2b(packb([actor, key.maker, key.position]), digest_size=16).digest()


@define
class _Made:
    """The calls that one parent has made."""

    counts: dict[bytes, int]
    """The number of calls to each actor."""
    numbers: dict[bytes, int]
    """The task number of the last call to each actor."""


class Marks:
    """Assigns the keys of a worker's outgoing calls, and tracks which parents have finished."""

    def __init__(self) -> None:
        self._maker: Maker = b""
        self._run: object = None
        self._made = _Made({}, {})
        self._ended: dict[Maker, _Made] = {}
        """Parents that have returned but may still be retried, because their results are unsent."""
        self._over: dict[bytes, dict[Maker, None]] = {}
        """The finished parents that have not been reported to each actor."""

    @property
    def has_news(self) -> bool:
        """Whether any parent has yet to be reported as finished."""
        return bool(self._maker or self._ended or self._over)

    def begin(self, parent: Maker, run: object = None) -> bool:
        """Make this the current parent; return whether earlier parents are waiting for settle().

        Args:
            run: identifies the attempt, because a task may be retried in the same worker.
        """
        if parent == self._maker and run is self._run:
            return False
        self.end()
        self._maker, self._run = parent, run
        self._ended.pop(parent, None)
        for parents in self._over.values():
            parents.pop(parent, None)
        return bool(self._ended)

    def next(self, actor: bytes) -> Mark:
        """Return the key of the current parent's next call to an actor."""
        position = self._made.counts[actor] = self._made.counts.get(actor, 0) + 1
        return Mark(self._maker, position, list(self._over.pop(actor, ())))

    def count(self, actor: bytes) -> int:
        """Return only the next position, for an actor that this parent has called before."""
        counts = self._made.counts
        counts[actor] = position = counts[actor] + 1
        return position

    def of(self, position: int) -> Mark:
        """Return the key for a position from next_position()."""
        return Mark(self._maker, position, [])

    def called(self, actor: bytes, number: int) -> None:
        self._made.numbers[actor] = number

    def not_called(self, actor: bytes, key: Mark) -> None:
        """Take back the key of a call whose submission has failed."""
        if self._maker == key.maker and self._made.counts.get(actor) == key.position:
            self._made.counts[actor] -= 1
        if key.over:
            self._over[actor] = dict.fromkeys(key.over) | self._over.get(actor, {})

    def end(self) -> None:
        """Record that the current parent has returned."""
        if self._made.counts:
            self._ended[self._maker] = self._made
        self._maker, self._run, self._made = b"", None, _Made({}, {})

    def settle(self, is_awaited: Callable[[int], bool]) -> None:
        """Mark the returned parents as finished, except those with an unanswered call.

        Args:
            is_awaited: returns whether a call is unanswered, and so may be resent after a restart.
        """
        for parent, calls in list(self._ended.items()):
            if not any(map(is_awaited, calls.numbers.values())):
                del self._ended[parent]
                for actor in calls.counts:
                    self._over.setdefault(actor, {})[parent] = None

    def take_over(self) -> dict[bytes, list[Maker]]:
        """Remove and return the finished parents to report to each actor."""
        finished, self._over = self._over, {}
        return {actor: list(parents) for actor, parents in finished.items()}
