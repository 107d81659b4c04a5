"""Hands over the GCS leadership, and if possible the vote, before a voter's node stops.

With a leadership transfer, no write has to wait for an election timeout. A node that leaves
permanently also removes its voter, but only if a learner can replace it: two voters are no more
available than three with one down. A node that merely restarts keeps its vote. The handover delays
the node by at most _TIMEOUT_S.
"""

import logging
from collections.abc import Callable
from typing import Any

from zray.errors import GcsError, GcsUnavailableError

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command, VoterStatus
from .leader_tracker import LeaderTracker
from .session import Done

_log = logging.getLogger(__name__)

_TIMEOUT_S = 1.0
_RETRY_S = 0.1
_SILENT_S = 1.0
"""A member that has been silent for this long is not chosen as the leader or the replacement."""


class VoterHandover:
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
        leader_tracker: LeaderTracker,
        is_linked: Callable[[str], bool],
    ) -> None:
        self._request = request
        self._voter = voter
        self._leader_tracker = leader_tracker
        self._is_linked = is_linked
        self._deadline: float | None = None
        self._is_done = False
        self._is_transferring = False
        self._should_remove_voter = False
        self._removal_error: GcsError | None = None
        self._retry_at = 0.0

    def advance(self, now: float, *, is_permanent: bool) -> bool:
        """Start or continue the handover, and return whether the node must keep running for it.

        Call this in every event loop iteration of the shutdown.

        Args:
            now: monotonic time in seconds.
            is_permanent: whether the node leaves the cluster, as opposed to restarting.
        """
        if self._deadline is None:
            self._deadline = now + _TIMEOUT_S
            others = (
                each for each in self._leader_tracker.voters if each != self._leader_tracker.own
            )
            is_needed = is_permanent or self._leader_tracker.is_leader_local
            self._is_done = not (is_needed and self._voter() and any(map(self._is_linked, others)))
            if not self._is_done:
                self._try_request(
                    gcs_commands.Voters(),
                    lambda rows: self._on_members(rows, is_permanent=is_permanent),
                )
        if self._is_transferring and self._leader_tracker.leader not in (
            "",
            self._leader_tracker.own,
        ):
            self._is_transferring = False
            self._remove_voter()
        if self._removal_error is not None and now >= self._deadline:
            self._fail(self._removal_error)
        elif self._removal_error is not None and now >= self._retry_at:
            self._removal_error, self._retry_at = None, now + _RETRY_S
            self._remove_voter()
        return not self._is_done and now < self._deadline

    def _on_members(self, rows: list[Any], *, is_permanent: bool) -> None:
        voter = self._voter()
        members = map(VoterStatus._make, rows)
        responsive = [row for row in members if row.voter_id != voter and row.silent_s < _SILENT_S]
        candidates = [row for row in responsive if row.role == "voter"]
        self._should_remove_voter = is_permanent and len(candidates) < len(responsive)
        if self._leader_tracker.is_leader_local and candidates:
            self._is_transferring = True
            transferee = max(candidates, key=lambda row: row.match_index)
            self._try_request(gcs_commands.VoterLead(transferee.voter_id), lambda _result: None)
        else:
            self._remove_voter()

    def _remove_voter(self) -> None:
        if self._should_remove_voter:
            self._try_request(
                gcs_commands.VoterRemove(self._voter()), lambda _result: self._finish()
            )
        else:
            self._finish()

    def _finish(self) -> None:
        self._is_done = True

    def _fail(self, error: GcsError) -> None:
        _log.warning(f"the cluster's tables are not handed over: {error}")
        self._removal_error = None
        self._finish()

    def _try_request(self, command: Command, on_success: Callable[[Any], None]) -> None:
        def done(result: Any, error: GcsError | None) -> None:
            if error is None:
                on_success(result)
            elif isinstance(command, gcs_commands.VoterRemove) and type(error) is GcsError:
                # A new leader may not have had a response from every voter yet.
                self._removal_error = error
            else:
                self._fail(error)

        try:
            self._request(command, done)
        except GcsUnavailableError as error:
            done(None, error)
