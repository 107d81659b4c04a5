"""One voter: consensus, log and tables; and a Replica while it leads.

What    While it leads, what has gathered is worked out, brought to a majority and answered, one
        batch at a time: nothing is worked out on what is not committed. What only reads, beats of
        nodes among it, is answered when a majority has said since that this one leads still. One
        that votes alone need not ask anybody. Each term has a Replica of its own, made from the
        tables, so that every node has its full lease again.
Never   opens a socket, reads a clock; answers a session while another one leads.
Spec    docs/explanation/cluster.md, "Who is there".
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
"""A follower that has answered so lately may get a vote."""

READY_ENTRIES = 100
"""It may lack so many entries then."""

GONE_S = 30.0
"""Who has not answered for so long loses its vote to one that waits for it. A machine that starts
again at once keeps it."""

HISTORY_LEN = 5_000
"""Changes kept for watchers that reconnect; a watcher that lacks more reads its range again."""

_BACKUP_PAUSE_S = 60.0
"""A backup that has asked for no further part for this long is taken for finished."""

SendToVoter = Callable[[str, bytes], object]


@define
class _Turn:
    """What is under way: it ends when a majority has the entry, and has answered in the round."""

    index: int
    round: int
    has_batch: bool


class Voter:
    """See the module's docstring.

    Args:
        store: the tables behind their log, written by nobody else.
        voter_id: of the directory that has them.
        address: where the node beside this process is reached.
        begins: whether an empty directory is to begin a cluster.
        send: brings a frame to the voter at an address; it may be lost.
        now: monotonic time in seconds, as in every method.
        wall: wall-clock time in seconds.
        chance: returns a number from 0 to 1, another one each time.
        local_node: id of the node that runs this process; b"": there is none.

    Raises:
        GcsError: these tables were damaged, and the others that are there have no vote.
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
        """That of the replica."""
        self.replica: Replica | None = None
        self._turn: _Turn | None = None
        self._trouble = ""
        """Why nothing can be written, as it was told."""
        self._copies: dict[bytes, OutgoingTables] = {}
        self._backup_at = float("-inf")
        self._coming = IncomingTables()
        self._addresses: dict[bytes, str] = {}
        """Where those are who have spoken to us."""
        self._strangers: set[bytes] = set()
        """Voters of other clusters, of which was told."""
        vote = store.vote
        group = group_of(store)
        alone = Group((Member(voter_id, address, votes=True),), group.clusters)
        if not group.members and (begins or store.entries.last or store.revision):
            group = alone = alone.begun_by(voter_id)
        elif voter_id not in group.addresses and [*group.addresses.values()] == [address]:
            group = alone  # The directory was damaged, and what could be read was taken over.
        elif voter_id not in group.addresses and _votes_at(group) == [address]:
            # What the others have is whole, and would be replaced by what could be read here.
            where = ", ".join(one.address.removeprefix("tcp://") for one in _followers_of(group))
            raise GcsError(
                f"the only tables with a vote were damaged here, and {where} has a whole copy"
                " without one: stop that node, have it begin with its copy (`zray-node gcs"
                " recover`), and let this one join it with --join and --voter, in a new directory"
            )
        if group is alone and not vote.term:
            # Who has known another cluster at the same place is to believe this one.
            vote = Vote(int(wall))
        self.consensus = Consensus(
            voter_id,
            store.entries,
            group,
            group_of=_group_of_entry,
            vote=vote,
            now=now,
            chance=chance,
            # What was read of a damaged directory has holes that the others don't have.
            is_founded=voter_id in group.addresses,
        )
        self._settle(now)

    # -- other voters ----------------------------------------------------------------------------

    def received(self, frame: bytes, now: float) -> None:
        """Take what another voter says.

        Raises:
            RemoteProtocolError: the frame is malformed, and ignored.
        """
        said = unpack_voter_message(frame)
        if said.to != self.voter_id:
            return  # It was for whoever had this address before.
        if not self._is_heard(said):
            return
        self._addresses[said.sender] = said.address
        self.consensus.received(said.sender, said.term, said.kind, said.fields, now)
        if said.term != self.consensus.term:
            return
        if said.kind == PAGE and self.consensus.leader == said.sender:
            self._take_page(said.sender, *said.fields)
        elif said.kind == PAGE_TAKEN:
            (number,) = said.fields
            self._page_taken(said.sender, number, now)

    @property
    def clusters(self) -> tuple[bytes, ...]:
        """Of which cluster the tables are; see Group."""
        return self.consensus.committed_group.clusters

    def _is_heard(self, said: VoterMessage) -> bool:
        """Return whether a voter has to do with these tables, and say once where it has not.

        One with the tables from which this cluster has begun is given ours, and only answers.
        """
        ours, theirs = self.clusters, said.clusters
        if ours == theirs:
            return True
        if goes_on(theirs, ours) or (said.kind in ANSWERS and goes_on(ours, theirs)):
            return True
        if said.sender not in self._strangers:
            self._strangers.add(said.sender)
            where = said.address.removeprefix("tcp://")
            print(f"the GCS process at {where} is not heard: {foreign(theirs, ours)}", flush=True)
        return False

    def lost(self, address: str, now: float) -> None:
        """Nobody is there any more where a voter was reached."""
        for voter, known in {**self._addresses, **self.consensus.group.addresses}.items():
            if known == address:
                self.consensus.lost(voter, now)

    def _say(self, words: Sequence[Words]) -> None:
        if not words:
            return
        addresses, clusters = self.consensus.group.addresses, self.clusters
        for one in words:
            head = (self.voter_id, self.address, one.to, one.term, one.kind)
            frame = pack_voter_message(VoterMessage(*head, one.fields, clusters))
            # One that has moved is elsewhere than the group says, until somebody leads.
            listed, heard = addresses.get(one.to), self._addresses.get(one.to)
            if listed:
                self._send(listed, frame)
            if heard and heard != listed:
                self._send(heard, frame)

    @property
    def news(self) -> tuple[int, str, list[str]]:
        """The term, and where its leader and all voters are reached: "" where none is known."""
        consensus = self.consensus
        state = (consensus.term, consensus.leader, self.replica is None, consensus.group)
        if state != self._told_of:
            self._told_of, self._news = state, self._made_news()
        return self._news

    def _made_news(self) -> tuple[int, str, list[str]]:
        consensus = self.consensus
        addresses = {**self._addresses, **consensus.group.addresses, self.voter_id: self.address}
        voters = [one.address for one in consensus.group.members if one.votes]
        if consensus.leader == self.voter_id and self.replica is None:
            return consensus.term, "", voters
        return consensus.term, addresses.get(consensus.leader, ""), voters

    # -- copies of the tables --------------------------------------------------------------------

    def _send_copies(self, now: float) -> None:
        """Begin copies for those who need one, and send again what was lost."""
        followers = self.consensus.followers
        for voter in [one for one in self._copies if one not in followers]:
            del self._copies[voter]
        for voter, follower in followers.items():
            copy = self._copies.get(voter)
            if copy is None and follower.needs_copy:
                self._copies[voter] = copy = OutgoingTables(self._store, now)
                self._send_page(voter, copy, now)
            elif copy is not None:
                patience_s = RESEND_S + copy.nbytes / RESEND_BYTES_PER_S
                if now - copy.sent_at > patience_s:
                    copy.sent_at = now
                    self._say([Words(voter, self.consensus.term, PAGE, copy.fields)])

    def _send_page(self, voter: bytes, copy: OutgoingTables, now: float) -> None:
        try:
            copy.turn()
        except GcsCompactedError:
            del self._copies[voter]  # It begins anew.
            return
        copy.sent_at = now
        self._say([Words(voter, self.consensus.term, PAGE, copy.fields)])

    def _page_taken(self, voter: bytes, number: int, now: float) -> None:
        copy = self._copies.get(voter)
        if copy is None or copy.number != number or voter not in self.consensus.followers:
            return
        if copy.is_last:
            del self._copies[voter]
            self.consensus.copied(voter)
        else:
            self._send_page(voter, copy, now)

    def _take_page(self, leader: bytes, number: int, *place: Any) -> None:
        last, last_term, revision, rows, changes = place
        is_new = self._coming.take(number, rows)
        consensus = self.consensus
        # An entry that is in both logs stands behind the same ones: what follows it here counts.
        lacks = last > consensus.committed and self._store.entries.term_at(last) != last_term
        is_wanted = lacks or not consensus.is_founded
        if is_new and changes is not None and is_wanted:
            rows = self._coming.finish(changes)
            try:
                self._store.replace(rows, revision, index=last, term=last_term)
            except GcsUnavailableError as error:
                print(f"the tables of the leader can't be written: {error}", flush=True)
                return  # It sends them again.
            self.consensus.replaced(group_of(self._store))
        self._say([Words(leader, self.consensus.term, PAGE_TAKEN, [number])])

    # -- the log ---------------------------------------------------------------------------------

    def _save(self, now: float) -> None:
        """Send what needs no disk, then bring to disk what is new, and send the rest."""
        consensus = self.consensus
        self._say(consensus.take_messages())
        entries, vote = consensus.to_save()
        if entries or vote:
            try:
                self._store.append(entries, vote)
            except GcsUnavailableError as error:
                if str(error) != self._trouble:  # It is tried again with each message.
                    self._trouble = str(error)
                    print(f"nothing can be written now: {error}", flush=True)
                consensus.not_saved()
                if entries or not consensus.is_alone:  # Else no vote counts but this one.
                    consensus.resign(now)
                return  # It is tried again.
            self._trouble = ""
            consensus.saved()
        self._say([*consensus.take_answers(), *consensus.take_messages()])

    def _settle(self, now: float) -> None:
        """Do what is due between voters, and make the changes that are committed."""
        consensus = self.consensus
        consensus.tick(now)
        self._save(now)
        leads = consensus.may_serve
        if self.replica is not None and not (leads and self._term == consensus.term):
            self.replica, self._turn = None, None  # With what it has worked out and nobody has.
        if self._turn is None or self.replica is None:
            self._store.apply(consensus.settled)
        if leads and self.replica is None:
            self._term = consensus.term
            boot = consensus.term.to_bytes(8, "big")
            self.replica = Replica(
                self._store,
                boot=boot,
                now=now,
                of_voters=self._of_voters,
                local_node=self._local_node,
            )
            if group_of(self._store) != consensus.group:
                self._set_group(self.replica, consensus.group)
        self._store.keeps_log = len(consensus.group.members) > 1
        if consensus.role == "leader":
            # Before it serves, too: the majority that it needs for that may lack the tables.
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

    # -- leading ---------------------------------------------------------------------------------

    def run(
        self, now: float, wall: float, send: Send, has_room: Callable[[bytes], bool] = bool
    ) -> None:
        """Do what is due, and what sessions have asked for where this one leads.

        Args:
            now: monotonic time in seconds.
            wall: wall-clock time in seconds; it goes into records.
            send: (peer, frame) -> whether it was taken.
            has_room: whether a peer takes answers now.
        """
        self._now = now
        self._settle(now)
        self._end_turn(now, send)
        replica, consensus = self.replica, self.consensus
        if replica is None or self._turn is not None or consensus.is_handing_over:
            return
        try:
            changes = replica.begin(now, wall, has_room)
            if changes is None and not replica.has_due:
                replica.tell(now, send)
            else:
                self._begin_turn(changes, now)
                self._end_turn(now, send)
        except GcsUnavailableError as error:
            replica.fail(error, send)
            if consensus.is_alone:  # Else another one may lead by now: beats wait for a round.
                replica.tell(now, send)
            return
        is_moved = consensus.group.addresses.get(self.voter_id) != self.address
        if consensus.followers or is_moved or not consensus.group.clusters:
            self._see_to_group(replica, now)  # For the next batch, while others write this one.

    def _begin_turn(self, changes: Sequence[Change] | None, now: float) -> None:
        consensus = self.consensus
        index = 0
        group = group_in(changes or ())
        if changes and consensus.is_alone and not consensus.followers and group is None:
            self._store.commit(changes)
            consensus.committed_alone()
        elif changes:
            kind = ENTRY if group is None else VOTERS
            body = packb(changes)
            self._store.worked_out = body, changes
            was_alone = consensus.is_alone
            index = consensus.propose(body, kind, now)
            # Who has led alone goes on where its disk has no room for another one's vote.
            if was_alone or consensus.is_alone:
                self._save_alone(now)
        round_ = 0 if consensus.is_alone else consensus.ask_round(now)
        self._turn = _Turn(index, round_, changes is not None)
        if index or round_:
            self._save(now)

    def _save_alone(self, now: float) -> None:
        """Bring to disk what was proposed; without room for it this one leads on all the same."""
        consensus = self.consensus
        try:
            self._store.append(*consensus.to_save())
        except GcsUnavailableError:
            consensus.withdraw(now)
            raise
        consensus.saved()

    def _end_turn(self, now: float, send: Send) -> None:
        turn, replica, consensus = self._turn, self.replica, self.consensus
        if turn is None or replica is None or turn.index > consensus.committed:
            return
        if turn.round and not consensus.has_answered(turn.round):
            return
        self._turn = None
        self._store.apply(consensus.committed)
        if turn.has_batch:
            replica.finish(now, send)
        replica.tell(now, send)

    def _see_to_group(self, replica: Replica, now: float) -> None:
        """Have one, three or five vote, and this one where its node is reached now."""
        consensus = self.consensus
        group = consensus.group
        if group is not consensus.committed_group:
            return  # One change at a time.
        if not group.clusters:  # It has begun with a release for which clusters had no ids.
            self._set_group(replica, group.begun_by(self.voter_id))
            return
        if group.addresses.get(self.voter_id) not in (None, self.address):
            me = Member(self.voter_id, self.address, self.voter_id in group.voters)
            self._set_group(replica, group.with_member(me))
            return
        ready = {
            voter
            for voter, follower in consensus.followers.items()
            if follower.is_known
            and now - follower.heard_at < READY_S
            and follower.has + READY_ENTRIES >= consensus.committed
        }
        gone = {
            voter
            for voter, follower in consensus.followers.items()
            if now - follower.heard_at >= GONE_S
        }
        changed = next_group(group, self.voter_id, ready, gone)
        if changed is not None and not consensus.unresponsive(changed, now):
            self._set_group(replica, changed)

    def _set_group(self, replica: Replica, group: Group) -> None:
        before = group_of(self._store).pack()
        replica.command(Command("VOTERS_SET", (before, group.pack())))

    def _of_voters(self, command: Command) -> Any:
        """Answer what is asked of the voters themselves."""
        consensus = self.consensus
        if command.name == "VOTERS":
            return [self._row_of(member) for member in consensus.group.members]
        if command.name == "BACKUP":
            self._backup_at = self._now
            return next_part(self._store, *command.fields)
        (voter,) = command.fields
        if command.name == "VOTER_REMOVE":
            self._check_removal(voter)
            return None
        if voter not in consensus.group.voters:
            raise GcsError(f"there is no voter {voter.hex()}")
        if voter != self.voter_id:
            consensus.hand_over(voter, self._now)
        return None

    def _check_removal(self, voter: bytes) -> None:
        """Raise GcsError if the other voters could not commit the removal of this one.

        A new configuration counts as soon as it is proposed, so nothing could undo the change.
        """
        group = self.consensus.group
        silent = self.consensus.unresponsive(group.without(voter), self._now)
        if silent:
            where = ", ".join(group.addresses[each].removeprefix("tcp://") for each in silent)
            raise GcsError(
                "the voter is not removed: the remaining voters would have no quorum, because the"
                f" leader gets no answer from {where}. Start each of those again, or remove it"
                " first with `zray-node gcs remove HOST:PORT`; then try again"
            )

    def _row_of(self, member: Member) -> list[Any]:
        role = "voter" if member.votes else "learner"
        head = [member.voter_id, member.address, role]
        follower = self.consensus.followers.get(member.voter_id)
        if follower is None:
            return [*head, self._store.applied, True, 0.0]
        return [*head, follower.has, False, max(0.0, self._now - follower.heard_at)]

    # -- as time goes ----------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return the monotonic time at which run() is to be called at the latest."""
        due = self.consensus.due_at
        if self.replica is None or self._turn is not None or self.consensus.is_handing_over:
            return due
        return min(due, self.replica.next_deadline())

    @property
    def has_requests(self) -> bool:
        """Whether run() has something to do at once."""
        is_free = self._turn is None and not self.consensus.is_handing_over
        return self.replica is not None and is_free and self.replica.has_requests

    def check(self) -> None:
        """Raise AssertionError where an invariant does not hold."""
        self.consensus.check()
        if self.replica is not None and self._turn is None:
            self.replica.check()


def _votes_at(group: Group) -> list[str]:
    return [one.address for one in group.members if one.votes]


def _followers_of(group: Group) -> list[Member]:
    return [one for one in group.members if not one.votes]


def _group_of_entry(entry: LogEntry) -> Group:
    group = group_in(changes_of(entry))
    assert group is not None, "an entry of its kind changes the group"
    return group
