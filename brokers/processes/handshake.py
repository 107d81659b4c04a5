"""Accepts unix connections and validates their HELLO before handing them to the node.

A connection is rejected and counted if it sends anything else, stays silent for too long, or claims
the id of a connected process. All connections are rejected while the node has no file descriptor
left. Before its HELLO, a peer cannot make the node keep a descriptor or buffer more than a few
bytes.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct

from zray import errors
from zray.net import node_sockets, unix_stream
from zray.net.retry import is_resource_error
from zray.protocol import knobs, messages
from zray.protocol.codec import Decoder, convert
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import (
    CHANNEL_MESSAGE_BYTES_MAX,
    HELLO_BYTES_MAX,
    HELLO_TIMEOUT_S,
    UNNAMED_CONNECTIONS_MAX,
)
from zray.protocol.runtime_env import ScriptModules
from zray.protocol.version import Release, own_release

from .loop import Loop
from .registry import Processes
from .worker_pool import WorkerPool

_log = logging.getLogger(__name__)

_REPORTED_MAX = knobs.counts(5)
"""The refusals with one reason that are logged between two ticks. Further ones are only counted."""
_REASONS_MAX = knobs.counts(20)
"""The same limit on the number of reasons."""


_HELLO = Decoder([messages.Hello])


class _Details(Struct):
    """The details of a HELLO that the node reads."""

    cwd: str | None = None
    entrypoint: str | None = None
    namespace: str | None = None
    parent_job: str | None = None
    for_job: Annotated[str, Meta(pattern=r"\A([0-9a-f]{16})?\Z")] = ""
    path: list[str] = []
    script_modules: ScriptModules | None = None
    env_vars: dict[str, str] = {}
    release: Release = own_release()


class _DiedEarlyError(errors.RemoteProtocolError):
    """A process was killed before it completed the handshake. This is not counted as a
    rejection."""


class Handshakes:
    """The connections that have not completed the handshake.

    Args:
        directory: the node's directory, which contains the sockets of its processes.
        joined: called with the stream and each valid HELLO.
    """

    def __init__(
        self,
        node: NodeId,
        directory: str,
        joined: Callable[[unix_stream.Channel, messages.Hello], None],
        *,
        loop: Loop,
        listener: unix_stream.Listener,
        processes: Processes,
        workers: WorkerPool,
    ) -> None:
        self._node = node
        self._directory = directory
        self._loop = loop
        self._processes = processes
        self._workers = workers
        self.listener = listener
        self.refused = 0
        self._joined = joined
        self._waiting: dict[unix_stream.Channel, float] = {}
        self._hellos: dict[unix_stream.Channel, messages.Hello] = {}
        """The valid HELLOs that wait because the node has no descriptor for them yet."""
        self._reported: dict[str, int] = {}
        loop.watch(self.listener.fileno(), self._accept)

    def _accept(self) -> None:
        refused_before = self.listener.refused
        while (stream := self.listener.accept()) is not None:
            stream.message_bytes_max = HELLO_BYTES_MAX
            self._waiting[stream] = self._loop.now + HELLO_TIMEOUT_S
            self._loop.watch(stream.fileno(), partial(self._read, stream))
            if len(self._waiting) > UNNAMED_CONNECTIONS_MAX:
                knobs.reached("UNNAMED_CONNECTIONS_MAX")
                oldest = next(iter(self._waiting))
                self._refuse(oldest, "too many connections that say nothing")
            if stream in self._waiting:
                # Read at once: its data may precede the messages of this iteration.
                self._read(stream)
        if self.listener.refused > refused_before:
            self._count(
                self.listener.refused - refused_before,
                "no file descriptor is left for a"
                " connection: raise the limit (ulimit -n) before starting the node",
            )

    def _read(self, stream: unix_stream.Channel) -> None:
        try:
            received, alive = stream.drain(messages_max=1)
            if not received and alive:
                return
            if not received:
                if not stream.inbound_bytes:
                    raise _DiedEarlyError("it closed before HELLO")
                raise errors.RemoteProtocolError("it closed in the midst of HELLO")
            hello = _HELLO.decode(received[0])
            self._check(hello, stream.peer_pid)
        except _DiedEarlyError:
            self._drop(stream)
            return
        except errors.RemoteProtocolError as error:
            self._refuse(stream, str(error))
            return
        self._loop.unwatch(stream.fileno())
        self._hellos[stream] = hello
        self._admit(stream)

    def _admit(self, stream: unix_stream.Channel) -> None:
        """Hand a connection to the node. If no descriptor is free, tick() tries again."""
        try:
            self._joined(stream, self._hellos[stream])
        except OSError as error:
            if not is_resource_error(error):
                raise
            return
        del self._waiting[stream], self._hellos[stream]
        stream.message_bytes_max = CHANNEL_MESSAGE_BYTES_MAX
        # Data that followed the HELLO has already left the socket, so no poll would report it.
        self._loop.callbacks[stream.fileno()]()

    def _check(self, hello: messages.Hello, peer_pid: int) -> None:
        """Raise RemoteProtocolError unless the peer may connect as the process that it names.

        ``peer_pid`` comes from the kernel. Process ids are visible in file names, so knowing an id
        does not prove that the peer is that process.
        """
        process_id, role, details = hello.process, hello.role, hello.details
        if node_of(process_id) != self._node or process_id == self._node:
            raise errors.RemoteProtocolError(
                "HELLO with an id that is not of this node: it must begin with the first 4 bytes"
                " of the node's, and not be the node's own"
            )
        processes = self._processes
        if processes.died_recently(process_id):
            raise _DiedEarlyError("its other connection has already reported its death")
        known = processes.by_id.get(process_id)
        if role == "calls":
            if known is None or known.rpc_stream is not None:
                raise errors.RemoteProtocolError(
                    "HELLO for the RPC stream of an unknown process, or a second time"
                )
            if peer_pid != known.control_channel.peer_pid:
                raise errors.RemoteProtocolError(
                    f"HELLO for the RPC stream of {known}, by another process"
                )
            return
        if known is not None:
            raise errors.RemoteProtocolError(f"HELLO of {known}, which is already connected")
        if role == "worker":
            if process_id not in processes.starting:
                raise errors.RemoteProtocolError("HELLO of a worker that this node did not fork")
            forked = self._workers.by_process.get(process_id)
            if peer_pid and forked is not None and forked.pid not in (0, peer_pid):
                raise errors.RemoteProtocolError("HELLO of a worker, by another process")
        elif role not in ("driver", "observer"):
            raise errors.RemoteProtocolError("HELLO in a role that does not exist")
        # The endpoint is derived from the process id. The peer's own claim is not trusted.
        details["endpoint"] = node_sockets.ipc_endpoint(self._directory, process_id.hex())
        try:
            convert(details, _Details)
        except ValueError as error:
            raise errors.RemoteProtocolError(f"HELLO with malformed details: {error}") from None

    def _refuse(self, stream: unix_stream.Channel, reason: str) -> None:
        self._drop(stream)
        self._count(1, reason)

    def _drop(self, stream: unix_stream.Channel) -> None:
        del self._waiting[stream]
        self._hellos.pop(stream, None)
        self._loop.unwatch(stream.fileno())
        stream.close()

    def _count(self, count: int, reason: str) -> None:
        self.refused += count
        summary = reason.partition(":")[0]  # The details vary with what the peer has sent.
        reported = self._reported.get(summary, 0)
        # A flood of connections must neither fill the disk nor hide the other reasons.
        if reported < _REPORTED_MAX and len(self._reported) < _REASONS_MAX:
            self._reported[summary] = reported + 1
            _log.warning(f"refused {count} connections: {reason}")
        elif reported >= _REPORTED_MAX:
            knobs.reached("_REPORTED_MAX")
        else:
            knobs.reached("_REASONS_MAX")

    def tick(self, now: float) -> None:
        """Retry waiting HELLOs and reject connections that have timed out. Called twice a
        second."""
        self._reported.clear()
        for stream, hello in list(self._hellos.items()):
            if hello.process in self._processes.by_id:
                self._refuse(stream, "HELLO with the id of a process that has connected meanwhile")
            else:
                self._admit(stream)
        for stream in [stream for stream, until in self._waiting.items() if until < now]:
            reason = "no descriptor" if stream in self._hellos else "no HELLO"
            self._refuse(stream, f"{reason} within {HELLO_TIMEOUT_S} s")

    def close(self) -> None:
        """Stop accepting, and close the pending connections."""
        self._loop.unwatch(self.listener.fileno())
        self.listener.close()
        for stream in list(self._waiting):
            self._drop(stream)
