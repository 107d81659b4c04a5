"""The mailbox of a node: its ZeroMQ sockets to and from its processes.

What    Inbox, the one bound ROUTER of a node, which only receives; Peers, a send-only DEALER
        for each of its processes (the pattern of RFC 36/ZRE). One socket to poll, whoever
        writes; and the edge-triggered descriptor can't be swallowed by a send on the same socket.
Never   blocks in send: what a receiver has no room for stays in the process that sent it, where
        credits above bound it.
"""

import contextlib
import os
import socket as _socket
import threading
from collections.abc import Sequence
from typing import TypeAlias

import zmq
from zmq.backend import Socket as _Backend

from zray.protocol.limits import INBOX_MESSAGES_MAX, MAILBOX_MESSAGE_BYTES_MAX

from .endpoints import ipc_endpoint as ipc_endpoint
from .zmtp import Message as Message

# The methods of pyzmq's C layer: its Python layer costs 0.15 us a call and 3 us for each Again.
_send = _Backend.send
_recv = _Backend.recv
_SNDMORE = 2
_DONTWAIT = 1

Again = zmq.Again
Context: TypeAlias = "zmq.Context[zmq.Socket[bytes]]"


def new_context() -> Context:
    """Return zray's own context: its own I/O thread, no collision with the user's ZAP handler."""
    context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, 16384)
    context.set(zmq.BLOCKY, 0)
    return context


class Inbox:
    """The ROUTER that a node receives from. One thread at a time."""

    def __init__(self, context: Context, endpoint: str) -> None:
        self.endpoint = endpoint
        self.socket = context.socket(zmq.ROUTER)
        self.socket.set_hwm(INBOX_MESSAGES_MAX)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.MAXMSGSIZE, MAILBOX_MESSAGE_BYTES_MAX)
        self.socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        admit_same_user(self.socket)
        self.socket.bind(endpoint)
        self.descriptor = int(self.socket.get(zmq.FD))

    def receive(self, blocking: bool = False) -> Message | None:
        """Return (sender, header, payloads) of the next message, or None where there is none.

        Blocking waits as long as the socket's RCVTIMEO says.
        The sender is its socket's routing id, which is believed for the token in it.
        """
        socket = self.socket
        try:
            sender = _recv(socket, 0 if blocking else _DONTWAIT)
        except Again:
            return None
        payloads: list[bytes] = []
        # A Frame knows for 0.4 us whether more follow (RCVMORE: 1.3 us); counting by the header
        # instead would let a lying peer shift the framing of every message behind its own.
        frame = _recv(socket, 0, False)
        header: bytes = frame.bytes
        while frame.more:
            frame = _recv(socket, 0, False)
            payloads.append(frame.bytes)
        return sender, header, payloads

    def close(self) -> None:
        """Close the socket and remove its path."""
        self.socket.close(0)
        with contextlib.suppress(FileNotFoundError):  # The node removes what the dead have left.
            os.unlink(self.endpoint.removeprefix("ipc://"))


def admit_same_user(socket: "zmq.Socket[bytes]") -> None:
    """Let a socket that is to be bound to ipc take this user and root alone, by the kernel's word.

    The folder it is in keeps others out already; this is for one whose mode was changed.
    """
    if hasattr(_socket, "SO_PEERCRED"):
        for uid in {os.getuid(), 0}:
            socket.setsockopt(zmq.IPC_FILTER_UID, uid)


class Peers:
    """Send-only DEALERs by the peer's process id. Any thread may send.

    Args:
        context: of the process.
        routing_id: what receivers see of the sender, zray/net/tokens.py; may be set until the
            first connect().
    """

    def __init__(self, context: Context, routing_id: bytes = b"") -> None:
        self._context = context
        self.routing_id = routing_id
        self._sockets: dict[bytes, zmq.Socket[bytes]] = {}
        self._lock = threading.Lock()

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Open the way to ``peer``; a second call for the same peer does nothing.

        Raises OSError where there is no descriptor for one.
        """
        with self._lock:
            if peer in self._sockets:
                return
            try:
                socket = self._context.socket(zmq.DEALER)
            except zmq.ZMQError as error:
                raise OSError(error.errno, str(error)) from error
            socket.set_hwm(0)
            socket.setsockopt(zmq.LINGER, 0)
            socket.setsockopt(zmq.ROUTING_ID, self.routing_id)
            # Who does not read at the moment, or is stopped, takes the connection later.
            socket.setsockopt(zmq.HANDSHAKE_IVL, 0)
            socket.setsockopt(zmq.RECONNECT_STOP, zmq.RECONNECT_STOP_CONN_REFUSED)
            socket.connect(endpoint)
            self._sockets[peer] = socket

    def knows(self, peer: bytes) -> bool:
        """Return whether connect() was called for this peer."""
        return peer in self._sockets

    def send(self, peer: bytes, header: bytes, payloads: Sequence[bytes] = ()) -> bool:
        """Send one message; False where the peer is not connected (it died, or never was)."""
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
        """Close the way to a peer that is gone."""
        with self._lock:
            socket = self._sockets.pop(peer, None)
            if socket is not None:
                socket.close(0)

    def close(self, linger_ms: int = 0) -> None:
        """Close all; what is queued gets ``linger_ms`` to leave."""
        with self._lock:
            for socket in self._sockets.values():
                socket.close(linger_ms)
            self._sockets.clear()
