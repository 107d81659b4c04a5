"""What a row of the table of messages has (messages.py), and how one is added.

What    Message is a row; mail(), call() and tell() add one, and return its number.
Never   names a message.
"""

from collections.abc import Mapping
from typing import Any

from zray._records import frozen

from .authorization import Speaks
from .roles import Role
from .validators import Check, anything

# What a row of the table of messages between nodes has (peer_messages.py).
#
# What    LinkMessage: number, senders, fields, and of whom it may speak.
# Never   lists a message.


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


@frozen
class Message:
    """One row of the table.

    Args:
        kind: its number.
        name: that of the number's constant.
        channel: where it goes.
        sender: who sends it.
        receiver: who reads it.
        fields: by name, with what each may be where a node reads it.
        text: what it is for.
        payload: what is in the frames behind the header.
        is_request: its sender waits for ANSWER, always.
        since: version of the protocol.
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
"""The table, as messages.py fills it."""


def row(kind: int, name: str, channel: str, *columns: Any, **more: Any) -> int:
    """Add a row, and return its number."""
    rows.append(Message(kind, name, channel, *columns, **more))
    return kind


def mail(kind: int, name: str, sender: str, receiver: str, *columns: Any, **more: Any) -> int:
    """Add a row of what goes to a mailbox."""
    return row(kind, name, "mailbox", sender, receiver, *columns, **more)


def call(kind: int, name: str, sender: str, *columns: Any, **more: Any) -> int:
    """Add a row of what a process tells its node, or asks."""
    return row(kind, name, "calls", sender, "node", *columns, **more)


def tell(kind: int, name: str, receiver: str, *columns: Any, **more: Any) -> int:
    """Add a row of what a node tells a process."""
    return row(kind, name, "lifeline", "node", receiver, *columns, **more)


def unseen(*names: str) -> Mapping[str, Check]:
    """Return fields that nobody looks at before they are used.

    Processes believe their node, and those that showed its token.
    """
    return dict.fromkeys(names, anything)
