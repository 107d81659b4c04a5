"""The ZeroMQ sockets between a node and its processes.

The node receives from all processes on one ROUTER, and sends to each through its own DEALER, as in
RFC 36 (ZRE). It thus polls a single socket, and no send can consume the event of that socket's
edge-triggered descriptor. Sending never blocks: the DEALERs queue without limit, and credit-based
flow control in the layer above bounds the queues.
"""

import contextlib
import os
import socket as _socket
import threading
from collections.abc import Sequence

import zmq
from zmq.backend import Socket as _Backend

from zray.protocol import knobs
from zray.protocol.limits import RECEIVE_QUEUE_MESSAGES_MAX, SOCKET_MESSAGE_BYTES_MAX

from .endpoints import ipc_endpoint as ipc_endpoint
from .zmtp import Message as Message

# Call pyzmq's C layer directly: its Python layer adds 0.15 us per call and 3 us per Again.
_send = _Backend.send
_recv = _Backend.recv
_get = _Backend.get
_EVENTS = int(zmq.EVENTS)
_POLLIN = 1
_SNDMORE = 2
_DONTWAIT = 1
_SOCKETS_MAX = knobs.raises(16384)
"""The number of ZeroMQ sockets of a node, which needs one for each of its processes. A further
process cannot connect."""

Again = zmq.Again
type Context = zmq.Context[zmq.Socket[bytes]]


def new_context(thread_count: int = 1) -> Context:
    """Return a private context, so that zray shares no I/O thread or ZAP handler with user code."""
    context = zmq.Context(thread_count)
    context.set(zmq.MAX_SOCKETS, _SOCKETS_MAX)
    context.set(zmq.BLOCKY, 0)
    return context


def start_zero_copy_threads() -> None:
    """Have pyzmq start the threads that free zero-copy frames.

    It would otherwise start them in the middle of the first large message. If a job had reached the
    limit of processes by then, that message would be torn, or libzmq would abort.
    """
    zmq.Frame(bytes(zmq.COPY_THRESHOLD), copy=False)


class NodeRouter:
    """The ROUTER on which a node receives from its processes. One thread at a time."""

    def __init__(self, context: Context, endpoint: str) -> None:
        self.endpoint = endpoint
        self.socket = context.socket(zmq.ROUTER)
        self.socket.set_hwm(RECEIVE_QUEUE_MESSAGES_MAX)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.MAXMSGSIZE, SOCKET_MESSAGE_BYTES_MAX)
        self.socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        admit_same_user(self.socket)
        self.socket.bind(endpoint)
        self.descriptor = int(self.socket.get(zmq.FD))
        self._burst_length = 0

    def receive(self, blocking: bool = False) -> Message | None:
        """Return the next message as (sender, header, payloads), or None if there is none.

        The sender is a routing id, which contains the process's token. A blocking call waits for
        the socket's RCVTIMEO.
        """
        socket = self.socket
        burst_length, self._burst_length = self._burst_length, 0
        # Messages usually arrive singly, and this check costs much less than the exception.
        if burst_length == 1 and not blocking and not int(_get(socket, _EVENTS)) & _POLLIN:
            return None
        try:
            sender = _recv(socket, 0 if blocking else _DONTWAIT)
        except Again:
            # libzmq does not report a full queue, but only such a burst can have filled one.
            if burst_length >= RECEIVE_QUEUE_MESSAGES_MAX:
                knobs.reached("RECEIVE_QUEUE_MESSAGES_MAX")
            return None
        self._burst_length = burst_length + 1
        payloads: list[bytes] = []
        # Frame.more takes 0.4 us, and RCVMORE 1.3 us. Trusting the header's payload count instead
        # would let a malicious peer shift the framing of all later messages.
        frame = _recv(socket, 0, False)
        header: bytes = frame.bytes
        while frame.more:
            frame = _recv(socket, 0, False)
            payloads.append(frame.bytes)
        return sender, header, payloads

    def close(self) -> None:
        self.socket.close(0)
        with contextlib.suppress(FileNotFoundError):  # The node may have removed it already.
            os.unlink(self.endpoint.removeprefix("ipc://"))


def admit_same_user(socket: zmq.Socket[bytes]) -> None:
    """Restrict an unbound ipc socket to this user and root, by the peer's credentials.

    The directory's mode already keeps others out; this still protects if the mode was changed.
    """
    if hasattr(_socket, "SO_PEERCRED"):
        for uid in {os.getuid(), 0}:
            socket.setsockopt(zmq.IPC_FILTER_UID, uid)


class ProcessDealers:
    """Send-only DEALERs, by the peer's process id. Any thread may send.

    Args:
        routing_id: the sender's id as receivers see it (tokens.py). It may be changed until the
            first connect().
    """

    def __init__(self, context: Context, routing_id: bytes = b"") -> None:
        self._context = context
        self.routing_id = routing_id
        self._sockets: dict[bytes, zmq.Socket[bytes]] = {}
        self._lock = threading.Lock()

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Connect to a peer, unless already connected. Raise OSError if no descriptor is free."""
        with self._lock:
            if peer in self._sockets:
                return
            try:
                socket = self._context.socket(zmq.DEALER)
            except zmq.ZMQError as error:
                if len(self._sockets) + 1 >= _SOCKETS_MAX:
                    knobs.reached("_SOCKETS_MAX")
                raise OSError(error.errno, str(error)) from error
            socket.set_hwm(0)
            socket.setsockopt(zmq.LINGER, 0)
            socket.setsockopt(zmq.ROUTING_ID, self.routing_id)
            # A busy or stopped process may complete the handshake much later.
            socket.setsockopt(zmq.HANDSHAKE_IVL, 0)
            socket.setsockopt(zmq.RECONNECT_STOP, zmq.RECONNECT_STOP_CONN_REFUSED)
            socket.connect(endpoint)
            self._sockets[peer] = socket

    def knows(self, peer: bytes) -> bool:
        return peer in self._sockets

    def send(self, peer: bytes, header: bytes, payloads: Sequence[bytes] = ()) -> bool:
        """Send a message. Return False if the peer is dead or was never connected."""
        with self._lock:
            socket = self._sockets.get(peer)
            if socket is None:
                return False
            if not payloads:
                _send(socket, header, _DONTWAIT)
                return True
            _send(socket, header, _SNDMORE)
            for payload in payloads[:-1]:
                _send(socket, payload, _SNDMORE)
            _send(socket, payloads[-1], _DONTWAIT)
        return True

    def drop(self, peer: bytes) -> None:
        with self._lock:
            socket = self._sockets.pop(peer, None)
            if socket is not None:
                socket.close(0)

    def close(self, linger_ms: int = 0) -> None:
        """Close all sockets, allowing ``linger_ms`` for queued messages to be sent."""
        with self._lock:
            for socket in self._sockets.values():
                socket.close(linger_ms)
            self._sockets.clear()
