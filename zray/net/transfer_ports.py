"""The ROUTER sockets that receive a node's transfers.

libzmq starts all I/O threads of a context at once, so each ROUTER has a context of its own, and
those for lanes exist only while lanes are in use:

    main    The bulk port, with one I/O thread.
    wide    The same address with a thread for each lane. It takes over all new connections.
    plain   The plain port, for lanes without encryption. It admits a connection only with a ticket.
"""

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import zmq
from msgspec import Struct
from zmq.backend import Socket as _Backend

from zray.protocol.limits import HELLO_TIMEOUT_S, RECEIVE_QUEUE_MESSAGES_MAX

from .curve import ClusterKeys
from .curve_router import CurveRouter, PeerInfo
from .node_sockets import Context, new_context
from .tcp_connections import Connection

_recv = _Backend.recv
_DONTWAIT = 1

LANE_PROPERTY = "X-zray-lane"
"""The handshake metadata property that marks a connection as a lane."""

KEEPALIVE_S = 240
"""An idle connection shows that its node is alive behind a firewall that resets all traffic
(peer_links.py), so it sends as little as the idle timeouts of NAT devices allow."""

_REVIEW_S = 20.0
"""A lane that is silent from one review to the next is closed. Its source has closed it long ago,
but a firewall may have dropped that."""

_WEIGHT_PER_NICE = 1.25
"""One step of a thread's nice value divides its share of a busy CPU by this much."""


def new_transfer_context(thread_count: int) -> Context:
    """Return a context whose I/O threads together have the CPU weight of one thread.

    They then use any idle cores, but delay calls on a busy machine no more than one thread does.
    """
    context = new_context(thread_count)

    def start_threads() -> None:
        # On Linux, a nice value belongs to one thread, and to the threads that it starts.
        with contextlib.suppress(OSError):
            os.nice(round(math.log(thread_count, _WEIGHT_PER_NICE)))
        with contextlib.suppress(zmq.ZMQError):  # The caller's own socket reports it.
            context.socket(zmq.PAIR).close(0)

    if thread_count > 1:
        starter = threading.Thread(target=start_threads, name="zray-lanes", daemon=True)
        with contextlib.suppress(RuntimeError):  # The first socket starts them otherwise.
            starter.start()
            starter.join()
    return context


class Received(NamedTuple):
    """A message. ``peer`` is b"" if the sender is not the node that it claims to be."""

    peer: bytes
    header: bytes
    payloads: list[bytes | memoryview]
    is_on_lane: bool = False


class _Inbound(Struct):
    """An inbound connection. Its messages are refused if ``peer_info`` is None."""

    connection: Connection
    peer_info: PeerInfo | None
    is_lane: bool
    is_silent: bool = False
    """Whether it has sent nothing since the last review of the lanes."""


class TransferPort:
    """One ROUTER with its context and its connections.

    Args:
        is_genuine: returns whether the peer of a connection may use the name that it announced.
        connected: called with a node's name, its connection, and whether that has opened or closed.
            Lanes are left out.
        options: the other arguments of CurveRouter.
    """

    def __init__(
        self,
        keys: ClusterKeys | None,
        *,
        thread_count: int,
        is_genuine: Callable[[PeerInfo], bool],
        connected: Callable[[bytes, Connection, bool], object] | None = None,
        **options: Any,
    ) -> None:
        self.context = new_transfer_context(thread_count)
        try:
            self.router = CurveRouter(
                self.context,
                keys,
                queue_messages_max=RECEIVE_QUEUE_MESSAGES_MAX,
                handshake_s=HELLO_TIMEOUT_S,
                keepalive_s=KEEPALIVE_S,
                **options,
            )
        except BaseException:
            self.context.term()
            raise
        self.offered_at = time.monotonic()
        """When a source was last invited to connect."""
        self._reviewed_at = self.offered_at
        self._is_genuine = is_genuine
        self._connected = connected
        self._inbound: dict[bytes, _Inbound] = {}
        self.is_drained = False
        """Whether the descriptors will signal the next message, as after an empty receive()."""

    def receive(self) -> Received | None:
        """Serve handshakes, and return the next message or None."""
        socket = self.router.socket
        while True:
            try:
                routing_id = _recv(socket, _DONTWAIT)
            except zmq.Again:
                if self.router.serve():
                    continue  # A closed connection queues its last messages before its event.
                self.is_drained = True
                while self.router.ended:
                    self._report(self._inbound.pop(self.router.ended.popleft(), None), False)
                return None
            self.is_drained = False
            frame = _recv(socket, 0, False)
            inbound = self._inbound.get(routing_id)
            if inbound is None:
                inbound = _Inbound(*self.router.identify(routing_id, frame), _is_lane(frame))
                self._inbound[routing_id] = inbound
                self._report(inbound, True)
            inbound.connection.messages += 1
            inbound.is_silent = False
            header, payloads = frame.bytes, list[bytes | memoryview]()
            while frame.more:
                frame = _recv(socket, 0, False)
                payloads.append(frame.buffer)
            if header or payloads:  # An empty message only opens a connection.
                info = inbound.peer_info
                peer = info.peer if info is not None and self._is_genuine(info) else b""
                return Received(peer, header, payloads, inbound.is_lane)

    def _report(self, inbound: _Inbound | None, is_open: bool) -> None:
        if self._connected and inbound and inbound.peer_info and not inbound.is_lane:
            self._connected(inbound.peer_info.peer, inbound.connection, is_open)

    @property
    def lane_count(self) -> int:
        """The number of inbound lanes (any thread)."""
        return sum(each.is_lane for each in list(self._inbound.values()))

    def close_lanes(self, peer: bytes) -> None:
        """Close the lanes from a node, and refuse what they have queued."""
        for inbound in self._inbound.values():
            if inbound.is_lane and inbound.peer_info and inbound.peer_info.peer == peer:
                inbound.peer_info = None
                self.router.shut_down(inbound.connection)

    def tick(self) -> None:
        """Enforce the traffic limits and the list of keys. Raise as CurveRouter.tick() does."""
        drained, self.is_drained = self.is_drained, False  # A new key may consume a signal.
        if time.monotonic() - self._reviewed_at > _REVIEW_S:
            self._reviewed_at = time.monotonic()
            for each in self._inbound.values():
                if each.is_lane and each.is_silent:
                    self.router.shut_down(each.connection)
                each.is_silent = True
        for routing_id in self.router.tick(drained=drained):
            inbound = self._inbound.get(routing_id)
            if inbound is not None:
                self._report(inbound, False)
                inbound.peer_info = None

    def close(self) -> None:
        self.router.close()
        with contextlib.suppress(zmq.ZMQError):  # It was interrupted, but the sockets are closed.
            self.context.term()


def _is_lane(frame: zmq.Frame) -> bool:
    try:
        return bool(frame.get(LANE_PROPERTY))
    except zmq.ZMQError:
        return False
