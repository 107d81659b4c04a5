"""The row types of the two message tables, and the functions that fill messages.py's table."""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from .authorization import Authorizer
from .roles import Role
from .validators import Check, anything


class PeerMessage(Struct, frozen=True):
    """A row in the table of peer messages.

    Args:
        kind: the message number.
        name: the name of the constant for that number.
        senders: the roles that may send the message.
        fields: a validator for each field, by name.
        text: the description for the reference manual.
        payload: a description of the frames after the header.
        payloads: the minimum and maximum number of those frames.
        authorize: the check on the ids in the message. None if it names no id, or if its handler
            does the check.
        authorize_client: an additional check for messages from clients and gateways.
        uses_barrier: whether the message waits until earlier ADD_REF messages are acknowledged,
            because it may cause its receiver to release a reference.
        since: the protocol version that introduced the message.
    """

    kind: int
    name: str
    senders: frozenset[Role]
    fields: Mapping[str, Check]
    text: str
    payload: str = ""
    payloads: tuple[int, int] = (0, 0)
    authorize: Authorizer | None = None
    authorize_client: Authorizer | None = None
    uses_barrier: bool = True
    since: int = 1

    channel = "link"
    sender = receiver = "node"


class Message(Struct, frozen=True):
    """A row in the table of messages within a node.

    Args:
        kind: the message number.
        name: the name of the constant for that number.
        fields: a validator for each field, by name. Only a node applies them.
        text: the description for the reference manual.
        payload: a description of the frames after the header.
        is_request: whether the sender always waits for an RPC_REPLY.
        since: the protocol version that introduced the message.
    """

    kind: int
    name: str
    channel: str
    sender: str
    receiver: str
    fields: Mapping[str, Check]
    text: str
    payload: str = ""
    is_request: bool = False
    since: int = 1


rows: list[Message] = []
"""The table, which messages.py fills."""


def row(kind: int, name: str, channel: str, *columns: Any, **options: Any) -> int:
    """Add a row to the table and return its message number."""
    rows.append(Message(kind, name, channel, *columns, **options))
    return kind


def transport_row(
    kind: int, name: str, sender: str, receiver: str, *columns: Any, **options: Any
) -> int:
    """Add a message that is sent over the transport."""
    return row(kind, name, "mailbox", sender, receiver, *columns, **options)


def rpc_row(kind: int, name: str, sender: str, *columns: Any, **options: Any) -> int:
    """Add a message that a process sends on its RPC stream."""
    return row(kind, name, "calls", sender, "node", *columns, **options)


def control_row(kind: int, name: str, receiver: str, *columns: Any, **options: Any) -> int:
    """Add a message that a node sends on a control channel."""
    return row(kind, name, "lifeline", "node", receiver, *columns, **options)


def unchecked(*names: str) -> Mapping[str, Check]:
    """Return fields that are not validated.

    A process trusts its node, and the processes that have presented a token from that node.
    """
    return dict.fromkeys(names, anything)
