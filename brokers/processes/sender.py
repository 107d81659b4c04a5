"""What a node says to processes: in their mailboxes, on their lifelines, in answer to their calls.

What    Finds the way to each: its own socket and streams, or, for those of other nodes and for
        workers that are lent to this one, whatever Elsewhere is set.
Never   blocks on one of them: what the kernel does not take leaves when it can.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from zray import errors
from zray.net.node_sockets import Peers
from zray.net.poller import READABLE, WRITABLE
from zray.net.unix_stream import Channel
from zray.protocol import frames, messages
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import CHANNEL_MESSAGE_BYTES_MAX, LIFELINE_BACKLOG_BYTES_MAX
from zray.protocol.sizes import check_size
from zray.serialization.exceptions import encode_exception

from .loop import Loop
from .registry import Process, Processes


class Packed(bytes):
    """An answer whose value is packed already, a little at a time."""


class Elsewhere(Protocol):
    """The ways to processes that are not of this node."""

    @property
    def borrowed(self) -> Mapping[bytes, Process]:
        """Workers of other nodes that work for this one."""

    def to_process(self, peer: bytes, header: bytes, payloads: tuple[bytes, ...]) -> bool:
        """Send to a process of another node, or to that node."""


class Post:
    """The ways from one node to processes.

    Args:
        node: whose.
        loop: of that node.
        peers: the mailboxes of its processes.
        processes: those that are connected.
        read_lifeline: called when a process has written to its lifeline, or closed it.
        read_calls: the same of its calls.
    """

    def __init__(
        self,
        node: NodeId,
        loop: Loop,
        peers: Peers,
        processes: Processes,
        *,
        read_lifeline: Callable[[Process], None],
        read_calls: Callable[[Process], None],
    ) -> None:
        self.elsewhere: Elsewhere | None = None
        """Set where there may be other nodes."""
        self._node = node
        self._loop = loop
        self._peers = peers
        self._processes = processes
        self._read_lifeline = read_lifeline
        self._read_calls = read_calls

    def process_of(self, identity: ProcessId) -> Process | None:
        """Return a process of this node, or a borrowed worker."""
        found = self._processes.by_id.get(identity)
        if found is None and self.elsewhere is not None:
            return self.elsewhere.borrowed.get(identity)
        return found

    def send(self, peer: bytes, kind: int, *fields: Any, payloads: tuple[bytes, ...] = ()) -> None:
        """Send to a process's mailbox, or to another node."""
        header = frames.pack(kind, *fields, payloads=len(payloads))
        if self.elsewhere is not None and node_of(peer) != self._node:
            self.elsewhere.to_process(peer, header, payloads)
        else:
            self._peers.send(peer, header, payloads)

    def tell(self, identity: ProcessId, kind: int, *fields: Any) -> None:
        """Send on a process's lifeline."""
        process = self.process_of(identity)
        if process is not None:
            process.lifeline.queue(frames.pack(kind, *fields))
            if process.lifeline.outbound_bytes:
                self._flush_later(process.lifeline, lambda: self._read_lifeline(process))

    def remind(self, identity: ProcessId, kind: int, *fields: Any) -> None:
        """Tell what will be told again: not a process that does not read its lifeline."""
        process = self._processes.by_id.get(identity)
        if process and process.lifeline.outbound_bytes <= LIFELINE_BACKLOG_BYTES_MAX:
            self.tell(identity, kind, *fields)

    def answer(self, process: Process, value: Any, error: Exception | None = None) -> None:
        """Answer a request on the connection it came by."""
        if process.calls is None:
            return
        if isinstance(error, errors.GcsFencedError):
            # The node is about to end: a program sees the same error whichever comes first.
            error = errors.NodeDiedError(
                "the cluster has declared this node dead, and it restarts: call zray.init() again",
                node_id=node_of(process.identity).hex(),
            )
        packed = None if error is None else encode_exception(error, where="node")
        try:
            answer = (
                _with(value)
                if type(value) is Packed
                else frames.pack(messages.ANSWER, packed, value)
            )
        except errors.LocalProtocolError as long:
            why = errors.ClusterError(f"there is too much to answer at once; ask for less: {long}")
            answer = frames.pack(messages.ANSWER, encode_exception(why, where="node"), None)
        process.calls.queue(answer)
        if process.calls.outbound_bytes:
            self._flush_later(process.calls, lambda: self._read_calls(process))

    def _flush_later(self, stream: Channel, read: Callable[[], None]) -> None:
        """The kernel did not take all of it: send the rest when it can."""
        loop, descriptor = self._loop, stream.fileno()
        loop.modify(descriptor, READABLE | WRITABLE)

        def ready() -> None:
            if stream.flush():
                loop.modify(descriptor, READABLE)
                loop.callbacks[descriptor] = read
            read()

        loop.callbacks[descriptor] = ready


def _with(value: Packed) -> bytes:
    """Return an answer with this value, which is its last field: None, there, is the last byte."""
    answer = frames.pack(messages.ANSWER, None, None)[:-1] + value
    what = "the answer"
    check_size(what, len(answer), CHANNEL_MESSAGE_BYTES_MAX, refusal=errors.LocalProtocolError)
    return answer
