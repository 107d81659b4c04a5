"""Who leads the voters, and which entries of the log are committed: those that a majority has.

What    Raft, as published, with what has proven necessary since. A vote is asked for on trial
        first, and nobody gives one while it hears a leader: a voter that comes back topples nobody.
        A leader that no majority answers gives up. An entry of an earlier term is committed only by
        one of the leader's own behind it. The caller brings to disk what to_save() returns before
        it sends what take_answers() does; what take_messages() returns needs no disk.
Never   reads a clock, opens a file or a socket; knows what an entry means, but for who votes.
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
"""A leader says so often that it leads."""

SILENT_S = 0.4
"""So long after its last word a leader is given up at the earliest, and twice as long at the
latest: whoever is first asks for votes."""

HURRY_S = SILENT_S / 8
"""After a trial that nobody has won the next one is so near, and twice as far each time: two had
asked at once, or the others did not know yet that the leader is gone."""

APPEND_BYTES_MAX = 1 << 20
"""Of the entries in one message; a larger one has its own."""

NO_CHANGES = b"\x90"
"""The entry with which a leader begins: an empty list."""

NO_LOG = -1
"""What a voter that needs a copy of the tables says it has."""

Role = Literal["follower", "trial", "candidate", "leader"]


@frozen
class Words:
    """What is to be said to another voter."""

    to: bytes
    term: int
    kind: int
    fields: list[Any]


class _Configuration(NamedTuple):
    """A group, and the index of the log entry from which it applies."""

    log_index: int
    group: Group


class _LeadershipTransfer(NamedTuple):
    """The voter that is to lead next, and the time at which the leader aborts the transfer."""

    transferee: bytes
    deadline: float


class Consensus:
    """One voter's part; see the module's docstring.

    Args:
        me: this voter's id.
        entries: of its log; those behind `before` may not be committed.
        group: as the committed entries leave it.
        group_of: returns what an entry of the kind VOTERS makes of the group.
        vote: the last one that it has given.
        now: monotonic time in seconds, as in every method.
        chance: returns a number from 0 to 1, another one each time.
        is_founded: whether the tables are what the entries have made; else it needs a copy first.
    """

    def __init__(
        self,
        me: bytes,
        entries: Entries,
        group: Group,
        *,
        group_of: Callable[[LogEntry], Group],
        vote: Vote,
        now: float,
        chance: Callable[[], float],
        is_founded: bool,
    ) -> None:
        self.me = me
        self._entries = entries
        self._group_of = group_of
        self._chance = chance
        self.is_founded = is_founded
        """Whether entries may follow those that are here."""
        self._groups = [_Configuration(entries.before, group)]
        """Each group that holds since an entry; the last one counts."""
        self._add_groups(entries.since(entries.before))
        self.term, self._voted_for = vote.term, vote.voter
        self._has_new_vote = False
        self.committed = entries.before
        self._saved = entries.last
        self.role: Role = "follower"
        self.leader = b""
        self._heard_at = float("-inf")
        self._given: dict[bytes, bool] = {}
        self.followers: dict[bytes, Follower] = {}
        self.round = 0
        """The leader counts its questions whether it still leads."""
        self._begins_at = 0
        """The first entry of this leader's own; it may change the group once that is committed."""
        self._heir: _LeadershipTransfer | None = None
        self._messages: list[Words] = []
        self._answers: list[Words] = []
        # Who led, or was about to, need not wait: nobody else does.
        is_first = self._voted_for == me or self.is_alone
        self._asks_at = now if is_first else self._patience(now)
        self._pause_s = HURRY_S
        """Until it asks again, at the least."""
        self._tries_until = now
        """So long after it has asked on trial others that do so are compared with it."""
        self._beats_at = now

    def _patience(self, now: float) -> float:
        return now + SILENT_S * (1 + self._chance())

    # -- the group -------------------------------------------------------------------------------

    @property
    def group(self) -> Group:
        """Who votes, and who follows."""
        return self._groups[-1].group

    @property
    def committed_group(self) -> Group:
        """The last one that no other leader can replace."""
        at, last = self._groups[-1]
        if at <= self.committed:
            return last
        return next(group for at, group in reversed(self._groups) if at <= self.committed)

    @property
    def is_alone(self) -> bool:
        """Whether nobody else votes."""
        return self.group.voters == {self.me}

    @property
    def _may_campaign(self) -> bool:
        """Whether this voter may stand for election.

        A voter that an uncommitted entry removes or demotes still may, without counting its own
        vote: it can be the only one that has that entry (Raft thesis, section 4.2.2).
        """
        at, group = self._groups[-1]
        return self.me in group.voters or (
            at > self.committed and self.me in self._groups[-2].group.voters
        )

    def unresponsive(self, group: Group, now: float) -> list[bytes]:
        """Return the voters of a group that don't answer this leader, if the rest is no quorum."""
        live = {self.me} | {
            voter
            for voter, follower in self.followers.items()
            if follower.is_known
            and not follower.is_disconnected
            and follower.heard_at >= now - 2 * SILENT_S
        }
        has_quorum = len(group.voters & live) > len(group.voters) // 2
        return [] if has_quorum else sorted(group.voters - live)

    def _add_groups(self, entries: list[LogEntry]) -> None:
        for entry in entries:
            if entry.kind == VOTERS:
                self._groups.append(_Configuration(entry.index, self._group_of(entry)))

    def _follow_group(self, now: float) -> None:
        """Have a follower for each member but this one."""
        others = self.group.addresses.keys() - {self.me}
        for voter in self.followers.keys() - others:
            del self.followers[voter]
        for voter in sorted(others - self.followers.keys()):
            self.followers[voter] = Follower(sent=self._entries.last, heard_at=now)

    # -- saying ----------------------------------------------------------------------------------

    def take_messages(self) -> list[Words]:
        """Return what can be sent at once: nothing in a term that the next life may begin anew."""
        if self._has_new_vote:
            return []
        messages, self._messages = self._messages, []
        return messages

    def take_answers(self) -> list[Words]:
        """Return what may be sent when all that to_save() has returned is on disk."""
        answers, self._answers = self._answers, []
        return answers

    def not_saved(self) -> None:
        """The disk has no room for what to_save() returns: forget what was to be said.

        Who hears nothing asks again. It would gather here for as long as the disk is full.
        """
        self._messages, self._answers = [], []

    def to_save(self) -> tuple[list[LogEntry], Vote | None]:
        """Return what is not on disk: entries, and a vote; saved() when it is."""
        vote = Vote(self.term, self._voted_for) if self._has_new_vote else None
        return self._entries.since(self._saved), vote

    def saved(self) -> None:
        """All that to_save() has returned is on disk."""
        self._saved = self._entries.last
        self._has_new_vote = False
        if self.role == "leader":
            self._advance()

    @property
    def settled(self) -> int:
        """The last entry that is committed, and on disk here, so that it may be forgotten."""
        return min(self.committed, self._saved)

    def withdraw(self, now: float) -> None:
        """There was no room on disk for what was proposed, and nobody has been sent it."""
        self._cut(self._saved + 1)
        self._follow_group(now)

    def committed_alone(self) -> None:
        """The store has taken an entry by itself: nobody votes or follows but this one."""
        self.committed = self._saved = self._entries.last

    def _answer(self, to: bytes, kind: int, *fields: Any) -> None:
        self._answers.append(Words(to, self.term, kind, list(fields)))

    def _say(self, to: bytes, kind: int, *fields: Any) -> None:
        self._messages.append(Words(to, self.term, kind, list(fields)))

    # -- elections -------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Do what is due. What has come is to be heard first: it may end a silence."""
        if self.role == "leader":
            self._tick_leader(now)
        elif now >= self._asks_at:
            self._ask_for_votes(now, is_trial=True)

    @property
    def due_at(self) -> float:
        """When tick() is to be called."""
        if self.role == "leader":
            return self._beats_at if self.followers else float("inf")
        return self._asks_at if self._may_campaign else float("inf")

    def _enter(self, term: int, voted_for: bytes = b"") -> None:
        """Go on in a later term, or give this one's vote."""
        if (term, voted_for) == (self.term, self._voted_for):
            return  # Who is reached by two addresses is asked twice.
        self.term, self._voted_for = term, voted_for
        self._has_new_vote = True

    def _follow(self, leader: bytes, now: float) -> None:
        self.role = "follower"
        self.leader = leader
        self._heir = None
        self.followers.clear()
        self._asks_at = self._patience(now)

    def _ask_for_votes(self, now: float, *, is_trial: bool, is_called: bool = False) -> None:
        # Votes come from disks, which may be slow: who asks anew too soon misses them.
        pause_s = self._pause_s if is_trial else SILENT_S
        self._asks_at = now + pause_s * (1 + self._chance())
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
        majority = len(voters) // 2 + 1
        for_it = sum(self._given.get(voter, False) for voter in voters)
        against = sum(not self._given.get(voter, True) for voter in voters)
        if for_it >= majority:
            if self.role == "trial":
                self._ask_for_votes(now, is_trial=False)
            else:
                self._lead(now)
        elif against >= majority:
            self._follow(b"", now)
        elif against == majority - 1 and self.role == "candidate":
            # Two had asked at once: nobody wins without the vote of the one that has led.
            self._asks_at = min(self._asks_at, now + self._pause_s * (1 + self._chance()))

    def _asked(self, sender: bytes, term: int, fields: list[Any], now: float) -> None:
        is_trial, last, last_term, is_called = fields
        is_served = self.role == "leader" or (
            self.leader not in (b"", sender) and now - self._heard_at < SILENT_S
        )
        if is_served and not is_called:
            return
        if term > self.term and not is_trial:
            self._enter(term)
            self._follow(b"", now)
        is_free = term > self.term if is_trial else self._is_free_for(sender, term)
        is_given = is_free and (last_term, last) >= (self._entries.last_term, self._entries.last)
        if is_given and is_trial and self.role == "trial" and now < self._tries_until:
            # Both would win their trials, and none the vote. One of them goes on.
            own = (self._entries.last_term, self._entries.last, self.me)
            is_given = (last_term, last, sender) > own
            self.role = "follower" if is_given else "trial"
        if is_given and not is_trial:
            self._enter(term, sender)
            self._asks_at = self._patience(now)
        answer = [is_trial, is_given]
        self._answers.append(Words(sender, term if is_given else self.term, GIVEN, answer))

    def _is_free_for(self, sender: bytes, term: int) -> bool:
        return term == self.term and self._voted_for in (b"", sender) and self.role != "leader"

    # -- hearing ---------------------------------------------------------------------------------

    def received(self, sender: bytes, term: int, kind: int, fields: list[Any], now: float) -> None:
        """Take what another voter has said."""
        if kind == ASK:
            self._asked(sender, term, fields, now)
            return
        is_from_leader = kind in (BEAT, APPEND, PAGE, LEAD)
        if term > self.term and not (kind == GIVEN and all(fields)):
            self._enter(term)
            self._follow(sender if is_from_leader else b"", now)
        elif term < self.term:
            if is_from_leader:
                self._answer(sender, HEARD, 0)  # It learns that it leads no more.
            return
        if is_from_leader:
            if self.role != "follower" or self.leader != sender:
                self._follow(sender, now)
            self._heard_at, self._asks_at = now, self._patience(now)
            self._pause_s = HURRY_S
            self._obey(sender, kind, fields, now)
        elif kind == GIVEN:
            is_trial, is_given = fields
            if self.role == ("trial" if is_trial else "candidate"):
                self._given[sender] = is_given
                self._count_votes(now)
        elif self.role == "leader" and sender in self.followers:
            self._take_answer(sender, kind, fields, now)

    def _obey(self, sender: bytes, kind: int, fields: list[Any], now: float) -> None:
        """A follower hears its leader."""
        if kind == BEAT:
            committed, round_ = fields
            self.committed = max(self.committed, min(committed, self._entries.last))
            self._answer(sender, HEARD, round_)
        elif kind == APPEND:
            self._append(sender, *fields)
        elif kind == LEAD:
            self._ask_for_votes(now, is_trial=False, is_called=True)

    def lost(self, voter: bytes, now: float) -> None:
        """Nobody is there any more where another voter was."""
        if voter in self.followers:
            self.followers[voter].is_disconnected = True
        if voter == self.leader and self.role == "follower":
            self.leader = b""
            self._asks_at = min(self._asks_at, now + SILENT_S / 4 * self._chance())

    def _append(
        self, sender: bytes, before: int, before_term: int, committed: int, *rest: Any
    ) -> None:
        round_, rows = rest
        log = self._entries
        new = [
            LogEntry(at, body, entry_term, kind)
            for at, (entry_term, kind, body) in enumerate(rows, before + 1)
        ]
        if before < self.committed and self.is_founded:
            # All that is committed is the same everywhere.
            new = new[self.committed - before :]
        elif log.term_at(before) != before_term or not self.is_founded:
            self._answer(sender, APPENDED, False, self._hint(before), round_)
            return
        for place, entry in enumerate(new):
            term = log.term_at(entry.index)
            if term == entry.term:
                continue
            if term is not None:
                self._cut(entry.index)
            log.append(new[place:])
            self._add_groups(new[place:])
            break
        has = max(before + len(rows), self.committed)
        self.committed = max(self.committed, min(committed, has))
        self._answer(sender, APPENDED, True, has, round_)

    def _hint(self, before: int) -> int:
        """Return the last index up to which the logs may agree."""
        if not self.is_founded:
            return NO_LOG
        index = min(before, self._entries.last)
        wrong = self._entries.term_at(index) if index == before else None
        while wrong is not None and index > self.committed:
            if self._entries.term_at(index) != wrong:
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
        """A follower has got the tables: it is asked again what it has."""
        follower = self.followers[voter]
        follower.needs_copy = follower.is_known = False
        follower.sent, follower.resend_at = self._entries.last, 0.0

    def replaced(self, group: Group) -> None:
        """The tables of the leader have taken the place of these, and of all entries."""
        self.committed = self._saved = self._entries.last
        self.is_founded = True
        self._groups = [_Configuration(self.committed, group)]

    # -- leading ---------------------------------------------------------------------------------

    def _lead(self, now: float) -> None:
        self.role, self.leader = "leader", self.me
        self._pause_s = HURRY_S
        self.followers.clear()
        self._follow_group(now)
        self._begins_at = self._entries.last
        if self.is_alone:
            # No vote but this one can have committed anything else.
            self.committed = self._entries.last
        else:
            self._begins_at += 1
            self._entries.append([LogEntry(self._begins_at, NO_CHANGES, self.term)])
        self._beat(now)

    @property
    def may_serve(self) -> bool:
        """Whether it leads, and knows all that was committed before."""
        return self.role == "leader" and self.committed >= self._begins_at

    def propose(self, body: bytes, kind: int, now: float) -> int:
        """Add an entry; returns its index. Only while may_serve."""
        assert self.may_serve, "who does not lead adds no entries"
        entry = LogEntry(self._entries.last + 1, body, self.term, kind)
        self._entries.append([entry])
        if kind != ENTRY:
            assert self._groups[-1].log_index <= self.committed, "two changes of the group at once"
            self._add_groups([entry])
            self._follow_group(now)
        return entry.index

    def ask_round(self, now: float) -> int:
        """Ask all whether this is still their leader, by what they are sent next."""
        self.round += 1
        self._beat(now)
        return self.round

    def has_answered(self, round_: int) -> bool:
        """Whether a majority has answered in this round, or a later one."""
        answered = [
            self.round if voter == self.me else self.followers[voter].round
            for voter in self.group.voters
        ]
        return majority_value(answered) >= round_

    def _tick_leader(self, now: float) -> None:
        if now < self._beats_at:
            return
        heard = [
            now if voter == self.me else self.followers[voter].heard_at
            for voter in self.group.voters
        ]
        is_out = self.me not in self.group.voters and self._groups[-1].log_index <= self.committed
        if is_out or majority_value(heard) < now - 2 * SILENT_S:
            self._follow(b"", now)
            return
        if self._heir is not None and now >= self._heir.deadline:
            self._heir = None
        self._beat(now)

    def _beat(self, now: float) -> None:
        self._beats_at = now + BEAT_S
        for voter, follower in self.followers.items():
            is_late = follower.has < self._entries.last and now >= follower.resend_at
            if is_late and not follower.needs_copy:
                follower.sent = max(follower.has, 0) if follower.is_known else follower.sent
            if not self._send_entries(voter, follower, now):
                committed = min(self.committed, follower.has)
                self._say(voter, BEAT, committed, self.round)

    def _send_entries(self, voter: bytes, follower: Follower, now: float) -> bool:
        """Send what a follower was not sent yet; returns whether there was anything."""
        is_asked = follower.is_known or now < follower.resend_at
        if follower.needs_copy or (is_asked and follower.sent >= self._entries.last):
            return False
        while True:
            before_term = self._entries.term_at(follower.sent)
            if before_term is None:
                follower.needs_copy = True
                return False
            entries = self._entries.since(follower.sent, APPEND_BYTES_MAX)
            rows = [(entry.term, entry.kind, entry.body) for entry in entries]
            fields = (follower.sent, before_term, self.committed, self.round, rows)
            self._say(voter, APPEND, *fields)
            nbytes = sum(len(entry.body) for entry in entries)
            follower.was_sent(follower.sent + len(entries), nbytes, now)
            if follower.sent >= self._entries.last:
                return True

    def _take_answer(self, sender: bytes, kind: int, fields: list[Any], now: float) -> None:
        follower = self.followers[sender]
        follower.heard_at, follower.is_disconnected = now, False
        if kind == HEARD:
            (round_,) = fields
            follower.round = max(follower.round, round_)
        elif kind == APPENDED:
            is_done, has, round_ = fields
            follower.round = max(follower.round, round_)
            if is_done:
                follower.answered(has, round_, now)
            elif has == NO_LOG or not follower.is_known:  # Started again it may need a copy anew.
                follower.sent, follower.resend_at = has, 0.0
            self._send_entries(sender, follower, now)
        self._advance()

    def _advance(self) -> None:
        """Commit what a majority has."""
        has = [
            self._saved if voter == self.me else self.followers[voter].has
            for voter in self.group.voters
        ]
        index = int(majority_value(has))
        if index > self.committed and self._entries.term_at(index) == self.term:
            self.committed = index
        transfer = self._heir
        if transfer is not None and self.followers[transfer.transferee].has == self._entries.last:
            self._say(transfer.transferee, LEAD)

    def resign(self, now: float) -> None:
        """Let another one lead: this one can't write."""
        if self.role == "leader":
            self._follow(b"", now)

    # -- handing over ----------------------------------------------------------------------------

    def hand_over(self, voter: bytes, now: float) -> None:
        """Have another voter lead as soon as it has all entries; nothing is proposed meanwhile."""
        self._heir = _LeadershipTransfer(voter, now + 2 * SILENT_S)
        self._advance()

    @property
    def is_handing_over(self) -> bool:
        """Whether nothing is to be proposed now."""
        return self._heir is not None

    def check(self) -> None:
        """Raise AssertionError where an invariant does not hold."""
        self._entries.check()
        assert self._entries.before <= self.committed <= self._entries.last
        assert self._saved <= self._entries.last
        assert (self.role == "leader") == (self.leader == self.me)
