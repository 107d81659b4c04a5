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

If a slow disk delays the batch, the caller sends the lease renewals ahead of it (take_renewals()).

No message is queued for a slow peer: clients repeat their requests, and watchers catch up from the
history. This module does no I/O and reads no clock.
"""

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from zray.errors import GcsUnavailableError, RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.codec import encode, encode_unbounded, name_of

from ..storage.store import Change, Store
from . import commands, wire
from .apply_deaths import CLEANUPS, NODE_PREFIX_BYTES, owned_prefixes, record_of
from .commands import Command
from .fencing_time import fencing_s
from .gc import RETENTION, PruneScan
from .load_reports import LoadPublisher
from .read_leases import Barrier, ReadLeases
from .records import NodeRecord
from .requests import RequestQueue
from .state_machine import RaftHandler, Request, Session, StateMachine, refuse_raft_command
from .watches import Send, Watchers

TICK_S = 0.25
"""The longest interval between two calls of begin()."""

PEER_SILENT_S = 10.0
"""The watches of a peer are dropped after this much silence. The peer renews them if it returns."""

SESSION_IDLE_S = knobs.raises(3600.0)
"""The GCS forgets the session of a client that is not a node after this idle time. Its pending
commands then fail, and the client opens a new session."""
DEAD_SESSION_S = knobs.rebuilds(60.0)
"""The session of a dead node is forgotten this long after its lease. That must be well above
NODE_GRACE_S: see Membership.session_lost()."""
SESSIONS_MAX = knobs.raises(20_000)
"""Beyond this many sessions, the GCS forgets the oldest of those that belong to no node and have
been idle for a minute. Their clients open new sessions."""
UPLOAD_TIMEOUT_S = 600.0
"""An upload of a function is discarded if it is not finished this long after its first chunk."""

REPLY_SILENCE_MAX_S = knobs.tunes(0.75)
"""A heartbeat does not renew the lease if its node has received nothing for longer than this. The
replies are evidently being lost, so the node will pause its actors anyway."""

_SWEEP_S = 1.0
_STALL_S = 4 * TICK_S
_PRUNE_CHANGES = knobs.tunes(500)
"""Old rows are pruned after this many changes to the tables that are pruned."""
_LOAD_TABLE = "load"
_LEASE_EXPIRED = "it has not renewed its lease"


class Leader:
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
        term: bytes,
        now: float,
        raft_handler: RaftHandler = refuse_raft_command,
        local_node: bytes = b"",
    ) -> None:
        self.term = term
        self.state_machine = StateMachine(store, raft_handler, term)
        self._store = store
        self._watchers = Watchers(store, term)
        self._requests = RequestQueue()
        self._internal: list[Command] = []
        self._soft_replies: list[tuple[bytes, bytes]] = []
        self._due_replies: list[tuple[bytes, bytes]] = []
        """The replies to the heartbeats that arrived before the current batch began."""
        self._batch_requests: list[Request] = []
        self._local_node = local_node
        self._lease_s = {node: self._stored_lease_s(node) for node in self.state_machine.alive}
        self._lease_deadlines = {node: now + lease_s for node, lease_s in self._lease_s.items()}
        self._names_free_at: dict[bytes, float] = {}
        """By the id prefix of a dead node: the time by which its actors have certainly stopped."""
        for node in self.state_machine.ended_nodes():
            fenced_at = now + fencing_s(self._stored_lease_s(node))
            self._reserve_names(owned_prefixes(store, node), fenced_at)
        self._peer_seen_at: dict[bytes, float] = {}
        self._session_seen_at = dict.fromkeys(self.state_machine.sessions, now)
        self._peer_of_session: dict[bytes, bytes] = {}
        self._ran_at = now
        self._proxy_seen_at = now if local_node else None
        self._proxy_silence_s = 0.0
        """The longest silence of the proxying node since the last begin()."""
        self._loads = LoadPublisher(term)
        self._read_leases = ReadLeases(store.revision, self.state_machine.alive, now)
        self._uploads = {key: now for key, _entry in store.scan("unfinished").entries}
        """The start time of each unfinished function upload, by hash."""
        self._cleanups = {key for key, _entry in store.scan(CLEANUPS).entries}
        """The keys of the unfinished cleanups after node deaths."""
        self._prune_scan: PruneScan | None = None
        self._prunes: list[Command] = []
        """The PRUNE commands to issue. One runs per batch: two would fill it and delay clients."""
        self._next_sweep = now + _SWEEP_S
        # The previous leader may have left rows to prune.
        self._changes_since_prune = _PRUNE_CHANGES
        self.commits = self.repeated = self.deaths = 0
        self.malformed = self.dropped = self.failed_commits = 0

    def _stored_lease_s(self, node: bytes) -> float:
        record = record_of(self._store, "nodes", node, NodeRecord)
        assert record is not None, "the state machine knows a node that is not in the table"
        return record.lease_s

    def _reserve_names(self, prefixes: Iterable[bytes], until: float) -> None:
        """Keep the names of these owner nodes' actors taken at least until the given time."""
        for prefix in prefixes:
            self._names_free_at[prefix] = max(until, self._names_free_at.get(prefix, until))

    # -- incoming messages -----------------------------------------------------------------------

    def on_message(self, peer: bytes, frame: bytes, now: float, node: bytes = b"") -> None:
        """Handle one message from a peer. Sequenced commands are queued for the next begin().

        Args:
            peer: the recipient of the replies.
            node: the sender's node id if a proxy vouches for it, else b"".

        Raises:
            RemoteProtocolError: the message is malformed or uses another peer's session. It is
                ignored.
        """
        try:
            message = wire.decode_to_gcs(frame)
            if isinstance(message, wire.Commands):
                session, acknowledged = message.session, message.acknowledged
                self._record_activity(peer, session, now)
                request = Request(peer, session, acknowledged, message.first, message.packed, node)
                self.dropped += not self._requests.add(request)
            else:
                self._handle_soft(peer, message, now)
        except RemoteProtocolError:
            self.malformed += 1
            raise

    def session_identity(self, session: bytes) -> tuple[bytes, str]:
        """Return the node that a session is bound to (b"": none) and that node's role."""
        state = self.state_machine.sessions.get(session)
        if state is None or not state.node:
            return b"", ""
        entry = self._store.get("nodes", state.node)
        return state.node, "" if entry is None else NodeRecord.unpack(entry.value).role

    def _record_activity(self, peer: bytes, session: bytes, now: float) -> None:
        if self._peer_of_session.get(session, peer) != peer:
            raise RemoteProtocolError("a message in the session of another peer")
        self._peer_seen_at[peer] = now
        if session in self.state_machine.sessions:
            self._session_seen_at[session] = now
        self._peer_of_session[session] = peer

    def _handle_soft(self, peer: bytes, message: wire.Soft, now: float) -> None:
        session_id, acknowledged = message.session, message.acknowledged
        received = [_soft_command(item) for item in message.packed]
        self._record_activity(peer, session_id, now)
        session = self.state_machine.sessions.get(session_id)
        if session is None and acknowledged > 1:
            text = "the GCS does not know this session"
            self._soft_replies.append(
                (peer, encode(wire.Refused(self.term, session_id, "lost", text)))
            )
            return
        if session is not None:
            session.acknowledge(min(acknowledged, session.next))
        for command in received:
            if isinstance(command, commands.Renew):
                self._handle_heartbeat(peer, session_id, session, command, now)
            elif isinstance(command, commands.Load):
                self._set_load(session, command.load)
            elif isinstance(command, commands.Watch):
                self._watch(peer, command.table, command.prefix, command.from_revision)
            elif isinstance(command, commands.Unwatch):
                self._unwatch(peer, command.table, command.prefix)
            elif isinstance(command, commands.ReadBarrier):
                self._read_leases.add_barrier(Barrier(peer, session_id, command.number), now)
            elif (
                isinstance(command, commands.ReadLease)
                and session is not None
                and self._is_live_session(session)
            ):
                revision = self._read_leases.grant(session.node, command.revision, now)
                grant = wire.ReadLeaseGranted(self.term, session_id, command.stamp, revision)
                self._soft_replies.append((peer, encode(grant)))

    def _handle_heartbeat(
        self,
        peer: bytes,
        session_id: bytes,
        session: Session | None,
        renew: commands.Renew,
        now: float,
    ) -> None:
        stamp, silent_s, load = renew.stamp, renew.silent_s, renew.load
        if session is not None and self.state_machine.is_fenced(session):
            text = f"incarnation {session.incarnation} of this node was declared dead; join again"
            self._soft_replies.append(
                (peer, encode(wire.Refused(self.term, session_id, "fenced", text)))
            )
            return
        incarnation = 0
        # A node whose JOIN is not committed yet has no lease to renew.
        if (
            session is not None
            and session.node in self._lease_s
            and silent_s <= REPLY_SILENCE_MAX_S
        ):
            incarnation = session.incarnation
            self._lease_deadlines[session.node] = now + self._lease_s[session.node]
            if load is not None:
                self._set_load(session, load)
        positions = self._watchers.positions(peer)
        load_position = self._loads.sent_version(peer)
        if load_position is not None:
            positions.append((_LOAD_TABLE, b"", load_position))
        reply = encode(wire.Renewed(self.term, session_id, stamp, incarnation, positions, now))
        self._soft_replies.append((peer, reply))

    def on_message_during_commit(self, peer: bytes, frame: bytes, now: float) -> bool:
        """Handle a heartbeat while a commit is in progress. take_renewals() has the reply.

        Return False, without any effect, if the message is not a heartbeat or if this commit may
        change whether its node is alive. The caller must then pass it to on_message() after the
        commit.

        Raises:
            RemoteProtocolError: the message is malformed. It is ignored.
        """
        message = wire.decode_to_gcs(frame)
        if isinstance(message, wire.Commands) or len(message.packed) != 1:
            return False
        session_id, command = message.session, _soft_command(message.packed[0])
        session = self.state_machine.sessions.get(session_id)
        if not isinstance(command, commands.Renew) or session is None:
            return False
        # A new leader may not have heard from the session yet.
        is_own_session = self._peer_of_session.get(session_id, session.node) == peer
        if not is_own_session or not self._is_live_session(session):
            return False
        self._record_activity(peer, session_id, now)
        self._handle_heartbeat(peer, session_id, session, replace(command, load=None), now)
        return True

    def _set_load(self, session: Session | None, load: bytes) -> None:
        """Store a load report under the session's node, whichever node the report itself names."""
        if session is not None and self._is_live_session(session):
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

    def on_proxy_activity(self, now: float) -> None:
        """Record activity of the proxying node. While it is silent, all nodes appear silent."""
        if self._proxy_seen_at is not None:
            self._proxy_silence_s = max(self._proxy_silence_s, now - self._proxy_seen_at)
        self._proxy_seen_at = now

    def on_link_closed(self, peer: bytes) -> None:
        """Drop the watches of a peer whose link closed. The peer renews them if it reconnects."""
        self._forget_peer(peer)

    def on_peer_died(self, peer: bytes) -> None:
        """Handle a peer whose process is gone: drop its watches and declare its nodes dead."""
        self._forget_peer(peer)
        for session_id in [
            session_id
            for session_id, session_peer in self._peer_of_session.items()
            if session_peer == peer
        ]:
            del self._peer_of_session[session_id]
            session = self.state_machine.sessions.get(session_id)
            if session is not None and session.node and not self.state_machine.is_fenced(session):
                self._declare_dead(session.node, session.incarnation, "its connection broke")
        incarnation = self.state_machine.alive.get(peer)
        if incarnation is not None:  # The node has so far talked only to an earlier leader.
            self._declare_dead(peer, incarnation, "its connection broke")

    def _forget_peer(self, peer: bytes) -> None:
        self._requests.forget(peer)
        self._watchers.forget(peer)
        self._loads.unwatch(peer)
        self._peer_seen_at.pop(peer, None)

    def _declare_dead(self, node: bytes, incarnation: int, cause: str) -> None:
        self.submit(commands.NodeDied(node, incarnation, cause))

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
        self._tick(now)
        self._due_replies += self._soft_replies
        self._soft_replies = []
        self._batch_requests, dropped = self._requests.take(can_send)
        self.dropped += dropped
        if not self._batch_requests and not self._internal:
            return None
        return self.state_machine.begin(self._batch_requests, self._internal, wall)

    def fail(self, error: GcsUnavailableError, send: Send) -> None:
        """Roll back a batch whose commit failed, and notify its clients."""
        self.failed_commits += 1
        self.state_machine.rollback()
        clients = dict.fromkeys((request.peer, request.session) for request in self._batch_requests)
        for peer, session in clients:
            send(peer, encode(wire.Unavailable(self.term, session, str(error))))

    def finish(self, now: float, send: Send) -> None:
        """Send the replies and watch events of a committed batch.

        Args:
            send: (peer, frame) -> whether the frame was accepted. If it was not, the client repeats
                its request, and a watcher catches up from the history.
        """
        result = self.state_machine.finish()
        self._internal[: result.internal] = result.continuations
        self._requests.requeue(result.deferred)
        if result.changes:  # A batch without writes succeeds even on a full disk.
            self.failed_commits = 0
        self.commits += 1
        self.repeated += result.repeated
        self._after_commit(self._batch_requests, result.changes, now)
        # Watch events go first, so a client that has a reply also sees the change in its watches.
        self._watchers.publish(result.changes, send)
        for peer, reply in result.replies:
            send(peer, encode_unbounded(reply))

    def flush(self, now: float, send: Send) -> None:
        """Answer the heartbeats that preceded begin(), catch watchers up, and publish loads."""
        due, self._due_replies = self._due_replies, []
        for peer, frame in due:
            send(peer, frame)
        if self._watchers.has_lagging:
            self._watchers.catch_up(send)
        self._loads.publish(now, send)
        for peer, session, number in self._read_leases.take_passed(now):
            send(peer, encode(wire.BarrierPassed(self.term, session, number)))

    @property
    def has_lagging_watch(self) -> bool:
        """Whether a watcher has yet to be sent changes from the history."""
        return self._watchers.has_lagging

    @property
    def has_due_heartbeats(self) -> bool:
        """Whether flush() has heartbeats to answer, which requires confirmed leadership."""
        return bool(self._due_replies)

    def take_renewals(self) -> list[tuple[bytes, bytes]]:
        """Remove and return the lease renewals, each with its peer. They need no commit.

        The caller may send them after a ReadIndex round that starts later than this call.
        """
        renewals: list[tuple[bytes, bytes]] = []
        for replies in (self._due_replies, self._soft_replies):
            renewals += [(peer, frame) for peer, frame in replies if wire.is_renewal(frame)]
            replies[:] = [(peer, frame) for peer, frame in replies if not wire.is_renewal(frame)]
        return renewals

    def submit(self, command: Command) -> None:
        """Queue an internal command for the next batch, unless it is already queued."""
        if command not in self._internal:
            self._internal.append(command)

    def _after_commit(
        self, requests: Sequence[Request], changes: Sequence[Change], now: float
    ) -> None:
        """Update the leases and the other in-memory state after a commit."""
        for request in requests:
            if request.session in self.state_machine.sessions:
                self._session_seen_at[request.session] = now
        self._changes_since_prune += sum(change.table in RETENTION for change in changes)
        changed = {change.table for change in changes}
        if "unfinished" in changed:
            self._track_uploads(changes, now)
        if CLEANUPS in changed:
            for change in changes:
                if change.table == CLEANUPS:
                    (self._cleanups.discard if change.value is None else self._cleanups.add)(
                        change.key
                    )
        if "kv" in changed:
            self._read_leases.on_commit(changes)
        if "nodes" in changed:
            self._read_leases.retain(self.state_machine.alive)
            self._track_nodes(changes, now)

    def _track_uploads(self, changes: Sequence[Change], now: float) -> None:
        for change in changes:
            if change.table == "unfinished" and change.value is not None:
                self._uploads[change.key] = now
            elif change.table == "unfinished":
                self._uploads.pop(change.key, None)

    def _track_nodes(self, changes: Sequence[Change], now: float) -> None:
        alive = self.state_machine.alive
        for change in changes:
            if change.table == "nodes" and change.value is not None:
                # The node may have rejoined in the same batch, with a record that no longer lists
                # the nodes that it had taken over.
                node = NodeRecord.unpack(change.value)
                if node.state == "dead":
                    expires_at = self._lease_deadlines.get(change.key, now + node.lease_s)
                    fenced_at = expires_at - node.lease_s + fencing_s(node.lease_s)
                    self._reserve_names(
                        (change.key[:NODE_PREFIX_BYTES], *node.inherited), fenced_at
                    )
                elif change.key in alive:
                    if change.key not in self._lease_s:
                        self._end_predecessors(node)
                    self._lease_s[change.key] = node.lease_s
        for dead_node in [node for node in self._lease_deadlines if node not in alive]:
            del self._lease_deadlines[dead_node], self._lease_s[dead_node]
            self.deaths += 1
            self._loads.remove(dead_node)
        for change in changes:
            if change.table == "nodes" and change.key in alive:
                self._lease_deadlines[change.key] = now + self._lease_s[change.key]

    def _end_predecessors(self, new: NodeRecord) -> None:
        """Declare a node dead if a new one has its port, so that a reboot costs no lease."""
        address = new.addresses.get("links")
        if not address or new.role != "node":
            return
        for node in sorted(self._lease_s.keys() & self.state_machine.alive.keys()):
            old = record_of(self._store, "nodes", node, NodeRecord)
            if old is not None and (old.host, old.addresses.get("links")) == (new.host, address):
                self._declare_dead(node, old.incarnation, "a new node has its address")

    # -- timeouts --------------------------------------------------------------------------------

    def on_responsive(self, now: float) -> None:
        """Record that this process answers heartbeats, so that the time counts against leases."""
        # If this process or the proxying node has stalled (SIGSTOP, swapping), heartbeats may
        # still be unread. That time does not count against the leases.
        stall_s = max(now - self._ran_at, self._proxy_silence_s)
        self._ran_at, self._proxy_silence_s = now, 0.0
        if stall_s > _STALL_S:
            for node in self._lease_deadlines:
                self._lease_deadlines[node] += stall_s

    def _tick(self, now: float) -> None:
        self.on_responsive(now)
        if self._cleanups:
            self.submit(commands.NodeEnds())
        proxy_seen_at = now if self._proxy_seen_at is None else self._proxy_seen_at
        if now - proxy_seen_at <= _STALL_S:
            self._expire_leases(now)
        if now >= self._next_sweep:
            self._next_sweep = now + _SWEEP_S
            self._sweep(now)
        if self._prunes and not self._internal:
            self._internal.append(self._prunes.pop())

    def _expire_leases(self, now: float) -> None:
        if self._internal:  # A full disk may have delayed NODE_DIED until the node was back.
            self._internal = [
                command for command in self._internal if not self._is_stale_death(command, now)
            ]
        for node, deadline in self._lease_deadlines.items():
            # None after a failed reload of the tables.
            incarnation = self.state_machine.alive.get(node)
            if incarnation is not None and deadline <= now and node != self._local_node:
                self._declare_dead(node, incarnation, _LEASE_EXPIRED)
        if self._cleanups:
            return  # Names stay taken until the cleanup has marked their actors dead.
        prefixes = sorted(
            prefix for prefix, free_at in self._names_free_at.items() if free_at <= now
        )
        if prefixes:
            self._internal.append(commands.NamesFree(prefixes, b""))
            for prefix in prefixes:
                del self._names_free_at[prefix]

    def _is_stale_death(self, command: Command, now: float) -> bool:
        """Return whether this is a NODE_DIED whose node has since renewed its expired lease."""
        if not isinstance(command, commands.NodeDied):
            return False
        node_id, cause = command.node_id, command.cause
        return cause == _LEASE_EXPIRED and self._lease_deadlines.get(node_id, now) > now

    def _sweep(self, now: float) -> None:
        for peer in [
            silent_peer
            for silent_peer, seen_at in self._peer_seen_at.items()
            if now - seen_at > PEER_SILENT_S
        ]:
            self._forget_peer(peer)
        sessions = self.state_machine.sessions
        for session_id in [
            session_id for session_id in self._session_seen_at if session_id not in sessions
        ]:
            del self._session_seen_at[session_id]
        for session_id in [
            session_id for session_id in self._peer_of_session if session_id not in sessions
        ]:
            del self._peer_of_session[session_id]
        ended = self._expired_sessions(now)
        if ended:
            self._internal.append(commands.SessionEnd(ended))
        abandoned = [
            session_id
            for session_id, since in self._uploads.items()
            if now - since > UPLOAD_TIMEOUT_S
        ]
        if abandoned:
            self._internal.append(commands.FunctionDrop(abandoned))
        if self._prune_scan is not None:
            self._prunes += self._prune_scan.step()
            self._prune_scan = None if self._prune_scan.is_done else self._prune_scan
        elif self._changes_since_prune >= _PRUNE_CHANGES and not self._prunes:
            self._changes_since_prune = 0
            self._prune_scan = PruneScan(self._store)

    def _expired_sessions(self, now: float) -> list[bytes]:
        """Return the sessions to forget.

        A full table takes no session of a node, which might then resume actors that have moved,
        and none that was just used, whose first commands might be retransmitted and run twice.
        """
        sessions = self.state_machine.sessions
        ended: list[bytes] = []
        spare: list[tuple[float, bytes]] = []
        for session_id, seen_at in self._session_seen_at.items():
            if now - seen_at <= DEAD_SESSION_S:
                continue
            session = sessions[session_id]
            if now - seen_at <= self._idle_s_max(session):
                spare += [] if session.node else [(seen_at, session_id)]
                continue
            if session.node:
                knobs.reached("DEAD_SESSION_S")
            else:
                knobs.reached("SESSION_IDLE_S")
            ended.append(session_id)
        excess = len(sessions) - len(ended) - SESSIONS_MAX
        if excess > 0:
            knobs.reached("SESSIONS_MAX")
            ended += [session_id for _seen_at, session_id in sorted(spare)[:excess]]
        return ended

    def _idle_s_max(self, session: Session) -> float:
        """Return how long an idle session is retained."""
        if not session.node:
            return SESSION_IDLE_S
        if self._is_live_session(session):
            return float("inf")
        record = record_of(self._store, "nodes", session.node, NodeRecord)
        # The rows of remote drivers may be pruned first; their nodes run no actors.
        return DEAD_SESSION_S + (0.0 if record is None else record.lease_s)

    def _is_live_session(self, session: Session) -> bool:
        """Return whether a session is bound to a living node."""
        return bool(session.node) and not self.state_machine.is_fenced(session)

    def next_deadline(self) -> float:
        """Return the monotonic time by which begin() must be called."""
        tick = self._ran_at + TICK_S
        due_at = self._loads.due_at(self._ran_at)
        expiries = (*self._lease_deadlines.values(), *self._names_free_at.values())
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
        return bool(self._requests or self._internal or self._soft_replies or self._cleanups)

    # -- inspection ------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated. Call it only between batches."""
        self.state_machine.check()
        self._watchers.check()
        assert self._lease_deadlines.keys() == self.state_machine.alive.keys(), (
            "a node without a lease"
        )
        assert self._lease_s.keys() == self._lease_deadlines.keys()
        self._loads.check()
        assert self._loads.nodes <= self.state_machine.alive.keys(), "the load of a dead node"


def _soft_command(packed: bytes) -> Command:
    command = commands.decode_command(packed)
    if not isinstance(command, commands.Soft):
        raise RemoteProtocolError(
            f"{name_of(type(command))} needs a sequence number; send it in a COMMANDS message"
        )
    return command
