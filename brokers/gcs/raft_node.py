"""One member of the Raft cluster: connects Raft to the store and, while it leads, to a Leader.

A log entry holds changes, not commands: the leader evaluates the commands, and followers only apply
the resulting writes. One batch is in flight at a time, and requests that arrive meanwhile form the
next one. No command is therefore evaluated against uncommitted state.

Reads and node heartbeats are answered only after a ReadIndex round has confirmed the leadership. A
sole voter skips that round. Each term gets a new Leader, built from the committed tables, so every
node starts with a full lease.

A slow disk delays batches, but no lease. If the batch in flight is late, lease renewals get
ReadIndex rounds of their own. While a sync blocks this member, another thread calls the methods
that end in `_during_sync`.

This module also sends and installs snapshots, and promotes and demotes members. It opens no socket
and reads no clock.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct

from zray.errors import GcsCompactedError, GcsError, GcsUnavailableError
from zray.protocol import knobs
from zray.protocol.codec import encode_unbounded
from zray.protocol.packing import packb

from ..raft.configuration import (
    Configuration,
    RaftMember,
    cluster_mismatch_text,
    descends_from,
    next_configuration,
)
from ..raft.log import ENTRY_CONF_CHANGE, ENTRY_NORMAL, HardState, LogEntry
from ..raft.messages import (
    Heartbeat,
    InstallSnapshot,
    InstallSnapshotResponse,
    RaftMessage,
    ToLeader,
    decode_raft_message,
)
from ..raft.progress import RESEND_BYTES_PER_S, RESEND_S
from ..raft.raft import HEARTBEAT_INTERVAL_S, Message, Raft, is_periodic
from ..storage.store import Change
from ..storage.wal_store import WalStore, changes_of
from . import commands
from .apply import config_in_changes, stored_config
from .backup import next_part
from .commands import Command
from .leader import Leader
from .snapshot import SnapshotReceiver, SnapshotSender
from .watches import Send

_log = logging.getLogger(__name__)

READY_S = 1.0
"""A learner can be promoted only if it has responded within this time."""

READY_ENTRIES = 100
"""A learner can be promoted only if it lags by at most this many entries."""

UNREACHABLE_S = 30.0
"""A voter that is silent or waits for its disk for this long is demoted if a learner can replace
it. A machine that merely reboots keeps its vote."""

HISTORY_LEN = knobs.rebuilds(5_000, tiny=2)
"""The changes retained for watchers that reconnect. A watcher that lacks more rereads its range."""

_BACKUP_PAUSE_S = 60.0
"""A backup counts as finished if it has requested no part for this long."""

SendToVoter = Callable[[str, bytes], object]


class _InFlight(Struct):
    """The batch in flight. It completes when its entry is committed and its read is confirmed."""

    index: int
    read_round: int
    has_batch: bool
    started_at: float


class _Renewals(Struct):
    """Lease renewals, each with its peer, that wait for a ReadIndex round (0: none)."""

    replies: list[tuple[bytes, bytes]]
    read_round: int


class RaftNode:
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
        store: WalStore,
        *,
        voter_id: bytes,
        address: str,
        bootstrap: bool,
        send: SendToVoter,
        now: float,
        wall: float,
        random: Callable[[], float],
        local_node: bytes = b"",
    ) -> None:
        self.voter_id = voter_id
        self.address = address
        self._local_node = local_node
        self._store = store
        self._send = send
        self._leader_info_key: object = None
        self._leader_info: tuple[int, str, list[str]] = (0, "", [])
        self._now = now
        """The latest known time. It advances during a slow sync."""
        self._leader_term = 0
        """The term for which `leader` was created."""
        self.leader: Leader | None = None
        self._in_flight: _InFlight | None = None
        self._renewals: _Renewals | None = None
        self._may_withdraw = False
        """Whether a sole voter is writing a proposal that no other member has seen."""
        self._write_error = ""
        """The last write error that was logged."""
        self._snapshot_senders: dict[bytes, SnapshotSender] = {}
        self._backup_at = float("-inf")
        self._snapshot_receiver = SnapshotReceiver()
        self._addresses: dict[bytes, str] = {}
        """The address from which each member last sent a message."""
        self._foreign_members: set[bytes] = set()
        """The members of other clusters that were already logged."""
        self.rival_leader = ""
        """The address of another cluster's leader that has a member at this sole member's address.
        """
        hard_state = store.hard_state
        config = stored_config(store)
        sole_config = Configuration(
            (RaftMember(voter_id, address, is_voter=True),), config.cluster_ids
        )
        if not config.members and (bootstrap or store.entries.last_index or store.revision):
            config = sole_config = sole_config.as_new_cluster(voter_id)
        elif voter_id not in config.addresses and [*config.addresses.values()] == [address]:
            config = sole_config  # The directory was damaged, and its readable part was salvaged.
        elif voter_id not in config.addresses and _voter_addresses(config) == [address]:
            # The learners have intact tables, which the salvaged ones would overwrite.
            learners = ", ".join(
                member.address.removeprefix("tcp://") for member in _learners(config)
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
            hard_state = HardState(int(wall))
        self.raft = Raft(
            voter_id,
            store.entries,
            config,
            config_of_entry=_config_of_entry,
            hard_state=hard_state,
            now=now,
            random=random,
            # A salvaged directory has a new voter id and may have gaps, so it needs a snapshot.
            is_initialized=voter_id in config.addresses,
        )
        self._advance(now)

    # -- Raft messages ---------------------------------------------------------------------------

    def on_message(self, frame: bytes, now: float) -> None:
        """Handle a frame from another member.

        Raises:
            RemoteProtocolError: the frame is malformed. It is ignored.
        """
        message = decode_raft_message(frame)
        if message.to != self.voter_id:
            self._detect_rival(message)
            return  # The message is for an earlier member at this address.
        if not self._accepts(message):
            return
        self._addresses[message.sender] = message.address
        self.raft.step(message.sender, message.term, message.rpc, now)
        if message.term != self.raft.term:
            return
        if isinstance(message.rpc, InstallSnapshot) and self.raft.leader == message.sender:
            self._handle_install_snapshot(message.sender, message.rpc)
        elif isinstance(message.rpc, InstallSnapshotResponse):
            self._handle_snapshot_response(message.sender, message.rpc.chunk_number, now)

    def _detect_rival(self, message: RaftMessage) -> None:
        """Detect a split brain: this member has lost its disk, and has founded a second cluster."""
        is_alone = [*self.raft.config.addresses] == [self.voter_id]
        is_foreign = not descends_from(self.cluster_ids, message.cluster_ids)
        if is_alone and is_foreign and isinstance(message.rpc, Heartbeat):
            self.rival_leader = message.address

    @property
    def cluster_ids(self) -> tuple[bytes, ...]:
        """The ids of the cluster that these tables belong to; see Configuration."""
        return self.raft.committed_config.cluster_ids

    def _accepts(self, message: RaftMessage) -> bool:
        """Return whether the sender belongs to this cluster, and log once if it does not.

        A member of a cluster from which this one descends may only respond, so that it can receive
        a snapshot.
        """
        ours, theirs = self.cluster_ids, message.cluster_ids
        if ours == theirs:
            return True
        if descends_from(theirs, ours) or (
            isinstance(message.rpc, ToLeader) and descends_from(ours, theirs)
        ):
            return True
        if message.sender not in self._foreign_members:
            self._foreign_members.add(message.sender)
            where = message.address.removeprefix("tcp://")
            _log.warning(
                f"ignoring the GCS process at {where}: {cluster_mismatch_text(theirs, ours)}"
            )
        return False

    def on_disconnected(self, address: str, now: float) -> None:
        """Handle the loss of the connection to the member at this address."""
        for voter, voter_address in {**self._addresses, **self.raft.config.addresses}.items():
            if voter_address == address:
                self.raft.on_disconnected(voter, now)

    def _send_messages(self, messages: Sequence[Message]) -> None:
        if not messages:
            return
        addresses, cluster_ids = self.raft.config.addresses, self.cluster_ids
        for message in messages:
            header = (self.voter_id, self.address, message.to, message.term)
            frame = encode_unbounded(RaftMessage(*header, message.rpc, cluster_ids))
            # A member that has moved keeps its old address in the configuration until there is a
            # leader, so try both addresses.
            listed, last_seen = addresses.get(message.to), self._addresses.get(message.to)
            if listed:
                self._send(listed, frame)
            if last_seen and last_seen != listed:
                self._send(last_seen, frame)

    @property
    def leader_info(self) -> tuple[int, str, list[str]]:
        """The term, the leader's address ("" if unknown) and the addresses of all voters."""
        raft = self.raft
        state = (raft.term, raft.leader, self.leader is None, raft.config)
        if state != self._leader_info_key:
            self._leader_info_key, self._leader_info = state, self._build_leader_info()
        return self._leader_info

    def _build_leader_info(self) -> tuple[int, str, list[str]]:
        raft = self.raft
        addresses = {**self._addresses, **raft.config.addresses, self.voter_id: self.address}
        voters = [member.address for member in raft.config.members if member.is_voter]
        if raft.leader == self.voter_id and self.leader is None:
            return raft.term, "", voters
        return raft.term, addresses.get(raft.leader, ""), voters

    # -- snapshots -------------------------------------------------------------------------------

    def _send_snapshots(self, now: float) -> None:
        """Start a snapshot for each follower that needs one, and retransmit lost chunks."""
        followers = self.raft.progress
        for voter in [member for member in self._snapshot_senders if member not in followers]:
            del self._snapshot_senders[voter]
        for voter, progress in followers.items():
            sender = self._snapshot_senders.get(voter)
            if sender is None and progress.needs_snapshot:
                self._snapshot_senders[voter] = sender = SnapshotSender(self._store, now)
                self._send_next_chunk(voter, sender, now)
            elif sender is not None:
                timeout_s = RESEND_S + sender.nbytes / RESEND_BYTES_PER_S
                if now - sender.sent_at > timeout_s:
                    sender.sent_at = now
                    self._send_messages([Message(voter, self.raft.term, sender.chunk)])

    def _send_next_chunk(self, voter: bytes, sender: SnapshotSender, now: float) -> None:
        try:
            sender.advance()
        except GcsCompactedError:
            del self._snapshot_senders[voter]  # The snapshot starts again.
            return
        sender.sent_at = now
        self._send_messages([Message(voter, self.raft.term, sender.chunk)])

    def _handle_snapshot_response(self, voter: bytes, number: int, now: float) -> None:
        sender = self._snapshot_senders.get(voter)
        if sender is None or sender.chunk_number != number or voter not in self.raft.progress:
            return
        if sender.is_last:
            del self._snapshot_senders[voter]
            self.raft.on_snapshot_sent(voter)
        else:
            self._send_next_chunk(voter, sender, now)

    def _handle_install_snapshot(self, leader: bytes, chunk: InstallSnapshot) -> None:
        number, last_index, last_term = chunk.chunk_number, chunk.last_index, chunk.last_term
        is_new = self._snapshot_receiver.add_chunk(number, chunk.rows)
        raft = self.raft
        # If the log has the snapshot's last entry, it also has all earlier ones (log matching), and
        # the entries after it must be kept.
        is_behind = (
            last_index > raft.commit_index and self._store.entries.term_at(last_index) != last_term
        )
        is_needed = is_behind or not raft.is_initialized
        if is_new and chunk.changes is not None and is_needed:
            rows = self._snapshot_receiver.finish(chunk.changes)
            try:
                self._store.replace(rows, chunk.revision, index=last_index, term=last_term)
            except GcsUnavailableError as error:
                _log.warning(f"the leader's snapshot can't be written: {error}")
                return  # The leader retransmits the chunk.
            self.raft.on_snapshot_installed(stored_config(self._store))
        self._send_messages([Message(leader, self.raft.term, InstallSnapshotResponse(number))])

    # -- during a slow sync ----------------------------------------------------------------------

    def on_message_during_sync(self, frame: bytes, now: float, sync_s: float) -> bool:
        """Handle a frame from another member. Return False if on_message() must get it too.

        Raises:
            RemoteProtocolError: the frame is malformed. It is ignored.
        """
        message = decode_raft_message(frame)
        if message.to != self.voter_id or not self._accepts(message):
            return True
        self._addresses[message.sender] = message.address
        reply = self.raft.step_during_sync(message.sender, message.term, message.rpc, now, sync_s)
        if reply is not None:
            self._send_messages([reply])
        return is_periodic(message.rpc)

    def run_during_sync(self, now: float, sync_s: float, send: Send) -> None:
        """Send Raft heartbeats and lease renewals, while the sync has run for `sync_s` seconds."""
        self._now = now
        self.raft.tick_during_sync(now, sync_s, may_withdraw=self._may_withdraw)
        self._renew_leases(now, send)
        self._send_messages(self.raft.take_messages())

    def _renew_leases(self, now: float, send: Send) -> None:
        """Send the lease renewals without waiting for the batch in flight."""
        leader, raft = self.leader, self.raft
        if leader is None or not raft.may_serve or self._leader_term != raft.term:
            return
        if self._renewals is None and (replies := leader.take_renewals()):
            is_alone = raft.is_sole_voter or self._may_withdraw
            self._renewals = _Renewals(replies, 0 if is_alone else raft.request_read_index(now))
            self._send_messages(raft.take_messages())
        renewals = self._renewals
        if renewals is not None and raft.is_read_confirmed(renewals.read_round):
            self._renewals = None
            leader.on_responsive(now)
            for peer, frame in renewals.replies:
                send(peer, frame)

    # -- persistence -----------------------------------------------------------------------------

    def _persist_and_send(self, now: float) -> None:
        """Send the messages that need no disk write, write the new state, and send the rest."""
        raft = self.raft
        self._send_messages(raft.take_messages())
        entries, hard_state = raft.unstable()
        if entries or hard_state:
            try:
                self._store.append(entries, hard_state)
            except GcsUnavailableError as error:
                # Every message causes a retry, so log each error once.
                if str(error) != self._write_error:
                    self._write_error = str(error)
                    _log.warning(f"nothing can be written now: {error}")
                raft.discard_messages()
                # A sole voter can lead without storing its vote.
                if entries or not raft.is_sole_voter:
                    raft.step_down(now)
                return  # The next call retries.
            self._write_error = ""
            raft.mark_stable()
        self._send_messages([*raft.take_messages_after_sync(), *raft.take_messages()])

    def _advance(self, now: float) -> None:
        """Tick Raft, persist its state, apply committed entries, and follow role changes."""
        raft = self.raft
        raft.tick(now)
        self._persist_and_send(now)
        now = self._now
        may_serve = raft.may_serve
        if self.leader is not None and not (may_serve and self._leader_term == raft.term):
            self.leader, self._in_flight = None, None  # This discards the batch in flight.
            self._renewals = None
        if self._in_flight is None or self.leader is None:
            self._store.apply(raft.applicable_index)
        if may_serve and self.leader is None:
            self._leader_term = raft.term
            term = raft.term.to_bytes(8, "big")
            self.leader = Leader(
                self._store,
                term=term,
                now=now,
                raft_handler=self._handle_raft_command,
                local_node=self._local_node,
            )
            if stored_config(self._store) != raft.config:
                self._propose_config(self.leader, raft.config)
        self._store.keeps_log = len(raft.config.members) > 1
        if raft.role == "leader":
            # This can't wait for may_serve: the quorum that it requires may need snapshots first.
            self._send_snapshots(now)
        else:
            self._snapshot_senders.clear()
        self._trim_history(now)

    def _trim_history(self, now: float) -> None:
        """Drop old changes unless a snapshot, a backup or a slow watcher is reading them."""
        store = self._store
        if store.revision - store.compacted_revision < 2 * HISTORY_LEN:
            return
        has_reader = self._snapshot_senders or now - self._backup_at < _BACKUP_PAUSE_S
        if not has_reader and not (self.leader and self.leader.has_lagging_watch):
            knobs.reached("HISTORY_LEN")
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
        self._advance(now)
        now = self._now
        self._try_finish_batch(now, send)
        batch = self._in_flight
        if self._renewals or (batch and now - batch.started_at > HEARTBEAT_INTERVAL_S):
            self._renew_leases(now, send)
        leader, raft = self.leader, self.raft
        if leader is None or self._in_flight is not None or raft.is_transferring:
            return
        try:
            changes = leader.begin(now, wall, can_send)
            if changes is None and not leader.has_due_heartbeats:
                leader.flush(now, send)
            else:
                self._start_batch(changes, now)
                now = self._now
                self._try_finish_batch(now, send)
        except GcsUnavailableError as error:
            leader.fail(error, send)
            # With other voters, heartbeat replies must wait for a ReadIndex round.
            if raft.is_sole_voter:
                leader.flush(now, send)
            return
        is_moved = raft.config.addresses.get(self.voter_id) != self.address
        if raft.progress or is_moved or not raft.config.cluster_ids:
            # Prepare the next batch while the followers write this one.
            self._reconcile_config(leader, now)

    def _start_batch(self, changes: Sequence[Change] | None, now: float) -> None:
        raft = self.raft
        index = 0
        config = config_in_changes(changes or ())
        if changes and raft.is_sole_voter and not raft.progress and config is None:
            self._store.commit(changes)
            raft.on_direct_commit()
        elif changes:
            kind = ENTRY_NORMAL if config is None else ENTRY_CONF_CHANGE
            body = packb(changes)
            self._store.last_proposal = body, changes
            was_sole_voter = raft.is_sole_voter
            index = raft.propose(body, kind, now)
            # A sole voter stays the leader if its disk is too full for a configuration change.
            if was_sole_voter or raft.is_sole_voter:
                self._persist_as_sole_voter(now)
        read_round = 0 if raft.is_sole_voter else raft.request_read_index(self._now)
        self._in_flight = _InFlight(index, read_round, changes is not None, now)
        if index or read_round:
            self._persist_and_send(now)

    def _persist_as_sole_voter(self, now: float) -> None:
        """Write a sole voter's proposal. If the disk is full, withdraw it and remain the leader."""
        raft = self.raft
        self._may_withdraw = True
        try:
            self._store.append(*raft.unstable())
        except GcsUnavailableError:
            raft.withdraw(now)
            raise
        finally:
            self._may_withdraw = False
        raft.mark_stable()

    def _try_finish_batch(self, now: float, send: Send) -> None:
        batch, leader, raft = self._in_flight, self.leader, self.raft
        if batch is None or leader is None or batch.index > raft.commit_index:
            return
        if batch.read_round and not raft.is_read_confirmed(batch.read_round):
            return
        self._in_flight = None
        self._store.apply(raft.commit_index)
        if batch.has_batch:
            leader.finish(now, send)
        leader.flush(now, send)

    def _reconcile_config(self, leader: Leader, now: float) -> None:
        """Propose the next membership change, or an update of this member's address."""
        raft = self.raft
        config = raft.config
        if config is not raft.committed_config:
            return  # Only one change may be uncommitted.
        if not config.cluster_ids:  # The cluster was founded by a release without cluster ids.
            self._propose_config(leader, config.as_new_cluster(self.voter_id))
            return
        if config.addresses.get(self.voter_id) not in (None, self.address):
            updated = RaftMember(self.voter_id, self.address, self.voter_id in config.voters)
            self._propose_config(leader, config.with_member(updated))
            return
        ready = {
            voter
            for voter, progress in raft.progress.items()
            if progress.is_match_known
            and now - progress.last_response_at < READY_S
            and progress.match_index + READY_ENTRIES >= raft.commit_index
        }
        unreachable = {
            voter
            for voter, progress in raft.progress.items()
            if now - progress.last_response_at + progress.sync_s >= UNREACHABLE_S
        }
        changed = next_configuration(config, self.voter_id, ready, unreachable)
        if changed is not None and not raft.unresponsive(changed, now):
            self._propose_config(leader, changed)

    def _propose_config(self, leader: Leader, config: Configuration) -> None:
        before = stored_config(self._store).pack()
        leader.submit(commands.VotersSet(before, config.pack()))

    def _handle_raft_command(self, command: Command) -> Any:
        """Handle a command that concerns Raft or the whole store, and not a table."""
        raft = self.raft
        if isinstance(command, commands.Voters):
            return [self._status_row(member) for member in raft.config.members]
        if isinstance(command, commands.Backup):
            self._backup_at = self._now
            return next_part(self._store, command.cursor)
        assert isinstance(command, commands.VoterRemove | commands.VoterLead)
        voter = command.voter_id
        if isinstance(command, commands.VoterRemove):
            self._check_removal(voter)
            return None
        if voter not in raft.config.voters:
            raise GcsError(f"there is no voter {voter.hex()}")
        if voter != self.voter_id:
            raft.transfer_leadership(voter, self._now)
        return None

    def _check_removal(self, voter: bytes) -> None:
        """Raise GcsError if the other voters could not commit the removal of this one.

        A new configuration counts as soon as it is proposed, so nothing could undo the change.
        """
        config = self.raft.config
        silent = self.raft.unresponsive(config.without(voter), self._now)
        if silent:
            where = ", ".join(config.addresses[each].removeprefix("tcp://") for each in silent)
            raise GcsError(
                "the voter is not removed: the remaining voters would have no quorum, because the"
                f" leader gets no answer from {where}. Start each of those again, or remove it"
                " first with `zray-node gcs remove HOST:PORT`; then try again"
            )

    def _status_row(self, member: RaftMember) -> list[Any]:
        role = "voter" if member.is_voter else "learner"
        prefix = [member.voter_id, member.address, role]
        progress = self.raft.progress.get(member.voter_id)
        if progress is None:
            return [*prefix, self._store.applied_index, True, 0.0]
        return [
            *prefix,
            progress.match_index,
            False,
            max(0.0, self._now - progress.last_response_at),
        ]

    # -- timers ----------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return the monotonic time by which run() must be called."""
        due = self.raft.next_deadline
        if self.leader is None or self._in_flight is not None or self.raft.is_transferring:
            return due
        return min(due, self.leader.next_deadline())

    @property
    def has_requests(self) -> bool:
        """Whether run() has work to do now."""
        is_free = self._in_flight is None and not self.raft.is_transferring
        return self.leader is not None and is_free and self.leader.has_requests

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        self.raft.check()
        if self.leader is not None and self._in_flight is None:
            self.leader.check()


def _voter_addresses(config: Configuration) -> list[str]:
    return [member.address for member in config.members if member.is_voter]


def _learners(config: Configuration) -> list[RaftMember]:
    return [member for member in config.members if not member.is_voter]


def _config_of_entry(entry: LogEntry) -> Configuration:
    config = config_in_changes(changes_of(entry))
    assert config is not None, "a configuration change entry has no configuration"
    return config
