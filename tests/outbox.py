"""Decodes the messages in a session's outbox. Payloads are left out; see outbox.messages."""

from typing import Any

from tests.wire import plain
from zray.session.outbox import Outbox


def taken(outbox: Outbox) -> list[list[Any]]:
    """Empty the outbox, and return [kind, *fields] for its RPCs and then its messages."""
    calls, outbox.calls = outbox.calls, []
    queued, outbox.messages = outbox.messages, []
    packed = [*calls, *(header for _peer, header, _payloads in queued)]
    return [plain(header) for header in packed]


def sent(outbox: Outbox, kind: type) -> list[list[Any]]:
    """Empty the outbox, and return the fields of its RPCs and messages of one kind."""
    return [fields for each, *fields in taken(outbox) if each == kind]
