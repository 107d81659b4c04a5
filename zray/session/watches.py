"""The pending results of zray.watch(), which are Erlang's monitors.

A watch is an object of this process that gets its outcome when the node reports an actor's death.
It needs no message of its own, because a process is subscribed to every actor that it has a route
to. A watch holds no reference to its actor.

The node knows no keys of KeyedActors. The watch of a key is therefore a call, which the shard
answers when the key ends (a long poll). The end of the shard resolves that call too.
"""

from collections.abc import Callable
from typing import NamedTuple

from zray.protocol import messages
from zray.protocol.end_reasons import KILLED, EndReason
from zray.protocol.ids import ActorId
from zray.protocol.method_names import WATCH_KEY, with_options

from .actor_submitter import ActorSubmitter
from .reference_counter import ReferenceCounter
from .routes import ActorCall, ActorRoute, from_timer

EncodeEnd = Callable[[ActorId, EndReason, bytes, bool], bytes]
"""Returns the outcome of a watch, given the actor, the reason, its callers' error and is_final."""
_EMPTY_TUPLE = b"\x80\x05)."
"""The pickle of (), as a constant because a session never pickles."""


class Watch(NamedTuple):
    """The watch of one id. Its route may be bound to another one before the end is reported."""

    actor: ActorId
    route: ActorRoute


class Watches:
    """The watches that this process owns. Methods need the session's lock, and are idempotent."""

    def __init__(self, references: ReferenceCounter, actors: ActorSubmitter) -> None:
        self._references, self._actors = references, actors
        self.pending: dict[int, Watch] = {}
        """The watches by their object numbers."""
        self._by_actor: dict[ActorId, set[int]] = {}
        self.encode_end: EncodeEnd = lambda _actor, _reason, cause, _is_final: cause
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
        reason = shard.end_reason or KILLED
        return self.encode_end(shard.actor, reason, shard.cause, shard.is_final(reason))

    def add(self, number: int, route: ActorRoute) -> None:
        self._by_actor.setdefault(route.actor, set()).add(number)
        self.pending[number] = Watch(route.actor, route)

    def actor_ended(self, actor: ActorId, reason: EndReason, cause: bytes) -> None:
        """Resolve the watches of a dead actor."""
        numbers = self._by_actor.get(actor)
        if not numbers:
            return
        # The watcher has learned of the death, so it is not an unhandled error.
        self._references.actor_died(actor, cause, reported=True)
        for number in sorted(numbers & self.pending.keys()):
            is_final = self.pending[number].route.is_final(reason)
            self.resolve(number, self.encode_end(actor, reason, cause, is_final))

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
        actor = self.pending.pop(number).actor
        numbers = self._by_actor[actor]
        numbers.discard(number)
        if not numbers:
            del self._by_actor[actor]

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        for number, (actor, _route) in self.pending.items():
            assert number in self._by_actor[actor], "a watch is missing from its actor's index"
