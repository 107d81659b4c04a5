"""A node that has the cluster's tables lets go of the lead, and of its vote, before it ends.

What    Departure has another voter lead: so no write waits until others find out that the leader is
        gone. A node that leaves for good gives its vote to one that follows without, where there is
        one; without that it keeps it, since two voters are worse than three of which one is away.
Never   keeps the node longer than _PATIENCE_S; takes the vote of one that is only started again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.errors import GcsError, GcsUnavailableError

from ..gcs.commands import Command, VoterStatus
from .leader_tracker import Whereabouts
from .session import Done

_PATIENCE_S = 1.0
_RETRY_S = 0.1
_SILENT_S = 1.0
"""Who has said nothing for so long is not to lead, and gets no vote."""


class Departure:
    """That of one node.

    Args:
        ask: GcsSession.ask().
        voter: returns what the GCS process beside the node is called; b"": there is none.
        whereabouts: of the GCS.
        is_linked: whether there is a link to the node at an address.
    """

    def __init__(
        self,
        ask: Callable[[Command, Done], None],
        *,
        voter: Callable[[], bytes],
        whereabouts: Whereabouts,
        is_linked: Callable[[str], bool],
    ) -> None:
        self._ask = ask
        self._voter = voter
        self._whereabouts = whereabouts
        self._is_linked = is_linked
        self._until: float | None = None
        self._is_over = False
        self._hands_over = False
        self._gives_vote = False
        self._refusal: GcsError | None = None
        self._removes_at = 0.0

    def goes_on(self, now: float, *, for_good: bool) -> bool:
        """Return whether the node is to stay for this, and begin with it; called in each wake.

        Args:
            now: monotonic time in seconds.
            for_good: the node is to leave, and not only to be started again.
        """
        if self._until is None:
            self._until = now + _PATIENCE_S
            others = (each for each in self._whereabouts.voters if each != self._whereabouts.own)
            is_needed = for_good or self._whereabouts.is_here
            self._is_over = not (is_needed and self._voter() and any(map(self._is_linked, others)))
            if not self._is_over:
                self._try(Command("VOTERS"), lambda rows: self._listed(rows, for_good=for_good))
        if self._hands_over and self._whereabouts.leader not in ("", self._whereabouts.own):
            self._hands_over = False
            self._give_vote()
        if self._refusal is not None and now >= self._until:
            self._failed(self._refusal)
        elif self._refusal is not None and now >= self._removes_at:
            self._refusal, self._removes_at = None, now + _RETRY_S
            self._give_vote()
        return not self._is_over and now < self._until

    def _listed(self, rows: list[Any], *, for_good: bool) -> None:
        voter = self._voter()
        members = map(VoterStatus._make, rows)
        heard = [row for row in members if row.voter_id != voter and row.silent_s < _SILENT_S]
        heirs = [row for row in heard if row.role == "voter"]
        self._gives_vote = for_good and len(heirs) < len(heard)
        if self._whereabouts.is_here and heirs:
            self._hands_over = True
            heir = max(heirs, key=lambda row: row.match_index)
            self._try(Command("VOTER_LEAD", (heir.voter_id,)), lambda _result: None)
        else:
            self._give_vote()

    def _give_vote(self) -> None:
        if self._gives_vote:
            self._try(Command("VOTER_REMOVE", (self._voter(),)), lambda _result: self._end())
        else:
            self._end()

    def _end(self) -> None:
        self._is_over = True

    def _failed(self, error: GcsError) -> None:
        print(f"the cluster's tables are not handed over: {error}", flush=True)
        self._refusal = None
        self._end()

    def _try(self, command: Command, then: Callable[[Any], None]) -> None:
        def done(result: Any, error: GcsError | None) -> None:
            if error is None:
                then(result)
            elif command.name == "VOTER_REMOVE" and type(error) is GcsError:
                self._refusal = error  # A new leader may not have heard from all voters yet.
            else:
                self._failed(error)

        try:
            self._ask(command, done)
        except GcsUnavailableError as error:
            done(None, error)
