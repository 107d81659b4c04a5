"""Encodes the simulation's values and errors in the wire format of results, without pickle."""

from typing import Any

import msgpack

from zray import errors
from zray.protocol import outcome
from zray.serialization.exceptions import decode_exception, encode_exception

PLAIN = b"\x80"


def pack(value: Any) -> bytes:
    """Encode a plain value as a result."""
    return PLAIN + msgpack.packb(value)


def unpack(data: bytes) -> Any:
    """Decode the output of pack()."""
    return msgpack.unpackb(data[1:], strict_map_key=False)


def error_outcome(what: str, reason: str) -> bytes:
    """Return the result for a crashed worker or actor, as zray/client/connection.py does."""
    error: errors.ZrayError = (
        errors.ActorDiedError(reason) if what == "actor" else errors.WorkerCrashedError(reason)
    )
    return outcome.error(encode_exception(error, where="node"))


def user_error(kind: str, lost: bytes = b"") -> bytes:
    """Return the result of a task that raised."""
    return outcome.error(b"sim:" + kind.encode() + b"@" + lost)


def error_kind(result: bytes) -> str:
    """Return the name of the error in a result."""
    if result[1:5] == b"sim:":
        return result[5:].partition(b"@")[0].decode()
    return type(decode_exception(result[1:])).__name__
