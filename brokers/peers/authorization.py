"""What processes of clients and gateways may say to those of others: looked at on its way.

What    A client brings on what its own processes say. Of a gateway's processes only calls of actors
        are brought on, whose arguments are data (zray/serialization/safe_codec.py): a pickle is
        code. refused_calls() finds those that are not, so that their callers hear why.
Never   unpickles; sends; looks at what a node says (validation.py).
Spec    docs/explanation/threat-model.md, "Roles".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import frames, messages, outcome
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
"""Of those that begin with two underscores: the others reach into the instance."""
_SAFE_OPTIONS = frozenset(("name", "backlog", "retries"))
"""Of a call: retry_exceptions would be pickled classes."""
_RETURNS_MAX = 1 << 16


@dataclass(slots=True)
class RefusedCalls:
    """Calls of a gateway that are not brought on.

    Args:
        numbers: of all their returns.
        reason: why, for people.
    """

    numbers: list[int] = field(default_factory=list)
    reason: str = ""


def check_sources(role: Role, peer: NodeId, sealed: Sequence[bytes | memoryview]) -> None:
    """Raise RoleError where an envelope is not of a process of the node that brings it."""
    try:
        for envelope in sealed:
            check_envelope(envelope, peer[:NODE_PREFIX_BYTES])
    except RemoteProtocolError as error:
        raise RoleError(f"a {role} may send only what its own processes say: {error}") from None


# -- gateways --------------------------------------------------------------------------------------


def refused_calls(payloads: Sequence[Any]) -> RefusedCalls | None:
    """Look at what a process of a gateway says to another one; None: it is brought on.

    Args:
        payloads: of RELAY: the header of the inner message, and its own payloads.

    Raises RoleError for all that is neither a call nor part of one, which a driver of this release
    does not send.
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
        raise RoleError("calls of a gateway that are no list")
    if type(incarnation) is not int:
        raise RoleError("calls of a gateway to a life of their actor that is no number")
    refused = RefusedCalls()
    for row in rows:
        number, returns, reason = _look(row)
        refused.reason = refused.reason or reason
        # All of them: the others were made before or after it, and are to come in that order.
        refused.numbers += [return_number(number, index) for index in range(max(1, returns))]
    return refused if refused.reason else None


def _check_consumed(inner: Sequence[Any]) -> None:
    number, index = inner[frames.FIELDS]
    if type(number) is not int or type(index) is not int:
        raise RoleError("CONSUMED of a gateway with malformed fields")


def _look(row: Any) -> tuple[int, int, str]:
    """Return (number, returns, why it is refused or "") of one call."""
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
    """Return the name in a method's wire name: "name@group", or packed with options."""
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
