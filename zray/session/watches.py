"""The pending results of zray.watch(), which are Erlang's monitors.

A watch is an object of this process that gets its outcome when the node reports an actor's death.
It needs no message of its own, because a process is subscribed to every actor that it has a route
to. A watch holds no reference to its actor.

The node knows no keys of KeyedActors. The watch of a key is therefore a call, which the shard
answers when the key ends (a long poll). The end of the shard resolves that call too.
"""

from collections.abc import Callable

from zray.protocol import messages
from zray.protocol.end_reasons import KILLED, EndReason
from zray.protocol.ids import ActorId
from zray.protocol.method_names import WATCH_KEY, with_options

from .actor_submitter import ActorSubmitter
from .reference_counter import ReferenceCounter
from .routes import ActorCall, ActorRoute, from_timer

EncodeEnd = Callable[[ActorId, EndReason, bytes], bytes]
"""Returns the outcome of a watch, given the actor, the reason and the error of its callers."""
_EMPTY_TUPLE = b"\x80\x05)."
"""The pickle of (), as a constant because a session never pickles."""


class Watches:
    """The watches that this process owns. Methods need the session's lock, and are idempotent."""

    def __init__(self, references: ReferenceCounter, actors: ActorSubmitter) -> None:
        self._references, self._actors = references, actors
        self.pending: dict[int, ActorId] = {}
        """The watched actor, by the object number of the watch."""
        self._by_actor: dict[ActorId, set[int]] = {}
        self.encode_end: EncodeEnd = lambda _actor, _reason, cause: cause
        """Set by the I/O layer, because a session never pickles."""
        references.watches, references.watch_dropped = self, self._on_dropped
        actors.end_of = self._end_of_shard

    def __contains__(self, number: object) -> bool:
        return number in self.pending or number in self._actors.watch_calls

    def add_key(self, number: int, shard: ActorRoute, key: bytes) -> None:
        method = with_options(WATCH_KEY, {"key": key})
        self._actors.watch_calls[number] = shard
        shard.watch_calls.add(number)
        with from_timer():  # The watch does not queue behind calls that lack their arguments.
            self._actors.call(shard, ActorCall(number, method, 1, _EMPTY_TUPLE, None, -1))

    def _end_of_shard(self, shard: ActorRoute) -> bytes:
        # A durable shard has no reason if it has ended with an earlier job.
        return self.encode_end(shard.actor, shard.end_reason or KILLED, shard.cause)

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
        if number in self._references.unpublished:
            return
        if number in self.pending:
            self._remove(number)
            self._references.dropped_pending.discard(number)
        elif not self._actors.cancel_unsent(number, _EMPTY_TUPLE):
            shard = self._actors.by_number[number]
            if shard.process is not None:
                cancel = messages.Cancel(shard.process, number, 0, False, False, WATCH_KEY)
                self._actors.outbox.call(cancel)
            self._actors.fail(shard, number, _EMPTY_TUPLE)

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
