"""The packets that carry peer messages over connections that may break.

A packet is a ZeroMQ message whose first frame starts with PREFIX:

    marker       0xC1, which starts no MessagePack value and thus no bare peer message
    kind         one of the numbers below
    source       the id of the sending node
    destination  the id of the receiving node, or ANY_NODE before the handshake
    stream       a random id, which the stream's sender chose
    epoch        the number of times that the stream's sender has gone back to retransmit
    number       a count of the stream's messages

The sender of a stream sends these:

    DATA      a batch of messages (link_batches.py), of which the first has `number`, from 0
    DATAGRAM  a message outside the sequence, which may be lost; or no message, as a keepalive.
              A remote driver echoes the keepalive of another one, with the number 1.
    PROBE     asks whether all `number` messages that were sent so far have arrived. A TIMESTAMP
              follows the prefix, and the reply echoes it.
    END       ends the stream

The receiver replies with these, on the route by which the packet came:

    ACK       `number` messages have arrived
    GAP       the same, and later ones of this epoch are lost
    RESET     the receiver has ended the stream, or is not its destination
    REJECT    the receiver does not admit the sender. The reason follows the prefix.

A packet that passes through a third node has a frame in front: the marker, FORWARD on the way to
that node or FORWARDED on the way from it, and the fields that zray/net/link_routes.py describes.
"""

import enum
import struct

from .codec import convert
from .ids import PROCESS_ID_BYTES, NodeId
from .packing import unpackb
from .version import Release

_LINK_HELLO = 112
MARKER = 0xC1
STREAM_ID_BYTES = 8
PREFIX = struct.Struct(f"<BB{PROCESS_ID_BYTES}s{PROCESS_ID_BYTES}s{STREAM_ID_BYTES}sIQ")
TIMESTAMP = struct.Struct("<d")
KIND_AT = 1
SOURCE_AT = slice(2, 2 + PROCESS_ID_BYTES)
ANY_NODE = bytes(PROCESS_ID_BYTES)

DATA, DATAGRAM, PROBE, END, ACK, GAP, RESET, REJECT, FORWARD, FORWARDED = range(10)

OWN_VERSION_NOTICE = b"\x94\x05p\x00\x83\xa6notice"
"""The start of a bare message that a node of release 0.6 sends when it dials. It needs no reply."""

_OUTBOUND_ONLY = ".invalid:0"
"""The domain is reserved for names that never resolve (RFC 6761)."""


class Lane(enum.IntEnum):
    """A class of traffic. Lanes take turns on a full link, and each keeps its own order."""

    WORK = 0
    """Everything that no other lane carries."""
    GCS = 1
    """The commands, replies and events of the GCS."""
    TRANSFER = 2
    """The chunks of objects that cannot use the transfer port."""
    LEASE = 3
    """Heartbeats and renewals, which are repeated and may therefore be lost. They travel as
    datagrams on a connection of their own, and use the stream only while that one is down."""


def is_packet(header: bytes) -> bool:
    return len(header) >= PREFIX.size and header[0] == MARKER


def release_in_hello(header: bytes) -> Release | None:
    """Return the sender's release if the header is a LINK_HELLO, whatever its other details are."""
    try:
        version, kind, reserved, details, *_later = unpackb(header, strict_map_key=False)
        if type(version) is int and (kind, reserved) == (_LINK_HELLO, 0):
            release: Release = convert(details["release"], Release)
            return release
    except Exception:  # msgpack raises a dozen types for malformed input.
        return None
    return None


def outbound_only_address(node: NodeId) -> str:
    """Return the address of a node that has no port, and is reached over its own connections."""
    return f"tcp://{node.hex()}{_OUTBOUND_ONLY}"


def is_outbound_only(address: str) -> bool:
    return address.endswith(_OUTBOUND_ONLY)
