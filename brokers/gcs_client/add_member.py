"""How the GCS process beside a node comes to be one of those that share the tables.

What    Enrolment asks the leader whether it knows this process, at this address, and has it taken
        in where not: beside a node that was started as a voter, or that had been one before.
Never   decides who has a vote: the leader gives none to a second one before there is a third.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.errors import GcsError, GcsUnavailableError

from ..gcs.commands import Command, VoterStatus
from ..raft.configuration import votes_wanted
from .session import Done

_LOOK_S = 1.0


class Enrolment:
    """That of one process.

    Args:
        ask: GcsSession.ask().
        voter: returns what the process is called; another one when its disk was emptied.
        address: where others reach this node.
        is_wanted: whether to have it taken in where nobody knows it.
    """

    def __init__(
        self,
        ask: Callable[[Command, Done], None],
        *,
        voter: Callable[[], bytes],
        address: str,
        is_wanted: bool,
    ) -> None:
        self.refusal = ""
        """Why it was not taken in, for people."""
        self._awaits_vote = is_wanted
        self._ask = ask
        self._voter = voter
        self._address = address
        self._is_wanted = is_wanted
        self._known = b""
        self._is_asked = False
        self._look_at = 0.0

    def look(self, now: float) -> None:
        """See to it that the leader knows the process; a few times a second."""
        voter = self._voter()
        if not voter or voter == self._known or self._is_asked or now < self._look_at:
            return
        self._look_at = now + _LOOK_S

        def listed(rows: Any, error: GcsError | None) -> None:
            self._is_asked = False
            if error is not None:
                return  # The GCS is not there for now.
            addresses = {each.voter_id: each.address for each in map(VoterStatus._make, rows)}
            if addresses.get(voter) == self._address:
                self._took(voter)
            elif voter in addresses or self._address in addresses.values() or self._is_wanted:
                # Another one at this address has lost its disk, and is this one now.
                self._try(Command("VOTER_ADD", (voter, self._address)), added)

        def added(_result: Any, error: GcsError | None) -> None:
            self._is_asked = False
            if error is None:
                self._took(voter)
            else:
                self.refusal = str(error)

        self._try(Command("VOTERS", ()), listed)

    @property
    def is_pending(self) -> bool:
        """Whether the process runs as a new voter and has yet to get a vote that is due to it."""
        return self._awaits_vote and bool(self._voter())

    def confirm(self) -> None:
        """Ask whether the leader has given out all votes; called a few times a second."""
        if not self.is_pending or not self._known or self._is_asked:
            return

        def listed(rows: Any, error: GcsError | None) -> None:
            self._is_asked = False
            if error is None:
                self._awaits_vote = _lacks_votes(rows)

        self._try(Command("VOTERS", ()), listed)

    def want(self, *, is_wanted: bool) -> None:
        """People want it to be one of them, or no more."""
        self._is_wanted = is_wanted
        if is_wanted:
            self._known = b""

    def _try(self, command: Command, done: Done) -> None:
        self._is_asked = True
        try:
            self._ask(command, done)
        except GcsUnavailableError:
            self._is_asked = False  # Too much waits for the GCS: with a later look.

    def _took(self, voter: bytes) -> None:
        self._known, self.refusal = voter, ""
        self._is_wanted = True  # Should its disk be emptied, it is to come back.


def _lacks_votes(rows: list[list[Any]]) -> bool:
    """Return whether the leader is about to promote a learner, given the answer to VOTERS."""
    members = [VoterStatus(*row) for row in rows]
    votes = sum(each.role == "voter" for each in members)
    waiting = sum(each.role != "voter" and each.silent_s < _LOOK_S for each in members)
    return votes < votes_wanted(votes + waiting)
