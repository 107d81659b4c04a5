"""Exports functions, classes, source text and archives to the GCS, and fetches them, by their hash.

The GCS deletes an entry that nothing names (brokers/handlers/code_collector.py). It asks this
process first, which then forgets the upload, so that a later use uploads the entry again.
"""

import threading
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import ref as weak_ref

from zray.interrupts.locks import interrupt_safe
from zray.protocol import knobs, messages
from zray.serialization.closure_tasks import ClosureFamilies
from zray.serialization.functions import export

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.rpc import RpcClient

_PINS_MAX = knobs.rebuilds(1024, tiny=4)
"""The classes and closures that one process stores for its job. Values that name further ones
contain them."""
_PINNED_BYTES_MAX = knobs.rebuilds(32 << 20)
"""The same limit on their size."""


class LoadingCode(threading.local):
    """Whether a worker's thread is loading a function or a class, which may import user modules.

    The code's id cannot show whether such a module exports that code again. A pickle by value
    depends on the module's globals and on the identity of strings, which differ between processes.
    """

    is_active = False
    EXPLANATION = (
        "a worker imports a module to load a class or a function, and the top level of that module"
        " runs this line again. Move the line into a function, or under"
        ' `if __name__ == "__main__":`. In a web application it belongs in the lifespan, after'
        ' zray.embed("auto"), which lets all workers of the server share the actors'
    )

    @contextmanager
    def active(self) -> Generator[None]:
        outer, self.is_active = self.is_active, True
        try:
            yield
        finally:
            self.is_active = outer


loading_code = LoadingCode()


class FunctionTable:
    """One process's access to the function table. It exports each entry once."""

    is_code_cache = True

    def __init__(self, connection: Connection, rpc: RpcClient, hooks: Hooks) -> None:
        self._connection = connection
        self._rpc = rpc
        self._hooks = hooks
        self._exported: dict[bytes, bool] = {}
        """Whether each entry was used since the collector last asked about it."""
        self._refs: dict[bytes, Sequence[Any]] = {}
        self._pinned: dict[bytes, None] = {}
        self._pinned_bytes = 0
        self._may_pin = True
        """False in a worker whose job had pinned too much when the worker started."""
        self._uploads: list[None] = []
        """One item for each upload in progress, whose entries nothing names yet."""
        self._postponed: dict[bytes, bytes] = {}
        self._holders: dict[int, weak_ref[Any]] = {}
        """The objects of the program that name entries for later use, such as actor classes. A
        WeakSet would run Python code when one of them dies, which could swallow a Ctrl-C."""
        self._prune_at = 0
        self.archives: dict[Any, str] = {}
        """The names of the uploaded directories and modules of runtime_envs, by their contents."""
        self.archive_copies: dict[str, str] = {}
        """The names of the archives that this process has copied to the GCS, by their hash."""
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
            self.store(*entry)
        self._postponed = {}
        self.store(function_id, data, refs)
        if modules and not any(_mentions(data, name) for name in modules):
            self.independent.add(function_id)
        return function_id, refs

    def store(self, digest: bytes, data: bytes, refs: Sequence[Any] = ()) -> None:
        """Store an entry that a spec is about to name. It is sent with the next flush."""
        with self._connection.lock:
            if self.use(digest):
                return
            session = self._connection.session
            for ref in refs:
                session.references.share(ref.key)
            mark_exported = partial(self._exported.__setitem__, digest, True)
            session.outbox.call(messages.PutFunction(digest, data), then=(mark_exported,))

    def keep(self, digest: bytes, refs: Sequence[Any]) -> None:
        """Keep objects for as long as the entry that refers to them."""
        if refs:
            self._refs[digest] = refs

    def kept(self, digest: bytes) -> Sequence[Any]:
        return self._refs.get(digest, ())

    def has(self, digest: bytes) -> bool:
        return digest in self._exported

    def use(self, digest: bytes) -> bool:
        """Return whether an entry that this process has stored is still there, and keep it."""
        with self._connection.lock:
            if digest in self._exported:
                self._exported[digest] = True
            return digest in self._exported

    def store_with_next(self, digest: bytes, data: bytes) -> None:
        """Store data before the next export. A program that only calls actors never sends it."""
        self._postponed = {**self._postponed, digest: data}

    def put(self, digest: bytes, data: bytes) -> None:
        """Store an entry that values name. It stays for as long as this process's job."""
        if digest not in self._pinned:
            self.store(digest, data)
            self.pin([digest])
            self._pinned_bytes += len(data)

    def put_if_room(self, digest: bytes, data: bytes) -> bool:
        """Do put(), unless this process has pinned too much. Return whether values may name it."""
        if digest not in self._pinned:
            if not self._may_pin:
                return False
            if len(self._pinned) >= _PINS_MAX:
                knobs.reached("_PINS_MAX")
                return False
            if self._pinned_bytes >= _PINNED_BYTES_MAX:
                knobs.reached("_PINNED_BYTES_MAX")
                return False
            self.put(digest, data)
        return True

    def pin(self, digests: Iterable[bytes]) -> None:
        """Keep entries for as long as this process's job."""
        new = dict.fromkeys(each for each in digests if each not in self._pinned)
        if new:
            with self._connection.lock:
                mark_pinned = partial(self._pinned.update, new)
                self._connection.session.outbox.call(messages.PinCode([*new]), then=(mark_pinned,))

    def hold(self, holder: object) -> None:
        """Keep the entries that one of zray's objects names, for as long as that object lives."""
        with self._connection.lock:
            if len(self._holders) >= self._prune_at:
                self._holders = {id(each): weak_ref(each) for each in self.holders()}
                self._prune_at = 2 * len(self._holders) + 16
            self._holders[id(holder)] = weak_ref(holder)

    def holders(self) -> list[Any]:
        living = (each() for each in [*self._holders.values()])
        return [each for each in living if each is not None]

    @contextmanager
    def uploading(self) -> Generator[None]:
        """Keep all entries of this process during an upload of several."""
        self._uploads.append(None)
        try:
            yield
        finally:
            self._uploads.pop()

    def fetch(self, digest: bytes, *, is_optional: bool = False) -> bytes:
        """Return the data that any process has stored under this hash."""
        data, job, may_pin = self._rpc.request(messages.GetFunction(digest, is_optional))
        if job is not None and self._hooks.worker is not None:
            self._may_pin = may_pin
            self._hooks.worker.on_job(job)
        return bytes(data)

    # -- the collector's questions ---------------------------------------------------------------

    def begin_watching(self, digests: set[bytes]) -> set[bytes]:
        """Start to record the uses of these entries. Return those that an upload needs."""
        with self._connection.lock:
            own = digests & self._exported.keys()
            self._exported.update(dict.fromkeys(own, False))
            return own if self._uploads else set()

    def forget_unless_used(self, digests: set[bytes]) -> set[bytes]:
        """Forget and return those of the entries that were not used since begin_watching()."""
        with self._connection.lock:
            unused = {each for each in digests if not self._exported.get(each)}
            for digest in unused:
                self._exported.pop(digest, None)
                self._pinned.pop(digest, None)
                self._refs.pop(digest, None)
            self.independent -= unused
        return unused


def _mentions(pickled: bytes, module: str) -> bool:
    """Return whether a pickle has a module's package as a string, or as the start of a path."""
    package = module.partition(".")[0].encode()
    return bytes([len(package) & 0xFF]) + package in pickled or package + b"." in pickled
