"""Adds this node's GCS process to the Raft configuration.

The node checks whether the leader knows the process at this address. If not, it requests VOTER_ADD,
provided that it was started as a voter or was one before. The process joins as a learner, and the
leader decides when to promote it.
"""

from collections.abc import Callable
from typing import Any

from zray.errors import GcsError, GcsUnavailableError

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command, VoterStatus
from ..raft.configuration import target_voter_count
from .session import Done

_POLL_S = 1.0


class MemberRegistration:
    """The registration of one GCS process with the leader.

    Args:
        request: GcsSession.request().
        voter: returns the process's voter id, which changes if its disk is wiped.
        address: the address at which other nodes reach this one.
        should_join: whether to add the process even if the leader does not know it.
    """

    def __init__(
        self,
        request: Callable[[Command, Done], None],
        *,
        voter: Callable[[], bytes],
        address: str,
        should_join: bool,
    ) -> None:
        self.error = ""
        """The reason why the process was not added, for the operator."""
        self._awaits_vote = should_join
        self._request = request
        self._voter = voter
        self._address = address
        self._should_join = should_join
        self._registered_id = b""
        self._is_in_flight = False
        self._poll_at = 0.0

    def tick(self, now: float) -> None:
        """Make sure that the leader knows the process. Call this a few times a second."""
        voter = self._voter()
        if not voter or voter == self._registered_id or self._is_in_flight or now < self._poll_at:
            return
        self._poll_at = now + _POLL_S

        def on_members(rows: Any, error: GcsError | None) -> None:
            self._is_in_flight = False
            if error is not None:
                return  # The GCS is unavailable for now.
            addresses = {each.voter_id: each.address for each in map(VoterStatus._make, rows)}
            if addresses.get(voter) == self._address:
                self._on_registered(voter)
            elif voter in addresses or self._address in addresses.values() or self._should_join:
                # Another id at this address is this process from before it lost its disk.
                self._try_request(gcs_commands.VoterAdd(voter, self._address), on_added)

        def on_added(_result: Any, error: GcsError | None) -> None:
            self._is_in_flight = False
            if error is None:
                self._on_registered(voter)
            else:
                self.error = str(error)

        self._try_request(gcs_commands.Voters(), on_members)

    @property
    def is_pending(self) -> bool:
        """Whether the process runs as a new member and still awaits a promotion that is due."""
        return self._awaits_vote and bool(self._voter())

    def confirm(self) -> None:
        """Check whether the leader has made all due promotions. Call this a few times a second."""
        if not self.is_pending or not self._registered_id or self._is_in_flight:
            return

        def on_members(rows: Any, error: GcsError | None) -> None:
            self._is_in_flight = False
            if error is None:
                self._awaits_vote = _is_promotion_due(rows)

        self._try_request(gcs_commands.Voters(), on_members)

    def set_should_join(self, *, should_join: bool) -> None:
        """Set whether the operator wants this process to be a member."""
        self._should_join = should_join
        if should_join:
            self._registered_id = b""

    def _try_request(self, command: Command, done: Done) -> None:
        self._is_in_flight = True
        try:
            self._request(command, done)
        except GcsUnavailableError:
            self._is_in_flight = False  # The session's queue is full. A later tick retries.

    def _on_registered(self, voter: bytes) -> None:
        self._registered_id, self.error = voter, ""
        self._should_join = True  # The process must rejoin if its disk is wiped.


def _is_promotion_due(rows: list[list[Any]]) -> bool:
    """Return whether the leader is about to promote a learner, given the reply to VOTERS."""
    members = [VoterStatus(*row) for row in rows]
    votes = sum(each.role == "voter" for each in members)
    waiting = sum(each.role != "voter" and each.silent_s < _POLL_S for each in members)
    return votes < target_voter_count(votes + waiting)
