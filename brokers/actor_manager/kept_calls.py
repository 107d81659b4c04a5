"""The unanswered actor calls of processes that have exited. A node keeps them in their place.

A caller resends its calls after a restart, and holds their arguments. Before it exits, it hands
both duties over to a node, the *keeper* (zray/client/handover.py). The keeper sends all calls to
the actor's worker in the caller's name, and the worker drops those that it has by their numbers.
The worker reports each answer to the keeper, which then releases the call's arguments.

After a restart the keeper decides as the caller would have (zray/session/actor_submitter.py): a
call that may have started needs a retry left. Every call that the keeper gives up is reported.

A worker gets one message at a time, so a busy worker or a slow link holds no large backlog.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from msgspec import Struct

from zray.errors import PendingCallsLimitError
from zray.protocol import knobs
from zray.protocol.ids import ActorId, ObjectId, ProcessId
from zray.protocol.limits import CALLS_BYTES_MAX, CALLS_MAX, KEPT_CALLS_BYTES_MAX
from zray.protocol.method_names import name_of
from zray.protocol.rows import NOTHING_LOST, UNSENT, ActorStatus, CallsToKeep, KeptCall, MethodCall

from ..processes.outbox import Outbox
from .manager import DEAD

_CALL_BYTES = 400
"""The memory that a call takes besides its arguments."""


class SendCalls(Struct):
    """Send KEPT_CALLS to a worker. Without calls, it ends the worker's reports about the caller."""

    worker: ProcessId
    caller: ProcessId
    incarnation: int
    calls: list[MethodCall]


class Watch(Struct):
    """Subscribe to an actor's state, and pass each status to on_status()."""

    actor: ActorId


class Hold(Struct):
    """Take a reference to each of these objects."""

    objects: list[ObjectId]


class Release(Struct):
    """Release a reference to each of these objects."""

    objects: list[ObjectId]


class ReportLoss(Struct):
    """Log calls that may not have run. `method` is that of the first."""

    caller: ProcessId
    actor: ActorId
    method: str
    count: int
    reason: str


Command = SendCalls | Watch | Hold | Release | ReportLoss


class _Queue:
    """One caller's calls to one actor."""

    def __init__(self, caller: ProcessId, actor: ActorId, class_name: str) -> None:
        self.caller = caller
        self.actor = actor
        self.class_name = class_name
        self.calls: dict[int, KeptCall] = {}
        """The unanswered calls, in the order in which the caller has sent them."""
        self.unsent: deque[int] = deque()
        """The calls that the current worker has yet to get from this node."""
        self.is_unread = False
        """The worker has not confirmed the last message."""
        self.status: ActorStatus | None = None


class KeptCalls:
    """The calls that one node keeps."""

    def __init__(self) -> None:
        self.commands: Outbox[Command] = Outbox()
        self.nbytes = 0
        self.count = 0
        self._by_caller: dict[ProcessId, dict[ActorId, _Queue]] = {}
        self._by_actor: dict[ActorId, dict[ProcessId, _Queue]] = {}
        self._workers: dict[ProcessId, set[ProcessId]] = {}
        """The workers that report their answers to each caller."""

    def arguments(self) -> list[bytes]:
        """Return the arguments of all calls."""
        queues = (queue for each in self._by_caller.values() for queue in each.values())
        return [kept.call.arguments for queue in queues for kept in queue.calls.values()]

    def add(self, caller: ProcessId, batch: CallsToKeep) -> None:
        """Handle HAND_OVER.

        Raises:
            PendingCallsLimitError: the node keeps too much. The caller tries again.
        """
        if self.nbytes > KEPT_CALLS_BYTES_MAX:
            knobs.reached("KEPT_CALLS_BYTES_MAX")
            raise PendingCallsLimitError(
                f"the node already keeps {self.nbytes} bytes of calls for exited programs",
                limit=KEPT_CALLS_BYTES_MAX,
            )
        queue = self._by_caller.setdefault(caller, {}).get(batch.actor)
        if queue is None:
            queue = self._by_caller[caller][batch.actor] = _Queue(
                caller, batch.actor, batch.class_name
            )
            self._by_actor.setdefault(batch.actor, {})[caller] = queue
            self.commands.append(Watch(batch.actor))
        added = [each for each in batch.calls if each.call.number not in queue.calls]
        for each in added:
            queue.calls[each.call.number] = each
            queue.unsent.append(each.call.number)
            self.nbytes += _size_of(each)
        self.count += len(added)
        self.commands.append(Hold([ref for each in added for ref in each.refs]))
        self._apply_restart(queue, added)
        self._advance(queue)

    def has_calls_of(self, caller: ProcessId) -> bool:
        return caller in self._by_caller

    def on_status(self, status: ActorStatus) -> None:
        """Handle a change of an actor's location, its restart or its death."""
        for queue in [*self._by_actor.get(status.actor, {}).values()]:
            if status.state == DEAD:
                reason = f"the actor is dead ({status.reason})"
                self._give_up(queue, [*queue.calls.values()], reason)
            elif queue.status is None or status.incarnation >= queue.status.incarnation:
                queue.status = status
                self._apply_restart(queue, [*queue.calls.values()])
                # A status is also repeated after a link has ended, which may have lost any message.
                queue.unsent = deque(queue.calls)
                queue.is_unread = False
            self._advance(queue)

    def on_answered(self, caller: ProcessId, numbers: Sequence[int], read: ActorId | None) -> None:
        """Handle CALLS_ANSWERED."""
        for queue in [*self._by_caller.get(caller, {}).values()]:
            self._remove(queue, [queue.calls[each] for each in {*numbers} if each in queue.calls])
            if queue.actor == read:
                queue.is_unread = False
            self._advance(queue)

    def close(self, reason: str) -> None:
        """Give up all calls, because this node stops."""
        for queues in [*self._by_caller.values()]:
            for queue in [*queues.values()]:
                self._give_up(queue, [*queue.calls.values()], reason)
                self._advance(queue)

    def _apply_restart(self, queue: _Queue, calls: Iterable[KeptCall]) -> None:
        """Decide about those of these calls that an earlier incarnation has got."""
        status = queue.status
        if status is None:
            return
        crashed = set(status.crash.calls if status.crash is not None else ())
        lost: list[KeptCall] = []
        for each in calls:
            if not UNSENT < each.sent_to < status.incarnation:
                continue
            number = each.call.number
            if (queue.caller, number) in crashed or _may_have_started(queue.caller, each, status):
                if each.retries == 0:
                    lost.append(each)
                elif each.retries > 0:
                    each.retries -= 1
            each.sent_to = UNSENT
        self._give_up(queue, lost, "the actor has restarted, and they may have started before")

    def _advance(self, queue: _Queue) -> None:
        """Send the next calls if the worker can take them, or forget a queue that is empty."""
        status = queue.status
        if not queue.calls:
            self._forget(queue)
            return
        if queue.is_unread or status is None or status.process is None or status.endpoint is None:
            return
        calls: list[MethodCall] = []
        nbytes = 0
        while queue.unsent and len(calls) < CALLS_MAX and nbytes <= CALLS_BYTES_MAX:
            if (kept := queue.calls.get(queue.unsent.popleft())) is not None:
                kept.sent_to = status.incarnation
                calls.append(kept.call)
                nbytes += len(kept.call.arguments)
        if calls:
            queue.is_unread = True
            self._workers.setdefault(queue.caller, set()).add(status.process)
            self.commands.append(SendCalls(status.process, queue.caller, status.incarnation, calls))

    def _give_up(self, queue: _Queue, calls: list[KeptCall], reason: str) -> None:
        if calls:
            method = f"{queue.class_name}.{name_of(calls[0].call.method)}"
            self.commands.append(ReportLoss(queue.caller, queue.actor, method, len(calls), reason))
            self._remove(queue, calls)

    def _remove(self, queue: _Queue, calls: list[KeptCall]) -> None:
        for each in calls:
            del queue.calls[each.call.number]
            self.nbytes -= _size_of(each)
        self.count -= len(calls)
        if refs := [ref for each in calls for ref in each.refs]:
            self.commands.append(Release(refs))

    def _forget(self, queue: _Queue) -> None:
        caller, actor = queue.caller, queue.actor
        del self._by_caller[caller][actor]
        del self._by_actor[actor][caller]
        if not self._by_actor[actor]:
            del self._by_actor[actor]
        if not self._by_caller[caller]:
            del self._by_caller[caller]
            for worker in sorted(self._workers.pop(caller, ())):
                self.commands.append(SendCalls(worker, caller, 0, []))

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        queues = [queue for each in self._by_caller.values() for queue in each.values()]
        assert all(queue.calls for queue in queues), "an empty queue is kept"
        assert all(self._by_actor[queue.actor][queue.caller] is queue for queue in queues)
        assert len(queues) == sum(map(len, self._by_actor.values()))
        assert self._workers.keys() <= self._by_caller.keys()
        calls = [each for queue in queues for each in queue.calls.values()]
        assert (self.count, self.nbytes) == (len(calls), sum(map(_size_of, calls)))


def _may_have_started(caller: ProcessId, kept: KeptCall, status: ActorStatus) -> bool:
    started = status.started
    if started == NOTHING_LOST:
        return False
    if not isinstance(started, dict) or kept.sent_to != status.incarnation - 1:
        return True
    return kept.call.number <= started.get(caller, 0)


def _size_of(kept: KeptCall) -> int:
    return _CALL_BYTES + len(kept.call.arguments)
