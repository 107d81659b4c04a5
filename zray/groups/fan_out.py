"""The parts that groups and topics share, since both send one call to several actors."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray.client import global_state
from zray.client.arguments import Arguments, encode_arguments
from zray.client.hooks import is_unmetered
from zray.protocol import knobs
from zray.serialization.blob import PLAIN

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.slab import Slab
    from zray.protocol.arguments import ArgumentRecord

_SMALL_BYTES_MAX = knobs.tunes(1024, tiny=16)
"""Larger values are encoded once for all receivers."""
_ATOM_BYTES = 16
_READ_INTERVAL_S = 0.001
_WAITED_S = 0.005
"""A get() within this time has read the messages too."""


def small_size(*values: Any) -> int | None:
    """Return the approximate size of small plain values, which are cheaper to pickle than to share.

    For any other values the result is None.
    """
    nbytes = 0
    for value in values:
        kind = type(value)
        if kind not in PLAIN:
            return None
        nbytes += len(value) if kind is str or kind is bytes else _ATOM_BYTES
    return nbytes if nbytes <= _SMALL_BYTES_MAX else None


class SharedArguments:
    """The arguments of several calls, serialized once and written to the store once."""

    def __init__(self, client: CoreWorker, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.plain = (args, kwargs) if kwargs else args
        self.arguments = encode_arguments(client, args, kwargs)
        arrays = self.arguments.arrays.values()
        self.nbytes = self.arguments.encoded.nbytes + sum(each.nbytes for each in arrays)
        self.record: ArgumentRecord | None = None

    def for_call(self) -> Arguments:
        """Return the encoded arguments of one call, which passes them in place of an argument."""
        return _CallArguments(self)


class _CallArguments(Arguments):
    """One call's copy of shared arguments, because the dependency resolver modifies them."""

    __slots__ = ("_shared", "plain")

    def __init__(self, shared: SharedArguments) -> None:
        source = shared.arguments
        self._shared, self.plain = shared, shared.plain
        self.encoded, self.arrays, self.keepalive = source.encoded, source.arrays, source.keepalive
        self.ref_args = {key: [*positions] for key, positions in source.ref_args.items()}

    def place(
        self,
        client: CoreWorker,
        slab: Slab | None = None,
        *,
        is_task: bool = False,
        eager_bytes_max: int = 0,
        name: str = "",
    ) -> ArgumentRecord:
        shared = self._shared
        if shared.record is None:
            # An object crosses the network once for all members on a node, so none is eager.
            shared.record = shared.arguments.place(client)
        return shared.record._replace(entries={**shared.record.entries})


class Poller:
    """Reads a session's messages for a caller that needs fresh routes but may never wait."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._polled_at = self._called_at = 0.0
        self._reads = 0

    def poll(self) -> None:
        """Handle the messages that have arrived, unless some thread has just done so."""
        runtime, now = self._runtime, time.monotonic()
        reads, called_at = runtime.receiver.reads, self._called_at
        has_waited, self._reads, self._called_at = reads != self._reads, reads, now
        if now - self._polled_at < _READ_INTERVAL_S or (has_waited and now - called_at < _WAITED_S):
            return
        if is_interrupting(runtime) or is_disconnected(runtime):
            return
        runtime.connection.check_usable()
        try:
            runtime.receiver.read_pending()
            with runtime.lock:
                pass  # Another thread may be in the middle of a message.
        except BaseException:
            runtime.connection.after_interrupt()
            raise
        if runtime.hooks.reader_loop is not None:
            runtime.hooks.reader_loop.released()
        self._polled_at = time.monotonic()


def is_interrupting(runtime: CoreWorker) -> bool:
    """Return whether the caller is a signal handler or finalizer that has interrupted zray."""
    connection = runtime.connection
    is_busy = connection.read_lock._is_owned() or connection.send_lock._is_owned()
    return is_busy or runtime.deferred.must_defer()


def session() -> CoreWorker:
    """Return the core worker, even if its node is lost and embed() reconnects."""
    runtime = global_state.runtime_if_ready()
    return runtime if runtime is not None and is_disconnected(runtime) else global_state.runtime()


def is_disconnected(runtime: CoreWorker) -> bool:
    """Return whether an embedding program has lost its node. Its calls then must not raise."""
    return runtime.connection.node_died is not None and runtime.hooks.embedding is not None


def unmetered(submit: Callable[..., int], *args: Any) -> int:
    """Submit a call that the max_in_flight of embed() does not refuse."""
    token = is_unmetered.set(True)
    try:
        return submit(*args)
    finally:
        is_unmetered.reset(token)


def _same(value: Any) -> Any:
    return value


def observe[T](
    runtime: CoreWorker,
    key: str,
    read: Callable[[], T],
    to_data: Callable[[T], Any] = _same,
    from_data: Callable[[Any], T] = _same,
) -> T:
    """Return read(), and journal its result as plain data if the caller is a journaled actor.

    A replay or a retry does not call read(). It rebuilds the result from that data.
    """
    recorder = runtime.hooks.recorder
    if recorder is None or not recorder.is_in_call():
        return read()
    results: list[T] = []

    def read_data() -> Any:
        results.append(read())
        return to_data(results[0])

    data = recorder.observe(key, read_data)
    return results[0] if results else from_data(data)
