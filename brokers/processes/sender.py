"""Sends a node's messages to processes: by transport, by control channel, or as RPC replies.

Messages for other nodes and their processes go through the RemoteSender. Sending never blocks: data
that the kernel does not accept is sent when the socket becomes writable.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from zray import errors
from zray.net.node_sockets import ProcessDealers
from zray.net.poller import READABLE, WRITABLE
from zray.net.unix_stream import Channel
from zray.protocol import messages
from zray.protocol.codec import Message, encode
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import CONTROL_BACKLOG_BYTES_MAX
from zray.serialization.exceptions import encode_exception

from .loop import Loop
from .registry import Process, Processes


class RemoteSender(Protocol):
    """The route to processes on other nodes."""

    @property
    def remote_workers(self) -> Mapping[bytes, Process]:
        """The workers that this node has leased from other nodes."""

    def to_process(self, peer: bytes, header: bytes, payloads: tuple[bytes, ...]) -> bool:
        """Send to another node, or to one of its processes."""


class ProcessSender:
    """Routes the messages of one node to processes.

    Args:
        peers: the sockets to the transports of local processes.
        read_control_channel: called when a process's control channel is readable or closed.
        read_rpc_stream: called when a process's RPC stream is readable or closed.
    """

    def __init__(
        self,
        node: NodeId,
        loop: Loop,
        peers: ProcessDealers,
        processes: Processes,
        *,
        read_control_channel: Callable[[Process], None],
        read_rpc_stream: Callable[[Process], None],
    ) -> None:
        self.remote: RemoteSender | None = None
        """Set if the node is in a cluster."""
        self._node = node
        self._loop = loop
        self._peers = peers
        self._processes = processes
        self._read_control_channel = read_control_channel
        self._read_rpc_stream = read_rpc_stream

    def process_of(self, process_id: ProcessId) -> Process | None:
        """Return a local process or a leased remote worker."""
        process = self._processes.by_id.get(process_id)
        if process is None and self.remote is not None:
            return self.remote.remote_workers.get(process_id)
        return process

    def send(self, peer: bytes, message: Message, *, payloads: tuple[bytes, ...] = ()) -> None:
        """Send to a process's transport, or to another node."""
        header = encode(message)
        if self.remote is not None and node_of(peer) != self._node:
            self.remote.to_process(peer, header, payloads)
        else:
            self._peers.send(peer, header, payloads)

    def notify(self, process_id: ProcessId, message: messages.Control) -> None:
        """Send on a process's control channel."""
        process = self.process_of(process_id)
        if process is not None:
            process.control_channel.queue(encode(message))
            if process.control_channel.outbound_bytes:
                self._flush_later(
                    process.control_channel, lambda: self._read_control_channel(process)
                )

    def notify_best_effort(self, process_id: ProcessId, message: messages.Control) -> None:
        """Send a notification that will be repeated. Skip it if the control channel has a
        backlog."""
        process = self._processes.by_id.get(process_id)
        if process and process.control_channel.outbound_bytes <= CONTROL_BACKLOG_BYTES_MAX:
            self.notify(process_id, message)

    def reply(self, process: Process, value: Any, error: Exception | None = None) -> None:
        """Reply to an RPC on the stream that it came from."""
        if process.rpc_stream is None:
            return
        if isinstance(error, errors.GcsFencedError):
            # The node is about to end. The program gets the same error whether this reply or the
            # end comes first.
            error = errors.NodeDiedError(
                "the cluster has declared this node dead, and it restarts: call zray.init() again",
                node_id=node_of(process.process_id).hex(),
            )
        packed = None if error is None else encode_exception(error, where="node")
        try:
            reply = encode(messages.RpcReply(packed, value))
        except errors.LocalProtocolError as too_long:
            size_error = errors.ClusterError(
                f"there is too much to answer at once; ask for less: {too_long}"
            )
            reply = encode(messages.RpcReply(encode_exception(size_error, where="node"), None))
        process.rpc_stream.queue(reply)
        if process.rpc_stream.outbound_bytes:
            self._flush_later(process.rpc_stream, lambda: self._read_rpc_stream(process))

    def _flush_later(self, stream: Channel, read: Callable[[], None]) -> None:
        """Send the rest of a stream's data when the socket becomes writable."""
        loop, descriptor = self._loop, stream.fileno()
        loop.modify(descriptor, READABLE | WRITABLE)

        def ready() -> None:
            if stream.flush():
                loop.modify(descriptor, READABLE)
                loop.callbacks[descriptor] = read
            read()

        loop.callbacks[descriptor] = ready
