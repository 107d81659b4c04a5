"""Sends a node's messages to processes: by transport, by control channel, or as RPC replies.

Messages for other nodes and their processes go through the Cluster. Sending never blocks: data
that the kernel does not accept is sent when the socket becomes writable.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.net.poller import READABLE, WRITABLE
from zray.net.unix_stream import Channel
from zray.protocol import knobs, messages
from zray.protocol.codec import Message, encode
from zray.protocol.ids import ProcessId, node_of
from zray.protocol.limits import CONTROL_BACKLOG_BYTES_MAX
from zray.serialization.exceptions import encode_exception

from .registry import Process

if TYPE_CHECKING:
    from ..node import Node


class ProcessSender:
    """Routes the messages of one node to processes."""

    def __init__(self, node: Node) -> None:
        self._node, self._peers, self._processes = node, node.peers, node.processes

    def process_of(self, process_id: ProcessId) -> Process | None:
        """Return a local process or a leased remote worker."""
        process = self._processes.by_id.get(process_id)
        if process is None and self._node.cluster is not None:
            return self._node.cluster.remote_workers.get(process_id)
        return process

    def send(
        self,
        peer: bytes,
        message: Message,
        *,
        payloads: tuple[bytes, ...] = (),
        send_by: float = 0.0,
    ) -> None:
        """Send to a process's transport, or to another node.

        A message for a remote worker may wait for others until `send_by`.
        """
        if type(message) is messages.ActorState and peer == self._node.node_id:
            self._node.restart_pins.on_states(message.states)
            self._node.handovers.on_states(message.states)
            return
        header = encode(message)
        if self._node.cluster is not None and node_of(peer) != self._node.node_id:
            self._node.cluster.to_process(peer, header, payloads, send_by)
        else:
            self.send_packed(peer, header, payloads)

    def send_packed(self, process_id: ProcessId, header: bytes, payloads: Sequence[bytes]) -> None:
        """Send a packed message to a local process's transport."""
        self._flush_relayed()
        self._peers.send(process_id, header, payloads)

    def notify(self, process_id: ProcessId, message: messages.Control) -> None:
        """Send on a process's control channel."""
        process = self.process_of(process_id)
        if process is not None:
            self._queue(process.control_channel, encode(message))

    def notify_best_effort(self, process_id: ProcessId, message: messages.Control) -> None:
        """Send a notification that will be repeated. Skip it if the control channel has a
        backlog."""
        process = self._processes.by_id.get(process_id)
        if process and process.control_channel.outbound_bytes > CONTROL_BACKLOG_BYTES_MAX:
            knobs.reached("CONTROL_BACKLOG_BYTES_MAX")
        elif process:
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
        self._queue(process.rpc_stream, reply)

    def _flush_relayed(self) -> None:
        """Keep the node's own message, such as a notice of a death, behind relayed results."""
        if self._node.cluster is not None:
            self._node.cluster.relays.flush_deliveries()

    def _queue(self, stream: Channel, packed: bytes) -> None:
        self._flush_relayed()
        stream.queue(packed)
        if stream.outbound_bytes:  # The node's handler of the stream writes the rest.
            self._node.loop.modify(stream.fileno(), READABLE | WRITABLE)
