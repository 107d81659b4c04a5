"""Serializes errors that arise in the node rather than in user code."""

from zray.protocol import outcome
from zray.serialization.exceptions import encode_exception


def error_outcome(error: BaseException) -> bytes:
    return outcome.error(encode_exception(error, where="node"))
