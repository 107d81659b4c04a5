"""Sends a node's messages to processes: by transport, by control channel, or as RPC replies.

Messages for other nodes and their processes go to a callback. Sending never blocks: data
that the kernel does not accept is sent when the socket becomes writable.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from zray import errors
from zray.net.node_sockets import ProcessDealers
from zray.net.poller import READABLE, WRITABLE
from zray.net.unix_stream import Channel
from zray.protocol import knobs, messages
from zray.protocol.codec import Message, encode
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import CONTROL_BACKLOG_BYTES_MAX
from zray.serialization.exceptions import encode_exception

from .loop import Loop
from .registry import Process, Processes

_SendRemote = Callable[[bytes, bytes, tuple[bytes, ...], float], bool]
"""Takes a node or a remote process, a header, the payloads, and the time to send by."""


@dataclass(eq=False)
class ProcessSender:
    """Routes the messages of one node to processes."""

    _node_id: NodeId
    _loop: Loop
    _processes: Processes
    _peers: ProcessDealers
    on_own_states: Callable[[messages.ActorState], None]
    """Gets the ACTOR_STATE messages for the node itself, which also watches actors."""

    def __post_init__(self) -> None:
        self._remote_workers: Mapping[ProcessId, Process] = {}
        self._send_remote: _SendRemote | None = None
        self._flush_relayed: Callable[[], None] = lambda: None
        """Keeps the node's own message, such as a notice of a death, behind relayed results."""

    def join(
        self,
        remote_workers: Mapping[ProcessId, Process],
        send_remote: _SendRemote,
        flush_relayed: Callable[[], None],
    ) -> None:
        self._remote_workers = remote_workers
        self._send_remote = send_remote
        self._flush_relayed = flush_relayed

    def process_of(self, process_id: ProcessId) -> Process | None:
        """Return a local process or a leased remote worker."""
        return self._processes.by_id.get(process_id) or self._remote_workers.get(process_id)

    def pid_of(self, process_id: ProcessId) -> int:
        process = self.process_of(process_id)
        return 0 if process is None else process.pid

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
        if type(message) is messages.ActorState and peer == self._node_id:
            self.on_own_states(message)
            return
        header = encode(message)
        if self._send_remote is not None and node_of(peer) != self._node_id:
            self._send_remote(peer, header, payloads, send_by)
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

    def pass_descriptors(
        self, process: Process, message: messages.Control, descriptors: tuple[int, ...]
    ) -> bool:
        """Send descriptors on a control channel, unless that has a backlog. May raise OSError."""
        stream = process.control_channel
        if stream.outbound:
            return False
        stream.queue(encode(message), descriptors)
        if stream.outbound_bytes:
            self._loop.modify(stream.fileno(), READABLE | WRITABLE)
        return True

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

    def _queue(self, stream: Channel, packed: bytes) -> None:
        self._flush_relayed()
        stream.queue(packed)
        if stream.outbound_bytes:  # The node's handler of the stream writes the rest.
            self._loop.modify(stream.fileno(), READABLE | WRITABLE)
