"""What the transfer machine commands.

What    The vocabulary of manager.py. Some commands are for the node's loop (memory, the
        directory, those who wait), the others for the bulk thread (sockets).
Never   has behaviour.
"""

from __future__ import annotations

from zray._records import define
from zray.protocol.ids import ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import Message

Peer = bytes
"""A node's bulk socket: its routing id, another one after every restart of the node."""


# -- for the node --------------------------------------------------------------------------------


@define
class Allocate:
    """A pull needs an extent: answer with allocated(pull, ...) or refused(pull, ...)."""

    pull: int
    object: ObjectId
    nbytes: int
    priority: Purpose


@define
class FreeExtent:
    """Nobody reads or writes this extent of a pull that came to nothing."""

    offset: int


@define
class Arrived:
    """The object is complete in its extent, which is the node's from now on.

    Attributes:
        object: which.
        offset: where its extent begins, in bytes.
        nbytes: its length.
        pinned: chunks of it are being sent on; the extent must stay until Unpin names the object.
    """

    object: ObjectId
    offset: int
    nbytes: int
    pinned: bool


@define
class Failed:
    """The pull is over without the object; `reason` is a sentence for people."""

    object: ObjectId
    reason: str


@define
class Locate:
    """Another node asks for this object: pin it, answer located(...), or answer absent(...)."""

    object: ObjectId
    nbytes: int


@define
class Unpin:
    """An object that was located, or arrived pinned, is no longer served."""

    object: ObjectId
    offset: int


# -- for the bulk thread -------------------------------------------------------------------------


@define
class Send:
    """A message without bytes behind it."""

    peer: Peer
    message: Message


@define
class SendChunk:
    """Bytes [offset, offset + nbytes) of the segment; sent(serial) when ZeroMQ has let them go."""

    peer: Peer
    pull: int
    chunk: int
    offset: int
    nbytes: int
    serial: int


NodeCommand = Allocate | FreeExtent | Arrived | Failed | Locate | Unpin
Command = NodeCommand | Send | SendChunk
