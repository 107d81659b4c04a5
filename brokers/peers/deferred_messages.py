"""Buffers the messages of a successor until the GCS confirms the failover.

Nodes learn of a failover independently, so a successor may act for a dead node before this node
knows of it. Such a message, and every later one from the same sender, waits until this node has
caught up with the GCS node table. It is then validated like any other message. A node's own claim
to be a successor is never trusted; see docs/internals/threat-model.md.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.ids import NodeId

_BYTES_MAX = knobs.raises(64 << 20)
"""The messages of a dead node's successor that a node buffers until the GCS confirms the failover.
Beyond this size the link is reset, and calls on it fail as after any loss of a link."""


class _Sender(Protocol):
    """One incoming stream of another node."""

    @property
    def peer(self) -> NodeId: ...


Message = tuple[_Sender, bytes, Sequence[Any]]
"""The sender, the header and the payloads."""


class _Buffer(Struct):
    """The buffered messages of one node."""

    messages: list[Message]
    nbytes: int = 0


class DeferredMessages:
    """The buffered messages of all peers.

    Args:
        catch_up: brings the node table up to date and then calls back.
    """

    def __init__(self, catch_up: Callable[[Callable[[], None]], None]) -> None:
        self._catch_up = catch_up
        self.waiting: dict[NodeId, _Buffer] = {}
        self._replaying: NodeId = b""
        """The node whose first buffered message is being revalidated. That message may not be
        deferred again."""
        self.ready: list[tuple[NodeId, _Buffer]] = []
        """The buffers for which the node table is now up to date."""

    def append_if_deferring(self, message: Message) -> bool:
        """Buffer a message if earlier ones of its sender are buffered. Return whether it was."""
        sender, header, payloads = message
        buffer = self.waiting.get(sender.peer)
        if buffer is None:
            return False
        buffer.messages.append(message)
        buffer.nbytes += len(header) + sum(map(len, payloads))
        return True

    def defer(self, message: Message) -> bool:
        """Start buffering with a message that may be early. Return False if it is surely
        invalid."""
        node, buffer = message[0].peer, _Buffer([message])
        if node == self._replaying:
            return False
        self._catch_up(lambda: self.ready.append((node, buffer)))
        self.waiting[node] = buffer
        return True

    def replay(self, handle: Callable[..., None]) -> None:
        """Handle the messages that are ready."""
        ready, self.ready = self.ready, []
        for node, buffer in ready:
            if self.waiting.get(node) is not buffer:
                continue  # The node has been lost meanwhile.
            del self.waiting[node]
            first, *others = buffer.messages
            self._replaying = node
            handle(*first)
            self._replaying = b""
            # These may be deferred again, because they may be newer than the table.
            for message in others:
                handle(*message)

    def overflows(self, node: NodeId) -> bool:
        """Return whether a node's buffer exceeds the limit."""
        buffer = self.waiting.get(node)
        if buffer is None or buffer.nbytes <= _BYTES_MAX:
            return False
        knobs.reached("_BYTES_MAX")
        return True

    def node_lost(self, node: NodeId) -> None:
        """Discard the buffered messages of a lost node."""
        self.waiting.pop(node, None)
