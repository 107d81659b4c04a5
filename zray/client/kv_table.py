"""Reads and writes one namespace of the GCS's key-value table."""

from typing import TYPE_CHECKING, Any

from zray.protocol import messages

if TYPE_CHECKING:
    from .core_worker import CoreWorker


class Table:
    """A namespace of the GCS's key-value table."""

    def __init__(self, runtime: CoreWorker, namespace: str) -> None:
        self._rpc, self._namespace = runtime.rpc, namespace

    def _request(self, op: str, *fields: Any) -> Any:
        return self._rpc.request(messages.Kv(op, [self._namespace, *fields]))

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._request("get", key)
        return value

    def put(self, key: bytes, value: bytes) -> None:
        self._request("put", key, value, True)

    def delete(self, key: bytes) -> bool:
        return bool(self._request("delete", key))

    def keys(self, prefix: bytes) -> list[bytes]:
        keys: list[bytes] = self._request("keys", prefix)
        return keys
