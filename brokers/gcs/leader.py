"""The GCS around its state machine: who is alive, who carries which load, who is told what.

What    Requests gather until begin(), which works out one batch of them; finish() answers them
        after its commit. Nodes hold leases: one that has not renewed its lease, or whose
        connection broke, is declared dead by a command like any other. In the second case it may
        live on, and know nothing of it, until its lease is over: the names of its actors are free
        only then. The lease of the local node never expires, and no lease expires while that node
        is stalled, because it relays all heartbeats. Leases and loads are in memory only: after a
        restart every living node gets a full lease, and reports its load again.
Never   opens a socket, reads a clock, answers before the commit, keeps a message for a slow peer.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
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
"""begin() is called so often, at the least."""

PEER_SILENT_S = 10.0
"""The watches of a peer that said nothing for so long are given up; it renews them."""

SESSION_IDLE_S = 3600.0
DEAD_SESSION_S = 60.0
"""The session of a dead node is forgotten this long after its lease. That must be well above
NODE_GRACE_S: see Membership.session_lost()."""
SESSIONS_MAX = 20_000
UNFINISHED_S = 600.0
"""A function has to be whole so long after its first chunk."""

HEARD_S = 0.75
"""A beat of a node that has heard nothing for longer does not renew its lease: what we say does
not get there, and it will stand still though its own words arrive."""

_SWEEP_S = 1.0
_STALL_S = 4 * TICK_S
_PRUNE_CHANGES = 500
"""Old rows are pruned after this many changes to the tables that are pruned."""
_LOAD_TABLE = "load"
_SILENT = "it has not renewed its lease"


@frozen
class ReplicaStatistics:
    """Numbers for people and metrics, since the start of this process."""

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
    """The GCS as one machine; see the module's docstring.

    Args:
        store: the tables; written by nobody else.
        boot: its term, 8 bytes, higher with each start: peers see by it that they must resend.
        now: monotonic time in seconds, as in every method.
        of_voters: answers what is asked of the voters.
        local_node: id of the node that runs this GCS process; b"": there is none.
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
        """Those that came before the batch that is under way."""
        self._under_way: list[Request] = []
        self._local_node = local_node
        self._lease_s = {node: self._stored_lease_s(node) for node in self.machine.alive}
        self._deadlines = {node: now + lease_s for node, lease_s in self._lease_s.items()}
        self._names_free_at: dict[bytes, float] = {}
        """Homes of lives that have ended, and when their nodes have noticed it at the latest."""
        for node in self.machine.ended_nodes():
            self._keep_names(homes_of(store, node), now + self._stored_lease_s(node))
        self._heard_peers: dict[bytes, float] = {}
        self._heard_sessions = dict.fromkeys(self.machine.sessions, now)
        self._peer_of_session: dict[bytes, bytes] = {}
        self._ran_at = now
        self._relay_heard_at = now if local_node else None
        self._unheard_s = 0.0
        """The longest silence, since the last run, of who brings the frames of other nodes."""
        self._loads = Loads(boot)
        self._unfinished = {key: now for key, _entry in store.scan("unfinished").entries}
        """Functions of which some chunks were put, by their hashes, and since when."""
        self._rests = {key for key, _entry in store.scan(RESTS).entries}
        """Dead nodes of which something is left to do."""
        self._pruning: Pruning | None = None
        self._prunes: list[Command] = []
        """What it has found. One at a time: two fill a batch, and what others ask would wait."""
        self._next_sweep = now + _SWEEP_S
        self._changes_since_prune = _PRUNE_CHANGES  # The last leader may have left some.
        self._new_code_rows = 0
        self.commits = self.commands = self.repeated = self.deaths = 0
        self.malformed = self.dropped = self.unsent = self.failed_commits = 0

    def _stored_lease_s(self, node: bytes) -> float:
        record = record_of(self._store, "nodes", node, NodeRecord)
        assert record is not None, "the machine knows only nodes of the table"
        return record.lease_s

    def _keep_names(self, homes: Iterable[bytes], until: float) -> None:
        """Keep the names of the actors of these homes taken at least until a time."""
        for home in homes:
            self._names_free_at[home] = max(until, self._names_free_at.get(home, until))

    # ----------------------------------------------------------------------------------- hearing

    def received(self, peer: bytes, frame: bytes, now: float, node: bytes = b"") -> None:
        """Take one message of a peer; what it asks happens from begin() on.

        Args:
            peer: whom to answer.
            frame: as it came.
            now: monotonic time in seconds.
            node: id of the node that has sent it, where somebody else than itself says so.

        Raises:
            RemoteProtocolError: the message is malformed, or in another peer's session, and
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
        """Return the node that a session speaks for, b"" for none, and the role it joined with."""
        known = self.machine.sessions.get(session)
        if known is None or not known.node:
            return b"", ""
        entry = self._store.get("nodes", known.node)
        return known.node, "" if entry is None else NodeRecord.unpack(entry.value).role

    def _heard(self, peer: bytes, session: bytes, now: float) -> None:
        if self._peer_of_session.get(session, peer) != peer:
            raise RemoteProtocolError("a message in the session of another peer")
        self._heard_peers[peer] = now
        if session in self.machine.sessions:
            self._heard_sessions[session] = now
        self._peer_of_session[session] = peer

    def _soft(self, peer: bytes, fields: list[Any], now: float) -> None:
        name, acknowledged, packed = fields
        commands = [_soft_command(one) for one in packed]
        self._heard(peer, name, now)
        session = self.machine.sessions.get(name)
        if session is None and acknowledged > 1:
            text = "the GCS does not know this session"
            self._soft_replies.append((peer, pack(REFUSED, self.boot, name, "lost", text)))
            return
        if session is not None:
            session.acknowledge(min(acknowledged, session.next))
        for command in commands:
            if command.name == "RENEW":
                self._renew(peer, name, session, command.fields, now)
            elif command.name == "LOAD":
                self._set_load(session, *command.fields)
            elif command.name == "WATCH":
                self._watch(peer, *command.fields)
            else:
                self._unwatch(peer, *command.fields)

    def _renew(
        self, peer: bytes, name: bytes, session: Session | None, fields: Any, now: float
    ) -> None:
        stamp, silent_s, load = fields
        if session is not None and self.machine.is_fenced(session):
            text = f"incarnation {session.incarnation} of this node was declared dead; join again"
            self._soft_replies.append((peer, pack(REFUSED, self.boot, name, "fenced", text)))
            return
        incarnation = 0
        # A node whose JOIN is not committed yet has no lease to renew.
        if session is not None and session.node in self._lease_s and silent_s <= HEARD_S:
            incarnation = session.incarnation
            self._deadlines[session.node] = now + self._lease_s[session.node]
            if load is not None:
                self._set_load(session, load)
        told = self._watchers.told(peer)
        loads_told = self._loads.told(peer)
        if loads_told is not None:
            told.append((_LOAD_TABLE, b"", loads_told))
        reply = pack(RENEWED, self.boot, name, stamp, incarnation, told)
        self._soft_replies.append((peer, reply))

    def renewed_early(self, peer: bytes, frame: bytes, now: float) -> bytes | None:
        """Take a beat while a commit is under way; returns its answer.

        None: it is no beat, or of a node that may have died, or joined, by this very commit: then
        nothing has happened, and received() is to be given it after the commit.

        Raises:
            RemoteProtocolError: the message is malformed, and ignored.
        """
        kind, fields = unpack(frame, to_gcs=True)
        if kind == COMMANDS:
            return None
        name, _acknowledged, commands = fields
        if len(commands) != 1:
            return None
        session, command = self.machine.sessions.get(name), _soft_command(commands[0])
        is_its_own = self._peer_of_session.get(name) == peer
        if command.name != "RENEW" or session is None or not is_its_own:
            return None
        if not self._speaks(session):
            return None
        self._renew(peer, name, session, (*command.fields[:2], None), now)
        _peer, reply = self._soft_replies.pop()
        return reply

    def _set_load(self, session: Session | None, load: bytes) -> None:
        """A row is the node's whose session it comes in, whatever it says of itself."""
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
        """Who brings the frames of other nodes was heard: while it is silent all of them are."""
        if self._relay_heard_at is not None:
            self._unheard_s = max(self._unheard_s, now - self._relay_heard_at)
        self._relay_heard_at = now

    def unlinked(self, peer: bytes) -> None:
        """The way to a peer is cut: its watches end. It may come back, and sets them again."""
        self._forget_peer(peer)

    def disconnected(self, peer: bytes) -> None:
        """A peer is not there any more: its watches end, and the nodes it spoke for are dead."""
        self._forget_peer(peer)
        for name in [name for name, one in self._peer_of_session.items() if one == peer]:
            del self._peer_of_session[name]
            session = self.machine.sessions.get(name)
            if session is not None and session.node and not self.machine.is_fenced(session):
                self._declare_dead(session.node, session.incarnation, "its connection broke")
        incarnation = self.machine.alive.get(peer)
        if incarnation is not None:  # It has not spoken to us yet: another one led until now.
            self._declare_dead(peer, incarnation, "its connection broke")

    def _forget_peer(self, peer: bytes) -> None:
        self._requests.forget(peer)
        self._watchers.forget(peer)
        self._loads.unwatch(peer)
        self._heard_peers.pop(peer, None)

    def _declare_dead(self, node: bytes, incarnation: int, cause: str) -> None:
        self.command(Command("NODE_DIED", (node, incarnation, cause)))

    # --------------------------------------------------------------------------------------- run

    def begin(
        self, now: float, wall: float, has_room: Callable[[bytes], bool] = bool
    ) -> Sequence[Change] | None:
        """Work out what has gathered; returns what it changes, None where there is nothing to do.

        finish() comes next, when the store has made the changes, or fail(), and then tell().

        Args:
            now: monotonic time in seconds.
            wall: wall-clock time in seconds; it goes into records.
            has_room: whether a peer takes answers now. Nothing is done for one that does not:
                what it asks waits.

        Raises:
            GcsUnavailableError: the store can't be read; fail() comes next.
        """
        self._expire(now)
        self._due_replies += self._soft_replies
        self._soft_replies = []
        self._under_way, dropped = self._requests.take(has_room)
        self.dropped += dropped
        if not self._under_way and not self._internal:
            return None
        return self.machine.begin(self._under_way, self._internal, wall)

    def fail(self, error: GcsUnavailableError, send: Send) -> None:
        """The store could not make the changes: tell those who have asked."""
        self.failed_commits += 1
        self.machine.forget()
        told = dict.fromkeys((request.peer, request.session) for request in self._under_way)
        for peer, session in told:
            self._send(send, peer, pack(UNAVAILABLE, self.boot, session, str(error)))

    def finish(self, now: float, send: Send) -> None:
        """The store has made the changes: tell everybody concerned.

        Args:
            now: monotonic time in seconds.
            send: (peer, frame) -> whether it was taken. One that was not is lost for answers,
                which are asked for again, and repeated from the history for changes.
        """
        done = self.machine.finish()
        self._internal[: done.internal] = done.rest
        self._requests.again(done.again)
        if done.changes:  # Else nothing was written: that works on a full disk, too.
            self.failed_commits = 0
        self.commits += 1
        self.commands += done.commands
        self.repeated += done.repeated
        self._follow(self._under_way, done.changes, now)
        # Before the answers: who has an answer finds it in what it watches too.
        self._watchers.publish(done.changes, send)
        for peer, kind, fields in done.replies:
            self._send(send, peer, pack(kind, self.boot, *fields))

    def tell(self, now: float, send: Send) -> None:
        """Answer the beats that came before begin(), and tell watchers what they lack."""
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
        """Whether tell() has beats to answer, which takes a leader."""
        return bool(self._due_replies)

    def command(self, command: Command) -> None:
        """Do a command of the GCS's own with the next batch, unless it is about to be done."""
        if command not in self._internal:
            self._internal.append(command)

    def _send(self, send: Send, peer: bytes, frame: bytes) -> None:
        if not send(peer, frame):
            self.unsent += 1

    def _follow(self, requests: Sequence[Request], changes: Sequence[Change], now: float) -> None:
        """Start the leases of nodes that came, and end what is soft of those that went."""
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
        if is_due and any(each.value is None and each.table != "functions" for each in changes):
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
                # A node may be back in the same batch, and know nothing of what it had inherited.
                node = NodeRecord.unpack(change.value)
                if node.state == "dead":
                    over = self._deadlines.get(change.key, now + node.lease_s)
                    self._keep_names((change.key[:NODE_PREFIX_BYTES], *node.inherited), over)
                elif change.key in alive:
                    self._lease_s[change.key] = node.lease_s
        for gone in [node for node in self._deadlines if node not in alive]:
            del self._deadlines[gone], self._lease_s[gone]
            self.deaths += 1
            self._loads.remove(gone)
        for change in changes:
            if change.table == "nodes" and change.key in alive:
                self._deadlines[change.key] = now + self._lease_s[change.key]

    # ------------------------------------------------------------------------------ as time goes

    def _expire(self, now: float) -> None:
        # This process stood still (SIGSTOP, a slow disk), or the one that brings the nodes' frames
        # did: what they have said meanwhile may not be read yet, and is no silence of theirs.
        deaf_s = max(now - self._ran_at, self._unheard_s)
        self._ran_at, self._unheard_s = now, 0.0
        if deaf_s > _STALL_S:
            for node in self._deadlines:
                self._deadlines[node] += deaf_s
        if self._rests:
            self.command(Command("NODE_ENDS"))
        relay_heard_at = now if self._relay_heard_at is None else self._relay_heard_at
        if now - relay_heard_at <= _STALL_S:
            self._end_leases(now)
        if now >= self._next_sweep:
            self._next_sweep = now + _SWEEP_S
            self._sweep(now)
        if self._prunes and not self._internal:
            self._internal.append(self._prunes.pop())

    def _end_leases(self, now: float) -> None:
        if self._internal:  # A disk that was full may have kept a node alive that is heard again.
            self._internal = [one for one in self._internal if not self._lives_on(one, now)]
        for node, deadline in self._deadlines.items():
            incarnation = self.machine.alive.get(node)  # None after a failed reload of the tables.
            if incarnation is not None and deadline <= now and node != self._local_node:
                self._declare_dead(node, incarnation, _SILENT)
        if self._rests:
            return  # Whose actors are not dead yet keep their names.
        homes = sorted(home for home, at in self._names_free_at.items() if at <= now)
        if homes:
            self._internal.append(Command("NAMES_FREE", (homes, b"")))
            for home in homes:
                del self._names_free_at[home]

    def _lives_on(self, command: Command, now: float) -> bool:
        """Whether it ends a life that was silent, and has renewed its lease since."""
        if command.name != "NODE_DIED":
            return False
        node_id, _incarnation, cause = command.fields
        return cause == _SILENT and self._deadlines.get(node_id, now) > now

    def _sweep(self, now: float) -> None:
        for peer in [one for one, at in self._heard_peers.items() if now - at > PEER_SILENT_S]:
            self._forget_peer(peer)
        sessions = self.machine.sessions
        for name in [name for name in self._heard_sessions if name not in sessions]:
            del self._heard_sessions[name]
        for name in [name for name in self._peer_of_session if name not in sessions]:
            del self._peer_of_session[name]
        ended = [
            name
            for name, at in self._heard_sessions.items()
            if now - at > DEAD_SESSION_S and now - at > self._idle_s_max(sessions[name])
        ]
        if len(sessions) - len(ended) > SESSIONS_MAX:
            idle = sorted(self._heard_sessions, key=self._heard_sessions.__getitem__)
            ended = [name for name in idle if not self._speaks(sessions[name])]
            ended = ended[: len(sessions) - SESSIONS_MAX]
        if ended:
            self._internal.append(Command("SESSION_END", (ended,)))
        late = [name for name, since in self._unfinished.items() if now - since > UNFINISHED_S]
        if late:
            self._internal.append(Command("FUNCTION_DROP", (late,)))
        if self._pruning is not None:
            self._prunes += self._pruning.step()
            self._pruning = None if self._pruning.is_over else self._pruning
        elif self._changes_since_prune >= _PRUNE_CHANGES and not self._prunes:
            self._changes_since_prune = 0
            self._pruning = Pruning(self._store)

    def _idle_s_max(self, session: Session) -> float:
        """Return how long a silent session is remembered."""
        if not session.node:
            return SESSION_IDLE_S
        if self._speaks(session):
            return float("inf")
        record = record_of(self._store, "nodes", session.node, NodeRecord)
        # The rows of remote drivers may be pruned first; their nodes run no actors.
        return DEAD_SESSION_S + (0.0 if record is None else record.lease_s)

    def _speaks(self, session: Session) -> bool:
        """Whether a session is that of a living node."""
        return bool(session.node) and not self.machine.is_fenced(session)

    def next_deadline(self) -> float:
        """Return the monotonic time at which begin() is to be called at the latest."""
        tick = self._ran_at + TICK_S
        due_at = self._loads.due_at(self._ran_at)
        ends = (*self._deadlines.values(), *self._names_free_at.values())
        # An end that has passed is suspended by a stall: waking for it would be a busy loop.
        return min(tick, due_at, self._next_sweep, *(end for end in ends if end > self._ran_at))

    @property
    def has_requests(self) -> bool:
        """Whether begin() has something to do at once."""
        return bool(self._requests or self._internal or self._soft_replies or self._rests)

    # ----------------------------------------------------------------------------------- service

    def statistics(self) -> ReplicaStatistics:
        """Return numbers for people and metrics."""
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
        """Raise AssertionError where an invariant does not hold; between two batches only."""
        self.machine.check()
        self._watchers.check()
        assert self._deadlines.keys() == self.machine.alive.keys(), "a node without a lease"
        assert self._lease_s.keys() == self._deadlines.keys()
        self._loads.check()
        assert self._loads.nodes <= self.machine.alive.keys(), "the load of a dead node"


def _soft_command(packed: bytes) -> Command:
    found = unpack_plain(packed)
    if (
        type(found) is not list
        or len(found) != 2
        or type(found[0]) is not str
        or type(found[1]) is not list
    ):
        raise RemoteProtocolError("a command is an array of its name and its fields")
    command = Command(found[0], tuple(found[1]))
    if check_command(command).effect != "soft":
        raise RemoteProtocolError(f"{command.name} is numbered; send it in its session's order")
    return command
