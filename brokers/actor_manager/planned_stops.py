"""Lets running calls finish before a move kills their worker, or before the node stops.

This is the I/O layer of quiescence.py. The owner node stops the worker of each move by itself,
because calls to an actor that has moved run on its new node. A stopping node stops all its workers
together, and ignores the moves meanwhile, so that only one node at a time polls a worker.

The node polls with QUIESCE, which also renews the worker's hold on its calls. If the node dies, the
hold expires and the actors serve again.
"""

import itertools
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import UPGRADE_DRAIN_S
from zray.protocol.messages import Quiesce, QuiesceReply

from ..processes.loop import Loop
from ..processes.sender import ProcessSender
from ..scheduling.remote_grants import RemoteGrants
from .manager import ActorManager
from .quiescence import Quiescence

_log = logging.getLogger(__name__)

_POLL_S = 0.05
_WATERMARKS_S = 1.0
"""The time for which a stop waits for the GCS to record the progress of the journals."""
_HOLD_S = 5.0
"""A worker serves again if it gets no QUIESCE for this time."""


class _Move(NamedTuple):
    quiescence: Quiescence
    finish: Callable[[], bool]
    """Kills the worker, or returns False if its actors can no longer move."""
    postpone: Callable[[float], None] | None
    """Gets the duration of a failed attempt. Without it, the deadline forces the move."""


@dataclass(eq=False)
class PlannedStops:
    """The moves that wait for running calls, and the stop of this node."""

    _node_id: NodeId
    _loop: Loop
    _sender: ProcessSender
    _grants: RemoteGrants
    _manager: ActorManager
    raise_watermarks: Callable[[], Awaitable[None]]
    """Has the GCS record the progress of this node's journals."""

    def __post_init__(self) -> None:
        self._round_ids = (self._node_id + each.to_bytes(8) for each in itertools.count())
        self._moves: dict[ProcessId, _Move] = {}
        self._own: Quiescence | None = None
        self._stop_reason = ""
        self._is_stop_due = False
        self._timer = -1
        self.last_move_at = -math.inf
        """The last time at which any node has polled a worker of this node for a move."""

    # -- moves -----------------------------------------------------------------------------------

    def migrate(self, worker: ProcessId, timeout_s: float = UPGRADE_DRAIN_S) -> None:
        """Move a worker's actors off a draining node. A repeat replaces the timeout."""
        if self._manager.can_migrate(worker):
            self.move(worker, timeout_s, lambda: self._manager.migrate(worker))

    def move(
        self,
        worker: ProcessId,
        timeout_s: float,
        finish: Callable[[], bool],
        postpone: Callable[[float], None] | None = None,
    ) -> None:
        """Call `finish` when a worker is quiescent. See _Move for the callbacks."""
        now = self._loop.now
        if not (timeout_s > 0 and self._manager.by_worker.get(worker)):
            finish()
            return
        if worker in self._moves:
            quiescence = self._moves[worker].quiescence
            quiescence.deadline = now + timeout_s
        else:
            quiescence = Quiescence([worker], self._round_ids, now, now + timeout_s)
            self._poll_in(0.0)
        self._moves[worker] = _Move(quiescence, finish, postpone)

    def moving_from(self, node: NodeId) -> list[ProcessId]:
        return [worker for worker in self._moves if node_of(worker) == node]

    def drain_cancelled(self, node: NodeId) -> None:
        for worker in self.moving_from(node):
            del self._moves[worker]
            self._release(worker)

    def _end_move_if_due(self, worker: ProcessId) -> None:
        quiescence, finish, postpone = self._moves[worker]
        now = self._loop.now
        is_late = now >= quiescence.deadline
        # A call that has already run for longer than the whole attempt is not worth a stall.
        is_slow = quiescence.longest_call_s > quiescence.deadline - quiescence.began_at
        if quiescence.is_quiescent or (is_late and postpone is None):
            if not finish():
                self._release(worker)
            elif not quiescence.is_quiescent:
                _log.warning(f"the actors of worker {worker.hex()} move with unfinished calls")
        elif postpone is not None and (is_late or is_slow or quiescence.is_refused):
            self._release(worker)
            postpone(now - quiescence.began_at)
        else:
            return
        del self._moves[worker]

    def _release(self, worker: ProcessId) -> None:
        self.forward(worker, Quiesce(b"", hold_s=0.0))

    # -- this node -------------------------------------------------------------------------------

    @property
    def is_node_quiescing(self) -> bool:
        return self._own is not None

    @property
    def is_stop_requested(self) -> bool:
        return bool(self._stop_reason)

    def describe_wait(self) -> dict[str, Any] | None:
        """Return the calls that delay this node's stop, and the time until they are interrupted."""
        if (own := self._own) is None or self._is_stop_due:
            return None
        return {"calls": own.longest_calls, "left_s": max(0.0, own.deadline - self._loop.now)}

    def quiesce_node(self, timeout_s: float) -> None:
        """Hold the calls of all actors that would end with this node, until the timeout."""
        deadline = self._loop.now + timeout_s
        if self._own is None:
            self._own = Quiescence(self._own_workers(), self._round_ids, self._loop.now, deadline)
            self._poll_in(0.0)
        self._own.deadline = min(self._own.deadline, deadline)

    def stop_node(self, reason: str, timeout_s: float = UPGRADE_DRAIN_S) -> None:
        """Stop this node after the running calls of its actors, or after the timeout."""
        self._stop_reason = self._stop_reason or reason
        self.quiesce_node(timeout_s)
        self._stop_node_if_due()

    def _own_workers(self) -> list[ProcessId]:
        leases = self._grants.leases
        workers = [worker for worker, lease in leases.items() if lease.for_actor]
        for worker, actor_ids in self._manager.by_worker.items():
            is_local = node_of(worker) == self._node_id
            actors = (self._manager.actors[each] for each in actor_ids)
            if any(
                not a.is_served and (is_local or not (a.outlives_owner_node and a.keeps_worker))
                for a in actors
            ):
                workers.append(worker)
        return workers

    def _stop_node_if_due(self) -> None:
        if (own := self._own) is None or self._is_stop_due or self._loop.stopping is not None:
            return
        is_late = self._loop.now >= own.deadline
        if self._stop_reason and (is_late or own.is_quiescent):
            if own.workers_ahead:
                _log.warning(f"this node stops with calls in {len(own.workers_ahead)} workers")
            self._is_stop_due = True
            self._loop.spawn(self._stop_after_watermarks())
        elif is_late:
            self._own = None  # Unless the drain stops the node now, the holds expire.

    async def _stop_after_watermarks(self) -> None:
        stop = partial(self._loop.stop, self._stop_reason, is_requested=True)
        timer = self._loop.call_at(self._loop.now + _WATERMARKS_S, stop)
        await self.raise_watermarks()
        self._loop.cancel(timer)
        stop()

    # -- polling ---------------------------------------------------------------------------------

    def forward(self, worker: ProcessId, message: Quiesce) -> None:
        """Pass the QUIESCE of a move on to its worker."""
        if self._own is None or worker not in self._own.workers:
            if node_of(worker) == self._node_id:
                self.last_move_at = self._loop.now
            self._sender.notify(worker, message)

    def on_reply(self, worker: ProcessId, reply: QuiesceReply) -> None:
        if self._own is not None:
            self._own.replied(worker, reply)
            self._stop_node_if_due()
        if worker in self._moves:
            self._moves[worker].quiescence.replied(worker, reply)
            self._end_move_if_due(worker)

    def _poll_in(self, delay_s: float) -> None:
        self._loop.cancel(self._timer)
        self._timer = self._loop.call_at(self._loop.now + delay_s, self._poll)

    def _poll(self) -> None:
        for worker in [*self._moves]:
            if worker in self._manager.by_worker:
                self._end_move_if_due(worker)
            else:
                del self._moves[worker]
        for worker, (stop, _finish, postpone) in self._moves.items():
            stop.tick(self._loop.now)
            request = Quiesce(stop.round, _HOLD_S, stop.admission, hands_over=postpone is None)
            request.stop_s, request.may_refuse = stop.stop_s(self._loop.now), postpone is not None
            self.forward(worker, request)
        if (own := self._own) is not None:
            own.set_workers(self._own_workers())
            own.tick(self._loop.now)
            ahead = own.workers_ahead
            stop_s = own.stop_s(self._loop.now)
            for worker in sorted(own.workers):
                is_needed = len(ahead) > (worker in ahead)
                request = Quiesce(own.round, _HOLD_S, own.admission, is_needed, stop_s=stop_s)
                self._sender.notify(worker, request)
            self._stop_node_if_due()
        if self._moves or self._own is not None:
            self._poll_in(_POLL_S)
