"""Copies of objects in this node's memory, and who reads them from elsewhere.

What    A Copy is complete or on its way in: both sides of the transfer machine know it. A Reader
        is a pull of another node.
Never   decides.
"""

from __future__ import annotations

from zray.protocol.ids import ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import Ask

from .commands import Peer


class Copy:
    """An object in this node's segment, complete or on its way in."""

    __slots__ = ("closed", "count", "nbytes", "object", "offset", "present", "readers", "sending")

    def __init__(
        self, identity: ObjectId, offset: int, nbytes: int, count: int, *, complete: bool
    ) -> None:
        self.object = identity
        self.offset = offset
        self.nbytes = nbytes
        self.count = count
        self.present: set[int] | None = None if complete else set()
        """Chunks that are there; None: all of them."""
        self.readers: dict[tuple[Peer, int], Reader] = {}
        """Pulls of other nodes that read it."""
        self.sending = 0
        """Chunks of it that ZeroMQ still reads."""
        self.closed = False
        """Its pull came to nothing: the extent is free as soon as nothing is sent from it."""


class Reader:
    """A pull of another node."""

    __slots__ = (
        "copy",
        "gained",
        "heard_at",
        "nbytes",
        "number",
        "object",
        "peer",
        "priority",
        "queue",
        "refused",
        "told",
    )

    def __init__(self, peer: Peer, ask: Ask) -> None:
        self.peer = peer
        self.number = ask.pull
        self.object = ask.object
        self.nbytes = ask.nbytes
        self.priority = Purpose(ask.priority)
        self.copy: Copy | None = None
        """None: the node is looking for it, or it waits here for memory."""
        self.queue: dict[int, None] = {}
        """Chunks to send, in order."""
        self.told = False
        """Whether the reader was told what is here: then it must hear of all that comes."""
        self.gained: list[int] = []
        self.refused: list[int] = []
        self.heard_at = 0.0
