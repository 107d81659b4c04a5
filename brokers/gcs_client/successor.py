"""Which node the GCS names as successor when this one is dead.

What    The successor is the node that keeps this one's lineage. Another one is named when that
        changes. Until the GCS has answered nobody knows which of the two would be named, so
        there is none to count on.
Never   decides who keeps lineage (brokers/lineage/replication.py); takes over what a dead node had.
"""

from __future__ import annotations

from collections.abc import Callable

from zray.errors import GcsError, GcsUnavailableError
from zray.protocol.ids import NodeId

from ..gcs.commands import Command
from .session import Done


class Succession:
    """The successor of one node.

    Args:
        node: this one.
        ask: GcsSession.ask().
        keeper: returns the node that keeps the lineage, b"" for none.
        changed: called with each successor, and with b"" when it is one no more.
    """

    def __init__(
        self,
        node: NodeId,
        ask: Callable[[Command, Done], None],
        *,
        keeper: Callable[[], NodeId],
        changed: Callable[[NodeId], None],
    ) -> None:
        self.successor: NodeId = b""
        """As the GCS has it; b"" also while that is not known."""
        self._node = node
        self._ask = ask
        self._keeper = keeper
        self._changed = changed
        self._incarnation = 0
        self._is_known = False
        self._is_asked = False

    def joined(self, incarnation: int) -> None:
        """The GCS has taken this node in, perhaps again: it knows of no successor."""
        self._incarnation = incarnation
        self._set(b"", is_known=True)
        self._is_asked = False
        self.look()

    def _set(self, successor: NodeId, *, is_known: bool) -> None:
        self._is_known = is_known
        if successor != self.successor:
            self.successor = successor
            self._changed(successor)

    def look(self) -> None:
        """Name another one if need be; a few times a second, and when a node comes or goes."""
        keeper = self._keeper()
        if not self._incarnation or self._is_asked:
            return
        if self._is_known and keeper == self.successor:
            return
        self._set(b"", is_known=False)
        self._is_asked = True
        incarnation = self._incarnation

        def answered(is_named: object, error: GcsError | None) -> None:
            if incarnation != self._incarnation:
                return  # What this node was named in a life before says nothing.
            self._is_asked = False
            if error is None and is_named:
                self._set(keeper, is_known=True)
                self.look()

        try:
            self._ask(Command("SUCCESSOR", (self._node, incarnation, keeper)), answered)
        except GcsUnavailableError:
            self._is_asked = False  # Too much waits for the GCS: with the next look.
