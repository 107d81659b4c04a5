"""The key-value store of the GCS, for small values that programs share.

Values are bytes and are never pickled. On a persistent node they outlive the driver, and they
survive a restart of the node in the same directory.
"""

from typing import Any

from zray.client import global_state
from zray.errors import GcsError
from zray.protocol import messages
from zray.protocol.limits import KV_VALUE_BYTES_MAX
from zray.protocol.limits import OPTION_BYTES_MAX as OPTION_BYTES_MAX  # A released name.
from zray.protocol.packing import encode_text
from zray.protocol.sizes import check_option_size, check_size


def _request(op: str, key: str | bytes, namespace: str, *rest: Any) -> Any:
    """Check the size of the key and the namespace, and send a request to the node."""
    advice = "store a hash of a longer name instead"
    check_option_size("a key of the key-value table", key, instead=advice, error_type=GcsError)
    check_option_size("a namespace", namespace, instead=advice, error_type=GcsError)
    packed = encode_text(key) if isinstance(key, str) else key
    return global_state.runtime().rpc.request(messages.Kv(op, [namespace, packed, *rest]))


def put(key: str | bytes, value: bytes, *, namespace: str = "", overwrite: bool = True) -> bool:
    """Store a value, and return whether the key is new.

    Args:
        key: the key, which may have at most 499 bytes together with the namespace.
        value: the value, at most 64 MiB.
        namespace: the namespace of the key. Namespaces are independent of each other.
        overwrite: if false, keep an existing value.

    Raises:
        GcsError: the key or the value is too long, or cannot be stored.
    """
    if not isinstance(value, bytes):
        raise TypeError(f"a value of the key-value table is bytes, not {type(value).__name__}")
    check_size("a value of the key-value table", value, KV_VALUE_BYTES_MAX, error_type=GcsError)
    new: bool = _request("put", key, namespace, value, overwrite)
    return new


def get(key: str | bytes, *, namespace: str = "") -> bytes | None:
    """Return the value of a key, or None if the key does not exist."""
    value: bytes | None = _request("get", key, namespace)
    return value


def delete(key: str | bytes, *, namespace: str = "") -> bool:
    """Delete a key, and return whether it existed."""
    existed: bool = _request("delete", key, namespace)
    return existed


def exists(key: str | bytes, *, namespace: str = "") -> bool:
    """Return whether a key exists."""
    is_present: bool = _request("exists", key, namespace)
    return is_present


def keys(prefix: str | bytes = b"", *, namespace: str = "") -> list[bytes]:
    """Return the keys that start with a prefix, in sorted order."""
    matches: list[bytes] = _request("keys", prefix, namespace)
    return matches
