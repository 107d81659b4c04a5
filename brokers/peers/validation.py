"""Validates and authorizes a message from another node before any handler sees it.

The schema in zray/protocol/peer_messages.py gives the allowed sender roles, the fields, the number
of payloads, and the ids that a message may name. A node may act only for its own processes,
objects, actors and jobs, and address only those of the receiver. A race between honest nodes, such
as a message for a worker that has just been returned, is no breach; the state machines handle it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import frames
from zray.protocol.authorization import OwnedNodes
from zray.protocol.ids import NodeId
from zray.protocol.peer_messages import PEER_ROWS
from zray.protocol.roles import Role
from zray.protocol.schema import PeerMessage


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


def check_link_message(
    message: Sequence[Any],
    payload_count: int,
    sender: NodeId,
    receiver: NodeId,
    *,
    nodes_represented_by: Callable[[NodeId], OwnedNodes] = lambda node: (node,),
) -> PeerMessage:
    """Validate a message and return its schema row. Raises BreachError if it is invalid.

    Args:
        message: the unpacked header.
        payload_count: the number of frames after the header.
        receiver: this node.
        nodes_represented_by: returns a node together with the dead nodes that it has taken over.
    """
    kind = message[frames.KIND]
    row = PEER_ROWS.get(kind)
    if row is None:
        raise BreachError(f"message {kind} is not for a node")
    least, most = row.payloads
    if not least <= payload_count <= most:
        raise BreachError(f"{row.name} with {payload_count} payloads")
    if not row.fields:
        return row
    at = 3
    for name, check in row.fields.items():
        if not check(message[at]):
            raise BreachError(f"{row.name} with a malformed field {name!r}")
        at += 1
    is_authorized = row.authorize
    if is_authorized is not None and not is_authorized(
        message[frames.FIELDS], nodes_represented_by(sender), nodes_represented_by(receiver)
    ):
        raise ForeignError(f"{row.name} names an id that is not the sender's, or not this node's")
    return row


def check_role(row: PeerMessage, role: Role, message: Sequence[Any], sender: NodeId) -> None:
    """Raise RoleError if the sender's role does not allow an already validated message."""
    if role not in row.senders:
        raise RoleError(f"a {role} may not send {row.name} to a node")
    is_authorized = row.authorize_client
    if (
        is_authorized is not None
        and role is not Role.NODE
        and not is_authorized(message[frames.FIELDS], (sender,), (sender,))
    ):
        raise RoleError(f"a {role} may send {row.name} only of itself and its own jobs")
