"""The pending results of zray.watch(), which are Erlang's monitors.

A watch is an object of this process that gets its outcome when the node reports an actor's death.
It needs no message of its own, because a process is subscribed to every actor that it has a route
to. A watch holds no reference to its actor.
"""

from collections.abc import Callable

from zray.protocol.end_reasons import EndReason
from zray.protocol.ids import ActorId

from .reference_counter import ReferenceCounter

EncodeEnd = Callable[[ActorId, EndReason, bytes], bytes]
"""Returns the outcome of a watch, given the actor, the reason and the error of its callers."""


class Watches:
    """The watches that this process owns. Methods need the session's lock, and are idempotent."""

    def __init__(self, references: ReferenceCounter) -> None:
        self._references = references
        self.pending: dict[int, ActorId] = {}
        """The watched actor, by the object number of the watch."""
        self._by_actor: dict[ActorId, set[int]] = {}
        self.encode_end: EncodeEnd = lambda _actor, _reason, cause: cause
        """Set by the I/O layer, because a session never pickles."""
        references.watches, references.watch_dropped = self.pending, self._on_dropped

    def add(self, number: int, actor: ActorId) -> None:
        self._by_actor.setdefault(actor, set()).add(number)
        self.pending[number] = actor

    def actor_ended(self, actor: ActorId, reason: EndReason, cause: bytes) -> None:
        """Resolve the watches of a dead actor."""
        numbers = self._by_actor.get(actor)
        if not numbers:
            return
        # The watcher has learned of the death, so it is not an unhandled error.
        self._references.actor_died(actor, cause, reported=True)
        result = self.encode_end(actor, reason, cause)
        for number in sorted(numbers):
            self.resolve(number, result)

    def resolve(self, number: int, result: bytes) -> bool:
        """Give a watch its outcome. Return False if the number is not that of a pending watch."""
        if number not in self.pending:
            return False
        self._references.arrived(number, result)
        self._remove(number)
        return True

    def _on_dropped(self, number: int) -> None:
        """Remove a watch that no process refers to, since its actor may never end."""
        if number not in self._references.unpublished:
            self._remove(number)
            self._references.dropped_pending.discard(number)

    def _remove(self, number: int) -> None:
        actor = self.pending.pop(number)
        numbers = self._by_actor[actor]
        numbers.discard(number)
        if not numbers:
            del self._by_actor[actor]

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        for number, actor in self.pending.items():
            assert number in self._by_actor[actor], "a watch is missing from its actor's index"
