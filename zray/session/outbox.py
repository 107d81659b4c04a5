"""What a session wants sent, in order.

What    calls go to the node's unix stream, messages to mailboxes. A shell sends all calls
        before any message: the node handles them in that order, so whatever a message
        refers to is known when the message is handled.
Never   sends.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from zray.interrupts.atomic import at_once
from zray.protocol import frames
from zray.protocol.limits import PROTOCOL_VERSION
from zray.protocol.packing import packb

MailboxMessage = tuple[bytes, bytes, tuple[bytes, ...]]


def packed(
    peer: bytes, kind: int, *fields: Any, payloads: tuple[bytes, ...] = ()
) -> MailboxMessage:
    """Return a message to a process's mailbox as it lies in an outbox."""
    # frames.pack() spelled out: this is the one message in every call's way.
    return peer, packb((PROTOCOL_VERSION, kind, len(payloads), *fields)), payloads


class Outbox:
    """Two lists. ``calls`` holds packed messages, ``messages`` (peer, header, payloads)."""

    __slots__ = ("calls", "connections", "messages")

    def __init__(self) -> None:
        self.calls: list[bytes] = []
        self.messages: list[MailboxMessage] = []
        self.connections: list[tuple[bytes, str | None]] = []

    def call(self, kind: int, *fields: Any, then: Sequence[Callable[[], object]] = ()) -> None:
        """Queue a one-way call to the node.

        Args:
            kind: of the message.
            fields: its fields.
            then: functions of C that note what was said, in the step that says it.
        """
        packed = frames.pack(kind, *fields)
        if then:
            at_once(partial(self.calls.append, packed), *then)
        else:
            self.calls.append(packed)

    def message(
        self,
        peer: bytes,
        kind: int,
        *fields: Any,
        payloads: tuple[bytes, ...] = (),
        then: Sequence[Callable[[], object]] = (),
    ) -> None:
        """Queue a message to a process's mailbox, and note it as call() does."""
        row = packed(peer, kind, *fields, payloads=payloads)
        if then:
            at_once(partial(self.messages.append, row), *then)
        else:
            self.messages.append(row)

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Ask for a way to a peer before the messages that use it."""
        self.connections.append((peer, endpoint))

    def disconnect(self, peer: bytes) -> None:
        """Ask to drop the way to a dead peer."""
        self.connections.append((peer, None))

    def __bool__(self) -> bool:
        return bool(self.calls or self.messages or self.connections)
