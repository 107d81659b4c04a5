"""Delays a node's outgoing messages until its new remote references are acknowledged.

This closes the classic three-party race of distributed reference counting. Node C gets a reference
to an object of node A from node B. C replies to B, and B then drops its own reference. Links are
ordered only for each pair of nodes, so B's REMOVE_REF could reach A before C's ADD_REF, and A would
free the object while C uses it.

C therefore delays its messages to B until A has acknowledged every ADD_REF that C sent before them.
Messages to A itself need not wait, because they follow the ADD_REF on the same link, so nothing
waits between two nodes. The barrier never delays an ADD_REF, and never reorders the messages that
it admits for one node.

The cost is a round trip, and only if a third node's object is passed on. The alternative, an owner
node that tracks every transfer of a reference, would cost a message for each transfer.
"""

from collections import deque
from typing import Any

from zray.protocol.ids import NodeId


class BorrowBarrier:
    """The unacknowledged ADD_REF messages of one node, and the messages that wait for them."""

    def __init__(self) -> None:
        self._sent = 0
        """The number of ADD_REF messages sent, which is also the sequence number of the latest."""
        self._unacked: dict[NodeId, deque[int]] = {}
        """The unacknowledged sequence numbers by owner node, oldest first. No queue is empty."""
        self._waiting: dict[NodeId, deque[tuple[int, Any, int]]] = {}
        """(latest earlier sequence number, message, size) by receiver. No queue is empty."""
        self.waiting_bytes: dict[NodeId, int] = {}
        """The size of each of those queues."""

    @property
    def is_open(self) -> bool:
        """Return whether every message may be sent at once."""
        return not self._unacked and not self._waiting

    def ref_added(self, owner_node: NodeId) -> None:
        """Record an ADD_REF that is sent to this node now, or as soon as it is connected."""
        self._sent += 1
        self._unacked.setdefault(owner_node, deque()).append(self._sent)

    def acknowledged(self, owner_node: NodeId, count: int) -> None:
        """Record that an owner node has acknowledged ``count`` more ADD_REF messages."""
        unacked = self._unacked.get(owner_node)
        while unacked and count > 0:
            unacked.popleft()
            count -= 1
        if not unacked:
            self._unacked.pop(owner_node, None)

    def admit(self, receiver: NodeId, message: Any, nbytes: int = 0) -> bool:
        """Return whether a message may be sent now. If not, queue it for ready()."""
        waiting = self._waiting.get(receiver)
        if waiting is None:
            if self._oldest(receiver) > self._sent:
                return True
            waiting = self._waiting[receiver] = deque()
        waiting.append((self._sent, message, nbytes))
        self.waiting_bytes[receiver] = self.waiting_bytes.get(receiver, 0) + nbytes
        return False

    def ready(self) -> list[tuple[NodeId, Any]]:
        """Remove and return the messages that no longer have to wait, in order by receiver."""
        ready: list[tuple[NodeId, Any]] = []
        for receiver, waiting in list(self._waiting.items()):
            oldest = self._oldest(receiver)
            while waiting and waiting[0][0] < oldest:
                _number, message, nbytes = waiting.popleft()
                ready.append((receiver, message))
                self.waiting_bytes[receiver] -= nbytes
            if not waiting:
                del self._waiting[receiver], self.waiting_bytes[receiver]
        return ready

    def _oldest(self, receiver: NodeId) -> int:
        """Return the oldest sequence number that blocks messages to this receiver."""
        return min(
            (numbers[0] for owner_node, numbers in self._unacked.items() if owner_node != receiver),
            default=self._sent + 1,
        )

    def node_lost(self, node: NodeId) -> None:
        """Stop waiting for a lost node, and drop the messages for it."""
        self._unacked.pop(node, None)
        self._waiting.pop(node, None)
        self.waiting_bytes.pop(node, None)

    def statistics(self) -> dict[str, int]:
        return {
            "unanswered_holds": sum(map(len, self._unacked.values())),
            "waiting_messages": sum(map(len, self._waiting.values())),
        }

    def check(self) -> None:
        """Assert that every queued message is still blocked."""
        assert all(self._unacked.values())
        for receiver, waiting in self._waiting.items():
            assert waiting
            assert waiting[0][0] >= self._oldest(receiver), "a message waits for nothing"
