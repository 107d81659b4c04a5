"""The local copies of objects that are being transferred, and their remote readers."""

from zray.protocol.ids import ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import Ask

from .commands import Lane, Peer


class Copy:
    """An object in this node's segment, either complete or still being pulled."""

    __slots__ = (
        "closed",
        "count",
        "nbytes",
        "object",
        "offset",
        "present",
        "readers",
        "sending",
        "writing",
    )

    def __init__(
        self, object_id: ObjectId, offset: int, nbytes: int, count: int, *, complete: bool
    ) -> None:
        self.object = object_id
        self.offset = offset
        self.nbytes = nbytes
        self.count = count
        self.present: set[int] | None = None if complete else set()
        """The chunks that have arrived, or None if the copy is complete."""
        self.readers: dict[tuple[Peer, int], Reader] = {}
        """The pulls of other nodes that read this copy."""
        self.sending = 0
        """The number of its chunks that ZeroMQ has not released yet."""
        self.writing: set[int] = set()
        """The chunks that are being copied into the extent."""
        self.closed = False
        """Whether its pull has failed. The extent is freed once no chunk is sent or written."""


class Reader:
    """The sending side's state for one pull of another node."""

    __slots__ = (
        "copy",
        "gained",
        "is_subscribed",
        "last_request_at",
        "nbytes",
        "number",
        "object",
        "peer",
        "priority",
        "queue",
        "refused",
        "sent_on",
    )

    def __init__(self, peer: Peer, request: Ask) -> None:
        self.peer = peer
        self.number = request.pull
        self.object = request.object
        self.nbytes = request.nbytes
        self.priority = Purpose(request.priority)
        self.copy: Copy | None = None
        """None while the node is locating the object, or while its own pull waits for memory."""
        self.queue: dict[int, None] = {}
        """The chunks to send, in order."""
        self.is_subscribed = False
        """Whether the reader was sent a HAVE. If so, it must be notified of every new chunk."""
        self.gained: list[int] = []
        self.refused: list[int] = []
        self.last_request_at = 0.0
        self.sent_on: dict[int, Lane] = {}
        """The lane of each chunk that was sent on one. Such a chunk is resent without a lane."""
