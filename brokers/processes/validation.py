"""What a process tells its node, held against the rows of the table of messages.

What    A row of zray/protocol/messages.py says what each field may be. A machine may then trust
        that an id is 16 bytes and a bound an integer; whether the sender may use it is still the
        machine's affair.
Never   changes a message, or opens a payload.
"""

from __future__ import annotations

from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import frames
from zray.protocol.messages import MESSAGES

_ROWS = {row.kind: row for row in MESSAGES}
_CHECKS = {row.kind: tuple(row.fields.values()) for row in MESSAGES if row.receiver == "node"}


def check_fields(message: list[Any]) -> None:
    """Raise RemoteProtocolError where a field of this message is not what its row says."""
    kind = message[frames.KIND]
    at = 3
    for check in _CHECKS.get(kind, ()):
        if not check(message[at]):
            row = _ROWS[kind]
            name = tuple(row.fields)[at - 3]
            raise RemoteProtocolError(f"{row.name} with a malformed field {name!r}")
        at += 1
