"""The Raft consensus algorithm, as a state machine without I/O or a clock.

Names follow the Raft paper and etcd. The caller (brokers/gcs/raft_node.py) feeds in messages with
step() and time with tick(). It may send take_messages() at once, but must write unstable() to disk
and call mark_stable() before it sends take_messages_after_sync().

Leader election. A follower campaigns after a random election timeout of 0.4 to 0.8 s, or almost at
once if its connection to the leader closes. It first runs PreVote, which does not raise the term,
and voters ignore it while they have a live leader (leader stickiness). A voter that rejoins after a
partition therefore cannot disrupt the cluster. If two pre-candidates meet, the one with the older
log, or else the lower id, yields. A failed PreVote is retried with exponential backoff. With
CheckQuorum, a leader steps down after 0.8 s without responses from a quorum.

Log replication. The leader pipelines APPEND_ENTRIES and writes to its own disk in parallel. An
entry is committed when a quorum has it on disk. Entries of earlier terms are committed only through
a later entry of the current term, so a new leader appends a no-op and serves no client until that
is committed. A sole voter needs no such entry.

ReadIndex. Before the leader answers a read, it starts a numbered round of heartbeats and waits for
a quorum to acknowledge it. A deposed leader thus never serves stale data, and no step relies on
synchronized clocks.

Membership changes. The configuration changes by one member at a time (configuration.py). A new
configuration applies as soon as its entry is in the log, and reverts if the entry is truncated.
Only one change may be uncommitted. Learners receive the log but count towards no quorum. A leader
that was removed steps down once the removal is committed.

Leadership transfer. The leader stops proposing, waits until the transferee has all entries, and
sends TIMEOUT_NOW. The transferee then skips PreVote and overrides leader stickiness. The leader
aborts the transfer after 0.8 s.

Slow disks. While a sync blocks the caller, it uses step_during_sync() and tick_during_sync(), which
change neither the log nor the hard state. They exchange heartbeats and stop the election timer, so
a slow sync causes no election. A vote counts whenever it arrives within its term, so an election
succeeds however long the syncs take. If a quorum of the followers has much faster disks than the
leader, the leader transfers the leadership.

Log compaction and snapshots happen outside this module. brokers/storage/wal_store.py drops applied
entries from the in-memory log (log.py) beyond 16 MiB. If a follower needs a dropped entry, this
module sets Progress.needs_snapshot, and raft_node.py sends the tables with INSTALL_SNAPSHOT
(brokers/gcs/snapshot.py).

Messages may be lost, duplicated or reordered. If the disk is full, the caller discards the outgoing
messages and the other voters retransmit.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

from msgspec import Struct

from zray.protocol import knobs

from .configuration import Configuration
from .log import ENTRY_CONF_CHANGE, ENTRY_NORMAL, HardState, LogEntry, RaftLog
from .messages import (
    AppendEntries,
    AppendEntriesResponse,
    FromLeader,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    Rpc,
    TimeoutNow,
    VoteResponse,
)
from .progress import Progress, quorum_value

HEARTBEAT_INTERVAL_S = 0.1
"""The interval between the leader's heartbeats."""

ELECTION_TIMEOUT_S = 0.4
"""The minimum election timeout. Each follower picks a random one of up to twice this value."""

PRE_VOTE_RETRY_S = ELECTION_TIMEOUT_S / 8
"""The initial backoff after a failed PreVote; it doubles with each attempt. It is short because the
usual causes pass quickly: two voters campaigned at once, or the others had not yet noticed that the
leader was gone."""

APPEND_BYTES_MAX = knobs.waits(1 << 20, tiny=1)
"""An APPEND_ENTRIES message ends with the entry that reaches this size."""

_ELECTION_SYNCS = 4
"""The cost of an election in consecutive syncs: the candidate's vote, the other votes, the no-op,
and the entry that has to be proposed again."""

NOOP = b"\x90"
"""The body of the entry with which a leader starts its term: an empty msgpack list."""

NEEDS_SNAPSHOT = -1
"""The match index that a follower reports if it needs a snapshot."""

Role = Literal["follower", "trial", "candidate", "leader"]
"""The role "trial" is that of a pre-candidate, which runs PreVote."""


class Message(Struct, frozen=True):
    """An outgoing message to another member."""

    to: bytes
    term: int
    rpc: Rpc


class _IndexedConfig(NamedTuple):
    """A configuration, and the index of the log entry from which it applies."""

    log_index: int
    config: Configuration


class _LeadershipTransfer(NamedTuple):
    """The voter that is to lead next, and the time at which the leader aborts the transfer."""

    transferee: bytes
    deadline: float


class Raft:
    """The Raft state of one voter or learner.

    Args:
        voter_id: this member's id.
        log: this member's log. Entries after its compacted index may be uncommitted.
        config: the configuration as of the compacted index.
        config_of_entry: returns the configuration that an ENTRY_CONF_CHANGE entry sets.
        hard_state: the persisted term and vote.
        now: monotonic time in seconds, as in every method.
        random: returns a random number from 0 to 1.
        is_initialized: whether the tables are the result of this cluster's log. If not, this member
            needs a snapshot before it can accept entries.
    """

    def __init__(
        self,
        voter_id: bytes,
        log: RaftLog,
        config: Configuration,
        *,
        config_of_entry: Callable[[LogEntry], Configuration],
        hard_state: HardState,
        now: float,
        random: Callable[[], float],
        is_initialized: bool,
    ) -> None:
        self.voter_id = voter_id
        self._log = log
        self._config_of_entry = config_of_entry
        self._random = random
        self.is_initialized = is_initialized
        """Whether this member can accept entries without first installing a snapshot."""
        self._configs = [_IndexedConfig(log.compacted_index, config)]
        """The configurations in log order. The last one is in force."""
        self._append_configs(log.entries_after(log.compacted_index))
        self.term, self._voted_for = hard_state.term, hard_state.voted_for
        self._is_hard_state_dirty = False
        self.commit_index = log.compacted_index
        self._stable_index = log.last_index
        self.role: Role = "follower"
        self.leader = b""
        self._leader_contact_at = float("-inf")
        self._pre_votes: dict[bytes, bool] = {}
        self._votes: dict[bytes, bool] = {}
        """The votes of this term, or none if this member cannot become its leader any more."""
        self._followers_sync_s = 0.0
        """During a sync: how long the followers have needed to store its entries on a quorum."""
        self.progress: dict[bytes, Progress] = {}
        self.read_round = 0
        """The number of the last ReadIndex round that this member started as the leader."""
        self._term_start_index = 0
        """The index of this leader's first entry. The leader may serve clients and change the
        configuration once that entry is committed."""
        self._transfer: _LeadershipTransfer | None = None
        self._messages: list[Message] = []
        self._messages_after_sync: list[Message] = []
        # After a restart, the former leader or candidate campaigns at once: it is unlikely that
        # another voter leads.
        campaigns_at_once = self._voted_for == voter_id or self.is_sole_voter
        self._election_deadline = now if campaigns_at_once else self._random_election_deadline(now)
        self._pre_vote_backoff_s = PRE_VOTE_RETRY_S
        """The minimum wait before the next PreVote."""
        self._tie_break_until = now
        """Until this time, this pre-candidate breaks ties with other pre-candidates."""
        self._heartbeat_deadline = now

    def _random_election_deadline(self, now: float) -> float:
        return now + ELECTION_TIMEOUT_S * (1 + self._random())

    # -- configuration ---------------------------------------------------------------------------

    @property
    def config(self) -> Configuration:
        """The configuration in force, which may be uncommitted."""
        return self._configs[-1].config

    @property
    def committed_config(self) -> Configuration:
        """The last committed configuration."""
        index, last = self._configs[-1]
        if index <= self.commit_index:
            return last
        return next(
            config for index, config in reversed(self._configs) if index <= self.commit_index
        )

    @property
    def is_sole_voter(self) -> bool:
        return self.config.voters == {self.voter_id}

    @property
    def _may_campaign(self) -> bool:
        """Whether this voter may stand for election.

        A voter that an uncommitted entry removes or demotes still may, without counting its own
        vote: it can be the only one that has that entry (Raft thesis, section 4.2.2).
        """
        index, config = self._configs[-1]
        return self.voter_id in config.voters or (
            index > self.commit_index and self.voter_id in self._configs[-2].config.voters
        )

    def unresponsive(self, config: Configuration, now: float) -> list[bytes]:
        """Return the unresponsive voters of `config`, or [] if the others form a quorum."""
        live = {self.voter_id} | {
            voter
            for voter, progress in self.progress.items()
            if progress.is_match_known
            and not progress.is_disconnected
            and progress.last_response_at >= now - 2 * ELECTION_TIMEOUT_S
        }
        has_quorum = len(config.voters & live) > len(config.voters) // 2
        return [] if has_quorum else sorted(config.voters - live)

    def _append_configs(self, entries: list[LogEntry]) -> None:
        for entry in entries:
            if entry.kind == ENTRY_CONF_CHANGE:
                self._configs.append(_IndexedConfig(entry.index, self._config_of_entry(entry)))

    def _update_progress(self, now: float) -> None:
        """Keep one Progress for each other member of the configuration."""
        others = self.config.addresses.keys() - {self.voter_id}
        for voter in self.progress.keys() - others:
            del self.progress[voter]
        for voter in sorted(others - self.progress.keys()):
            self.progress[voter] = Progress(sent_index=self._log.last_index, last_response_at=now)

    # -- outgoing messages and persistence -------------------------------------------------------

    def take_messages(self) -> list[Message]:
        """Return the messages that can be sent before the disk write.

        They are held back while the hard state is not on disk, because this member could reuse the
        term after a crash.
        """
        if self._is_hard_state_dirty:
            return []
        messages, self._messages = self._messages, []
        return messages

    def take_messages_after_sync(self) -> list[Message]:
        """Return the messages that may be sent only once the result of unstable() is on disk."""
        messages, self._messages_after_sync = self._messages_after_sync, []
        return messages

    def discard_messages(self) -> None:
        """Discard the outgoing messages after a failed disk write.

        They would otherwise accumulate for as long as the disk is full. The other members
        retransmit.
        """
        self._messages, self._messages_after_sync = [], []

    def unstable(self) -> tuple[list[LogEntry], HardState | None]:
        """Return the entries and the hard state that are not yet on disk; see mark_stable()."""
        hard_state = HardState(self.term, self._voted_for) if self._is_hard_state_dirty else None
        return self._log.entries_after(self._stable_index), hard_state

    def mark_stable(self) -> None:
        """Record that the result of unstable() is on disk."""
        self._stable_index = self._log.last_index
        self._is_hard_state_dirty = False
        self._followers_sync_s = 0.0
        if self.role == "leader":
            self._maybe_commit()

    @property
    def applicable_index(self) -> int:
        """The last index that is both committed and on this disk, and so may be applied."""
        return min(self.commit_index, self._stable_index)

    def withdraw(self, now: float) -> None:
        """Withdraw proposed entries that could not be written. None of them may have been sent."""
        self._truncate(self._stable_index + 1)
        self._update_progress(now)

    def on_direct_commit(self) -> None:
        """Record that the store committed an entry directly, as this is the only member."""
        self.commit_index = self._stable_index = self._log.last_index

    def _send_after_sync(self, to: bytes, rpc: Rpc) -> None:
        self._messages_after_sync.append(Message(to, self.term, rpc))

    def _send(self, to: bytes, rpc: Rpc) -> None:
        self._messages.append(Message(to, self.term, rpc))

    # -- leader election -------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Run the timers. Pass received messages to step() first: they may prevent a timeout."""
        if self.role == "leader":
            self._tick_leader(now)
        elif now >= self._election_deadline:
            self._campaign(now, pre_vote=True)

    @property
    def next_deadline(self) -> float:
        """The time at which tick() must next be called."""
        if self.role == "leader":
            return self._heartbeat_deadline if self.progress else float("inf")
        return self._election_deadline if self._may_campaign else float("inf")

    def _set_hard_state(self, term: int, voted_for: bytes = b"") -> None:
        """Advance to a later term, or record the vote of the current term."""
        if (term, voted_for) == (self.term, self._voted_for):
            return  # A voter that is known under two addresses receives each request twice.
        self.term, self._voted_for = term, voted_for
        self._is_hard_state_dirty = True

    def _become_follower(self, leader: bytes, now: float) -> None:
        self.role = "follower"
        self.leader = leader
        self._transfer = None
        self._votes = {}
        self.progress.clear()
        self._election_deadline = self._random_election_deadline(now)

    def _campaign(self, now: float, *, pre_vote: bool, force: bool = False) -> None:
        # A real vote needs a disk write. A candidate that retried too soon would raise the term
        # before the responses arrive.
        timeout_s = self._pre_vote_backoff_s if pre_vote else ELECTION_TIMEOUT_S
        self._election_deadline = now + timeout_s * (1 + self._random())
        if pre_vote:
            self._tie_break_until = now + PRE_VOTE_RETRY_S
            self._pre_vote_backoff_s = min(2 * self._pre_vote_backoff_s, ELECTION_TIMEOUT_S)
        if not self._may_campaign:
            return
        self.leader = b""
        self.role = "trial" if pre_vote else "candidate"
        if not pre_vote:
            self._set_hard_state(self.term + 1, self.voter_id)
        term = self.term + pre_vote
        votes = {self.voter_id: True}
        if pre_vote:
            self._pre_votes = votes
        else:
            self._votes = votes
        request = RequestVote(pre_vote, self._log.last_index, self._log.last_term, force)
        for voter in sorted(self.config.voters - {self.voter_id}):
            self._messages_after_sync.append(Message(voter, term, request))
        self._count_votes(now, pre_vote=pre_vote)

    def _handle_vote(self, sender: bytes, rpc: VoteResponse, now: float) -> None:
        # A slow disk can delay a real vote until the candidate has begun its next PreVote.
        if self.role == "trial" if rpc.pre_vote else self._votes:
            (self._pre_votes if rpc.pre_vote else self._votes)[sender] = rpc.granted
            self._count_votes(now, pre_vote=rpc.pre_vote)

    def _count_votes(self, now: float, *, pre_vote: bool) -> None:
        votes = self._pre_votes if pre_vote else self._votes
        voters = self.config.voters
        quorum = len(voters) // 2 + 1
        granted = sum(votes.get(voter, False) for voter in voters)
        rejected = sum(not votes.get(voter, True) for voter in voters)
        if granted >= quorum:
            if pre_vote:
                self._campaign(now, pre_vote=False)
            else:
                self._become_leader(now)
        elif rejected >= quorum:
            self._become_follower(b"", now)
        elif rejected == quorum - 1 and self.role == "candidate":
            # Split vote: with the former leader gone, neither candidate can win. Retry early.
            self._election_deadline = min(
                self._election_deadline, now + self._pre_vote_backoff_s * (1 + self._random())
            )

    def _handle_request_vote(self, sender: bytes, term: int, rpc: RequestVote, now: float) -> None:
        pre_vote, force = rpc.pre_vote, rpc.force
        last_log_index, last_log_term = rpc.last_log_index, rpc.last_log_term
        has_live_leader = self.role == "leader" or (
            self.leader not in (b"", sender) and now - self._leader_contact_at < ELECTION_TIMEOUT_S
        )
        if has_live_leader and not force:
            return
        if term > self.term and not pre_vote:
            self._set_hard_state(term)
            self._become_follower(b"", now)
        can_vote = term > self.term if pre_vote else self._can_vote_for(sender, term)
        granted = can_vote and (last_log_term, last_log_index) >= (
            self._log.last_term,
            self._log.last_index,
        )
        if granted and pre_vote and self.role == "trial" and now < self._tie_break_until:
            # Both would win the PreVote and then split the vote, so one of them yields.
            own_rank = (self._log.last_term, self._log.last_index, self.voter_id)
            granted = (last_log_term, last_log_index, sender) > own_rank
            self.role = "follower" if granted else "trial"
        if granted and not pre_vote:
            self._set_hard_state(term, sender)
            self._election_deadline = self._random_election_deadline(now)
        response = VoteResponse(pre_vote, granted)
        self._messages_after_sync.append(Message(sender, term if granted else self.term, response))

    def _can_vote_for(self, sender: bytes, term: int) -> bool:
        return term == self.term and self._voted_for in (b"", sender) and self.role != "leader"

    # -- incoming messages -----------------------------------------------------------------------

    def step(self, sender: bytes, term: int, rpc: Rpc, now: float) -> None:
        """Process a message from another member."""
        if isinstance(rpc, RequestVote):
            self._handle_request_vote(sender, term, rpc, now)
            return
        is_from_leader = isinstance(rpc, FromLeader)
        is_granted_pre_vote = isinstance(rpc, VoteResponse) and rpc.pre_vote and rpc.granted
        if term > self.term and not is_granted_pre_vote:
            self._set_hard_state(term)
            self._become_follower(sender if is_from_leader else b"", now)
        elif term < self.term:
            if is_from_leader:
                # The higher term makes the stale leader step down.
                self._send_after_sync(sender, HeartbeatResponse(0))
            return
        if is_from_leader:
            if self.role != "follower" or self.leader != sender:
                self._become_follower(sender, now)
            self._leader_contact_at, self._election_deadline = (
                now,
                self._random_election_deadline(now),
            )
            self._pre_vote_backoff_s = PRE_VOTE_RETRY_S
            self._handle_leader_message(sender, rpc, now)
        elif isinstance(rpc, VoteResponse):
            self._handle_vote(sender, rpc, now)
        elif self.role == "leader" and sender in self.progress:
            self._handle_response(sender, rpc, now)

    def _handle_leader_message(self, sender: bytes, rpc: Rpc, now: float) -> None:
        if isinstance(rpc, Heartbeat):
            self.commit_index = max(self.commit_index, min(rpc.commit_index, self._log.last_index))
            self._send_after_sync(sender, HeartbeatResponse(rpc.read_round))
        elif isinstance(rpc, AppendEntries):
            self._handle_append_entries(sender, rpc)
        elif isinstance(rpc, TimeoutNow):
            self._campaign(now, pre_vote=False, force=True)

    def on_disconnected(self, voter: bytes, now: float) -> None:
        """Handle a closed connection. If the peer was the leader, start an election early."""
        if voter in self.progress:
            self.progress[voter].is_disconnected = True
        if voter == self.leader and self.role == "follower":
            self.leader = b""
            self._election_deadline = min(
                self._election_deadline, now + ELECTION_TIMEOUT_S / 4 * self._random()
            )

    def _handle_append_entries(self, sender: bytes, rpc: AppendEntries) -> None:
        prev_log_index, prev_log_term, rows = rpc.prev_log_index, rpc.prev_log_term, rpc.entries
        log = self._log
        new_entries = [
            LogEntry(index, body, entry_term, kind)
            for index, (entry_term, kind, body) in enumerate(rows, prev_log_index + 1)
        ]
        if prev_log_index < self.commit_index and self.is_initialized:
            # Committed entries are identical on all members, so they need no check.
            new_entries = new_entries[self.commit_index - prev_log_index :]
        elif log.term_at(prev_log_index) != prev_log_term or not self.is_initialized:
            self._send_after_sync(
                sender,
                AppendEntriesResponse(False, self._conflict_hint(prev_log_index), rpc.read_round),
            )
            return
        for offset, entry in enumerate(new_entries):
            term = log.term_at(entry.index)
            if term == entry.term:
                continue
            if term is not None:
                self._truncate(entry.index)
            log.append(new_entries[offset:])
            self._append_configs(new_entries[offset:])
            break
        match_index = max(prev_log_index + len(rows), self.commit_index)
        self.commit_index = max(self.commit_index, min(rpc.commit_index, match_index))
        self._send_after_sync(sender, AppendEntriesResponse(True, match_index, rpc.read_round))

    def _conflict_hint(self, prev_log_index: int) -> int:
        """Return the last index at which the logs may match, skipping a whole conflicting term."""
        if not self.is_initialized:
            return NEEDS_SNAPSHOT
        index = min(prev_log_index, self._log.last_index)
        conflict_term = self._log.term_at(index) if index == prev_log_index else None
        while conflict_term is not None and index > self.commit_index:
            if self._log.term_at(index) != conflict_term:
                break
            index -= 1
        return index

    def _truncate(self, index: int) -> None:
        assert index > self.commit_index, "a committed entry would be replaced"
        self._log.truncate(index)
        self._stable_index = min(self._stable_index, index - 1)
        while self._configs[-1].log_index >= index:
            self._configs.pop()

    def on_snapshot_sent(self, voter: bytes) -> None:
        """Record that a follower has installed a snapshot, and probe its log again."""
        progress = self.progress[voter]
        progress.needs_snapshot = progress.is_match_known = False
        progress.sent_index, progress.resend_at = self._log.last_index, 0.0

    def on_snapshot_installed(self, config: Configuration) -> None:
        """Record that a snapshot from the leader has replaced the tables and the log."""
        self.commit_index = self._stable_index = self._log.last_index
        self.is_initialized = True
        self._configs = [_IndexedConfig(self.commit_index, config)]

    # -- leader ----------------------------------------------------------------------------------

    def _become_leader(self, now: float) -> None:
        self.role, self.leader = "leader", self.voter_id
        self._votes = {}
        self._pre_vote_backoff_s = PRE_VOTE_RETRY_S
        self.progress.clear()
        self._update_progress(now)
        self._term_start_index = self._log.last_index
        if self.is_sole_voter:
            # The sole voter is the quorum, so every entry in its log is committed.
            self.commit_index = self._log.last_index
        else:
            self._term_start_index += 1
            self._log.append([LogEntry(self._term_start_index, NOOP, self.term)])
        self._broadcast_heartbeat(now)

    @property
    def may_serve(self) -> bool:
        """Whether this member is the leader and has committed all entries of earlier terms."""
        return self.role == "leader" and self.commit_index >= self._term_start_index

    def propose(self, body: bytes, kind: int, now: float) -> int:
        """Append an entry and return its index. Requires `may_serve`."""
        assert self.may_serve, "only a serving leader may propose entries"
        entry = LogEntry(self._log.last_index + 1, body, self.term, kind)
        self._log.append([entry])
        if kind != ENTRY_NORMAL:
            assert self._configs[-1].log_index <= self.commit_index, (
                "two configuration changes are uncommitted at once"
            )
            self._append_configs([entry])
            self._update_progress(now)
        return entry.index

    def request_read_index(self, now: float) -> int:
        """Start a ReadIndex round and return its number. The heartbeats also carry new entries."""
        self.read_round += 1
        self._broadcast_heartbeat(now)
        return self.read_round

    def is_read_confirmed(self, read_round: int) -> bool:
        """Return whether a quorum has acknowledged this ReadIndex round or a later one."""
        rounds = [
            self.read_round if voter == self.voter_id else self.progress[voter].read_round
            for voter in self.config.voters
        ]
        return quorum_value(rounds) >= read_round

    def _tick_leader(self, now: float) -> None:
        if now < self._heartbeat_deadline:
            return
        response_times = [
            now if voter == self.voter_id else self.progress[voter].last_response_at
            for voter in self.config.voters
        ]
        is_removed = (
            self.voter_id not in self.config.voters
            and self._configs[-1].log_index <= self.commit_index
        )
        if is_removed or quorum_value(response_times) < now - 2 * ELECTION_TIMEOUT_S:
            self._become_follower(b"", now)
            return
        if self._transfer is not None and now >= self._transfer.deadline:
            self._transfer = None
        self._broadcast_heartbeat(now)

    def _broadcast_heartbeat(self, now: float) -> None:
        self._heartbeat_deadline = now + HEARTBEAT_INTERVAL_S
        for voter, progress in self.progress.items():
            is_resend_due = (
                progress.match_index < self._log.last_index and now >= progress.resend_at
            )
            if is_resend_due and not progress.needs_snapshot:
                progress.sent_index = (
                    max(progress.match_index, 0) if progress.is_match_known else progress.sent_index
                )
            if not self._send_entries(voter, progress, now):
                self._send_heartbeat(voter, progress)

    def _send_heartbeat(self, voter: bytes, progress: Progress) -> None:
        self._send(voter, Heartbeat(min(self.commit_index, progress.match_index), self.read_round))

    def _send_entries(self, voter: bytes, progress: Progress, now: float) -> bool:
        """Send a follower its unsent entries or a probe. Return whether a message was sent."""
        is_probed = progress.is_match_known or now < progress.resend_at
        if progress.needs_snapshot or (is_probed and progress.sent_index >= self._log.last_index):
            return False
        while True:
            prev_log_term = self._log.term_at(progress.sent_index)
            if prev_log_term is None:
                progress.needs_snapshot = True
                return False
            entries = self._log.entries_after(progress.sent_index, APPEND_BYTES_MAX)
            rows = [(entry.term, entry.kind, entry.body) for entry in entries]
            fields = (progress.sent_index, prev_log_term, self.commit_index, self.read_round, rows)
            self._send(voter, AppendEntries(*fields))
            nbytes = sum(len(entry.body) for entry in entries)
            progress.on_sent(progress.sent_index + len(entries), nbytes, now)
            if progress.sent_index >= self._log.last_index:
                return True
            knobs.reached("APPEND_BYTES_MAX")

    def _handle_response(self, sender: bytes, rpc: Rpc, now: float) -> None:
        self._record_response(sender, rpc, now)
        self._maybe_commit()

    def _record_response(self, sender: bytes, rpc: Rpc, now: float) -> None:
        progress = self.progress[sender]
        progress.last_response_at, progress.is_disconnected = now, False
        progress.sync_s = rpc.sync_s if isinstance(rpc, HeartbeatResponse) else 0.0
        if isinstance(rpc, HeartbeatResponse):
            progress.read_round = max(progress.read_round, rpc.read_round)
        elif isinstance(rpc, AppendEntriesResponse):
            match_index = rpc.match_index
            progress.read_round = max(progress.read_round, rpc.read_round)
            if rpc.success:
                progress.on_acknowledged(match_index, rpc.read_round, now)
            # A follower that has restarted may need a snapshot again.
            elif match_index == NEEDS_SNAPSHOT or not progress.is_match_known:
                progress.sent_index, progress.resend_at = match_index, 0.0
            self._send_entries(sender, progress, now)

    def _maybe_commit(self) -> None:
        """Commit the entries that a quorum has, and complete a pending leadership transfer."""
        match_indexes = [
            self._stable_index if voter == self.voter_id else self.progress[voter].match_index
            for voter in self.config.voters
        ]
        index = int(quorum_value(match_indexes))
        if index > self.commit_index and self._log.term_at(index) == self.term:
            self.commit_index = index
        transfer = self._transfer
        if (
            transfer is not None
            and self.progress[transfer.transferee].match_index == self._log.last_index
        ):
            self._send(transfer.transferee, TimeoutNow())

    def step_down(self, now: float) -> None:
        """Give up the leadership, for example because the disk is full."""
        if self.role == "leader":
            self._become_follower(b"", now)

    # -- during a slow sync ----------------------------------------------------------------------

    def step_during_sync(
        self, sender: bytes, term: int, rpc: Rpc, now: float, sync_s: float
    ) -> Message | None:
        """Process what needs no disk, and return a response that can be sent at once.

        The caller must also pass the message to step() after the sync, unless is_periodic(rpc).

        Args:
            sync_s: for how long the sync has been running.
        """
        if isinstance(rpc, Heartbeat | AppendEntries) and term >= self.term:
            if (sender, term) == (self.leader, self.term):
                self._leader_contact_at = now
            # The response claims only that this member has not voted in a later term, which holds
            # for its disk too.
            return Message(sender, term, HeartbeatResponse(rpc.read_round, sync_s))
        if term == self.term and sender in self.progress:
            if isinstance(rpc, HeartbeatResponse):
                self._record_response(sender, rpc, now)
            elif isinstance(rpc, AppendEntriesResponse) and rpc.success:
                self.progress[sender].on_acknowledged(rpc.match_index, rpc.read_round, now)
        return None

    def tick_during_sync(self, now: float, sync_s: float, *, may_withdraw: bool) -> None:
        """Send the leader's heartbeats, or postpone the next election.

        Args:
            may_withdraw: whether withdraw() may follow, so that no new entry may be sent.
        """
        if self.role != "leader":
            self._election_deadline = self._random_election_deadline(now)
        elif now >= self._heartbeat_deadline and may_withdraw:
            self._heartbeat_deadline = now + HEARTBEAT_INTERVAL_S
            for voter, progress in self.progress.items():
                self._send_heartbeat(voter, progress)
        elif now >= self._heartbeat_deadline:
            self._broadcast_heartbeat(now)
            self._transfer_if_slowest(sync_s)

    def _transfer_if_slowest(self, sync_s: float) -> None:
        """Transfer the leadership once this sync has cost more than an election would."""
        voters = self.config.voters
        ahead = sorted(
            voter
            for voter in voters - {self.voter_id}
            if self.progress[voter].match_index == self._log.last_index
        )
        if len(ahead) <= len(voters) // 2:
            self._followers_sync_s = sync_s
        elif sync_s > max(2 * ELECTION_TIMEOUT_S, _ELECTION_SYNCS * self._followers_sync_s):
            self._send(ahead[0], TimeoutNow())

    # -- leadership transfer ---------------------------------------------------------------------

    def transfer_leadership(self, voter: bytes, now: float) -> None:
        """Make `voter` the leader once it has all entries. No proposal is allowed meanwhile."""
        self._transfer = _LeadershipTransfer(voter, now + 2 * ELECTION_TIMEOUT_S)
        self._maybe_commit()

    @property
    def is_transferring(self) -> bool:
        """Whether a leadership transfer is pending, during which the caller must not propose."""
        return self._transfer is not None

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self._log.check()
        assert self._log.compacted_index <= self.commit_index <= self._log.last_index
        assert self._stable_index <= self._log.last_index
        assert (self.role == "leader") == (self.leader == self.voter_id)
        assert not self._votes or (self._voted_for == self.voter_id and not self.leader)


def is_periodic(rpc: Rpc) -> bool:
    """Return whether the sender repeats a message anyway, so that a late copy is worthless.

    A late PreVote would even do harm: it would depose the candidate that the sync has voted for.
    """
    is_pre_vote = isinstance(rpc, RequestVote) and rpc.pre_vote
    return is_pre_vote or isinstance(rpc, Heartbeat | HeartbeatResponse)
