"""One member of the Raft cluster: connects Raft to the store and, while it leads, to a Leader.

A log entry holds changes, not commands: the leader evaluates the commands, and followers only apply
the resulting writes. One batch is in flight at a time, and requests that arrive meanwhile form the
next one. No command is therefore evaluated against uncommitted state.

Reads and node heartbeats are answered only after a ReadIndex round has confirmed the leadership. A
sole voter skips that round. Each term gets a new Leader, built from the committed tables, so every
node starts with a full lease.

This module also sends and installs snapshots, and promotes and demotes members. It opens no socket
and reads no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from zray._records import define
from zray.errors import GcsCompactedError, GcsError, GcsUnavailableError
from zray.protocol.packing import packb

from ..raft.configuration import Group, Member, foreign, goes_on, next_group
from ..raft.log import ENTRY, VOTERS, LogEntry, Vote
from ..raft.messages import (
    ANSWERS,
    PAGE,
    PAGE_TAKEN,
    VoterMessage,
    pack_voter_message,
    unpack_voter_message,
)
from ..raft.progress import RESEND_BYTES_PER_S, RESEND_S
from ..raft.raft import Consensus, Words
from ..storage.store import Change
from ..storage.wal_store import LoggedStore, changes_of
from .apply import group_in, group_of
from .backup import next_part
from .commands import Command
from .leader import Replica
from .snapshot import IncomingTables, OutgoingTables
from .watches import Send

READY_S = 1.0
"""A learner can be promoted only if it has responded within this time."""

READY_ENTRIES = 100
"""A learner can be promoted only if it lags by at most this many entries."""

GONE_S = 30.0
"""A voter that is silent for this long is demoted if a learner can replace it. A machine that
merely reboots keeps its vote."""

HISTORY_LEN = 5_000
"""The changes retained for watchers that reconnect. A watcher that lacks more rereads its range."""

_BACKUP_PAUSE_S = 60.0
"""A backup counts as finished if it has requested no part for this long."""

SendToVoter = Callable[[str, bytes], object]


@define
class _Turn:
    """The batch in flight. It completes when its entry is committed and its read is confirmed."""

    index: int
    round: int
    has_batch: bool


class Voter:
    """A voter or learner with its store.

    Args:
        store: the tables and their log, which must have no other writer.
        voter_id: the id that is stored in the store's directory.
        address: the address of the node that runs this process.
        bootstrap: whether to found a new cluster if the directory is empty.
        send: sends a frame to the member at an address. The frame may be lost.
        now: monotonic time in seconds, as in every method.
        wall: wall-clock time in seconds.
        random: returns a random number from 0 to 1.
        local_node: the id of the node that runs this process, or b"" if there is none.

    Raises:
        GcsError: the tables of the only voter were damaged, and a learner has an intact copy.
    """

    def __init__(
        self,
        store: LoggedStore,
        *,
        voter_id: bytes,
        address: str,
        begins: bool,
        send: SendToVoter,
        now: float,
        wall: float,
        chance: Callable[[], float],
        local_node: bytes = b"",
    ) -> None:
        self.voter_id = voter_id
        self.address = address
        self._local_node = local_node
        self._store = store
        self._send = send
        self._told_of: object = None
        self._news: tuple[int, str, list[str]] = (0, "", [])
        self._now = now
        self._term = 0
        """The term for which `leader` was created."""
        self.replica: Replica | None = None
        self._turn: _Turn | None = None
        self._trouble = ""
        """The last write error that was logged."""
        self._copies: dict[bytes, OutgoingTables] = {}
        self._backup_at = float("-inf")
        self._coming = IncomingTables()
        self._addresses: dict[bytes, str] = {}
        """The address from which each member last sent a message."""
        self._strangers: set[bytes] = set()
        """The members of other clusters that were already logged."""
        hard_state = store.vote
        config = group_of(store)
        sole_config = Group((Member(voter_id, address, votes=True),), config.clusters)
        if not config.members and (begins or store.entries.last or store.revision):
            config = sole_config = sole_config.begun_by(voter_id)
        elif voter_id not in config.addresses and [*config.addresses.values()] == [address]:
            config = sole_config  # The directory was damaged, and its readable part was salvaged.
        elif voter_id not in config.addresses and _votes_at(config) == [address]:
            # The learners have intact tables, which the salvaged ones would overwrite.
            learners = ", ".join(
                member.address.removeprefix("tcp://") for member in _followers_of(config)
            )
            raise GcsError(
                "the tables of the only voter were damaged here, and the learner at"
                f" {learners} has an intact copy: stop that node, recover the cluster from its"
                " copy (`zray-node gcs recover`), and let this node join it with --join"
                " and --voter, in a new directory"
            )
        if config is sole_config and not hard_state.term:
            # Start above the terms of any earlier cluster at this address, so that nodes that knew
            # it accept this one.
            hard_state = Vote(int(wall))
        self.consensus = Consensus(
            voter_id,
            store.entries,
            config,
            group_of=_group_of_entry,
            vote=hard_state,
            now=now,
            chance=chance,
            # A salvaged directory has a new voter id and may have gaps, so it needs a snapshot.
            is_founded=voter_id in config.addresses,
        )
        self._settle(now)

    # -- Raft messages ---------------------------------------------------------------------------

    def received(self, frame: bytes, now: float) -> None:
        """Handle a frame from another member.

        Raises:
            RemoteProtocolError: the frame is malformed. It is ignored.
        """
        message = unpack_voter_message(frame)
        if message.to != self.voter_id:
            return  # The message is for an earlier member at this address.
        if not self._is_heard(message):
            return
        self._addresses[message.sender] = message.address
        self.consensus.received(message.sender, message.term, message.kind, message.fields, now)
        if message.term != self.consensus.term:
            return
        if message.kind == PAGE and self.consensus.leader == message.sender:
            self._take_page(message.sender, *message.fields)
        elif message.kind == PAGE_TAKEN:
            (number,) = message.fields
            self._page_taken(message.sender, number, now)

    @property
    def clusters(self) -> tuple[bytes, ...]:
        """The ids of the cluster that these tables belong to; see Configuration."""
        return self.consensus.committed_group.clusters

    def _is_heard(self, message: VoterMessage) -> bool:
        """Return whether the sender belongs to this cluster, and log once if it does not.

        A member of a cluster from which this one descends may only respond, so that it can receive
        a snapshot.
        """
        ours, theirs = self.clusters, message.clusters
        if ours == theirs:
            return True
        if goes_on(theirs, ours) or (message.kind in ANSWERS and goes_on(ours, theirs)):
            return True
        if message.sender not in self._strangers:
            self._strangers.add(message.sender)
            where = message.address.removeprefix("tcp://")
            print(f"ignoring the GCS process at {where}: {foreign(theirs, ours)}", flush=True)
        return False

    def lost(self, address: str, now: float) -> None:
        """Handle the loss of the connection to the member at this address."""
        for voter, voter_address in {**self._addresses, **self.consensus.group.addresses}.items():
            if voter_address == address:
                self.consensus.lost(voter, now)

    def _say(self, messages: Sequence[Words]) -> None:
        if not messages:
            return
        addresses, cluster_ids = self.consensus.group.addresses, self.clusters
        for message in messages:
            header = (self.voter_id, self.address, message.to, message.term, message.kind)
            frame = pack_voter_message(VoterMessage(*header, message.fields, cluster_ids))
            # A member that has moved keeps its old address in the configuration until there is a
            # leader, so try both addresses.
            listed, last_seen = addresses.get(message.to), self._addresses.get(message.to)
            if listed:
                self._send(listed, frame)
            if last_seen and last_seen != listed:
                self._send(last_seen, frame)

    @property
    def news(self) -> tuple[int, str, list[str]]:
        """The term, the leader's address ("" if unknown) and the addresses of all voters."""
        raft = self.consensus
        state = (raft.term, raft.leader, self.replica is None, raft.group)
        if state != self._told_of:
            self._told_of, self._news = state, self._made_news()
        return self._news

    def _made_news(self) -> tuple[int, str, list[str]]:
        raft = self.consensus
        addresses = {**self._addresses, **raft.group.addresses, self.voter_id: self.address}
        voters = [member.address for member in raft.group.members if member.votes]
        if raft.leader == self.voter_id and self.replica is None:
            return raft.term, "", voters
        return raft.term, addresses.get(raft.leader, ""), voters

    # -- snapshots -------------------------------------------------------------------------------

    def _send_copies(self, now: float) -> None:
        """Start a snapshot for each follower that needs one, and retransmit lost chunks."""
        followers = self.consensus.followers
        for voter in [member for member in self._copies if member not in followers]:
            del self._copies[voter]
        for voter, progress in followers.items():
            sender = self._copies.get(voter)
            if sender is None and progress.needs_copy:
                self._copies[voter] = sender = OutgoingTables(self._store, now)
                self._send_page(voter, sender, now)
            elif sender is not None:
                timeout_s = RESEND_S + sender.nbytes / RESEND_BYTES_PER_S
                if now - sender.sent_at > timeout_s:
                    sender.sent_at = now
                    self._say([Words(voter, self.consensus.term, PAGE, sender.fields)])

    def _send_page(self, voter: bytes, sender: OutgoingTables, now: float) -> None:
        try:
            sender.turn()
        except GcsCompactedError:
            del self._copies[voter]  # The snapshot starts again.
            return
        sender.sent_at = now
        self._say([Words(voter, self.consensus.term, PAGE, sender.fields)])

    def _page_taken(self, voter: bytes, number: int, now: float) -> None:
        sender = self._copies.get(voter)
        if sender is None or sender.number != number or voter not in self.consensus.followers:
            return
        if sender.is_last:
            del self._copies[voter]
            self.consensus.copied(voter)
        else:
            self._send_page(voter, sender, now)

    def _take_page(self, leader: bytes, number: int, *fields: Any) -> None:
        last_index, last_term, revision, rows, changes = fields
        is_new = self._coming.take(number, rows)
        raft = self.consensus
        # If the log has the snapshot's last entry, it also has all earlier ones (log matching), and
        # the entries after it must be kept.
        is_behind = (
            last_index > raft.committed and self._store.entries.term_at(last_index) != last_term
        )
        is_needed = is_behind or not raft.is_founded
        if is_new and changes is not None and is_needed:
            rows = self._coming.finish(changes)
            try:
                self._store.replace(rows, revision, index=last_index, term=last_term)
            except GcsUnavailableError as error:
                print(f"the leader's snapshot can't be written: {error}", flush=True)
                return  # The leader retransmits the chunk.
            self.consensus.replaced(group_of(self._store))
        self._say([Words(leader, self.consensus.term, PAGE_TAKEN, [number])])

    # -- persistence -----------------------------------------------------------------------------

    def _save(self, now: float) -> None:
        """Send the messages that need no disk write, write the new state, and send the rest."""
        raft = self.consensus
        self._say(raft.take_messages())
        entries, hard_state = raft.to_save()
        if entries or hard_state:
            try:
                self._store.append(entries, hard_state)
            except GcsUnavailableError as error:
                # Every message causes a retry, so log each error once.
                if str(error) != self._trouble:
                    self._trouble = str(error)
                    print(f"nothing can be written now: {error}", flush=True)
                raft.not_saved()
                # A sole voter can lead without storing its vote.
                if entries or not raft.is_alone:
                    raft.resign(now)
                return  # The next call retries.
            self._trouble = ""
            raft.saved()
        self._say([*raft.take_answers(), *raft.take_messages()])

    def _settle(self, now: float) -> None:
        """Tick Raft, persist its state, apply committed entries, and follow role changes."""
        raft = self.consensus
        raft.tick(now)
        self._save(now)
        may_serve = raft.may_serve
        if self.replica is not None and not (may_serve and self._term == raft.term):
            self.replica, self._turn = None, None  # This discards the batch in flight.
        if self._turn is None or self.replica is None:
            self._store.apply(raft.settled)
        if may_serve and self.replica is None:
            self._term = raft.term
            term = raft.term.to_bytes(8, "big")
            self.replica = Replica(
                self._store,
                boot=term,
                now=now,
                of_voters=self._of_voters,
                local_node=self._local_node,
            )
            if group_of(self._store) != raft.group:
                self._set_group(self.replica, raft.group)
        self._store.keeps_log = len(raft.group.members) > 1
        if raft.role == "leader":
            # This can't wait for may_serve: the quorum that it requires may need snapshots first.
            self._send_copies(now)
        else:
            self._copies.clear()
        self._trim_history(now)

    def _trim_history(self, now: float) -> None:
        """Drop old changes unless a snapshot, a backup or a slow watcher is reading them."""
        store = self._store
        if store.revision - store.compacted_revision < 2 * HISTORY_LEN:
            return
        has_reader = self._copies or now - self._backup_at < _BACKUP_PAUSE_S
        if not has_reader and not (self.replica and self.replica.has_lagging_watch):
            store.compact(store.revision - HISTORY_LEN)

    # -- leader ----------------------------------------------------------------------------------

    def run(
        self, now: float, wall: float, send: Send, can_send: Callable[[bytes], bool] = bool
    ) -> None:
        """Run the timers and, if this member leads, complete and start batches.

        Args:
            now: monotonic time in seconds.
            wall: wall-clock time in seconds, which is stored in records.
            send: (peer, frame) -> whether the frame was accepted.
            can_send: returns whether a peer accepts replies now.
        """
        self._now = now
        self._settle(now)
        self._end_turn(now, send)
        leader, raft = self.replica, self.consensus
        if leader is None or self._turn is not None or raft.is_handing_over:
            return
        try:
            changes = leader.begin(now, wall, can_send)
            if changes is None and not leader.has_due:
                leader.tell(now, send)
            else:
                self._begin_turn(changes, now)
                self._end_turn(now, send)
        except GcsUnavailableError as error:
            leader.fail(error, send)
            # With other voters, heartbeat replies must wait for a ReadIndex round.
            if raft.is_alone:
                leader.tell(now, send)
            return
        is_moved = raft.group.addresses.get(self.voter_id) != self.address
        if raft.followers or is_moved or not raft.group.clusters:
            # Prepare the next batch while the followers write this one.
            self._see_to_group(leader, now)

    def _begin_turn(self, changes: Sequence[Change] | None, now: float) -> None:
        raft = self.consensus
        index = 0
        config = group_in(changes or ())
        if changes and raft.is_alone and not raft.followers and config is None:
            self._store.commit(changes)
            raft.committed_alone()
        elif changes:
            kind = ENTRY if config is None else VOTERS
            body = packb(changes)
            self._store.worked_out = body, changes
            was_sole_voter = raft.is_alone
            index = raft.propose(body, kind, now)
            # A sole voter stays the leader if its disk is too full for a configuration change.
            if was_sole_voter or raft.is_alone:
                self._save_alone(now)
        read_round = 0 if raft.is_alone else raft.ask_round(now)
        self._turn = _Turn(index, read_round, changes is not None)
        if index or read_round:
            self._save(now)

    def _save_alone(self, now: float) -> None:
        """Write a sole voter's proposal. If the disk is full, withdraw it and remain the leader."""
        raft = self.consensus
        try:
            self._store.append(*raft.to_save())
        except GcsUnavailableError:
            raft.withdraw(now)
            raise
        raft.saved()

    def _end_turn(self, now: float, send: Send) -> None:
        batch, leader, raft = self._turn, self.replica, self.consensus
        if batch is None or leader is None or batch.index > raft.committed:
            return
        if batch.round and not raft.has_answered(batch.round):
            return
        self._turn = None
        self._store.apply(raft.committed)
        if batch.has_batch:
            leader.finish(now, send)
        leader.tell(now, send)

    def _see_to_group(self, leader: Replica, now: float) -> None:
        """Propose the next membership change, or an update of this member's address."""
        raft = self.consensus
        config = raft.group
        if config is not raft.committed_group:
            return  # Only one change may be uncommitted.
        if not config.clusters:  # The cluster was founded by a release without cluster ids.
            self._set_group(leader, config.begun_by(self.voter_id))
            return
        if config.addresses.get(self.voter_id) not in (None, self.address):
            updated = Member(self.voter_id, self.address, self.voter_id in config.voters)
            self._set_group(leader, config.with_member(updated))
            return
        ready = {
            voter
            for voter, progress in raft.followers.items()
            if progress.is_known
            and now - progress.heard_at < READY_S
            and progress.has + READY_ENTRIES >= raft.committed
        }
        unreachable = {
            voter for voter, progress in raft.followers.items() if now - progress.heard_at >= GONE_S
        }
        changed = next_group(config, self.voter_id, ready, unreachable)
        if changed is not None and not raft.unresponsive(changed, now):
            self._set_group(leader, changed)

    def _set_group(self, leader: Replica, config: Group) -> None:
        before = group_of(self._store).pack()
        leader.command(Command("VOTERS_SET", (before, config.pack())))

    def _of_voters(self, command: Command) -> Any:
        """Handle a command that concerns Raft or the whole store, and not a table."""
        raft = self.consensus
        if command.name == "VOTERS":
            return [self._row_of(member) for member in raft.group.members]
        if command.name == "BACKUP":
            self._backup_at = self._now
            return next_part(self._store, *command.fields)
        (voter,) = command.fields
        if command.name == "VOTER_REMOVE":
            self._check_removal(voter)
            return None
        if voter not in raft.group.voters:
            raise GcsError(f"there is no voter {voter.hex()}")
        if voter != self.voter_id:
            raft.hand_over(voter, self._now)
        return None

    def _check_removal(self, voter: bytes) -> None:
        """Raise GcsError if the other voters could not commit the removal of this one.

        A new configuration counts as soon as it is proposed, so nothing could undo the change.
        """
        config = self.consensus.group
        silent = self.consensus.unresponsive(config.without(voter), self._now)
        if silent:
            where = ", ".join(config.addresses[each].removeprefix("tcp://") for each in silent)
            raise GcsError(
                "the voter is not removed: the remaining voters would have no quorum, because the"
                f" leader gets no answer from {where}. Start each of those again, or remove it"
                " first with `zray-node gcs remove HOST:PORT`; then try again"
            )

    def _row_of(self, member: Member) -> list[Any]:
        role = "voter" if member.votes else "learner"
        prefix = [member.voter_id, member.address, role]
        progress = self.consensus.followers.get(member.voter_id)
        if progress is None:
            return [*prefix, self._store.applied, True, 0.0]
        return [*prefix, progress.has, False, max(0.0, self._now - progress.heard_at)]

    # -- timers ----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return the monotonic time by which run() must be called."""
        due = self.consensus.due_at
        if self.replica is None or self._turn is not None or self.consensus.is_handing_over:
            return due
        return min(due, self.replica.next_deadline())

    @property
    def has_requests(self) -> bool:
        """Whether run() has work to do now."""
        is_free = self._turn is None and not self.consensus.is_handing_over
        return self.replica is not None and is_free and self.replica.has_requests

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self.consensus.check()
        if self.replica is not None and self._turn is None:
            self.replica.check()


def _votes_at(config: Group) -> list[str]:
    return [member.address for member in config.members if member.votes]


def _followers_of(config: Group) -> list[Member]:
    return [member for member in config.members if not member.votes]


def _group_of_entry(entry: LogEntry) -> Group:
    config = group_in(changes_of(entry))
    assert config is not None, "a configuration change entry has no configuration"
    return config
