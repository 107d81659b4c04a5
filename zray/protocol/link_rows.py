"""What a row of the table of messages between nodes has (peer_messages.py).

What    LinkMessage: number, senders, fields, and of whom it may speak.
Never   lists a message.
"""

from collections.abc import Mapping

from zray._records import frozen

from .authorization import Speaks
from .roles import Role
from .validators import Check


@frozen
class LinkMessage:
    """One row of the table.

    Args:
        kind: its number.
        name: that of the number's constant.
        senders: the roles whose messages of this kind are taken.
        fields: by name, with what each may be.
        text: what it is for.
        payload: what is in the frames behind the header.
        payloads: how many there may be, at least and at most.
        speaks: None: of nobody, or the machines know who may say it.
        speaks_as_client: what clients and gateways have to keep to as well.
        fenced: whether it waits until the HOLDs that were sent before it are counted, because
            somebody may give up a reference when it comes.
        since: version of the protocol.
    """

    kind: int
    name: str
    senders: frozenset[Role]
    fields: Mapping[str, Check]
    text: str
    payload: str = ""
    payloads: tuple[int, int] = (0, 0)
    speaks: Speaks | None = None
    speaks_as_client: Speaks | None = None
    fenced: bool = True
    since: int = 1

    channel = "link"
    sender = receiver = "node"
