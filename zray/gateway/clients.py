"""The gateway's records of clients, calls and actors.

Each client has a backlog that is limited in bytes. ZeroMQ limits its own queue only by message
count, so a thousand replies of 16 MiB could take 16 GB.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zray.protocol.limits import GATEWAY_UNREAD_BYTES_MAX

from .values import Buffer

Frames = Sequence[Buffer]
"""A message to a client. The first frame is its routing id."""

Send = Callable[[Frames], bool]
"""Sends a message, and returns whether the client's connection accepted it."""

CallKey = bytes | tuple[bytes, ...]
_HEAD_LEN_DIRECT = 4
"""The longest head without a return address: routing id, empty frame, version and call id."""


def key_of(head: tuple[bytes, ...]) -> CallKey:
    """Return what identifies a call on its connection. Clients behind a proxy may share ids."""
    return head[-1] if len(head) <= _HEAD_LEN_DIRECT else head


class Client:
    """The client on one connection.

    Args:
        member: the owner of its key, or "" if there are no keys.
        methods: the cache of authorized methods by target, shared by the clients of one member.
    """

    __slots__ = (
        *("calls", "is_connected", "item_bytes", "member", "methods", "logged", "routing_id"),
        *("backlog", "backlog_bytes"),
    )

    def __init__(self, routing_id: bytes, member: str, methods: dict[bytes, Method]) -> None:
        self.routing_id = routing_id
        self.member = member
        self.methods = methods
        self.calls: dict[CallKey, Call] = {}
        """The calls that await a reply, by key_of() their heads."""
        self.is_connected = True
        """False once the client's messages are ignored and no reply is sent to it."""
        self.backlog: deque[Frames] = deque()
        """The messages that its connection has not accepted, oldest first."""
        self.backlog_bytes = 0
        self.item_bytes = 0
        """The size of the generator items that deliver() has not tried to send yet."""
        self.logged: set[str] = set()
        """The lines already logged about this client."""

    def buffer(self, frames: Frames) -> bool:
        """Append a message to the backlog, and return whether the backlog is within its limit."""
        self.backlog.append(frames)
        self.backlog_bytes += sum(map(len, frames))
        return self.backlog_bytes <= GATEWAY_UNREAD_BYTES_MAX

    def flush(self, send: Send) -> None:
        """Send the backlog in order, until the connection accepts no more."""
        unread = self.backlog
        while unread and send(unread[0]):
            self.backlog_bytes -= sum(map(len, unread.popleft()))

    def close(self) -> None:
        """Stop communicating with the client. Its calls continue."""
        self.is_connected = False
        self.backlog.clear()
        self.backlog_bytes = 0


class Actor:
    """A named actor that clients have called."""

    __slots__ = ("methods", "name", "waiting")

    def __init__(self, name: str) -> None:
        self.name = name
        self.methods: Mapping[str, Any] | None = None
        """The method handles by name, or None while the lookup is pending."""
        self.waiting: dict[Call, tuple[bytes, bytes | None]] = {}
        """The calls that wait for the lookup, each with its target and arguments."""


class Method:
    """A method that clients have called, with the I/O layer's opaque handle for it."""

    __slots__ = ("actor", "handle", "target")

    def __init__(self, actor: Actor, target: bytes, handle: Any) -> None:
        self.actor = actor
        self.target = target
        self.handle = handle


class Call:
    """A client's call, from its request to its final reply.

    Args:
        head: the frames that start every reply to it. The last one is the client's call id.
        method: None until the target is resolved.
    """

    __slots__ = ("client", "expires_at", "head", "is_cancelled", "key", "method")

    def __init__(self, client: Client, head: tuple[bytes, ...], method: Method | None) -> None:
        self.client = client
        self.head = head
        self.key = key_of(head)
        self.method = method
        self.is_cancelled = False
        self.expires_at: float | None = None
        """The deadline that the client has set, on the gateway's clock."""
