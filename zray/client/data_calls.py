"""Encodes call arguments as plain data, which the receiver decodes without unpickling.

Gateways send such calls, and data-only actors accept nothing else. An unsuitable argument is
rejected here, so that the caller gets a clear error (docs/internals/threat-model.md, "Roles").
"""

from typing import Any

from zray import errors
from zray.protocol import knobs
from zray.protocol.limits import GATEWAY_CALL_BYTES_MAX
from zray.protocol.method_names import MethodField, options_of
from zray.refs import ObjectRef
from zray.serialization.safe_codec import encode_data


def data_arguments(method: MethodField, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Encode the arguments of a call. `method` is its name or packed spec.

    Raises:
        SerializationError: an argument is not plain data.
        OptionError: an option contains code, or the arguments are too large.
    """
    if "retry" in options_of(method):
        raise errors.OptionError(
            "retry_exceptions names classes, which are code, and only data can be sent"
            " here: set it in @zray.method instead",
            option="retry_exceptions",
        )
    for value in (*args, *kwargs.values()):
        if isinstance(value, ObjectRef):
            raise errors.SerializationError(
                "only data can be sent here, and no ObjectRef: get() it and send the"
                " value, or pass it through an actor that accepts refs"
            )
    data = encode_data([list(args), kwargs] if kwargs else args)
    check_size(data)
    return data


def check_size(data: bytes) -> None:
    """Raise OptionError if the encoded arguments are too large."""
    if len(data) > GATEWAY_CALL_BYTES_MAX:
        knobs.reached("GATEWAY_CALL_BYTES_MAX")
        raise errors.OptionError(
            f"the arguments are {len(data)} bytes, and a data-only call is limited to"
            f" {GATEWAY_CALL_BYTES_MAX}: send them in parts",
            option="args",
        )
