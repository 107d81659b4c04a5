"""The gateway's records of clients, calls and actors.

Each client has a backlog that is limited in bytes. ZeroMQ limits its own queue only by message
count, so a thousand replies of 16 MiB could take 16 GB. While the backlog is full, the client's
results stay in the object store. A *window* limits how many of its calls the gateway has submitted,
and so how many results can wait there. The window opens like TCP's in slow start, and closes
whenever the client falls behind.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

from zray.protocol import knobs
from zray.protocol.limits import GATEWAY_BACKLOG_BYTES_MAX, GATEWAY_UNREAD_BYTES_MAX
from zray.protocol.method_names import MethodField

from .values import Buffer

Frames = Sequence[Buffer]
"""A message to a client. The first frame is its routing id."""

Send = Callable[[Frames], bool]
"""Sends a message, and returns whether the client's connection accepted it."""

CallKey = bytes | tuple[bytes, ...]
_HEAD_LEN_DIRECT = 4
"""The longest head without a return address: routing id, empty frame, version and call id."""

WINDOW_MIN = knobs.waits(32, tiny=2)
"""The window of a client that is new or has fallen behind. Further calls wait in the gateway."""


def key_of(head: tuple[bytes, ...]) -> CallKey:
    """Return what identifies a call on its connection. Clients behind a proxy may share ids."""
    return head[-1] if len(head) <= _HEAD_LEN_DIRECT else head


class Client:
    """The client on one connection.

    Args:
        connection_id: the id of the connection, as actors see it.
        member: the owner of its key, or "" if there are no keys.
        methods: the cache of authorized methods by target, shared by the clients of one member.
    """

    __slots__ = (
        *("calls", "connection_id", "is_connected", "member", "methods", "logged", "routing_id"),
        *("backlog", "backlog_bytes", "behind_at", "largest_bytes", "new_bytes"),
        *("callees", "held", "held_bytes", "method_fields", "stopping", "window"),
    )

    def __init__(
        self, routing_id: bytes, connection_id: str, member: str, methods: dict[bytes, Method]
    ) -> None:
        self.routing_id = routing_id
        self.connection_id = connection_id
        self.member = member
        self.methods = methods
        self.calls: dict[CallKey, Call] = {}
        """The calls that await a reply, by key_of() their heads."""
        self.held: OrderedDict[Call, tuple[bytes, bytes]] = OrderedDict()
        """Those that wait for the window or behind a lookup, each with its target and arguments."""
        self.held_bytes = 0
        self.window = WINDOW_MIN
        self.is_connected = True
        """False once the client's messages are ignored and no reply is sent to it."""
        self.backlog: deque[Frames] = deque()
        """The messages that its connection has not accepted, oldest first."""
        self.backlog_bytes = 0
        self.largest_bytes = 0
        """The size of the largest message since the backlog was empty."""
        self.behind_at = -math.inf
        """The time at which the backlog has last begun or advanced."""
        self.new_bytes = 0
        """The size of the results and items that deliver() has not tried to send yet."""
        self.callees: dict[Hashable, Any] = {}
        """The I/O layer's handle of the disconnect hook of each actor that it has called."""
        self.stopping: set[Call] = set()
        """Its streams to such actors that have their reply, and whose generators may still run."""
        self.method_fields: dict[MethodField, bytes] = {}
        """The I/O layer's cache of the method fields that name this client."""
        self.logged: set[str] = set()
        """The lines already logged about this client."""

    @property
    def is_full(self) -> bool:
        """Whether the client must read before the gateway takes another of its results."""
        if self.backlog_bytes + self.new_bytes < GATEWAY_BACKLOG_BYTES_MAX:
            return False
        knobs.reached("GATEWAY_BACKLOG_BYTES_MAX")
        return True

    @property
    def has_room(self) -> bool:
        """Whether the window admits another call."""
        if len(self.calls) - len(self.held) < self.window:
            return True
        if self.window == WINDOW_MIN:
            knobs.reached("WINDOW_MIN")
        return False

    def buffer(self, frames: Frames, now: float) -> bool:
        """Append a message to the backlog, and return whether the backlog is within its limit."""
        nbytes = sum(map(len, frames))
        if not self.backlog:
            self.behind_at = now
            self.largest_bytes = 0
        self.window = WINDOW_MIN
        self.backlog.append(frames)
        self.backlog_bytes += nbytes
        self.largest_bytes = max(self.largest_bytes, nbytes)
        return self.backlog_bytes - self.largest_bytes <= GATEWAY_UNREAD_BYTES_MAX

    def flush(self, send: Send, now: float) -> bool:
        """Send as much of the backlog as the connection accepts; return whether it accepted any."""
        unread, count = self.backlog, len(self.backlog)
        while unread and send(unread[0]):
            self.backlog_bytes -= sum(map(len, unread.popleft()))
            self.behind_at = now
        return len(unread) < count

    def unhold(self, call: Call) -> None:
        if (request := self.held.pop(call, None)) is not None:
            _target, data = request
            self.held_bytes -= len(data)

    def close(self) -> None:
        """Stop communicating with the client. Its calls continue."""
        self.is_connected = False
        self.backlog.clear()
        self.backlog_bytes = self.new_bytes = 0


class Actor:
    """A named actor that clients have called."""

    __slots__ = ("confirm_at", "incarnations", "lookup", "methods", "name", "previous", "waiting")

    def __init__(self, name: str) -> None:
        self.name = name
        self.methods: Mapping[str, Any] | None = None
        """The method handles by name, or None while calls must wait for a lookup."""
        self.previous: Mapping[str, Any] | None = None
        """The handles from before a restart, which serve if the lookup after it fails."""
        self.incarnations: dict[Any, int] = {}
        """The I/O layer's record of the incarnations that have these methods."""
        self.lookup: float = 0
        """The number of the lookup that has found the methods; infinity if they cannot change."""
        self.confirm_at = math.inf
        """The time of a second lookup, because the first may have overtaken an upgrade."""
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

    __slots__ = (
        *("callee", "client", "expires_at", "head", "is_cancelled", "is_stream", "key"),
        *("is_cancelled_by_client", "lookups_before", "method", "request_id"),
    )
    lookups_before: int
    """The number of lookups that had begun when the call arrived. Only a call that is held or has
    no cached method has this attribute."""

    def __init__(self, client: Client, head: tuple[bytes, ...], method: Method | None) -> None:
        self.client = client
        self.head = head
        self.key = key_of(head)
        self.method = method
        self.is_cancelled = self.is_cancelled_by_client = False
        self.is_stream = False
        self.callee: Hashable = None
        """Its key in Client.callees, if it has one."""
        self.request_id: str | None = None
        self.expires_at: float | None = None
        """The deadline that the client has set, on the gateway's clock."""
