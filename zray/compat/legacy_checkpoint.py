"""Reads the states and checksums in journals that release 0.1 has exported.

Current checkpoints use zray/serialization/instance_state.py. The old pickles name _begin() and
_itself().
"""

import marshal
from typing import Any
from zlib import crc32

from zray.protocol import outcome
from zray.serialization import blob
from zray.serialization.instance_state import build_instance

_loading: dict[str, Any] = {}
"""The class of the instance that is being loaded, and then the instance itself."""


def _begin(*arguments: Any) -> Any:  # pyright: ignore[reportUnusedFunction]
    cls = _loading["class"]
    _loading["instance"] = cls.__new__(cls, *arguments)
    return _loading["instance"]


def _itself() -> Any:  # pyright: ignore[reportUnusedFunction]
    return _loading["instance"]


def restore_instance(cls: type, encoded: bytes | memoryview) -> Any:
    """Return an instance of `cls` with a state of release 0.1."""
    _loading["class"] = cls
    try:
        return build_instance(blob.decode(encoded, writable=True))
    finally:
        _loading.clear()


def checksum_of(value: Any) -> int:
    """Return the checksum that release 0.1 wrote, which covered only small, plain results."""
    encoded = blob.encode(value)
    if encoded.refs or (result := blob.to_bytes(encoded))[0] != outcome.PICKLE:
        return 0
    try:
        is_atom = type(value) in (int, float, bool, type(None))
        return crc32(result if is_atom else marshal.dumps(value, 0))
    except ValueError:
        return 0
