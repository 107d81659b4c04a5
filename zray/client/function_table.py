"""Exports functions, classes and source text to the GCS, and fetches them, by their hash."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.interrupts.locks import interrupt_safe
from zray.protocol import messages
from zray.serialization.closure_tasks import ClosureFamilies
from zray.serialization.functions import export

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.rpc import RpcClient


class FunctionTable:
    """One process's access to the function table. It exports each entry once."""

    def __init__(self, connection: Connection, rpc: RpcClient, hooks: Hooks) -> None:
        self._connection = connection
        self._rpc = rpc
        self._hooks = hooks
        self._exported: dict[bytes, bool] = {}
        self._postponed: dict[bytes, bytes] = {}
        self.independent: set[bytes] = set()
        """The functions that do not seem to need the job's preloaded modules."""
        self.families = ClosureFamilies()
        self.after_interrupt = connection.after_interrupt

    @interrupt_safe
    def export(self, code: Any, modules: Sequence[str] = ()) -> tuple[bytes, list[Any]]:
        """Export a function or class; return its id and the references that it captures.

        Args:
            modules: if the code mentions none of these, its id is added to `independent`.
        """
        function_id, data, refs = export(code)
        for entry in self._postponed.items():
            self.put(*entry)
        self._postponed = {}
        if modules and not any(_mentions(data, name) for name in modules):
            self.independent.add(function_id)
        if function_id not in self._exported:
            with self._connection.lock:
                for ref in refs:
                    self._connection.session.references.share(ref.key)
            self.put(function_id, data)
        return function_id, refs

    def put(self, digest: bytes, data: bytes) -> None:
        """Store pickled code or source text. It is sent with the next flush."""
        if digest not in self._exported:
            with self._connection.lock:
                mark_exported = (partial(self._exported.__setitem__, digest, True),)
                outbox = self._connection.session.outbox
                outbox.call(messages.PutFunction(digest, data), then=mark_exported)

    def put_with_next(self, digest: bytes, data: bytes) -> None:
        """Store data before the next export. A program that only calls actors never sends it."""
        self._postponed = {**self._postponed, digest: data}

    def fetch(self, digest: bytes, *, is_optional: bool = False) -> bytes:
        """Return the data that any process has stored under this hash."""
        data, job = self._rpc.request(messages.GetFunction(digest, is_optional))
        if job is not None and self._hooks.worker is not None:
            self._hooks.worker.on_job(job)
        return bytes(data)


def _mentions(pickled: bytes, module: str) -> bool:
    """Return whether a pickle has a module's package as a string, or as the start of a path."""
    package = module.partition(".")[0].encode()
    return bytes([len(package) & 0xFF]) + package in pickled or package + b"." in pickled
