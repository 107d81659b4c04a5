"""The queues of RPCs and messages that a session wants to send.

The I/O layer sends all RPCs before any message, and the node handles them in that order. So the
node already knows every object and function that a message refers to.
"""

from collections.abc import Callable, Sequence
from functools import partial

from zray.interrupts.atomic import atomically
from zray.protocol.codec import encode, encode_unbounded
from zray.protocol.messages import OnTransport, Rpc

RPC_STREAM = b""
"""Stands for the peer of an RPC that is queued among the messages, because it must follow them."""
QueuedMessage = tuple[bytes, bytes, tuple[bytes, ...]]


class Outbox:
    """Packed RPCs to the node, (peer, header, payloads) messages, and connection changes."""

    __slots__ = ("calls", "connections", "messages")

    def __init__(self) -> None:
        self.calls: list[bytes] = []
        self.messages: list[QueuedMessage] = []
        self.connections: list[tuple[bytes, str | None]] = []

    def call(self, rpc: Rpc, *, then: Sequence[Callable[[], object]] = ()) -> None:
        """Queue a one-way RPC to the node.

        Args:
            then: C functions that update the caller's state, atomically with the queueing.
        """
        packed = encode(rpc)
        if then:
            atomically(partial(self.calls.append, packed), *then)
        else:
            self.calls.append(packed)

    def message(
        self,
        peer: bytes,
        message: OnTransport,
        *,
        payloads: tuple[bytes, ...] = (),
        then: Sequence[Callable[[], object]] = (),
    ) -> None:
        """Queue a message to a process; `then` works as in call()."""
        row = (peer, encode_unbounded(message), payloads)
        if then:
            atomically(partial(self.messages.append, row), *then)
        else:
            self.messages.append(row)

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Request a connection to a peer, which opens before the queued messages are sent."""
        self.connections.append((peer, endpoint))

    def disconnect(self, peer: bytes) -> None:
        """Request that the connection to a dead peer be closed."""
        self.connections.append((peer, None))

    def __bool__(self) -> bool:
        return bool(self.calls or self.messages or self.connections)
