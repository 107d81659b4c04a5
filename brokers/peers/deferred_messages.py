"""What a successor says before this node knows of its office.

What    The GCS tells each node by itself who has the books of a dead one. So a successor may speak
        in that one's name before we have heard of it. Then this message, and all behind it, waits
        until we have read the table of nodes as it is now; after that it is judged like any other.
Never   believes what a node says of its own office.
Spec    docs/explanation/threat-model.md, "What members say".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from zray._records import define
from zray.protocol.ids import NodeId

_BYTES_MAX = 64 << 20
"""From one node: beyond that it is out of step with us, and both begin anew."""


class _Sender(Protocol):
    """One stream of another node."""

    @property
    def peer(self) -> NodeId: ...


Message = tuple[_Sender, bytes, Sequence[Any]]
"""From whom, the header, and its payloads."""


@define
class _Early:
    """What waits of one node."""

    messages: list[Message]
    nbytes: int = 0


class EarlyWords:
    """Those that one node has heard.

    Args:
        catch_up: has the table of nodes read, and calls back when it is here. False: there is no
            GCS to be asked.
    """

    def __init__(self, catch_up: Callable[[Callable[[], None]], bool]) -> None:
        self._catch_up = catch_up
        self.waiting: dict[NodeId, _Early] = {}
        self._heard: NodeId = b""
        """Of whom the message is that is judged again just now, by a table read since it came."""
        self.ready: list[tuple[NodeId, _Early]] = []
        """Whose words are to be judged again."""

    def follows(self, message: Message) -> bool:
        """Keep a message behind others that wait; False: none of its sender's does."""
        sender, header, payloads = message
        early = self.waiting.get(sender.peer)
        if early is None:
            return False
        early.messages.append(message)
        early.nbytes += len(header) + sum(map(len, payloads))
        return True

    def begins(self, message: Message) -> bool:
        """Keep a message that may be early; False: it is certainly not its sender's to say."""
        node, early = message[0].peer, _Early([message])
        if node == self._heard or not self._catch_up(lambda: self.ready.append((node, early))):
            return False
        self.waiting[node] = early
        return True

    def hear(self, handle: Callable[..., None]) -> None:
        """Have judged again what is ready."""
        ready, self.ready = self.ready, []
        for node, early in ready:
            if self.waiting.get(node) is not early:
                continue  # It was lost since.
            del self.waiting[node]
            first, *others = early.messages
            self._heard = node
            handle(*first)
            self._heard = b""
            for message in others:  # The table may have changed before these came.
                handle(*message)

    def overflows(self, node: NodeId) -> bool:
        """Return whether a node has said more than can wait."""
        early = self.waiting.get(node)
        return early is not None and early.nbytes > _BYTES_MAX

    def node_lost(self, node: NodeId) -> None:
        """What it had said is void: it is no member any more."""
        self.waiting.pop(node, None)
