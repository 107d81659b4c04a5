"""The GCS leader's logic around the state machine: node leases, failure detection and fencing.

An actor may restart on another node only when its old copy has certainly stopped, but a silent node
may merely be partitioned. Leases solve this. Each node holds a lease (2 s by default) and renews it
with heartbeats. The node counts the lease from the sending of a heartbeat, less a margin, and the
leader counts it from the arrival. The lease therefore expires at the node first, and the node
pauses its actors before the leader acts.

The leader declares a node dead with the internal command NODE_DIED in two cases:

- Heartbeat timeout: the node's lease has expired. A heartbeat renews the lease only if the node has
  recently received a reply, so a node that can send but not receive dies too.
- A broken connection. The node may still be running until its lease expires, so the names of its
  actors stay taken until then (NAMES_FREE).

Fencing: each JOIN gives the node a higher incarnation and binds its session to it. Once that
incarnation is dead, the GCS refuses the session's commands and heartbeats.

The leader does not blame nodes for its own delays. If this process or the local node, which proxies
all heartbeats, has stalled, every lease is extended by the length of the stall. The lease of the
local node never expires.

Leases and load reports exist only in memory. Each Raft term has a new Leader, which gives every
living node a full lease, and the nodes report their load again.

The caller (raft_node.py) drives one batch at a time:

1. on_message() queues requests and handles soft commands.
2. begin() expires leases, evaluates a batch and returns its changes.
3. finish() sends the replies after the commit. If the commit failed, fail() notifies the clients,
   which retry.
4. flush() sends the heartbeat replies. It runs only after ReadIndex has confirmed the leadership,
   so a deposed leader extends no node's lease.

No message is queued for a slow peer: clients repeat their requests, and watchers catch up from the
history. This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from zray._records import frozen
from zray.errors import GcsUnavailableError, RemoteProtocolError
from zray.protocol.packing import unpack_plain

from ..storage.store import Change, Store
from . import code_gc
from .apply_deaths import NODE_PREFIX_BYTES, RESTS, homes_of, record_of
from .commands import Command, check_command
from .gc import KEPT, Pruning
from .load_reports import Loads
from .records import NodeRecord
from .requests import Requests
from .state_machine import OfVoters, Request, Session, StateMachine, no_voters
from .watches import Send, Watchers
from .wire import COMMANDS, REFUSED, RENEWED, UNAVAILABLE, pack, unpack

TICK_S = 0.25
"""The longest interval between two calls of begin()."""

PEER_SILENT_S = 10.0
"""The watches of a peer are dropped after this much silence. The peer renews them if it returns."""

SESSION_IDLE_S = 3600.0
DEAD_SESSION_S = 60.0
"""The session of a dead node is forgotten this long after its lease. That must be well above
NODE_GRACE_S: see Membership.session_lost()."""
SESSIONS_MAX = 20_000
UNFINISHED_S = 600.0
"""An upload of a function is discarded if it is not finished this long after its first chunk."""

HEARD_S = 0.75
"""A heartbeat does not renew the lease if its node has received nothing for longer than this. The
replies are evidently being lost, so the node will pause its actors anyway."""

_SWEEP_S = 1.0
_STALL_S = 4 * TICK_S
_PRUNE_CHANGES = 500
"""Old rows are pruned after this many changes to the tables that are pruned."""
_LOAD_TABLE = "load"
_SILENT = "it has not renewed its lease"


@frozen
class ReplicaStatistics:
    """Counters for operators and metrics, since this Leader was created."""

    revision: int
    commits: int
    commands: int
    repeated: int
    malformed: int
    dropped: int
    unsent: int
    held_back: int
    failed_commits: int
    sessions: int
    nodes: int
    deaths: int


class Replica:
    """The state of the GCS during one term as the Raft leader.

    Args:
        store: the tables, which must have no other writer.
        term: the Raft term as 8 bytes. A higher term tells clients to resend their requests.
        now: monotonic time in seconds, as in every method.
        raft_handler: answers the commands that concern Raft and not the tables.
        local_node: the id of the node that runs this GCS process, or b"" if there is none.
    """

    def __init__(
        self,
        store: Store,
        *,
        boot: bytes,
        now: float,
        of_voters: OfVoters = no_voters,
        local_node: bytes = b"",
    ) -> None:
        self.boot = boot
        self.machine = StateMachine(store, of_voters)
        self._store = store
        self._watchers = Watchers(store, boot)
        self._requests = Requests()
        self._internal: list[Command] = []
        self._soft_replies: list[tuple[bytes, bytes]] = []
        self._due_replies: list[tuple[bytes, bytes]] = []
        """The replies to the heartbeats that arrived before the current batch began."""
        self._under_way: list[Request] = []
        self._local_node = local_node
        self._lease_s = {node: self._stored_lease_s(node) for node in self.machine.alive}
        self._deadlines = {node: now + lease_s for node, lease_s in self._lease_s.items()}
        self._names_free_at: dict[bytes, float] = {}
        """By the id prefix of a dead node: the time by which its lease has certainly expired."""
        for node in self.machine.ended_nodes():
            self._keep_names(homes_of(store, node), now + self._stored_lease_s(node))
        self._heard_peers: dict[bytes, float] = {}
        self._heard_sessions = dict.fromkeys(self.machine.sessions, now)
        self._peer_of_session: dict[bytes, bytes] = {}
        self._ran_at = now
        self._relay_heard_at = now if local_node else None
        self._unheard_s = 0.0
        """The longest silence of the proxying node since the last begin()."""
        self._loads = Loads(boot)
        self._unfinished = {key: now for key, _entry in store.scan("unfinished").entries}
        """The start time of each unfinished function upload, by hash."""
        self._rests = {key for key, _entry in store.scan(RESTS).entries}
        """The keys of the unfinished cleanups after node deaths."""
        self._pruning: Pruning | None = None
        self._prunes: list[Command] = []
        """The PRUNE commands to issue. One runs per batch: two would fill it and delay clients."""
        self._next_sweep = now + _SWEEP_S
        # The previous leader may have left rows to prune.
        self._changes_since_prune = _PRUNE_CHANGES
        self._new_code_rows = 0
        self.commits = self.commands = self.repeated = self.deaths = 0
        self.malformed = self.dropped = self.unsent = self.failed_commits = 0

    def _stored_lease_s(self, node: bytes) -> float:
        record = record_of(self._store, "nodes", node, NodeRecord)
        assert record is not None, "the state machine knows a node that is not in the table"
        return record.lease_s

    def _keep_names(self, prefixes: Iterable[bytes], until: float) -> None:
        """Keep the names of these owner nodes' actors taken at least until the given time."""
        for prefix in prefixes:
            self._names_free_at[prefix] = max(until, self._names_free_at.get(prefix, until))

    # -- incoming messages -----------------------------------------------------------------------

    def received(self, peer: bytes, frame: bytes, now: float, node: bytes = b"") -> None:
        """Handle one message from a peer. Sequenced commands are queued for the next begin().

        Args:
            peer: the recipient of the replies.
            node: the sender's node id if a proxy vouches for it, else b"".

        Raises:
            RemoteProtocolError: the message is malformed or uses another peer's session. It is
                ignored.
        """
        try:
            kind, fields = unpack(frame, to_gcs=True)
            if kind == COMMANDS:
                session, acknowledged, first, packed = fields
                self._heard(peer, session, now)
                request = Request(peer, session, acknowledged, first, packed, node)
                self.dropped += not self._requests.add(request)
            else:
                self._soft(peer, fields, now)
        except RemoteProtocolError:
            self.malformed += 1
            raise

    def speaker(self, session: bytes) -> tuple[bytes, str]:
        """Return the node that a session is bound to (b"": none) and that node's role."""
        state = self.machine.sessions.get(session)
        if state is None or not state.node:
            return b"", ""
        entry = self._store.get("nodes", state.node)
        return state.node, "" if entry is None else NodeRecord.unpack(entry.value).role

    def _heard(self, peer: bytes, session: bytes, now: float) -> None:
        if self._peer_of_session.get(session, peer) != peer:
            raise RemoteProtocolError("a message in the session of another peer")
        self._heard_peers[peer] = now
        if session in self.machine.sessions:
            self._heard_sessions[session] = now
        self._peer_of_session[session] = peer

    def _soft(self, peer: bytes, fields: list[Any], now: float) -> None:
        session_id, acknowledged, packed = fields
        commands = [_soft_command(item) for item in packed]
        self._heard(peer, session_id, now)
        session = self.machine.sessions.get(session_id)
        if session is None and acknowledged > 1:
            text = "the GCS does not know this session"
            self._soft_replies.append((peer, pack(REFUSED, self.boot, session_id, "lost", text)))
            return
        if session is not None:
            session.acknowledge(min(acknowledged, session.next))
        for command in commands:
            if command.name == "RENEW":
                self._renew(peer, session_id, session, command.fields, now)
            elif command.name == "LOAD":
                self._set_load(session, *command.fields)
            elif command.name == "WATCH":
                self._watch(peer, *command.fields)
            else:
                self._unwatch(peer, *command.fields)

    def _renew(
        self, peer: bytes, session_id: bytes, session: Session | None, fields: Any, now: float
    ) -> None:
        stamp, silent_s, load = fields
        if session is not None and self.machine.is_fenced(session):
            text = f"incarnation {session.incarnation} of this node was declared dead; join again"
            self._soft_replies.append((peer, pack(REFUSED, self.boot, session_id, "fenced", text)))
            return
        incarnation = 0
        # A node whose JOIN is not committed yet has no lease to renew.
        if session is not None and session.node in self._lease_s and silent_s <= HEARD_S:
            incarnation = session.incarnation
            self._deadlines[session.node] = now + self._lease_s[session.node]
            if load is not None:
                self._set_load(session, load)
        positions = self._watchers.told(peer)
        load_position = self._loads.told(peer)
        if load_position is not None:
            positions.append((_LOAD_TABLE, b"", load_position))
        reply = pack(RENEWED, self.boot, session_id, stamp, incarnation, positions)
        self._soft_replies.append((peer, reply))

    def renewed_early(self, peer: bytes, frame: bytes, now: float) -> bytes | None:
        """Handle a heartbeat while a commit is in progress, and return its reply.

        Return None, without any effect, if the message is not a heartbeat or if this commit may
        change whether its node is alive. The caller must then pass it to on_message() after the
        commit.

        Raises:
            RemoteProtocolError: the message is malformed. It is ignored.
        """
        kind, fields = unpack(frame, to_gcs=True)
        if kind == COMMANDS:
            return None
        session_id, _acknowledged, commands = fields
        if len(commands) != 1:
            return None
        session, command = self.machine.sessions.get(session_id), _soft_command(commands[0])
        is_own_session = self._peer_of_session.get(session_id) == peer
        if command.name != "RENEW" or session is None or not is_own_session:
            return None
        if not self._speaks(session):
            return None
        self._renew(peer, session_id, session, (*command.fields[:2], None), now)
        _peer, reply = self._soft_replies.pop()
        return reply

    def _set_load(self, session: Session | None, load: bytes) -> None:
        """Store a load report under the session's node, whichever node the report itself names."""
        if session is not None and self._speaks(session):
            self._loads.set(session.node, load)

    def _watch(self, peer: bytes, table: str, prefix: bytes, from_revision: int) -> None:
        if table == _LOAD_TABLE:
            self._loads.watch(peer)
        else:
            self._watchers.add(peer, table, prefix, from_revision)

    def _unwatch(self, peer: bytes, table: str, prefix: bytes) -> None:
        if table == _LOAD_TABLE:
            self._loads.unwatch(peer)
        else:
            self._watchers.remove(peer, table, prefix)

    def relay_heard(self, now: float) -> None:
        """Record activity of the proxying node. While it is silent, all nodes appear silent."""
        if self._relay_heard_at is not None:
            self._unheard_s = max(self._unheard_s, now - self._relay_heard_at)
        self._relay_heard_at = now

    def unlinked(self, peer: bytes) -> None:
        """Drop the watches of a peer whose link closed. The peer renews them if it reconnects."""
        self._forget_peer(peer)

    def disconnected(self, peer: bytes) -> None:
        """Handle a peer whose process is gone: drop its watches and declare its nodes dead."""
        self._forget_peer(peer)
        for session_id in [
            session_id
            for session_id, session_peer in self._peer_of_session.items()
            if session_peer == peer
        ]:
            del self._peer_of_session[session_id]
            session = self.machine.sessions.get(session_id)
            if session is not None and session.node and not self.machine.is_fenced(session):
                self._declare_dead(session.node, session.incarnation, "its connection broke")
        incarnation = self.machine.alive.get(peer)
        if incarnation is not None:  # The node has so far talked only to an earlier leader.
            self._declare_dead(peer, incarnation, "its connection broke")

    def _forget_peer(self, peer: bytes) -> None:
        self._requests.forget(peer)
        self._watchers.forget(peer)
        self._loads.unwatch(peer)
        self._heard_peers.pop(peer, None)

    def _declare_dead(self, node: bytes, incarnation: int, cause: str) -> None:
        self.command(Command("NODE_DIED", (node, incarnation, cause)))

    # -- one batch -------------------------------------------------------------------------------

    def begin(
        self, now: float, wall: float, can_send: Callable[[bytes], bool] = bool
    ) -> Sequence[Change] | None:
        """Evaluate the queued commands and return their changes, or None if nothing is queued.

        The caller commits the changes, calls finish() or fail(), and then calls flush().

        Args:
            now: monotonic time in seconds.
            wall: wall-clock time in seconds, which is stored in records.
            can_send: returns whether a peer accepts replies now. If not, its requests wait
                (backpressure).

        Raises:
            GcsUnavailableError: the store can't be read. The caller must call fail().
        """
        self._expire(now)
        self._due_replies += self._soft_replies
        self._soft_replies = []
        self._under_way, dropped = self._requests.take(can_send)
        self.dropped += dropped
        if not self._under_way and not self._internal:
            return None
        return self.machine.begin(self._under_way, self._internal, wall)

    def fail(self, error: GcsUnavailableError, send: Send) -> None:
        """Roll back a batch whose commit failed, and notify its clients."""
        self.failed_commits += 1
        self.machine.forget()
        clients = dict.fromkeys((request.peer, request.session) for request in self._under_way)
        for peer, session in clients:
            self._send(send, peer, pack(UNAVAILABLE, self.boot, session, str(error)))

    def finish(self, now: float, send: Send) -> None:
        """Send the replies and watch events of a committed batch.

        Args:
            send: (peer, frame) -> whether the frame was accepted. If it was not, the client repeats
                its request, and a watcher catches up from the history.
        """
        result = self.machine.finish()
        self._internal[: result.internal] = result.rest
        self._requests.again(result.again)
        if result.changes:  # A batch without writes succeeds even on a full disk.
            self.failed_commits = 0
        self.commits += 1
        self.commands += result.commands
        self.repeated += result.repeated
        self._follow(self._under_way, result.changes, now)
        # Watch events go first, so a client that has a reply also sees the change in its watches.
        self._watchers.publish(result.changes, send)
        for peer, kind, fields in result.replies:
            self._send(send, peer, pack(kind, self.boot, *fields))

    def tell(self, now: float, send: Send) -> None:
        """Answer the heartbeats that preceded begin(), catch watchers up, and publish loads."""
        due, self._due_replies = self._due_replies, []
        for peer, frame in due:
            self._send(send, peer, frame)
        if self._watchers.is_behind:
            self._watchers.pump(send)
        self._loads.publish(now, send)

    @property
    def has_lagging_watch(self) -> bool:
        """Whether a watcher has yet to be sent changes from the history."""
        return self._watchers.is_behind

    @property
    def has_due(self) -> bool:
        """Whether flush() has heartbeats to answer, which requires confirmed leadership."""
        return bool(self._due_replies)

    def command(self, command: Command) -> None:
        """Queue an internal command for the next batch, unless it is already queued."""
        if command not in self._internal:
            self._internal.append(command)

    def _send(self, send: Send, peer: bytes, frame: bytes) -> None:
        if not send(peer, frame):
            self.unsent += 1

    def _follow(self, requests: Sequence[Request], changes: Sequence[Change], now: float) -> None:
        """Update the leases and the other in-memory state after a commit."""
        for request in requests:
            if request.session in self.machine.sessions:
                self._heard_sessions[request.session] = now
        self._changes_since_prune += sum(change.table in KEPT for change in changes)
        changed = {change.table for change in changes}
        if not changed.isdisjoint(("functions", "cluster", "names")):
            self._follow_code(changes)
        if "unfinished" in changed:
            self._follow_unfinished(changes, now)
        if RESTS in changed:
            for change in changes:
                if change.table == RESTS:
                    (self._rests.discard if change.value is None else self._rests.add)(change.key)
        if "nodes" in changed:
            self._follow_nodes(changes, now)

    def _follow_code(self, changes: Sequence[Change]) -> None:
        """Start a collection of the code table if one is due and the last job has ended."""
        for change in changes:
            if change.table == "functions":
                self._new_code_rows += -1 if change.value is None else 1
        self._new_code_rows = max(0, self._new_code_rows)
        command = Command("CODE_COLLECT", ())
        is_due = self._new_code_rows >= code_gc.COLLECT_AFTER and command not in self._internal
        # The command itself checks for quiescence, in the order of the log.
        if is_due and any(other.value is None and other.table != "functions" for other in changes):
            self._internal.append(command)

    def _follow_unfinished(self, changes: Sequence[Change], now: float) -> None:
        for change in changes:
            if change.table == "unfinished" and change.value is not None:
                self._unfinished[change.key] = now
            elif change.table == "unfinished":
                self._unfinished.pop(change.key, None)

    def _follow_nodes(self, changes: Sequence[Change], now: float) -> None:
        alive = self.machine.alive
        for change in changes:
            if change.table == "nodes" and change.value is not None:
                # The node may have rejoined in the same batch, with a record that no longer lists
                # the nodes that it had taken over.
                node = NodeRecord.unpack(change.value)
                if node.state == "dead":
                    expires_at = self._deadlines.get(change.key, now + node.lease_s)
                    self._keep_names((change.key[:NODE_PREFIX_BYTES], *node.inherited), expires_at)
                elif change.key in alive:
                    self._lease_s[change.key] = node.lease_s
        for dead_node in [node for node in self._deadlines if node not in alive]:
            del self._deadlines[dead_node], self._lease_s[dead_node]
            self.deaths += 1
            self._loads.remove(dead_node)
        for change in changes:
            if change.table == "nodes" and change.key in alive:
                self._deadlines[change.key] = now + self._lease_s[change.key]

    # -- timeouts --------------------------------------------------------------------------------

    def _expire(self, now: float) -> None:
        # If this process or the proxying node has stalled (SIGSTOP, a slow disk), heartbeats may
        # still be unread. That time does not count against the leases.
        stall_s = max(now - self._ran_at, self._unheard_s)
        self._ran_at, self._unheard_s = now, 0.0
        if stall_s > _STALL_S:
            for node in self._deadlines:
                self._deadlines[node] += stall_s
        if self._rests:
            self.command(Command("NODE_ENDS"))
        proxy_seen_at = now if self._relay_heard_at is None else self._relay_heard_at
        if now - proxy_seen_at <= _STALL_S:
            self._end_leases(now)
        if now >= self._next_sweep:
            self._next_sweep = now + _SWEEP_S
            self._sweep(now)
        if self._prunes and not self._internal:
            self._internal.append(self._prunes.pop())

    def _end_leases(self, now: float) -> None:
        if self._internal:  # A full disk may have delayed NODE_DIED until the node was back.
            self._internal = [
                command for command in self._internal if not self._lives_on(command, now)
            ]
        for node, deadline in self._deadlines.items():
            incarnation = self.machine.alive.get(node)  # None after a failed reload of the tables.
            if incarnation is not None and deadline <= now and node != self._local_node:
                self._declare_dead(node, incarnation, _SILENT)
        if self._rests:
            return  # Names stay taken until the cleanup has marked their actors dead.
        prefixes = sorted(
            prefix for prefix, free_at in self._names_free_at.items() if free_at <= now
        )
        if prefixes:
            self._internal.append(Command("NAMES_FREE", (prefixes, b"")))
            for prefix in prefixes:
                del self._names_free_at[prefix]

    def _lives_on(self, command: Command, now: float) -> bool:
        """Return whether this is a NODE_DIED whose node has since renewed its expired lease."""
        if command.name != "NODE_DIED":
            return False
        node_id, _incarnation, cause = command.fields
        return cause == _SILENT and self._deadlines.get(node_id, now) > now

    def _sweep(self, now: float) -> None:
        for peer in [
            silent_peer
            for silent_peer, seen_at in self._heard_peers.items()
            if now - seen_at > PEER_SILENT_S
        ]:
            self._forget_peer(peer)
        sessions = self.machine.sessions
        for session_id in [
            session_id for session_id in self._heard_sessions if session_id not in sessions
        ]:
            del self._heard_sessions[session_id]
        for session_id in [
            session_id for session_id in self._peer_of_session if session_id not in sessions
        ]:
            del self._peer_of_session[session_id]
        ended = [
            session_id
            for session_id, seen_at in self._heard_sessions.items()
            if now - seen_at > DEAD_SESSION_S
            and now - seen_at > self._idle_s_max(sessions[session_id])
        ]
        if len(sessions) - len(ended) > SESSIONS_MAX:
            idle = sorted(self._heard_sessions, key=self._heard_sessions.__getitem__)
            ended = [session_id for session_id in idle if not self._speaks(sessions[session_id])]
            ended = ended[: len(sessions) - SESSIONS_MAX]
        if ended:
            self._internal.append(Command("SESSION_END", (ended,)))
        abandoned = [
            session_id
            for session_id, since in self._unfinished.items()
            if now - since > UNFINISHED_S
        ]
        if abandoned:
            self._internal.append(Command("FUNCTION_DROP", (abandoned,)))
        if self._pruning is not None:
            self._prunes += self._pruning.step()
            self._pruning = None if self._pruning.is_over else self._pruning
        elif self._changes_since_prune >= _PRUNE_CHANGES and not self._prunes:
            self._changes_since_prune = 0
            self._pruning = Pruning(self._store)

    def _idle_s_max(self, session: Session) -> float:
        """Return how long an idle session is retained."""
        if not session.node:
            return SESSION_IDLE_S
        if self._speaks(session):
            return float("inf")
        record = record_of(self._store, "nodes", session.node, NodeRecord)
        # The rows of remote drivers may be pruned first; their nodes run no actors.
        return DEAD_SESSION_S + (0.0 if record is None else record.lease_s)

    def _speaks(self, session: Session) -> bool:
        """Return whether a session is bound to a living node."""
        return bool(session.node) and not self.machine.is_fenced(session)

    def next_deadline(self) -> float:
        """Return the monotonic time by which begin() must be called."""
        tick = self._ran_at + TICK_S
        due_at = self._loads.due_at(self._ran_at)
        expiries = (*self._deadlines.values(), *self._names_free_at.values())
        # A deadline in the past is suspended by a stall. Waking for it would be a busy loop.
        return min(
            tick,
            due_at,
            self._next_sweep,
            *(expiry for expiry in expiries if expiry > self._ran_at),
        )

    @property
    def has_requests(self) -> bool:
        """Whether begin() has work to do now."""
        return bool(self._requests or self._internal or self._soft_replies or self._rests)

    # -- inspection ------------------------------------------------------------------------------

    def statistics(self) -> ReplicaStatistics:
        return ReplicaStatistics(
            revision=self._store.revision,
            commits=self.commits,
            commands=self.commands,
            repeated=self.repeated,
            malformed=self.malformed,
            dropped=self.dropped,
            unsent=self.unsent,
            held_back=self._watchers.held_back,
            failed_commits=self.failed_commits,
            sessions=len(self.machine.sessions),
            nodes=len(self.machine.alive),
            deaths=self.deaths,
        )

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated. Call it only between batches."""
        self.machine.check()
        self._watchers.check()
        assert self._deadlines.keys() == self.machine.alive.keys(), "a node without a lease"
        assert self._lease_s.keys() == self._deadlines.keys()
        self._loads.check()
        assert self._loads.nodes <= self.machine.alive.keys(), "the load of a dead node"


def _soft_command(packed: bytes) -> Command:
    array = unpack_plain(packed)
    if (
        type(array) is not list
        or len(array) != 2
        or type(array[0]) is not str
        or type(array[1]) is not list
    ):
        raise RemoteProtocolError("a command is an array of its name and its fields")
    command = Command(array[0], tuple(array[1]))
    if check_command(command).effect != "soft":
        raise RemoteProtocolError(
            f"{command.name} needs a sequence number; send it in a COMMANDS message"
        )
    return command
