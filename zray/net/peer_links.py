"""The sending side of the peer links: one resumable stream to each other node.

A stream outlives its connections (zray/protocol/link_streams.py). It ends, with a DISCONNECTED
event, only in these cases:

- The receiver has ended it, has forgotten it, or no longer accepts this node's key.
- The receiver's process has exited: its port refuses connections, and its own connections to this
  node are closed too. A firewall can refuse and reset connections as well, but not an idle one.
- The receiver has been unreachable for ``timeout_s``.
- The first message would have to be retransmitted after OPENING_S.

The link then starts a new stream, and the undelivered messages of the old one are lost.

A link uses the connection that it has dialled. An *outbound-only* node, such as a driver behind
NAT, has no port. It goes through any connected node while it cannot connect directly, and links to
it follow its own routes backwards. A link between two remote drivers always goes through a node.
"""

import math
import os
import time
from collections.abc import Callable, Sequence

from zray.errors import SecurityError
from zray.protocol import knobs
from zray.protocol import link_packets as packets
from zray.protocol.ids import NodeId
from zray.protocol.link_batches import BATCH_BYTES, pack_batch
from zray.protocol.link_fragments import split_message
from zray.protocol.link_packets import MARKER, PREFIX, TIMESTAMP, Lane
from zray.protocol.link_streams import OVERHEAD_BYTES, Message, RoundTrip, SendStream

from .link_routes import CONTROL, ReturnPath, Route, Routes
from .peer_dealers import LINK_BACKLOG_BYTES_MAX, LinkEvent, LinkState
from .peer_router import LINK_FRAME_BYTES_MAX, Payload
from .poller import is_readable
from .tcp_probe import Prober

LINK_TIMEOUT_S_MIN = 10.0
"""A link waits at least this long for its peer, even if leases are shorter."""
TICK_S_MAX = knobs.tunes(1.0)
"""A longer time between two ticks is a stall of this process, which is not held against a peer."""
OPENING_S = knobs.raises(300.0)
"""The time for which a node retransmits the first message of a link. If no acknowledgement has come
by then, the link ends."""

_KEEPALIVE_S = 1.0
_FORWARDER_SILENT_S = 3.0
"""A link tries another forwarding node after this much silence."""
_SAMPLE_S = 0.2
"""The interval between probes while a caller keeps reading the round trip."""
_END_LINGER_MS = 200
_CLOSE_POLL_S = 0.001
_ECHO = 1
"""The number of a keepalive that answers one of another remote driver."""
_WORK, _LEASE = Lane.WORK, Lane.LEASE


class _Link:
    """The stream to one peer, and its current route."""

    def __init__(
        self, name: bytes, endpoint: str, keys: tuple[bytes, ...], stream: SendStream
    ) -> None:
        self.name = name
        self.endpoint = endpoint
        self.server_keys = keys
        self.is_dialled = not packets.is_outbound_only(endpoint)
        self.address = endpoint
        """The peer's advertised address, which may differ from the dialled one."""
        self.peer = packets.ANY_NODE
        """The only node that may receive the stream, once it is known."""
        self.id = os.urandom(packets.STREAM_ID_BYTES)
        self.stream = stream
        self.batch: list[Message] = []
        """The messages in the window that wait for flush()."""
        self.batch_start = self.batch_bytes = 0
        self.route: Route | None = None
        self.silent_s = 0.0
        self.route_age_s = 0.0
        self.round_trip = RoundTrip()
        self.probed_at = 0.0
        self.opened_at: float | None = None
        """The time at which the first message was first transmitted."""
        self.is_expired = False


def _may_open(link: _Link) -> bool:
    """Return whether the first message may be transmitted, which opens the stream at its receiver.

    A receiver that has ended the stream forgets it in the end, and would deliver it all again.
    """
    now = time.clock_gettime(time.CLOCK_BOOTTIME)  # This clock also runs while a laptop sleeps.
    if link.opened_at is None:
        link.opened_at = now
    elif now - link.opened_at > OPENING_S:
        knobs.reached("OPENING_S")
        link.is_expired = True
    return not link.is_expired


class PeerLinks:
    """The outgoing links of one node, by name.

    Poll ``descriptor`` for reading, and call read() when it is readable. Call flush() before
    each poll, and tick() a few times a second. PeerInbox passes the receivers' replies to this
    class.

    Args:
        backlog_bytes_max: the limit on the messages that wait in one lane of one link.
        has_transfer_connection: returns whether a node is connected to this node's transfer port.
            Call events() after that has changed.
        is_gateway: whether this node is a gateway, whose fragments no node accepts.
    """

    def __init__(
        self,
        own: NodeId,
        routes: Routes,
        *,
        backlog_bytes_max: int = LINK_BACKLOG_BYTES_MAX,
        has_transfer_connection: Callable[[NodeId], bool] = lambda _node: False,
        is_gateway: bool = False,
    ) -> None:
        self._split = None if is_gateway else split_message
        self._has_transfer_connection = has_transfer_connection
        self._port_closed: set[_Link] = set()
        self.own = own
        self.has_backlog = False
        """Whether messages may be waiting for the window of any link."""
        self.timeout_s = LINK_TIMEOUT_S_MIN
        self.dealers = routes.dealers
        self.descriptor = routes.dealers.descriptor
        self._routes = routes
        self._backlog_bytes_max = backlog_bytes_max
        self._links: dict[bytes, _Link] = {}
        self._by_stream: dict[bytes, _Link] = {}
        self._flush_at: dict[_Link, float] = {}
        """The time by which each open batch must leave."""
        self._return_paths = routes.return_paths
        self._events: list[LinkEvent] = []
        self._prober = Prober(self.dealers.wake)
        self._ticked_at = self._keepalive_at = time.monotonic()

    # -- opening and closing ---------------------------------------------------------------------

    def connect(self, name: bytes, endpoint: str, server_keys: Sequence[bytes] = ()) -> None:
        """Open a link, unless one with the same endpoint and keys is open.

        The arguments and errors are those of PeerDealers.connect().
        """
        link, keys = self._links.get(name), tuple(server_keys)
        if link is not None and (link.endpoint, link.server_keys) == (endpoint, keys):
            return
        self.drop(name)
        if not packets.is_outbound_only(endpoint):
            self.dealers.connect(name, endpoint, keys)
        self._begin(name, endpoint, keys)

    def _begin(self, name: bytes, endpoint: str, keys: tuple[bytes, ...]) -> None:
        stream = SendStream(self._backlog_bytes_max, split=self._split)
        link = _Link(name, endpoint, keys, stream)
        self._links[name] = self._by_stream[link.id] = link
        self._reroute(link)

    def identify(self, name: bytes, peer: NodeId, address: str, *, is_full_node: bool) -> None:
        """Bind a link to the node that the handshake has shown, with its advertised address."""
        link = self._links.get(name)
        if link is None:
            # The link was refused meanwhile, and the caller did not know its peer at that time.
            self._report(LinkEvent(name, LinkState.DISCONNECTED))
            return
        link.peer, link.address = peer, address
        if is_full_node:
            self._routes.nodes[address.encode()] = name
            self._reroute_all()
        else:
            self._routes.drivers.add(packets.outbound_only_address(peer))

    def drop(self, name: bytes) -> None:
        """Close a link. Its undelivered messages may be lost."""
        link = self._links.get(name)
        if link is not None:
            self._forget(link)
        self._events = [event for event in self._events if event.peer != name]
        self.dealers.drop(name, _END_LINGER_MS)
        self.dealers.drop(name + CONTROL)
        self._reroute_all()

    def _forget(self, link: _Link) -> None:
        self._signal(link, packets.END)
        self._port_closed.discard(link)
        del self._links[link.name], self._by_stream[link.id]
        self._routes.drivers.discard(packets.outbound_only_address(link.peer))
        if self._routes.nodes.get(link.address.encode()) == link.name:
            del self._routes.nodes[link.address.encode()]

    def _end_stream(self, link: _Link, reason: str) -> None:
        self._forget(link)
        self._report(LinkEvent(link.name, LinkState.DISCONNECTED, reason))
        self._begin(link.name, link.endpoint, link.server_keys)

    def _give_up(self, link: _Link, reason: str) -> None:
        self.drop(link.name)
        if link.peer != packets.ANY_NODE:
            self._report(LinkEvent(link.name, LinkState.DISCONNECTED, reason))
        self._report(LinkEvent(link.name, LinkState.REFUSED, reason, is_final=True))

    def _report(self, event: LinkEvent) -> None:
        self._events.append(event)
        self.dealers.wake()

    def close(self, linger_ms: int = 0) -> None:
        """End all streams, and wait up to ``linger_ms`` until the receivers have read them.

        The kernel discards unsent data if an acknowledgement arrives for a closed socket.
        """
        routes, deadline = self._routes, time.monotonic() + linger_ms / 1000
        for link in self._links.values():  # The waiting messages get no later turn.
            link.stream.window.nbytes = link.stream.window.bytes_max
            self._transmit(link, link.stream.fill_window())
        for link in [*filter(self._is_between_drivers, self._links.values())]:
            self._forget(link)  # A node stops forwarding when its own link to this driver ends.
        awaited = {each.id: each.route for each in self._links.values() if each.stream.acked}
        for link in list(self._links.values()):
            self._forget(link)
        while time.monotonic() < deadline and any(
            r and routes.is_open(r) for r in awaited.values()
        ):
            arrival = routes.receive(serves_handshakes=True)
            if arrival is None:
                is_readable(self.descriptor, _CLOSE_POLL_S)
                self.dealers.events()
                continue
            route, _sender, header, _payloads = arrival
            if packets.is_packet(header):
                _, kind, source, _, stream, _, _ = PREFIX.unpack_from(header)
                if kind == packets.RESET:
                    awaited.pop(stream, None)
                elif kind == packets.END:  # The peer may be waiting in this loop too.
                    reset = PREFIX.pack(MARKER, packets.RESET, self.own, source, stream, 0, 0)
                    routes.send(route, reset)
        self.dealers.close(0)

    # -- queries ---------------------------------------------------------------------------------

    def knows(self, name: bytes) -> bool:
        """Return whether a link is connected or connecting."""
        return name in self._links

    def is_connected(self, name: bytes) -> bool:
        """Return whether a link has a route now."""
        link = self._links.get(name)
        return link is not None and link.route is not None

    def peer_of(self, name: bytes) -> NodeId:
        """Return the node at the other end of a link, or ANY_NODE if none has replied."""
        link = self._links.get(name)
        return packets.ANY_NODE if link is None or not link.stream.acked else link.peer

    def queued(self, name: bytes, lane: Lane = Lane.WORK) -> tuple[int, int]:
        """Return the (messages, bytes) of a lane that wait for the link's window."""
        link = self._links.get(name)
        return (0, 0) if link is None else link.stream.queued(lane)

    def bytes_ahead(self, name: bytes, sender: bytes) -> int:
        """Return the size of the queued messages that a sender's next one cannot overtake."""
        link = self._links.get(name)
        sizes = {} if link is None else link.stream.backlog.flow_bytes
        return sizes.get(sender, 0) + sizes.get(_WORK, 0)

    def fence(self, name: bytes, sender: bytes) -> None:
        """Make all later messages of Lane.WORK follow those that a sender has queued."""
        if (link := self._links.get(name)) is not None:
            link.stream.backlog.fence(sender)

    def set_headroom(self, name: bytes, nbytes: int) -> None:
        """Let a link's backlog exceed its limit by the last messages of paused senders."""
        if (link := self._links.get(name)) is not None:
            link.stream.headroom_bytes = nbytes

    def round_trip_s(self, name: bytes) -> float:
        """Return a link's recent minimum round trip, or 0 before the first sample.

        An idle link sends no probes, so this call sends one if the last sample is old.
        """
        link = self._links.get(name)
        if link is None:
            return 0.0
        if time.monotonic() - link.probed_at > _SAMPLE_S:
            self._signal(link, packets.PROBE)
        return link.round_trip.seconds

    # -- sending ---------------------------------------------------------------------------------

    def send(
        self,
        name: bytes,
        header: bytes,
        payloads: Sequence[Payload] = (),
        lane: Lane = _WORK,
        flush_by: float = 0.0,
        sender: bytes = b"",
    ) -> bool:
        """Queue a message for flush(). The caller must not modify the payloads afterwards.

        Outside Lane.LEASE, an accepted message either arrives or is followed by DISCONNECTED.

        Args:
            flush_by: the monotonic time until which the message may wait for others (corking). A
                later message that is due earlier takes it along.
            sender: the process whose turn the message takes (zray/protocol/link_queue.py).

        Returns False if the link is unknown or the lane is full. A large message is fragmented.
        """
        link = self._links.get(name)
        if link is None:
            return False
        if lane is _LEASE and self._send_datagram(link, header, payloads):
            return True
        nbytes = OVERHEAD_BYTES + len(header) + sum(map(len, payloads))
        message, stream = Message(header, payloads, nbytes), link.stream
        if stream.admit(message):
            self._add_to_batch(link, stream.sent - 1, message, flush_by)
            if stream.window.on_transmit(nbytes):
                self._signal(link, packets.PROBE)
            return True
        self.has_backlog = True
        if nbytes > LINK_FRAME_BYTES_MAX:
            stream.backlog.fence(sender)
            is_queued = stream.enqueue_fragments(split_message(message, lane), lane)
        elif not (is_queued := stream.enqueue(message, lane, sender)):
            knobs.reached("LINK_BACKLOG_BYTES_MAX")
        self._transmit(link, stream.fill_window())
        return is_queued

    def _add_to_batch(self, link: _Link, number: int, message: Message, flush_by: float) -> None:
        if not link.batch:
            link.batch_start, self._flush_at[link] = number, flush_by
        elif flush_by < self._flush_at[link]:
            self._flush_at[link] = flush_by
        link.batch.append(message)
        link.batch_bytes += message.nbytes
        if link.batch_bytes >= BATCH_BYTES:
            knobs.reached("BATCH_BYTES")
            self._send_batch(link)

    def flush(self, now: float = math.inf) -> float:
        """Send each batch that is due as one packet. Return the time when the next one is due."""
        next_at = math.inf
        if self._flush_at:
            for link, due_at in list(self._flush_at.items()):
                if due_at <= now:
                    self._send_batch(link)
                elif due_at < next_at:
                    next_at = due_at
        return next_at

    def _send_batch(self, link: _Link) -> None:
        batch, link.batch, link.batch_bytes = link.batch, [], 0
        self._flush_at.pop(link, None)
        if batch and link.route is not None and (link.batch_start or _may_open(link)):
            body, frames = pack_batch(batch)
            prefix = self._prefix(link, packets.DATA, link.batch_start)
            self._routes.send(link.route, prefix + body, frames)

    def _prefix(self, link: _Link, kind: int, number: int) -> bytes:
        return PREFIX.pack(MARKER, kind, self.own, link.peer, link.id, link.stream.epoch, number)

    def _transmit(self, link: _Link, messages: Sequence[tuple[int, Message]]) -> None:
        ahead_bytes = link.stream.unacked_bytes - sum(each.nbytes for _number, each in messages)
        for number, message in messages:
            self._add_to_batch(link, number, message, 0.0)
            ahead_bytes += message.nbytes
            if link.stream.window.on_transmit(message.nbytes):
                self._probe(link, number + 1, ahead_bytes)

    def _signal(self, link: _Link, kind: int) -> None:
        if kind == packets.PROBE:
            self._probe(link, link.stream.sent, link.stream.unacked_bytes)
            return
        self._send_batch(link)
        if link.route is not None and link.stream.sent:
            self._routes.send(link.route, self._prefix(link, kind, link.stream.sent))

    def _probe(self, link: _Link, sent: int, ahead_bytes: int) -> None:
        self._send_batch(link)
        if link.route is not None and sent:
            link.probed_at = time.monotonic()
            link.stream.window.on_probe(ahead_bytes, link.probed_at)
            packet = self._prefix(link, packets.PROBE, sent) + TIMESTAMP.pack(link.probed_at)
            self._routes.send(link.route, packet)

    def _send_datagram(self, link: _Link, header: bytes, payloads: Sequence[Payload]) -> bool:
        """Send on the control connection. Return False if there is none yet."""
        if not link.stream.acked:
            return False  # No message may overtake the handshake.
        if link.is_dialled or self._is_between_drivers(link):
            route = self._routes.control_route(link.route or Route(link.name, True))
        else:
            path = self._return_paths.get(link.endpoint)
            route = None if path is None else path.control
        if route is None or not self._routes.is_open(route):
            return False
        self._routes.send(route, self._prefix(link, packets.DATAGRAM, 0) + header, payloads)
        return True

    def probe(self, name: bytes) -> None:
        """Test a link that may be idle. If its peer is gone, a DISCONNECTED event will follow."""
        if name in self._links:
            self._signal(self._links[name], packets.PROBE)

    # -- routes ----------------------------------------------------------------------------------

    def _is_between_drivers(self, link: _Link) -> bool:
        return self._routes.is_driver and not link.is_dialled

    def _best_route(self, link: _Link) -> Route | None:
        routes = self._routes
        if self._is_between_drivers(link):
            return self._forwarded_route(link)
        if not link.is_dialled:
            path = self._return_paths.get(link.endpoint)
            return path.route if path is not None and routes.is_open(path.route) else None
        if self.dealers.is_connected(link.name):
            return Route(link.name, True)
        return self._forwarded_route(link) if routes.is_outbound_only else None

    def _forwarded_route(self, link: _Link) -> Route | None:
        routes = self._routes
        forwarders = [each for each in routes.nodes.values() if self.dealers.is_connected(each)]
        if not forwarders:
            return None
        at = 0
        if link.route is not None and link.route.connection in forwarders:
            is_silent = min(link.silent_s, link.route_age_s) > _FORWARDER_SILENT_S
            at = forwarders.index(link.route.connection) + is_silent
        return Route(forwarders[at % len(forwarders)], True, link.address.encode())

    def _reroute(self, link: _Link) -> None:
        """Resume the stream on the best route, unless it is there already."""
        route = self._best_route(link)
        if route == link.route:
            return
        link.route = None
        self._send_batch(link)  # This discards the batch, which the stream retransmits below.
        link.route, link.route_age_s = route, 0.0
        if route is None:
            return
        self._transmit(link, link.stream.go_back())
        self._signal(link, packets.PROBE)

    def _reroute_all(self) -> None:
        """Follow a change among the nodes that could forward."""
        if self._routes.is_driver:
            for link in self._links.values():
                self._reroute(link)

    # -- from the inbox --------------------------------------------------------------------------

    def set_return_path(self, peer: NodeId, path: ReturnPath | None) -> None:
        """Record the routes to use if a peer is outbound-only."""
        address = packets.outbound_only_address(peer)
        if path is None:
            self._return_paths.pop(address, None)
        else:
            self._return_paths[address] = path
        for link in self._links.values():
            if link.endpoint == address:
                self._reroute(link)

    def on_reply(self, route: Route, packet: bytes) -> None:
        """Handle ACK, GAP, RESET or REJECT. Only a stream's receiver knows the stream's id."""
        _, kind, source, _, stream_id, epoch, number = PREFIX.unpack_from(packet)
        link = self._by_stream.get(stream_id)
        if link is None and kind == packets.REJECT and route.is_dialled and not route.hop:
            link = self._links.get(route.connection)  # A version notice belongs to no stream.
        if link is None:
            return
        link.silent_s = 0.0
        if kind == packets.GAP:
            self._send_batch(link)  # In the next epoch, the batch would look like another gap.
        if kind == packets.REJECT:
            reason = packet[PREFIX.size :].decode(errors="replace")
            self._report(LinkEvent(link.name, LinkState.REFUSED, reason))
        elif link.peer not in (source, packets.ANY_NODE):
            self._end_stream(link, "another node answers at its address")
        elif kind == packets.ACK:
            link.peer = source
            if len(packet) == PREFIX.size + TIMESTAMP.size:
                (sent_at,) = TIMESTAMP.unpack_from(packet, PREFIX.size)
                link.round_trip.on_echo(sent_at, now := time.monotonic())
                link.stream.window.on_echo(sent_at, now)
            self._transmit(link, link.stream.on_ack(number))
        elif kind == packets.GAP and (lost := link.stream.on_gap(epoch, number)) is not None:
            self._transmit(link, lost)
        else:
            self._end_stream(link, "it has closed the link")

    def on_keepalive(self, peer: NodeId, route: Route, number: int) -> None:
        """Record a sign of life. Replies to probes may be far behind on a slow route."""
        for link in self._links.values():
            if link.peer != peer or link.route is None:
                continue
            if self._is_between_drivers(link) and number != _ECHO:
                # Each driver chooses its own forwarding node, so only an echo proves its route.
                self._routes.send(route, self._prefix(link, packets.DATAGRAM, _ECHO))
            else:
                link.silent_s = 0.0

    # -- events and time -------------------------------------------------------------------------

    def read(self) -> bool:
        """Serve the dialled connections. Return whether events() may have an event."""
        for event in self.dealers.events():
            link = self._links.get(event.peer)
            if link is not None:
                self._on_connection_event(link, event)
            elif event.state is LinkState.DISCONNECTED:
                self.probe(event.peer.removesuffix(CONTROL))  # Its twin may be idle and dead too.
        for stream_id in self._prober.take_dead():
            link = self._by_stream.get(stream_id)
            if link is not None and not self.dealers.is_connected(link.name):
                self._port_closed.add(link)
        return bool(self._events or self._port_closed)

    def events(self) -> list[LinkEvent]:
        """Return the events since the last call."""
        for link in list(self._port_closed):
            self._end_if_exited(link)
        events, self._events = self._events, []
        return events

    def _on_connection_event(self, link: _Link, event: LinkEvent) -> None:
        self._reroute(link)
        self._reroute_all()
        if event.state is LinkState.CONNECTED:
            self._port_closed.discard(link)
            self._events.append(event)
        elif event.state is LinkState.DISCONNECTED:
            self._probe_port(link)
        elif link.route is None and event.is_final:
            self._give_up(link, event.reason)
        elif link.route is None and link.peer == packets.ANY_NODE:
            self._events.append(event)

    def _probe_port(self, link: _Link) -> None:
        # A driver may have dialled a tunnel, whose closed port says nothing about the node.
        is_tunnel = self._routes.is_outbound_only and link.endpoint != link.address
        target = self.dealers.resolved(link.name)
        if target and link.peer != packets.ANY_NODE and not is_tunnel:
            self._prober.probe(link.id, target)

    def _end_if_exited(self, link: _Link) -> None:
        if link.route is not None:
            self._port_closed.discard(link)
        elif not (
            self._routes.router.has_connection_from(link.peer)
            or self._has_transfer_connection(link.peer)
        ):
            self._end_stream(link, "its process has exited")

    def tick(self) -> None:
        """Send probes and keepalives, reconnect, and end the streams that have timed out."""
        now = time.monotonic()
        elapsed_s, self._ticked_at = min(now - self._ticked_at, TICK_S_MAX), now
        is_keepalive_due = now >= self._keepalive_at
        if is_keepalive_due:
            self._keepalive_at = now + _KEEPALIVE_S
        self.dealers.tick()
        self.has_backlog = any(link.stream.has_backlog for link in self._links.values())
        for link in list(self._links.values()):
            link.route_age_s += elapsed_s
            self._reroute(link)
            # TCP watches a direct connection, even while the peer's process is stalled.
            is_direct = link.route is not None and not link.route.hop
            is_waiting = link.peer != packets.ANY_NODE or link.route is not None
            link.silent_s = link.silent_s + elapsed_s if is_waiting and not is_direct else 0.0
            if link.is_expired:
                self._end_stream(link, f"it has acknowledged no message for {OPENING_S:.0f} s")
                continue
            if link.silent_s > self.timeout_s:
                self._end_stream(link, f"it has been unreachable for {link.silent_s:.0f} s")
                continue
            # Only the outbound-only side can repair a route, so it must notice a dead one.
            needs_keepalive = self._routes.is_outbound_only or not is_direct
            if link.stream.unacked or (needs_keepalive and is_keepalive_due):
                self._signal(link, packets.PROBE)
            if needs_keepalive and is_keepalive_due:
                self._send_datagram(link, b"", ())
            if is_keepalive_due and link.is_dialled and not is_direct:
                self._reconnect(link)

    def _reconnect(self, link: _Link) -> None:
        if link.route is None:
            self._probe_port(link)
        try:
            self.dealers.connect(link.name, link.endpoint, link.server_keys)
        except SecurityError as error:
            self._give_up(link, str(error))
