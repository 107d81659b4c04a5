"""The key-value table of the GCS, for small things that programs agree on.

What    put, get, delete, exists and keys; values are bytes. On a node that stays they outlive
        their driver, and a restart of the node in the same directory.
Never   pickles: what is stored is what was given.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from zray import _global_state
from zray.errors import GcsError
from zray.protocol import messages
from zray.protocol.limits import KV_VALUE_BYTES_MAX, OPTION_BYTES_MAX
from zray.protocol.sizes import check_size

_check = partial(check_size, refusal=GcsError)


def _ask(op: str, key: str | bytes, namespace: str, *rest: Any) -> Any:
    """Ask the node, of nothing that is longer than a key may be."""
    short = "store a hash of a longer name instead"
    _check("a key of the key-value table", key, OPTION_BYTES_MAX, instead=short)
    _check("a namespace", namespace, OPTION_BYTES_MAX, instead=short)
    packed = key.encode() if isinstance(key, str) else key
    return _global_state.runtime().rpc.request(messages.KV, op, [namespace, packed, *rest])


def put(key: str | bytes, value: bytes, *, namespace: str = "", overwrite: bool = True) -> bool:
    """Store a value; returns whether the key is new.

    Args:
        key: at most 500 bytes together with the namespace.
        value: the bytes to keep, at most 64 MiB.
        namespace: keys of different namespaces never meet.
        overwrite: False keeps what is there.

    Raises:
        GcsError: the key or the value is too long, or can't be stored.
    """
    if not isinstance(value, bytes):
        raise TypeError(f"a value of the key-value table is bytes, not {type(value).__name__}")
    _check("a value of the key-value table", value, KV_VALUE_BYTES_MAX)
    new: bool = _ask("put", key, namespace, value, overwrite)
    return new


def get(key: str | bytes, *, namespace: str = "") -> bytes | None:
    """Return the value of a key, None where there is none."""
    value: bytes | None = _ask("get", key, namespace)
    return value


def delete(key: str | bytes, *, namespace: str = "") -> bool:
    """Remove a key; returns whether it was there."""
    gone: bool = _ask("delete", key, namespace)
    return gone


def exists(key: str | bytes, *, namespace: str = "") -> bool:
    """Return whether a key has a value."""
    there: bool = _ask("exists", key, namespace)
    return there


def keys(prefix: str | bytes = b"", *, namespace: str = "") -> list[bytes]:
    """Return the keys that begin with a prefix, in order."""
    found: list[bytes] = _ask("keys", prefix, namespace)
    return found
