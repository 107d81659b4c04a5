"""Hands over the GCS leadership, and if possible the vote, before a voter's node stops.

With a leadership transfer, no write has to wait for an election timeout. A node that leaves
permanently also removes its voter, but only if a learner can replace it: two voters are no more
available than three with one down. A node that merely restarts keeps its vote. The handover delays
the node by at most _TIMEOUT_S.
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
"""A member that has been silent for this long is not chosen as the leader or the replacement."""


class Departure:
    """The handover of one node.

    Args:
        request: GcsSession.request().
        voter: returns the voter id of this node's GCS process, or b"" if there is none.
        is_linked: returns whether there is a link to the node at an address.
    """

    def __init__(
        self,
        request: Callable[[Command, Done], None],
        *,
        voter: Callable[[], bytes],
        whereabouts: Whereabouts,
        is_linked: Callable[[str], bool],
    ) -> None:
        self._ask = request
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
        """Start or continue the handover, and return whether the node must keep running for it.

        Call this in every event loop iteration of the shutdown.

        Args:
            now: monotonic time in seconds.
            is_permanent: whether the node leaves the cluster, as opposed to restarting.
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
        responsive = [row for row in members if row.voter_id != voter and row.silent_s < _SILENT_S]
        candidates = [row for row in responsive if row.role == "voter"]
        self._gives_vote = for_good and len(candidates) < len(responsive)
        if self._whereabouts.is_here and candidates:
            self._hands_over = True
            transferee = max(candidates, key=lambda row: row.match_index)
            self._try(Command("VOTER_LEAD", (transferee.voter_id,)), lambda _result: None)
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

    def _try(self, command: Command, on_success: Callable[[Any], None]) -> None:
        def done(result: Any, error: GcsError | None) -> None:
            if error is None:
                on_success(result)
            elif command.name == "VOTER_REMOVE" and type(error) is GcsError:
                # A new leader may not have had a response from every voter yet.
                self._refusal = error
            else:
                self._failed(error)

        try:
            self._ask(command, done)
        except GcsUnavailableError as error:
            done(None, error)
