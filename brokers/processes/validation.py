"""Validates the messages of processes against the schema in zray/protocol/messages.py.

State machines can then rely on types and sizes, for example that an id has 16 bytes. They must
still check that the sender may use that id.
"""

from __future__ import annotations

from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import frames
from zray.protocol.messages import MESSAGES

_ROWS = {row.kind: row for row in MESSAGES}
_CHECKS = {row.kind: tuple(row.fields.values()) for row in MESSAGES if row.receiver == "node"}


def check_fields(message: list[Any]) -> None:
    """Raise RemoteProtocolError if a field of the message does not match its schema."""
    kind = message[frames.KIND]
    at = 3
    for check in _CHECKS.get(kind, ()):
        if not check(message[at]):
            row = _ROWS[kind]
            name = tuple(row.fields)[at - 3]
            raise RemoteProtocolError(f"{row.name} with a malformed field {name!r}")
        at += 1
