"""The commands that the transfer manager emits, for the node and for the transfer thread."""

from msgspec import Struct

from zray.protocol.ids import ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import TransferMessage

Peer = bytes
"""The routing id of a node's bulk socket, which changes when the node restarts."""

Lane = int
"""The number of an outbound lane (lanes.py), which is never reused."""
MAIN: Lane = 0
"""Stands for the main connection."""


# -- for the node --------------------------------------------------------------------------------


class Allocate(Struct):
    """Allocate an extent for a pull, and reply with allocated() or refused()."""

    pull: int
    object: ObjectId
    nbytes: int
    priority: Purpose


class FreeExtent(Struct):
    """Free the extent of a failed pull, which is no longer read or written."""

    offset: int


class Arrived(Struct):
    """The object is complete, and its extent now belongs to the node.

    Attributes:
        pinned: whether chunks are being forwarded from the extent. If so, the node must keep it
            pinned until Unpin.
    """

    object: ObjectId
    offset: int
    nbytes: int
    pinned: bool


class Failed(Struct):
    """The pull has failed. `reason` is shown to the user."""

    object: ObjectId
    reason: str


class Locate(Struct):
    """Another node wants this object: pin it and call located(), or call absent()."""

    object: ObjectId
    nbytes: int


class Unpin(Struct):
    """Release the pin from located() or Arrived, because the object is no longer being sent."""

    object: ObjectId
    offset: int


class SendOnLink(Struct):
    """Send a message over the peer link, because the peer's bulk port is not connected."""

    peer: Peer
    header: bytes
    chunk: memoryview | None


# -- for the transfer thread ---------------------------------------------------------------------


class Send(Struct):
    """Send a message without a payload."""

    peer: Peer
    message: TransferMessage


class SendChunk(Struct):
    """Send a range of the segment, and call sent(serial) when ZeroMQ has released it."""

    peer: Peer
    pull: int
    chunk: int
    offset: int
    nbytes: int
    serial: int
    lane: Lane = MAIN


class OpenLane(Struct):
    """Connect a lane with the ticket of the last ASK, and report when it is connected."""

    peer: Peer
    lane: Lane
    ticket: bytes
    is_plain: bool


class CloseLane(Struct):
    """Close a lane. With ``flush``, its queued chunks are still sent."""

    lane: Lane
    flush: bool


NodeCommand = Allocate | FreeExtent | Arrived | Failed | Locate | Unpin | SendOnLink
Command = NodeCommand | Send | SendChunk | OpenLane | CloseLane
