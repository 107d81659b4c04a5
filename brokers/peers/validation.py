"""What a node may say to another: looked at before any rule sees it.

What    Each message is held against its row of zray/protocol/peer_messages.py: its sender's role,
        each field, how many payloads it has, and of whom it speaks: a node speaks for its own
        processes, objects, actors and jobs, and to those of its receiver. What is a race of honest
        nodes (a worker that was given back meanwhile) is no breach, and the machines' affair.
Never   changes a message, or opens a payload.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import frames
from zray.protocol.authorization import Homes
from zray.protocol.ids import NodeId
from zray.protocol.messages import NAMES
from zray.protocol.peer_messages import LINK_ROWS
from zray.protocol.roles import Role
from zray.protocol.schema import LinkMessage


class BreachError(RemoteProtocolError):
    """A node has sent what no node of this release sends.

    Who acts: whoever runs it. What to do: if the program is zray's, report it; if not, revoke the
    node's key (`zray-node keys revoke`).
    """


class ForeignError(BreachError):
    """A node has spoken of what is not its own, as far as is known here.

    Who acts: see BreachError. It may be a successor of whose office this node has not heard yet.
    """


class RoleError(RemoteProtocolError):
    """A client or gateway has sent what only others may.

    Who acts: whoever runs it. What to do: use a program of this release, or another key.
    """


def check_link_message(
    message: Sequence[Any],
    payload_count: int,
    sender: NodeId,
    receiver: NodeId,
    *,
    homes_of: Callable[[NodeId], Homes] = lambda node: (node,),
) -> LinkMessage:
    """Return the row of a message that is what the row says, and its sender's to say.

    Args:
        message: the header, as frames.unpack() gives it.
        payload_count: frames behind it.
        sender: the node it comes from.
        receiver: this node.
        homes_of: returns for whose ids a node speaks: it may be the successor of dead ones.

    Raises BreachError for any other.
    """
    kind = message[frames.KIND]
    row = LINK_ROWS.get(kind)
    if row is None:
        raise BreachError(f"{NAMES.get(kind, kind)} is not for a node")
    least, most = row.payloads
    if message[frames.PAYLOAD_COUNT] != payload_count or not least <= payload_count <= most:
        raise BreachError(f"{row.name} with {payload_count} payloads")
    if not row.fields:
        return row
    at = 3
    for name, check in row.fields.items():
        if not check(message[at]):
            raise BreachError(f"{row.name} with a malformed field {name!r}")
        at += 1
    speaks = row.speaks
    if speaks is not None and not speaks(
        message[frames.FIELDS], homes_of(sender), homes_of(receiver)
    ):
        raise ForeignError(f"{row.name} of what is not its own, or not this node's")
    return row


def check_role(row: LinkMessage, role: Role, message: Sequence[Any], sender: NodeId) -> None:
    """Raise RoleError where a checked message is not for the role of its sender."""
    if role not in row.senders:
        raise RoleError(f"a {role} may not send {row.name} to a node")
    speaks = row.speaks_as_client
    if (
        speaks is not None
        and role is not Role.NODE
        and not speaks(message[frames.FIELDS], (sender,), (sender,))
    ):
        raise RoleError(f"a {role} may send {row.name} only of itself and its own jobs")
