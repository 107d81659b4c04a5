"""Restricts what the processes of clients and gateways may send to other processes.

A client or gateway may relay only messages of its own processes. A gateway's processes may only
call actors, and the arguments must be plain data (zray/serialization/safe_codec.py), because a
pickle is code. These checks never unpickle anything. See docs/internals/threat-model.md.
"""

from collections.abc import Sequence
from typing import Any

from msgspec import Struct, field

from zray.errors import RemoteProtocolError
from zray.protocol import knobs, messages, outcome
from zray.protocol.codec import Decoder
from zray.protocol.ids import (
    NODE_PREFIX_BYTES,
    TASK_NUMBER_MAX,
    NodeId,
    return_number,
)
from zray.protocol.method_names import (
    CLIENT,
    DISCONNECT_HOOK,
    IF_EXISTS,
    PINNED,
    REQUEST,
    STAMP,
    SUBSCRIPTION,
    parse_untrusted,
)
from zray.protocol.relay import check_envelope
from zray.protocol.roles import Role
from zray.protocol.rows import MethodCall

from .validation import RoleError

_SAFE_METHODS = ("__call__", "__ray_ready__", DISCONNECT_HOOK)
"""The dunder methods that a gateway may call. The others give access to the instance's internals.
"""
_SAFE_OPTIONS = frozenset(
    ("name", "backlog", "retries", "key", IF_EXISTS, CLIENT, PINNED, REQUEST, STAMP, SUBSCRIPTION)
)
"""The call options that a gateway may set. retry_exceptions would contain pickled classes."""
_RETURNS_MAX = knobs.raises(1 << 16)
"""The return values of one call through a gateway. A node disconnects a gateway that asks for
more."""
_DIGEST_BYTES_MAX = knobs.raises(32)
"""The size of the digest of an idempotency key. A node disconnects a gateway that sends a longer
one."""
_OF_GATEWAYS = Decoder[messages.ToWorker]([messages.Call, messages.Consumed])


class RefusedCalls(Struct):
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
    try:
        message = _OF_GATEWAYS.decode(bytes(payloads[0]) if len(payloads) == 1 else b"")
    except RemoteProtocolError as error:
        raise RoleError(f"a gateway may call actors, and has sent {error}") from None
    if not isinstance(message, messages.Call):
        return None
    if not message.calls:
        raise RoleError("a gateway's CALL has no calls")
    refused = RefusedCalls()
    for call in message.calls:
        reason = reason_to_refuse(call)
        refused.reason = refused.reason or reason
        # Refuse all calls of the message, because they must run in order.
        refused.numbers += [
            return_number(call.number, index) for index in range(max(1, call.returns))
        ]
    return refused if refused.reason else None


def reason_to_refuse(call: MethodCall) -> str:
    """Return the reason to refuse one call, or ""."""
    is_in_range = 0 <= call.number <= TASK_NUMBER_MAX and -1 <= call.returns <= _RETURNS_MAX
    if not is_in_range or call.oldest is not None:
        if call.returns > _RETURNS_MAX:
            knobs.reached("_RETURNS_MAX")
        raise RoleError("a call of a gateway with malformed fields")
    name = _method_name(call.method)
    if name.startswith("__") and name not in _SAFE_METHODS:
        return f"a gateway may not call {name}"
    if not outcome.is_data(call.arguments):
        return "a gateway sends data, and these arguments are pickled"
    return ""


def _method_name(method: Any) -> str:
    """Return the name in a method field whose options are plain data."""
    try:
        name, options = parse_untrusted(method)
    except ValueError as error:
        raise RoleError(f"a method of a gateway's call {error}") from None
    if options.keys() - _SAFE_OPTIONS:
        raise RoleError("a method of a gateway's call with options that may be code")
    if type(options.get("key", b"")) is not bytes:
        raise RoleError("a method of a gateway's call with a malformed key")
    if type(options.get(REQUEST, "")) is not str:
        raise RoleError("a method of a gateway's call with a malformed request id")
    match options.get(CLIENT, ["", ""]):
        case [str() | None, str()]:
            pass
        case _:
            raise RoleError("a method of a gateway's call with a malformed client")
    match options.get(STAMP, [b"", 0.0]):
        case [bytes() as digest, float()] if len(digest) <= _DIGEST_BYTES_MAX:
            return name
        case [bytes(), float()]:
            knobs.reached("_DIGEST_BYTES_MAX")
            raise RoleError("a method of a gateway's call with too long a stamp")
        case _:
            raise RoleError("a method of a gateway's call with a malformed stamp")
