"""Decides how long a journaled actor keeps its replies, and serves the recovered ones."""

import time
from collections.abc import Set

from zray.journal.checkpoints import Reply
from zray.protocol import knobs
from zray.protocol.ids import return_number, task_number_of
from zray.serialization import blob

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from .commits import Commits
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


class ReplyLog:
    """The unconfirmed replies of one actor."""

    def __init__(
        self,
        context: ExecutionContext,
        commits: Commits,
        output_commit: OutputCommit | None,
        *,
        is_replayed: bool,
    ) -> None:
        self._context = context
        self._commits = commits
        self._output_commit = output_commit
        self._is_replayed = is_replayed
        self._remote_calls = context.outbound.reply_cache.running
        self.recovered: dict[bytes, dict[int, Reply]] = {}
        """Replies of earlier incarnations by caller, until that caller makes a new call."""
        self.expired: dict[bytes, int] = {}
        """For each caller, the last call whose recovered reply has expired. Like the highest
        number of each caller, it stays in the checkpoints until that caller is gone."""
        self._recovered_until = time.monotonic() + _RECOVERED_S
        self.trim_at = _TRIM_INTERVAL

    def restore(self, replies: list[Reply]) -> None:
        """Take over the unconfirmed replies of earlier incarnations."""
        for reply in replies:
            client, number, _result, _special = reply
            self.recovered.setdefault(client, {})[number] = reply

    def on_new_call(self, call: ActorCall) -> None:
        """Drop a caller's recovered replies if it has resent all calls that they could answer."""
        recovered = self.recovered.get(call.client)
        if recovered and call.oldest is None and call.number > max(map(task_number_of, recovered)):
            del self.recovered[call.client]

    def forget(self, gone: Set[bytes]) -> None:
        """Drop the replies to callers that will never ask again."""
        for client in gone:
            self.recovered.pop(client, None)
            self.expired.pop(client, None)

    def recovered_for(self, call: ActorCall) -> list[Reply]:
        """Return the recovered replies to a retried call."""
        recovered = self.recovered.get(call.client, {})
        numbers = (return_number(call.number, index) for index in range(max(1, call.returns)))
        return [self._materialize(recovered[number]) for number in numbers if number in recovered]

    def _materialize(self, reply: Reply) -> Reply:
        client, number, result, _special = reply
        if result[:1] != DEFERRED:
            return reply
        value = blob.decode(result[1:])
        return client, number, self._context.values.make_outcome(value, client, number), True

    def is_answered_remotely(self, call: ActorCall) -> bool:
        """Return whether a duplicate is from another node, and its first reply has left."""
        return call.number not in self._remote_calls.get(call.client, (call.number,))

    def trim(self) -> None:
        """Drop the replies that have left this process."""
        commits, transport = self._commits, self._context.runtime.connection.transport
        if self.recovered and not self._is_replayed and time.monotonic() > self._recovered_until:
            self._expire()
        if len(commits.unconfirmed) <= self.trim_at:
            return
        # A reply passes these stages in this order, so none is missed if another thread moves it.
        unsent = len(commits.withheld)
        unsent += self._output_commit.count_replies() if self._output_commit else 0
        if self._is_replayed:
            # A replay reproduces the replies after some call, so it needs a time without any.
            if not (unsent or self.recovered) and self._context.has_sent_all and self._is_flushed:
                retained = _TRIM_INTERVAL if self._remote_calls else 0
                commits.confirm(retained)
                # A batch has several replies, so there may be fewer calls than retained replies.
                commits.on_sent(max(0, commits.completed - retained))
                self.trim_at = _TRIM_INTERVAL + retained
                return
            if unsent or self.recovered or not transport.backlog_bytes:
                return
        unsent += len(self._context.outbound.unsent)
        if self._is_flushed:
            in_transit = _TRIM_INTERVAL + 2 * unsent if self._remote_calls else 1
            kept = [each for replies in self.recovered.values() for each in replies.values()]
            if transport.backlog_bytes:  # A slow caller keeps only its own replies in the log.
                slow = transport.backlogs()
                for each in commits.unconfirmed[: -(unsent + in_transit)]:
                    client, number, _result, _special = each
                    if client in slow and number not in self.recovered.get(client, ()):
                        kept.append(each)
            if len(commits.unconfirmed) - unsent - in_transit > len(kept):
                commits.confirm(unsent + in_transit, kept)
            self.trim_at = len(kept) + _TRIM_INTERVAL + min(in_transit, _TRIM_INTERVAL)
            self.trim_at += len(kept) // 8  # This amortizes the scan.

    @property
    def _is_flushed(self) -> bool:
        """Whether no flush holds replies. One to another node blocks until the node has read it."""
        runtime = self._context.runtime
        stream = runtime.connection.rpc_stream
        return not (runtime.session.outbox.messages or runtime.sender.forwarded or stream.unsent)

    def _expire(self) -> None:
        knobs.reached("_RECOVERED_S")
        for client, replies in self.recovered.items():
            last = max(map(task_number_of, replies))
            self.expired[client] = max(last, self.expired.get(client, 0))
        self.recovered.clear()
