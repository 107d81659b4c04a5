"""Registers this node's successor, the node that takes over on failover, with the GCS.

The successor is the node that replicates this node's lineage (brokers/lineage/replication.py).
While a change is in flight, the GCS might name either the old or the new node, so this node relies
on neither.
"""

from collections.abc import Callable

from zray.errors import GcsError, GcsUnavailableError
from zray.protocol.ids import NodeId

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command
from .session import Done


class SuccessorRegistration:
    """The registration of one node's successor.

    Args:
        node: this node's id.
        request: GcsSession.request().
        lineage_replica: returns the node that replicates the lineage, or b"".
        on_changed: called with each new successor, and with b"" when it ceases to be one.
    """

    def __init__(
        self,
        node: NodeId,
        request: Callable[[Command, Done], None],
        *,
        lineage_replica: Callable[[], NodeId],
        on_changed: Callable[[NodeId], None],
    ) -> None:
        self.successor: NodeId = b""
        """The successor that the GCS has confirmed, or b"" if there is none or it is uncertain."""
        self._node = node
        self._request = request
        self._lineage_replica = lineage_replica
        self._on_changed = on_changed
        self._incarnation = 0
        self.is_known = False
        """Whether the GCS names exactly `successor`, even if that is empty."""
        self._is_in_flight = False

    def on_joined(self, incarnation: int) -> None:
        """Start over after this node has joined: a new incarnation has no successor."""
        self._incarnation = incarnation
        self._set(b"", is_known=True)
        self._is_in_flight = False
        self.tick()

    def _set(self, successor: NodeId, *, is_known: bool) -> None:
        self.is_known = is_known
        if successor != self.successor:
            self.successor = successor
            self._on_changed(successor)

    def tick(self) -> None:
        """Register a changed successor. Call this periodically and on membership changes."""
        replica = self._lineage_replica()
        if not self._incarnation or self._is_in_flight:
            return
        if self.is_known and replica == self.successor:
            return
        self._set(b"", is_known=False)
        self._is_in_flight = True
        incarnation = self._incarnation

        def on_reply(is_registered: object, error: GcsError | None) -> None:
            if incarnation != self._incarnation:
                return  # The reply concerns an earlier incarnation.
            self._is_in_flight = False
            if error is None and is_registered:
                self._set(replica, is_known=True)
                self.tick()

        try:
            self._request(gcs_commands.Successor(self._node, incarnation, replica), on_reply)
        except GcsUnavailableError:
            self._is_in_flight = False  # The session's queue is full. The next tick retries.
