"""Validates and authorizes a message from another node before any handler sees it.

Each class in zray/protocol/peer_messages.py gives the allowed sender roles, the fields, the number
of payloads, and the ids that a message may name. A node may act only for its own processes,
objects, actors and jobs, and address only those of the receiver. A race between honest nodes, such
as a message for a worker that has just been returned, is no breach; the state machines handle it.
"""

from zray.errors import RemoteProtocolError
from zray.protocol.codec import Decoder, kinds_of, name_of
from zray.protocol.ids import NodeId
from zray.protocol.peer_messages import OwnedNodes, PeerMessage
from zray.protocol.roles import Role

DECODER = Decoder(kinds_of(PeerMessage))


class BreachError(RemoteProtocolError):
    """A node has sent a message that no node of this release sends.

    If that node runs zray, report this as a bug. Otherwise revoke its key with `zray-node keys
    revoke`.
    """


class ForeignError(BreachError):
    """A node has named an id that does not belong to it, as far as this node knows.

    The sender may be a successor whose failover this node has not learned of yet. Otherwise see
    BreachError.
    """


class RoleError(RemoteProtocolError):
    """A client or gateway has sent a message that its role does not allow.

    Its operator should use a program of this release, or a key with another role.
    """


def decode(header: bytes, payload_count: int) -> PeerMessage:
    """Return a well-formed message, or raise BreachError."""
    try:
        message = DECODER.decode(header)
    except RemoteProtocolError as error:
        raise BreachError(str(error)) from None
    least, most = message.payloads
    if not least <= payload_count <= most:
        raise BreachError(f"{name_of(type(message))} with {payload_count} payloads")
    try:
        message.check()
    except ValueError as error:
        raise BreachError(f"{name_of(type(message))} with malformed fields: {error}") from None
    return message


def check_ids(message: PeerMessage, sender: OwnedNodes, receiver: OwnedNodes) -> None:
    """Raise ForeignError if a message names an id that its sender may not name."""
    if not message.is_authorized(sender, receiver):
        name = name_of(type(message))
        raise ForeignError(f"{name} names an id that is not the sender's, or not this node's")


def check_role(message: PeerMessage, role: Role, sender: NodeId) -> None:
    """Raise RoleError if the sender's role does not allow a message."""
    if role not in message.senders:
        raise RoleError(f"a {role} may not send {name_of(type(message))} to a node")
    if role is not Role.NODE and not message.is_allowed_from(sender):
        name = name_of(type(message))
        raise RoleError(f"a {role} may send {name} only of itself and its own jobs")
