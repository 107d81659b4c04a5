"""Retains the replies of a journaled actor until a crash can no longer lose them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Generator
from typing import Any

from zray.journal.journal import SENT, Journal
from zray.protocol import knobs
from zray.protocol.ids import return_number, task_number_of
from zray.serialization import blob

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from .deduplication import Reply
from .output_commit import OutputCommit

DEFERRED = b"\xff"
"""Prefixes a replayed result that is stored as an object only if its caller retries."""
_RECOVERED_S = knobs.raises(600.0)
"""The time for which a restarted actor with recovery="state" keeps the replies that its callers may
have missed. A caller that asks later, because it was stopped, gets ActorUnavailableError, and its
call does not run again."""
_TRIM_INTERVAL = 64
"""The log is trimmed after this many replies. It retains as many if callers are on other nodes,
because replies in transit can be lost with this node."""


class _Discard:
    """Stands in for an OutputCommit, and drops every reply."""

    waiting = ()

    def withhold(self, call: int, reply: Reply) -> None:
        pass


class ReplyLog:
    """The replies of one actor. `output_commit` delays them until the journal is replicated."""

    def __init__(
        self, context: ExecutionContext, journal: Journal, output_commit: OutputCommit | None
    ) -> None:
        self._context, self._journal = context, journal
        self.outbound, self.output_commit = context.outbound, output_commit
        self.unconfirmed: list[Reply] = []
        """Replies that may not have left this process. Each checkpoint includes them."""
        self.withheld: list[Reply] = []
        """Replies that wait for the next checkpoint."""
        self.recovered: dict[bytes, dict[int, Reply]] = {}
        """Replies of earlier incarnations by caller, until that caller makes a new call."""
        self.expired: dict[bytes, int] = {}
        """For each caller, the last call whose recovered reply has expired. Like the highest
        number of each caller, it stays in all later checkpoints."""
        self._recovered_until = time.monotonic() + _RECOVERED_S
        self.trim_at = _TRIM_INTERVAL

    def restore(self, replies: list[Reply]) -> None:
        """Take over the unconfirmed replies of earlier incarnations."""
        self.unconfirmed = replies
        for reply in replies:
            client, number, _result, _special = reply
            self.recovered.setdefault(client, {})[number] = reply

    @contextlib.contextmanager
    def muted(self) -> Generator[None]:
        """Drop the replies of calls whose callers knew the actor under an earlier id."""
        discard: Any = _Discard()
        output_commit, self.output_commit = self.output_commit, discard
        try:
            yield
        finally:
            self.output_commit = output_commit
            self.unconfirmed.clear()
            self.withheld.clear()

    def release(self, replies: list[Reply], completed: int) -> None:
        """Send replies that the journal covers up to the call `completed`."""
        for reply in replies:
            if self.output_commit is None:
                self.outbound.reply(*reply)
            else:
                self.output_commit.withhold(completed, reply)

    def on_new_call(self, call: ActorCall) -> None:
        """Drop a caller's recovered replies if it has resent all calls that they could answer."""
        recovered = self.recovered.get(call.client)
        if recovered and call.oldest is None and call.number > max(map(task_number_of, recovered)):
            del self.recovered[call.client]

    def resend(self, call: ActorCall, completed: int) -> bool:
        """Send the recovered replies to a retried call, and return whether there were any."""
        recovered = self.recovered.get(call.client, {})
        numbers = [return_number(call.number, index) for index in range(max(1, call.returns))]
        replies = [recovered[number] for number in numbers if number in recovered]
        self.release([self._materialize(reply) for reply in replies], completed)
        return bool(replies)

    def _materialize(self, reply: Reply) -> Reply:
        client, number, result, _special = reply
        if result[:1] != DEFERRED:
            return reply
        value = blob.decode(result[1:])
        return client, number, self._context.values.make_outcome(value, client, number), True

    def trim_sent(self) -> None:
        """Drop the replies that have left, in an actor whose every reply is in a checkpoint."""
        if self.recovered and time.monotonic() > self._recovered_until:
            knobs.reached("_RECOVERED_S")
            for client, replies in self.recovered.items():
                last = max(map(task_number_of, replies))
                self.expired[client] = max(last, self.expired.get(client, 0))
            self.recovered.clear()
        outbox, transport = (
            self._context.runtime.session.outbox,
            self._context.runtime.connection.transport,
        )
        if len(self.unconfirmed) <= self.trim_at:
            return
        # A reply passes these stages in this order, so none is missed if another thread moves it.
        unsent = len(self.withheld) + (len(self.output_commit.waiting) if self.output_commit else 0)
        unsent += len(self.outbound.unsent)
        if not (outbox.messages or transport.backlog_bytes):
            in_transit = _TRIM_INTERVAL + 2 * unsent if self.outbound.reply_cache.running else 1
            retained = unsent + in_transit
            recovered = [each for replies in self.recovered.values() for each in replies.values()]
            if len(self.unconfirmed) - retained > len(recovered):
                self.unconfirmed[:-retained] = recovered
            self.trim_at = len(recovered) + _TRIM_INTERVAL + min(in_transit, _TRIM_INTERVAL)

    def trim(self, completed: int) -> None:
        """Drop the unconfirmed replies if all of them have left this process."""
        waits = self.withheld or (self.output_commit is not None and self.output_commit.waiting)
        if not waits and self._context.has_sent_all:
            retained = _TRIM_INTERVAL if self.outbound.reply_cache.running else 0
            del self.unconfirmed[: len(self.unconfirmed) - retained]
            # A batch has several replies, so there may be fewer calls than retained replies.
            self._journal.cells[SENT] = max(0, completed - retained)
            self.trim_at = _TRIM_INTERVAL + retained
