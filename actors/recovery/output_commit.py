"""Output commit: what a committed output still waits for, because the journal must outlive more.

- The disk, with `durable`. SyncGate is in the sender, so it covers replies, calls and tasks alike.
  Calls commit to the mapped journal and go on, and one fdatasync() covers all that a flush sends.
- The replica, with survives="node". OutputCommit lets a reply leave after another node has the
  journal up to its call, and every object that the reply or the journal names is stored on two
  nodes. Outgoing calls and the items of a generator wait only for the journal. The next calls run
  meanwhile. One request is in flight at a time, and its acknowledgement covers all calls that had
  finished by then. The node chooses the replica (brokers/journals/journal_replication.py).

A read adds nothing to the journal, but another copy of the actor may have replaced this one. Its
reply therefore waits for a *probe*: the replica confirms, after the read, that it still follows
this node. That is Raft's ReadIndex, and it costs no write on either node.

A backup also holds all messages at the SyncGate for a moment, and all RPCs at Hooks.before_rpcs
(brokers/journals/backup_cut.py).

Without either option, an output leaves with the worker's next flush.
"""

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple, NoReturn
from weakref import WeakValueDictionary

from zray.client.core_worker import CoreWorker
from zray.host.boot_clock import boot_time
from zray.journal.cells import MARK_MASK, MARK_UNIT, NUMBER_MASK
from zray.journal.checkpoints import Reply
from zray.journal.output_hold import OutputHold
from zray.protocol import messages, outcome
from zray.protocol.ids import ActorId, ObjectId, object_id

from ..methods.instance import Instance
from .commits import Commits

if TYPE_CHECKING:
    from .durability import Durability

_POLL_S = 0.5
_NAMES_OBJECTS = frozenset((outcome.STORED, outcome.REMOTE, outcome.WITH_REFS))
"""The tags of outcomes that are in the node's memory, or refer to objects that are."""


def restart_from_copies(description: str, reason: str) -> NoReturn:
    """End the worker of an actor whose open files have become unusable (any thread).

    The next incarnation verifies the files, and fetches any replica if they are damaged.
    """
    with contextlib.suppress(OSError):  # The log may be on the same disk.
        os.write(2, f"{description} restarts: {reason}\n".encode(errors="replace"))
    os._exit(1)


class SyncGate:
    """The Hooks.before_send of a worker with durable actors."""

    def __init__(self) -> None:
        self.unsynced: dict[Durability, None] = {}
        self.active: Durability | None = None
        self.hold: OutputHold | None = None
        """Set if the worker has an actor that backups include."""

    def __call__(self) -> None:
        for each in list(self.unsynced):
            if each is not self.active:
                del self.unsynced[each]
                if each is self.active:  # Another thread has switched to it meanwhile.
                    self.unsynced[each] = None
            each.sync()
        if self.hold is not None:
            self.hold.wait()


class _AckRouter(WeakValueDictionary[ActorId, "OutputCommit"]):
    """Routes each JOURNAL_ACK to the OutputCommit of its actor."""

    def __call__(self, ack: messages.JournalAck) -> None:
        commit = self.get(ack.actor)
        if commit is not None and ack.damage:
            restart_from_copies(f"actor {ack.actor.hex()}", ack.damage)
        if commit is not None:  # Otherwise the actor has ended.
            commit.on_ack(ack.calls, ack.started, ack.request, ack.probe)


class _Waiting(NamedTuple):
    """The replies of one commit, with the numbers that the replica must reach."""

    call: int
    request_id: int
    probe: int
    replies: Sequence[Reply]


class OutputCommit:
    """The committed replies of one incarnation that wait for its replica."""

    def __init__(self, runtime: CoreWorker, instance: Instance, commits: Commits) -> None:
        self._runtime = runtime
        self._actor = instance.actor
        self._commits = commits
        self._send, commits.send = commits.send, self._withhold
        self.waiting: deque[_Waiting] = deque()
        self._outboxes: deque[tuple[int, Callable[[], None]]] = deque()
        """The sequence number and the function of each after_commit()."""
        self._superseded: deque[tuple[int, object]] = deque()
        """The last committed call and the references of each keep_for_replica()."""
        self._is_in_flight = False
        self._replicated_start = self.replicated_commit = 0
        """The last call whose start the replica has, and the last whose commit it has."""
        self._mark = self._replicated_mark = int.from_bytes(os.urandom(8), "big") & MARK_MASK
        """The last mark of the RUNNING cell, and the replica's. It starts at random, because an
        acknowledgement for an earlier incarnation may still arrive."""
        self._unrequested: dict[ObjectId, None] = {}
        """The objects that no request has listed yet."""
        uptime_ns = int(boot_time() * 1e9)
        self._request_id = self._acknowledged = uptime_ns
        """The last request that listed objects, and the last whose objects are replicated. The ids
        start at the host's uptime in nanoseconds. They therefore exceed those of any earlier
        incarnation, whose acknowledgements may still arrive."""
        self._probe = uptime_ns
        self._last_call = -1
        """The last committed call that an output has waited for."""
        self._blocked_count = 0
        """The number of threads in _await()."""
        self._progress = threading.Condition()
        handlers = runtime.connection.control_handlers
        router = handlers.setdefault(messages.JournalAck, _AckRouter())
        assert isinstance(router, _AckRouter)
        router[instance.actor] = self

    @property
    def has_outputs(self) -> bool:
        return bool(self.waiting or self._outboxes)

    def after_commit(self, send_calls: Callable[[], None]) -> None:
        """Call a function once the replica has the last commit."""
        self._last_call = committed = self._commits.committed
        self._outboxes.append((committed, send_calls))
        if not self._is_in_flight:
            self._request()

    def count_replies(self) -> int:
        return sum(len(each.replies) for each in self.waiting.copy())

    def require_objects(self, objects: Iterable[ObjectId]) -> None:
        """Withhold all later replies until these objects are replicated."""
        self._unrequested.update(dict.fromkeys(objects))

    def keep_for_replica(self, refs: object) -> None:
        """Hold references until the replica has a call after the committed ones."""
        self._superseded.append((self._commits.committed, refs))

    def _withhold(self, replies: Sequence[Reply]) -> None:
        for client, number, result, special in replies:
            if special and result[0] in _NAMES_OBJECTS:
                self._unrequested[object_id(client, number)] = None
        objects = list(self._unrequested)
        if objects:
            self._unrequested.clear()
            self._request_id += 1
        self._last_call = committed = self._commits.committed
        probe = 0
        if committed < self._commits.completed:
            self._probe = probe = self._probe + 1
        self.waiting.append(_Waiting(committed, self._request_id, probe, [*replies]))
        if objects or not self._is_in_flight:
            self._request(objects)

    def _request(self, objects: list[ObjectId] | None = None) -> None:
        self._is_in_flight = True
        has_grown = bool(self._blocked_count) or self._last_call != self.replicated_commit
        self._runtime.sender.notify(
            messages.Journaled(self._actor, self._request_id, objects or [], self._probe, has_grown)
        )

    def await_started(self, call: int) -> None:
        """Block until the replica has the start of this call (any thread)."""
        self._await(lambda: self._replicated_start >= call)

    def await_journal(self) -> None:
        """Block until the replica has every record so far."""
        self._mark = mark = (self._mark + MARK_UNIT) & MARK_MASK or MARK_UNIT
        self._commits.set_mark(mark)
        self._await(lambda: self._replicated_mark == mark)

    def _await(self, is_replicated: Callable[[], bool]) -> None:
        connection = self._runtime.connection
        with self._progress:
            self._blocked_count += 1
            try:
                while not is_replicated() and connection.node_died is None:
                    if not self._is_in_flight:
                        self._request()
                    self._progress.wait(_POLL_S)
            finally:
                self._blocked_count -= 1

    def await_replicas(self, objects: list[ObjectId]) -> None:
        """Block until these objects are stored on two nodes."""
        self._request_id = request_id = self._request_id + 1
        self._request(objects)
        with self._progress:
            while self._acknowledged < request_id and self._runtime.connection.node_died is None:
                self._progress.wait(_POLL_S)

    def on_ack(self, done: int, started: int, acknowledged: int, probed: int = 0) -> None:
        """Handle JOURNAL_ACK, and release the replies that it covers (I/O thread)."""
        self._acknowledged = max(self._acknowledged, acknowledged)
        while self._superseded and self._superseded[0][0] < done:
            self._superseded.popleft()
        while self._outboxes and self._outboxes[0][0] <= done:
            self._outboxes[0][1]()
            self._outboxes.popleft()
        waiting = self.waiting
        while waiting:
            call, request_id, probe, replies = waiting[0]
            if call > done or request_id > self._acknowledged or probe > probed:
                break
            self._send(replies)  # First, so that ReplyLog.trim() counts them at any moment.
            waiting.popleft()
        self._is_in_flight = False
        with self._progress:
            self._replicated_start, self.replicated_commit = started & NUMBER_MASK, done
            self._replicated_mark = started & MARK_MASK
            self._progress.notify_all()
        if self.has_outputs:
            self._request()
        self._runtime.sender.flush()
