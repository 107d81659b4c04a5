"""Backpressure for each caller: finds the callers that do not read their results.

If the unread results of a process exceed its limit, each caller with more than an equal share of
that limit is *behind*, until half of its share is left. A remote caller is behind while the node
reports a backlog on its link. The mailboxes park the calls of those callers, which avoids
head-of-line blocking of all others.

Each checkpoint repeats the unread replies. A process with a journal therefore has a second, lower
limit for *stalled* callers, which have stopped reading altogether.
"""

import time
from collections.abc import Callable, Mapping

from zray.protocol import knobs, messages
from zray.protocol.ids import node_of
from zray.protocol.limits import DIRECT_BACKLOG_BYTES_MAX, DRAIN_INTERVAL_S

from ..execution_context import ExecutionContext
from .mailbox import Callers

_STALLED_S = 5 * DRAIN_INTERVAL_S
"""A caller is stalled after this time without a read. Even an idle one reads in the background."""
_STALLED_BYTES = knobs.tunes(4 << 20)
"""The unread results of stalled callers at which a process with a journal parks their calls."""
_POLL_S_MIN = 0.001
_POLL_S_MAX = knobs.tunes(0.05)
"""The longest interval between two checks of whether a slow caller has read its results."""


def callers_behind(
    unread: Mapping[bytes, int], limit_bytes: int, before: frozenset[bytes]
) -> frozenset[bytes]:
    """Return the callers that are behind, given the unread bytes of each."""
    share, is_full = limit_bytes // max(1, len(unread)), sum(unread.values()) > limit_bytes
    return frozenset(
        caller
        for caller, nbytes in unread.items()
        if (is_full and nbytes > share) or (caller in before and nbytes > share // 2)
    )


class SlowCallers:
    """Keeps `Callers.behind` current. It calls `resume` between two calls if one has caught up."""

    def __init__(
        self, context: ExecutionContext, callers: Callers, resume: Callable[[], None]
    ) -> None:
        self._context, self._runtime = context, context.runtime
        self._callers, self._resume = callers, resume
        self._poll_s = _POLL_S_MIN
        self._slow_nodes = frozenset[bytes]()
        self._runtime.connection.control_handlers[messages.LinkBacklog] = self._on_link_backlog

    def _on_link_backlog(self, message: messages.LinkBacklog) -> None:
        nodes = self._slow_nodes
        self._slow_nodes = nodes | {message.node} if message.is_behind else nodes - {message.node}
        self.update()

    def update(self) -> None:
        """Measure the unread results (any thread)."""
        runtime, callers = self._runtime, self._callers
        with runtime.lock:
            before, backlogs = callers.behind, runtime.connection.transport.backlogs
            behind = callers_behind(backlogs(), DIRECT_BACKLOG_BYTES_MAX, before)
            if self._context.has_journal:
                behind |= callers_behind(backlogs(_STALLED_S), _STALLED_BYTES, before)
            if nodes := self._slow_nodes:
                behind |= {each for each in [*callers.unanswered] if node_of(each) in nodes}
            if behind == before:
                return
            callers.behind, self._poll_s = behind, _POLL_S_MIN
            runtime.timers.set_alarm(self._poll, time.monotonic() + self._poll_s)
        if before - behind:
            self._context.call_soon(self._resume)

    def _poll(self) -> None:
        self.update()
        with self._runtime.lock:
            if self._callers.behind:
                self._poll_s = min(2 * self._poll_s, _POLL_S_MAX)
                self._runtime.timers.set_alarm(self._poll, time.monotonic() + self._poll_s)
