"""The row types of the two message tables, and the functions that fill messages.py's table."""

from collections.abc import Mapping

from msgspec import Struct

from .authorization import Authorizer
from .roles import Role
from .validators import Check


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
