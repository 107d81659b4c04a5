"""Restricts what the processes of clients and gateways may send to other processes.

A client or gateway may relay only messages of its own processes. A gateway's processes may only
call actors, and the arguments must be plain data (zray/serialization/safe_codec.py), because a
pickle is code. These checks never unpickle anything. See docs/explanation/threat-model.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import frames, messages, outcome
from zray.protocol.deadlines import is_deadline
from zray.protocol.ids import (
    NODE_PREFIX_BYTES,
    OBJECT_ID_BYTES,
    TASK_NUMBER_MAX,
    NodeId,
    return_number,
)
from zray.protocol.packing import unpackb
from zray.protocol.relay import check_envelope
from zray.protocol.roles import Role

from .validation import RoleError

_SAFE_METHODS = ("__call__", "__ray_ready__")
"""The dunder methods that a gateway may call. The others give access to the instance's internals.
"""
_SAFE_OPTIONS = frozenset(("name", "backlog", "retries"))
"""The call options that a gateway may set. retry_exceptions would contain pickled classes."""
_RETURNS_MAX = 1 << 16


@dataclass(slots=True)
class RefusedCalls:
    """The calls of a gateway that are not relayed.

    Args:
        numbers: the numbers of all their return values.
        reason: the explanation for the caller.
    """

    numbers: list[int] = field(default_factory=list)
    reason: str = ""


def check_sources(role: Role, peer: NodeId, sealed: Sequence[bytes | memoryview]) -> None:
    """Raise RoleError unless every envelope comes from a process of the sending node."""
    try:
        for envelope in sealed:
            check_envelope(envelope, peer[:NODE_PREFIX_BYTES])
    except RemoteProtocolError as error:
        raise RoleError(
            f"a {role} may relay only the messages of its own processes: {error}"
        ) from None


# -- gateways --------------------------------------------------------------------------------------


def refused_calls(payloads: Sequence[Any]) -> RefusedCalls | None:
    """Inspect a message from a gateway's process. Return None if it may be relayed.

    Args:
        payloads: the header of the inner message, followed by its payloads.

    Raises RoleError unless the message is a call or a CONSUMED. A gateway of this release sends
    nothing else.
    """
    inner = frames.unpack(bytes(payloads[0])) if payloads else [0, None]
    kind = inner[frames.KIND]
    if kind == messages.CONSUMED and len(payloads) == 1:
        _check_consumed(inner)
        return None
    if kind != messages.CALL or len(payloads) != 1:
        raise RoleError(f"message {kind!r} of a process of a gateway: it may call actors")
    rows, incarnation = inner[frames.FIELDS]
    if type(rows) is not list or not rows:
        raise RoleError("a gateway's calls are not a list")
    if type(incarnation) is not int:
        raise RoleError("a gateway's calls have a malformed incarnation")
    refused = RefusedCalls()
    for row in rows:
        number, returns, reason = _inspect_call(row)
        refused.reason = refused.reason or reason
        # Refuse all calls of the message, because they must run in order.
        refused.numbers += [return_number(number, index) for index in range(max(1, returns))]
    return refused if refused.reason else None


def _check_consumed(inner: Sequence[Any]) -> None:
    number, index = inner[frames.FIELDS]
    if type(number) is not int or type(index) is not int:
        raise RoleError("CONSUMED of a gateway with malformed fields")


def _inspect_call(row: Any) -> tuple[int, int, str]:
    """Return one call's number, its number of returns, and the reason to refuse it or ""."""
    if type(row) is list and len(row) == 7 and row[-2] is None and is_deadline(row[-1]):
        row = row[:-2]
    if type(row) is not list or len(row) != 5:
        raise RoleError("a call of a gateway with malformed fields")
    actor, number, method, returns, arguments = row
    if (
        type(actor) is not bytes
        or len(actor) != OBJECT_ID_BYTES
        or type(number) is not int
        or not 0 <= number <= TASK_NUMBER_MAX
        or type(returns) is not int
        or not -1 <= returns <= _RETURNS_MAX
        or type(arguments) is not bytes
    ):
        raise RoleError("a call of a gateway with malformed fields")
    name = _method_name(method)
    if name.startswith("__") and name not in _SAFE_METHODS:
        return number, returns, f"a gateway may not call {name}"
    if not outcome.is_data(arguments):
        return number, returns, "a gateway sends data, and these arguments are pickled"
    return number, returns, ""


def _method_name(method: Any) -> str:
    """Extract the method name from its wire form: "name@group", or packed with options."""
    if type(method) is bytes:
        try:
            name, group, options = unpackb(method)
        except Exception as error:  # msgpack raises a dozen types for malformed input
            raise RoleError(f"a method of a gateway's call that is not msgpack: {error}") from None
        if type(group) is not str or type(options) is not dict or options.keys() - _SAFE_OPTIONS:
            raise RoleError("a method of a gateway's call with options that may be code")
    else:
        name = method
    if type(name) is not str:
        raise RoleError("a method of a gateway's call without a name")
    return name.partition("@")[0]
