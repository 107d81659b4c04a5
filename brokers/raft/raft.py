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

Log compaction and snapshots happen outside this module. brokers/storage/wal_store.py drops applied
entries from the in-memory log (log.py) beyond 16 MiB. If a follower needs a dropped entry, this
module sets Progress.needs_snapshot, and raft_node.py sends the tables with INSTALL_SNAPSHOT
(brokers/gcs/snapshot.py).

Messages may be lost, duplicated or reordered. If the disk is full, the caller discards the outgoing
messages and the other voters retransmit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from zray._records import frozen

from .configuration import Group
from .log import ENTRY, VOTERS, Entries, LogEntry, Vote
from .messages import APPEND, APPENDED, ASK, BEAT, GIVEN, HEARD, LEAD, PAGE
from .progress import Follower, majority_value

BEAT_S = 0.1
"""The interval between the leader's heartbeats."""

SILENT_S = 0.4
"""The minimum election timeout. Each follower picks a random one of up to twice this value."""

HURRY_S = SILENT_S / 8
"""The initial backoff after a failed PreVote; it doubles with each attempt. It is short because the
usual causes pass quickly: two voters campaigned at once, or the others had not yet noticed that the
leader was gone."""

APPEND_BYTES_MAX = 1 << 20
"""An APPEND_ENTRIES message ends with the entry that reaches this size."""

NO_CHANGES = b"\x90"
"""The body of the entry with which a leader starts its term: an empty msgpack list."""

NO_LOG = -1
"""The match index that a follower reports if it needs a snapshot."""

Role = Literal["follower", "trial", "candidate", "leader"]
"""The role "trial" is that of a pre-candidate, which runs PreVote."""


@frozen
class Words:
    """An outgoing message to another member."""

    to: bytes
    term: int
    kind: int
    fields: list[Any]


class _Configuration(NamedTuple):
    """A configuration, and the index of the log entry from which it applies."""

    log_index: int
    group: Group


class _LeadershipTransfer(NamedTuple):
    """The voter that is to lead next, and the time at which the leader aborts the transfer."""

    transferee: bytes
    deadline: float


class Consensus:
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
        log: Entries,
        config: Group,
        *,
        group_of: Callable[[LogEntry], Group],
        vote: Vote,
        now: float,
        chance: Callable[[], float],
        is_founded: bool,
    ) -> None:
        self.me = voter_id
        self._entries = log
        self._group_of = group_of
        self._chance = chance
        self.is_founded = is_founded
        """Whether this member can accept entries without first installing a snapshot."""
        self._groups = [_Configuration(log.before, config)]
        """The configurations in log order. The last one is in force."""
        self._add_groups(log.since(log.before))
        self.term, self._voted_for = vote.term, vote.voter
        self._has_new_vote = False
        self.committed = log.before
        self._saved = log.last
        self.role: Role = "follower"
        self.leader = b""
        self._heard_at = float("-inf")
        self._given: dict[bytes, bool] = {}
        self.followers: dict[bytes, Follower] = {}
        self.round = 0
        """The number of the last ReadIndex round that this member started as the leader."""
        self._begins_at = 0
        """The index of this leader's first entry. The leader may serve clients and change the
        configuration once that entry is committed."""
        self._heir: _LeadershipTransfer | None = None
        self._messages: list[Words] = []
        self._answers: list[Words] = []
        # After a restart, the former leader or candidate campaigns at once: it is unlikely that
        # another voter leads.
        campaigns_at_once = self._voted_for == voter_id or self.is_alone
        self._asks_at = now if campaigns_at_once else self._patience(now)
        self._pause_s = HURRY_S
        """The minimum wait before the next PreVote."""
        self._tries_until = now
        """Until this time, this pre-candidate breaks ties with other pre-candidates."""
        self._beats_at = now

    def _patience(self, now: float) -> float:
        return now + SILENT_S * (1 + self._chance())

    # -- configuration ---------------------------------------------------------------------------

    @property
    def group(self) -> Group:
        """The configuration in force, which may be uncommitted."""
        return self._groups[-1].group

    @property
    def committed_group(self) -> Group:
        """The last committed configuration."""
        index, last = self._groups[-1]
        if index <= self.committed:
            return last
        return next(config for index, config in reversed(self._groups) if index <= self.committed)

    @property
    def is_alone(self) -> bool:
        return self.group.voters == {self.me}

    @property
    def _may_campaign(self) -> bool:
        """Whether this voter may stand for election.

        A voter that an uncommitted entry removes or demotes still may, without counting its own
        vote: it can be the only one that has that entry (Raft thesis, section 4.2.2).
        """
        index, config = self._groups[-1]
        return self.me in config.voters or (
            index > self.committed and self.me in self._groups[-2].group.voters
        )

    def unresponsive(self, config: Group, now: float) -> list[bytes]:
        """Return the unresponsive voters of `config`, or [] if the others form a quorum."""
        live = {self.me} | {
            voter
            for voter, progress in self.followers.items()
            if progress.is_known
            and not progress.is_disconnected
            and progress.heard_at >= now - 2 * SILENT_S
        }
        has_quorum = len(config.voters & live) > len(config.voters) // 2
        return [] if has_quorum else sorted(config.voters - live)

    def _add_groups(self, entries: list[LogEntry]) -> None:
        for entry in entries:
            if entry.kind == VOTERS:
                self._groups.append(_Configuration(entry.index, self._group_of(entry)))

    def _follow_group(self, now: float) -> None:
        """Keep one Progress for each other member of the configuration."""
        others = self.group.addresses.keys() - {self.me}
        for voter in self.followers.keys() - others:
            del self.followers[voter]
        for voter in sorted(others - self.followers.keys()):
            self.followers[voter] = Follower(sent=self._entries.last, heard_at=now)

    # -- outgoing messages and persistence -------------------------------------------------------

    def take_messages(self) -> list[Words]:
        """Return the messages that can be sent before the disk write.

        They are held back while the hard state is not on disk, because this member could reuse the
        term after a crash.
        """
        if self._has_new_vote:
            return []
        messages, self._messages = self._messages, []
        return messages

    def take_answers(self) -> list[Words]:
        """Return the messages that may be sent only once the result of unstable() is on disk."""
        messages, self._answers = self._answers, []
        return messages

    def not_saved(self) -> None:
        """Discard the outgoing messages after a failed disk write.

        They would otherwise accumulate for as long as the disk is full. The other members
        retransmit.
        """
        self._messages, self._answers = [], []

    def to_save(self) -> tuple[list[LogEntry], Vote | None]:
        """Return the entries and the hard state that are not yet on disk; see mark_stable()."""
        hard_state = Vote(self.term, self._voted_for) if self._has_new_vote else None
        return self._entries.since(self._saved), hard_state

    def saved(self) -> None:
        """Record that the result of unstable() is on disk."""
        self._saved = self._entries.last
        self._has_new_vote = False
        if self.role == "leader":
            self._advance()

    @property
    def settled(self) -> int:
        """The last index that is both committed and on this disk, and so may be applied."""
        return min(self.committed, self._saved)

    def withdraw(self, now: float) -> None:
        """Withdraw proposed entries that could not be written. None of them may have been sent."""
        self._cut(self._saved + 1)
        self._follow_group(now)

    def committed_alone(self) -> None:
        """Record that the store committed an entry directly, as this is the only member."""
        self.committed = self._saved = self._entries.last

    def _answer(self, to: bytes, kind: int, *fields: Any) -> None:
        self._answers.append(Words(to, self.term, kind, list(fields)))

    def _say(self, to: bytes, kind: int, *fields: Any) -> None:
        self._messages.append(Words(to, self.term, kind, list(fields)))

    # -- leader election -------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Run the timers. Pass received messages to step() first: they may prevent a timeout."""
        if self.role == "leader":
            self._tick_leader(now)
        elif now >= self._asks_at:
            self._ask_for_votes(now, is_trial=True)

    @property
    def due_at(self) -> float:
        """The time at which tick() must next be called."""
        if self.role == "leader":
            return self._beats_at if self.followers else float("inf")
        return self._asks_at if self._may_campaign else float("inf")

    def _enter(self, term: int, voted_for: bytes = b"") -> None:
        """Advance to a later term, or record the vote of the current term."""
        if (term, voted_for) == (self.term, self._voted_for):
            return  # A voter that is known under two addresses receives each request twice.
        self.term, self._voted_for = term, voted_for
        self._has_new_vote = True

    def _follow(self, leader: bytes, now: float) -> None:
        self.role = "follower"
        self.leader = leader
        self._heir = None
        self.followers.clear()
        self._asks_at = self._patience(now)

    def _ask_for_votes(self, now: float, *, is_trial: bool, is_called: bool = False) -> None:
        # A real vote needs a disk write, which may be slow. A candidate that retried too soon would
        # miss the responses.
        timeout_s = self._pause_s if is_trial else SILENT_S
        self._asks_at = now + timeout_s * (1 + self._chance())
        if is_trial:
            self._tries_until = now + HURRY_S
            self._pause_s = min(2 * self._pause_s, SILENT_S)
        if not self._may_campaign:
            return
        self.leader = b""
        self.role = "trial" if is_trial else "candidate"
        if not is_trial:
            self._enter(self.term + 1, self.me)
        term = self.term + is_trial
        self._given = {self.me: True}
        fields = [is_trial, self._entries.last, self._entries.last_term, is_called]
        for voter in sorted(self.group.voters - {self.me}):
            self._answers.append(Words(voter, term, ASK, fields))
        self._count_votes(now)

    def _count_votes(self, now: float) -> None:
        voters = self.group.voters
        quorum = len(voters) // 2 + 1
        granted = sum(self._given.get(voter, False) for voter in voters)
        rejected = sum(not self._given.get(voter, True) for voter in voters)
        if granted >= quorum:
            if self.role == "trial":
                self._ask_for_votes(now, is_trial=False)
            else:
                self._lead(now)
        elif rejected >= quorum:
            self._follow(b"", now)
        elif rejected == quorum - 1 and self.role == "candidate":
            # Split vote: with the former leader gone, neither candidate can win. Retry early.
            self._asks_at = min(self._asks_at, now + self._pause_s * (1 + self._chance()))

    def _asked(self, sender: bytes, term: int, fields: list[Any], now: float) -> None:
        pre_vote, last_log_index, last_log_term, force = fields
        has_live_leader = self.role == "leader" or (
            self.leader not in (b"", sender) and now - self._heard_at < SILENT_S
        )
        if has_live_leader and not force:
            return
        if term > self.term and not pre_vote:
            self._enter(term)
            self._follow(b"", now)
        can_vote = term > self.term if pre_vote else self._is_free_for(sender, term)
        granted = can_vote and (last_log_term, last_log_index) >= (
            self._entries.last_term,
            self._entries.last,
        )
        if granted and pre_vote and self.role == "trial" and now < self._tries_until:
            # Both would win the PreVote and then split the vote, so one of them yields.
            own_rank = (self._entries.last_term, self._entries.last, self.me)
            granted = (last_log_term, last_log_index, sender) > own_rank
            self.role = "follower" if granted else "trial"
        if granted and not pre_vote:
            self._enter(term, sender)
            self._asks_at = self._patience(now)
        response = [pre_vote, granted]
        self._answers.append(Words(sender, term if granted else self.term, GIVEN, response))

    def _is_free_for(self, sender: bytes, term: int) -> bool:
        return term == self.term and self._voted_for in (b"", sender) and self.role != "leader"

    # -- incoming messages -----------------------------------------------------------------------

    def received(self, sender: bytes, term: int, kind: int, fields: list[Any], now: float) -> None:
        """Process a message from another member."""
        if kind == ASK:
            self._asked(sender, term, fields, now)
            return
        is_from_leader = kind in (BEAT, APPEND, PAGE, LEAD)
        if term > self.term and not (kind == GIVEN and all(fields)):
            self._enter(term)
            self._follow(sender if is_from_leader else b"", now)
        elif term < self.term:
            if is_from_leader:
                self._answer(sender, HEARD, 0)  # The higher term makes the stale leader step down.
            return
        if is_from_leader:
            if self.role != "follower" or self.leader != sender:
                self._follow(sender, now)
            self._heard_at, self._asks_at = now, self._patience(now)
            self._pause_s = HURRY_S
            self._obey(sender, kind, fields, now)
        elif kind == GIVEN:
            pre_vote, granted = fields
            if self.role == ("trial" if pre_vote else "candidate"):
                self._given[sender] = granted
                self._count_votes(now)
        elif self.role == "leader" and sender in self.followers:
            self._take_answer(sender, kind, fields, now)

    def _obey(self, sender: bytes, kind: int, fields: list[Any], now: float) -> None:
        if kind == BEAT:
            leader_commit, read_round = fields
            self.committed = max(self.committed, min(leader_commit, self._entries.last))
            self._answer(sender, HEARD, read_round)
        elif kind == APPEND:
            self._append(sender, *fields)
        elif kind == LEAD:
            self._ask_for_votes(now, is_trial=False, is_called=True)

    def lost(self, voter: bytes, now: float) -> None:
        """Handle a closed connection. If the peer was the leader, start an election early."""
        if voter in self.followers:
            self.followers[voter].is_disconnected = True
        if voter == self.leader and self.role == "follower":
            self.leader = b""
            self._asks_at = min(self._asks_at, now + SILENT_S / 4 * self._chance())

    def _append(
        self, sender: bytes, prev_log_index: int, prev_log_term: int, leader_commit: int, *rest: Any
    ) -> None:
        read_round, rows = rest
        log = self._entries
        new_entries = [
            LogEntry(index, body, entry_term, kind)
            for index, (entry_term, kind, body) in enumerate(rows, prev_log_index + 1)
        ]
        if prev_log_index < self.committed and self.is_founded:
            # Committed entries are identical on all members, so they need no check.
            new_entries = new_entries[self.committed - prev_log_index :]
        elif log.term_at(prev_log_index) != prev_log_term or not self.is_founded:
            self._answer(sender, APPENDED, False, self._hint(prev_log_index), read_round)
            return
        for offset, entry in enumerate(new_entries):
            term = log.term_at(entry.index)
            if term == entry.term:
                continue
            if term is not None:
                self._cut(entry.index)
            log.append(new_entries[offset:])
            self._add_groups(new_entries[offset:])
            break
        match_index = max(prev_log_index + len(rows), self.committed)
        self.committed = max(self.committed, min(leader_commit, match_index))
        self._answer(sender, APPENDED, True, match_index, read_round)

    def _hint(self, prev_log_index: int) -> int:
        """Return the last index at which the logs may match, skipping a whole conflicting term."""
        if not self.is_founded:
            return NO_LOG
        index = min(prev_log_index, self._entries.last)
        conflict_term = self._entries.term_at(index) if index == prev_log_index else None
        while conflict_term is not None and index > self.committed:
            if self._entries.term_at(index) != conflict_term:
                break
            index -= 1
        return index

    def _cut(self, index: int) -> None:
        assert index > self.committed, "a committed entry would be replaced"
        self._entries.cut(index)
        self._saved = min(self._saved, index - 1)
        while self._groups[-1].log_index >= index:
            self._groups.pop()

    def copied(self, voter: bytes) -> None:
        """Record that a follower has installed a snapshot, and probe its log again."""
        progress = self.followers[voter]
        progress.needs_copy = progress.is_known = False
        progress.sent, progress.resend_at = self._entries.last, 0.0

    def replaced(self, config: Group) -> None:
        """Record that a snapshot from the leader has replaced the tables and the log."""
        self.committed = self._saved = self._entries.last
        self.is_founded = True
        self._groups = [_Configuration(self.committed, config)]

    # -- leader ----------------------------------------------------------------------------------

    def _lead(self, now: float) -> None:
        self.role, self.leader = "leader", self.me
        self._pause_s = HURRY_S
        self.followers.clear()
        self._follow_group(now)
        self._begins_at = self._entries.last
        if self.is_alone:
            # The sole voter is the quorum, so every entry in its log is committed.
            self.committed = self._entries.last
        else:
            self._begins_at += 1
            self._entries.append([LogEntry(self._begins_at, NO_CHANGES, self.term)])
        self._beat(now)

    @property
    def may_serve(self) -> bool:
        """Whether this member is the leader and has committed all entries of earlier terms."""
        return self.role == "leader" and self.committed >= self._begins_at

    def propose(self, body: bytes, kind: int, now: float) -> int:
        """Append an entry and return its index. Requires `may_serve`."""
        assert self.may_serve, "only a serving leader may propose entries"
        entry = LogEntry(self._entries.last + 1, body, self.term, kind)
        self._entries.append([entry])
        if kind != ENTRY:
            assert self._groups[-1].log_index <= self.committed, (
                "two configuration changes are uncommitted at once"
            )
            self._add_groups([entry])
            self._follow_group(now)
        return entry.index

    def ask_round(self, now: float) -> int:
        """Start a ReadIndex round and return its number. The heartbeats also carry new entries."""
        self.round += 1
        self._beat(now)
        return self.round

    def has_answered(self, read_round: int) -> bool:
        """Return whether a quorum has acknowledged this ReadIndex round or a later one."""
        rounds = [
            self.round if voter == self.me else self.followers[voter].round
            for voter in self.group.voters
        ]
        return majority_value(rounds) >= read_round

    def _tick_leader(self, now: float) -> None:
        if now < self._beats_at:
            return
        response_times = [
            now if voter == self.me else self.followers[voter].heard_at
            for voter in self.group.voters
        ]
        is_removed = (
            self.me not in self.group.voters and self._groups[-1].log_index <= self.committed
        )
        if is_removed or majority_value(response_times) < now - 2 * SILENT_S:
            self._follow(b"", now)
            return
        if self._heir is not None and now >= self._heir.deadline:
            self._heir = None
        self._beat(now)

    def _beat(self, now: float) -> None:
        self._beats_at = now + BEAT_S
        for voter, progress in self.followers.items():
            is_resend_due = progress.has < self._entries.last and now >= progress.resend_at
            if is_resend_due and not progress.needs_copy:
                progress.sent = max(progress.has, 0) if progress.is_known else progress.sent
            if not self._send_entries(voter, progress, now):
                commit_index = min(self.committed, progress.has)
                self._say(voter, BEAT, commit_index, self.round)

    def _send_entries(self, voter: bytes, progress: Follower, now: float) -> bool:
        """Send a follower its unsent entries or a probe. Return whether a message was sent."""
        is_probed = progress.is_known or now < progress.resend_at
        if progress.needs_copy or (is_probed and progress.sent >= self._entries.last):
            return False
        while True:
            prev_log_term = self._entries.term_at(progress.sent)
            if prev_log_term is None:
                progress.needs_copy = True
                return False
            entries = self._entries.since(progress.sent, APPEND_BYTES_MAX)
            rows = [(entry.term, entry.kind, entry.body) for entry in entries]
            fields = (progress.sent, prev_log_term, self.committed, self.round, rows)
            self._say(voter, APPEND, *fields)
            nbytes = sum(len(entry.body) for entry in entries)
            progress.was_sent(progress.sent + len(entries), nbytes, now)
            if progress.sent >= self._entries.last:
                return True

    def _take_answer(self, sender: bytes, kind: int, fields: list[Any], now: float) -> None:
        progress = self.followers[sender]
        progress.heard_at, progress.is_disconnected = now, False
        if kind == HEARD:
            (read_round,) = fields
            progress.round = max(progress.round, read_round)
        elif kind == APPENDED:
            success, match_index, read_round = fields
            progress.round = max(progress.round, read_round)
            if success:
                progress.answered(match_index, read_round, now)
            # A follower that has restarted may need a snapshot again.
            elif match_index == NO_LOG or not progress.is_known:
                progress.sent, progress.resend_at = match_index, 0.0
            self._send_entries(sender, progress, now)
        self._advance()

    def _advance(self) -> None:
        """Commit the entries that a quorum has, and complete a pending leadership transfer."""
        match_indexes = [
            self._saved if voter == self.me else self.followers[voter].has
            for voter in self.group.voters
        ]
        index = int(majority_value(match_indexes))
        if index > self.committed and self._entries.term_at(index) == self.term:
            self.committed = index
        transfer = self._heir
        if transfer is not None and self.followers[transfer.transferee].has == self._entries.last:
            self._say(transfer.transferee, LEAD)

    def resign(self, now: float) -> None:
        """Give up the leadership, for example because the disk is full."""
        if self.role == "leader":
            self._follow(b"", now)

    # -- leadership transfer ---------------------------------------------------------------------

    def hand_over(self, voter: bytes, now: float) -> None:
        """Make `voter` the leader once it has all entries. No proposal is allowed meanwhile."""
        self._heir = _LeadershipTransfer(voter, now + 2 * SILENT_S)
        self._advance()

    @property
    def is_handing_over(self) -> bool:
        """Whether a leadership transfer is pending, during which the caller must not propose."""
        return self._heir is not None

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self._entries.check()
        assert self._entries.before <= self.committed <= self._entries.last
        assert self._saved <= self._entries.last
        assert (self.role == "leader") == (self.leader == self.me)
