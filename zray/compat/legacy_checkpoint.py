"""Reads the states in journals that release 0.1 has exported.

Current checkpoints use zray/serialization/instance_state.py. The old pickles name _begin() and
_itself().
"""

from __future__ import annotations

from typing import Any

from zray.serialization import blob
from zray.serialization.instance_state import build_instance

_loading: dict[str, Any] = {}
"""The class of the instance that is being loaded, and then the instance itself."""


def _begin(*arguments: Any) -> Any:
    cls = _loading["class"]
    _loading["instance"] = cls.__new__(cls, *arguments)
    return _loading["instance"]


def _itself() -> Any:
    return _loading["instance"]


def restore_instance(cls: type, encoded: bytes | memoryview) -> Any:
    """Return an instance of `cls` with a state of release 0.1."""
    _loading["class"] = cls
    try:
        return build_instance(blob.decode(encoded, writable=True))
    finally:
        _loading.clear()
