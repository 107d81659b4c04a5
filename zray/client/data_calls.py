"""Arguments of a call that are data and nothing else, for who unpickles none.

What    data_arguments() encodes what a gateway sends, and what an actor gets that takes data only.
Never   pickles: what is no data is refused here, where the program reads why.
Spec    docs/explanation/threat-model.md, "Roles".
"""

from __future__ import annotations

from typing import Any

from zray import errors
from zray.protocol.limits import GATEWAY_CALL_BYTES_MAX
from zray.protocol.packing import unpackb
from zray.refs import ObjectRef
from zray.serialization.safe_codec import encode_data


def data_arguments(method: str | bytes, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Return the arguments of a call as data.

    Args:
        method: its name on the wire, which may have options of the call in it.
        args: by position.
        kwargs: by name.

    Raises:
        SerializationError: an argument is no data.
        OptionError: the call has options that are code, or is larger than one of data may be.
    """
    if isinstance(method, bytes) and "retry" in unpackb(method)[2]:
        raise errors.OptionError(
            "retry_exceptions names classes, which are code, and only data can be sent here: set it"
            " at the method",
            option="retry_exceptions",
        )
    for value in (*args, *kwargs.values()):
        if isinstance(value, ObjectRef):
            raise errors.SerializationError(
                "only data can be sent here, and no ObjectRef: get() it and send the value, or let"
                " an actor that takes it pass it on"
            )
    data = encode_data([list(args), kwargs] if kwargs else args)
    check_size(data)
    return data


def check_size(data: bytes) -> None:
    """Raise OptionError where the arguments of a call of data only are too large."""
    if len(data) > GATEWAY_CALL_BYTES_MAX:
        raise errors.OptionError(
            f"the arguments are {len(data)} bytes, and {GATEWAY_CALL_BYTES_MAX} are the most that a"
            " call of data only may have: send them in parts",
            option="args",
        )
