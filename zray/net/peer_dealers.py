"""The connections that a node dials: one DEALER for each.

Sending never blocks. Messages for a peer that is not connected or does not read are buffered up to
a limit. The end of a TCP connection is reported at once as DISCONNECTED, and messages sent before
that event may be lost. peer_links.py builds streams that lose nothing on these connections.

The links use libzmq's CURVE (RFC 26). Reading and encrypting the streams in the node itself would
save only a tenth of a remote call's latency, and would require a private CURVE implementation.
"""

import contextlib
import enum
import errno
import time
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import zmq
from zmq.backend import Socket as _Backend

from zray.errors import LocalProtocolError, SecurityError
from zray.net.curve import ClusterKeys, Role, secure_client
from zray.net.curve_router import announce, redial_quickly
from zray.net.peer_router import (
    LINK_FRAME_BYTES_MAX,
    LINK_QUEUE_MESSAGES_MAX,
    ZERO_COPY_BYTES_MIN,
    Payload,
)
from zray.net.poller import READABLE, new_poller
from zray.net.resolver import Resolver
from zray.net.tcp_connections import close_monitored, open_monitor, read_event
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import knobs
from zray.protocol.limits import HELLO_TIMEOUT_S

LINK_MESSAGE_BYTES_MAX = knobs.raises(64 * 1024 * 1024)
"""The size of one packet between nodes, over all its frames. A larger one raises
LocalProtocolError."""

LINK_BACKLOG_BYTES_MAX = knobs.raises(128 * 1024 * 1024)
"""The bytes that a node queues for one other node. Senders pause long before that. Beyond it, the
link ends as if that node were lost."""

LINK_BACKLOG_MESSAGES_MAX = knobs.rebuilds(100_000)
"""The number of packets buffered for one connection. Further ones are refused, and their stream
retransmits them."""

LINK_ZERO_COPY_BYTES_MIN = knobs.tunes(256 * 1024)
"""pyzmq releases a zero-copy frame in another thread, which costs more than a copy of a shorter one
(scripts/bench/forwarding.py)."""

_SHORT_CONNECTION_S = 1.0
_SHORT_CONNECTIONS_MAX = knobs.raises(3)
"""A node reports that another refuses it after this many short-lived connections in a row without a
reply."""
_REPLIES_MAX = knobs.waits(256, tiny=2)
"""The number of replies that one call of events() reads from a connection. Further ones wait for
the next call."""

_FLUSH_EVERY = knobs.tunes(64, tiny=2)
"""The number of messages buffered between two attempts to flush the backlog."""

_SUCCEEDED = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
_DISCONNECTED = int(zmq.EVENT_DISCONNECTED)
_RETRIED = int(zmq.EVENT_CONNECT_RETRIED)
_DENIED = {
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): "it does not know our key",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "only one of the two sides uses keys",
}

# Call pyzmq's C layer directly, as node_sockets.py does.
_send = _Backend.send
_recv = _Backend.recv
_get = _Backend.get
_EVENTS = int(zmq.EVENTS)
_POLLIN = 1
_DONTWAIT = 1
_MORE = 3
"""SNDMORE | DONTWAIT. Without DONTWAIT, a disconnect in mid-message would block forever."""
_POLLOUT = 2


class LinkState(enum.Enum):
    """The kind of a LinkEvent."""

    CONNECTED = "connected"
    """The peer is authenticated."""
    DISCONNECTED = "disconnected"
    """The undelivered messages are lost, and the link is reconnecting."""
    REFUSED = "refused"
    """The handshake failed with every candidate key."""


class LinkEvent(NamedTuple):
    """A change in the state of a link.

    Args:
        reason: the cause, if it is known.
        is_final: a key was rejected or revoked, so the link stops until the next connect().
    """

    peer: bytes
    state: LinkState
    reason: str = ""
    is_final: bool = False


class Reply(NamedTuple):
    """A message that came back on a dialled connection, from the holder of ``key``."""

    connection: bytes
    key: bytes
    header: bytes
    payloads: list[Payload]


class _Link:
    """The socket and the backlog of one peer."""

    def __init__(self, peer: bytes, endpoint: str, known_by: tuple[bytes, ...]) -> None:
        self.peer = peer
        self.endpoint = endpoint
        self.resolved = ""
        """The endpoint with an IP address, or "" until its name has been resolved."""
        self.has_failed = False
        """Whether an attempt to connect to `resolved` has failed."""
        self.good_endpoint = ""
        """The value of `resolved` in the last successful handshake."""
        self.is_stopped = False
        self.good_key = b""
        """The peer's key in the last successful handshake."""
        self.known_keys = known_by
        self.server_keys: tuple[bytes, ...] = ()
        self.key_index = 0
        self.keys_tried = 0
        self.denied = ""
        self.is_up = False
        self.up_since = 0.0
        self.short_connections = 0
        self.socket: zmq.Socket[bytes] | None = None
        self.monitor: zmq.Socket[bytes] | None = None
        self.monitor_descriptor = -1
        self.clear_backlog()

    def clear_backlog(self) -> None:
        self.backlog: deque[tuple[bytes, tuple[Payload, ...], int]] = deque()
        self.backlog_bytes = 0
        self.large: deque[tuple[zmq.MessageTracker, int]] = deque()
        self.large_bytes = 0

    def queued_bytes(self) -> int:
        """Return the size of the backlog plus the large frames that libzmq still holds."""
        large = self.large
        while large and large[0][0].done:
            self.large_bytes -= large.popleft()[1]
        return self.backlog_bytes + self.large_bytes


class PeerDealers:
    """DEALERs, by name.

    Poll ``descriptor`` for reading. When it is readable, call events() and empty ``replies``.

    Args:
        own_name: this node's name, up to 64 bytes. Receivers see it as Sender.peer.
        keys: the cluster's keys. None selects plain TCP, which only a port on loopback accepts.
        role: the role whose key is presented.
        backlog_bytes_max: the buffer limit for each peer.
        ipv6_names: whether to prefer the IPv6 address of a host name.
        zero_copy_bytes_min: libzmq takes a copy of a shorter payload, which queued() then omits.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        own_name: bytes,
        keys: ClusterKeys | None,
        role: Role = Role.NODE,
        *,
        backlog_bytes_max: int = LINK_BACKLOG_BYTES_MAX,
        ipv6_names: bool = False,
        zero_copy_bytes_min: int = ZERO_COPY_BYTES_MIN,
    ) -> None:
        self._context = context
        self._own_name = own_name
        self._keys = keys
        self._role = role
        self._zero_copy_bytes_min = zero_copy_bytes_min
        self._backlog_bytes_max = backlog_bytes_max
        self._links: dict[bytes, _Link] = {}
        self._by_descriptor: dict[int, _Link] = {}
        self._revision = 0 if keys is None else keys.revision
        self._pending_events: list[LinkEvent] = []
        """Events from tick() that events() has not returned yet."""
        self._poller = new_poller()
        self.descriptor = self._poller.fileno()
        self.replies: deque[Reply] = deque()
        self._unread: set[_Link] = set()
        """The links with work that their edge-triggered descriptor will not signal."""
        self._wakeup = WakeupFd()
        self._poller.register(self._wakeup.fileno(), READABLE)
        self.wake = self._wakeup.set
        """Makes ``descriptor`` readable (any thread)."""
        self._has_answers = False
        self._resolver = Resolver(self._on_resolved, prefers_ipv6=ipv6_names)

    def connect(self, peer: bytes, endpoint: str, server_keys: Sequence[bytes] = ()) -> None:
        """Connect to a peer, unless a link with the same endpoint and keys is open.

        Args:
            endpoint: the peer's PeerRouter.address.
            server_keys: public keys (Z85) that the peer is known by. All valid keys of the same
                members are tried in turn; by default, the keys of all nodes.

        Raises SecurityError if there is no key to present or to expect.
        """
        known_keys = tuple(server_keys)
        link = self._links.get(peer)
        if link is not None and not link.is_stopped:
            if link.endpoint == endpoint and link.known_keys == known_keys:
                return
            self.drop(peer)
        link = _Link(peer, endpoint, known_keys)
        self._refresh_keys(link)
        self._dial(link)
        self._links[peer] = link

    def connect_beside(self, peer: bytes, first: bytes) -> None:
        """Open a second connection to the peer of ``first``, if that one is up."""
        link = self._links.get(first)
        if link is not None and link.is_up and not self.knows(peer):
            self.connect(peer, link.endpoint, [link.good_key] if link.good_key else [])

    def _refresh_keys(self, link: _Link) -> None:
        if self._keys is None:
            return
        self._keys.reload()
        candidates = tuple(self._keys.server_keys(link.known_keys))
        if not candidates:
            owner = ", ".join(map(self._keys.member_of, link.known_keys)) or "any node"
            raise SecurityError(f"there is no valid key of {owner} in {self._keys.directory}")
        link.server_keys = candidates
        link.key_index = candidates.index(link.good_key) if link.good_key in candidates else 0

    def _on_resolved(self) -> None:
        self._has_answers = True
        self.wake()

    def _dial_waiting(self, events_out: list[LinkEvent]) -> None:
        """Dial the links that lacked an address or a descriptor, or that have another to try."""
        for link in self._links.values():
            if link.is_up or link.is_stopped:
                continue
            if link.socket is None or self._next_endpoint(link) != link.resolved:
                self._close_socket(link)
                self._redial(link, events_out)

    def _next_endpoint(self, link: _Link) -> str:
        return self._resolver.resolve(link.endpoint, last=link.resolved, has_failed=link.has_failed)

    def tick(self) -> None:
        """Follow changed addresses and revoked keys. Call it several times a second."""
        self._dial_waiting(self._pending_events)
        if self._pending_events:
            self.wake()
        keys = self._keys
        if keys is None or keys.revision == self._revision:
            return
        self._revision = keys.revision
        for link in self._links.values():
            if not link.is_stopped and keys.is_revoked(link.server_keys[link.key_index]):
                if link.is_up:
                    self._pending_events.append(LinkEvent(link.peer, LinkState.DISCONNECTED))
                owner = keys.member_of(link.server_keys[link.key_index])
                reason = f"the key of {owner} was revoked"
                self._stop(link, reason, self._pending_events)
                self.wake()

    def knows(self, peer: bytes) -> bool:
        """Return whether the link to this peer is connected or connecting."""
        link = self._links.get(peer)
        return link is not None and not link.is_stopped

    def resolved(self, peer: bytes) -> str:
        """Return the numeric endpoint at which a live peer listens, or "" if that is unknown."""
        link = self._links.get(peer)
        if link is None:
            return ""
        # A peer may listen at only one address of its name.
        candidates = self._resolver.candidates(link.endpoint)
        return link.good_endpoint if len(candidates) > 1 else link.resolved

    def is_connected(self, peer: bytes) -> bool:
        """Return whether the peer is authenticated and no disconnect has been seen."""
        link = self._links.get(peer)
        return link is not None and link.is_up

    def queued(self, peer: bytes) -> tuple[int, int]:
        """Return the (messages, bytes) queued for a peer, excluding small messages in libzmq."""
        link = self._links.get(peer)
        return (0, 0) if link is None else (len(link.backlog), link.queued_bytes())

    # -- sending -----------------------------------------------------------------------------------

    def send(self, peer: bytes, header: bytes, payloads: Sequence[Payload] = ()) -> bool:
        """Send a message, or buffer it until the peer is ready.

        An accepted message either arrives or is followed by a DISCONNECTED event. Long payloads
        are not copied, so the caller must not modify them.

        Returns False if the peer is unknown, has rejected this node, or has a full backlog. Raises
        LocalProtocolError if the message is too large.
        """
        link = self._links.get(peer)
        if link is None or link.is_stopped:
            return False
        size = len(header)
        for payload in payloads:
            size += len(payload)
        if size >= ZERO_COPY_BYTES_MIN:
            check_size(header, payloads, size)
            if link.queued_bytes() + size > self._backlog_bytes_max:
                knobs.reached("LINK_BACKLOG_BYTES_MAX")
                return False
        if link.is_up:
            # Keep libzmq busy even if the caller sends a lot without calling events().
            if len(link.backlog) % _FLUSH_EVERY == _FLUSH_EVERY - 1:
                self._flush(link)
            is_sent = not link.backlog and self._write(link, header, payloads)
            # Sending may have consumed the edge that signals a reply, or room for the backlog.
            assert link.socket is not None
            if int(_get(link.socket, _EVENTS)) & (_POLLIN if is_sent else _POLLIN | _POLLOUT):
                self._mark_unread(link)
            if is_sent:
                return True
        if len(link.backlog) >= LINK_BACKLOG_MESSAGES_MAX:
            knobs.reached("LINK_BACKLOG_MESSAGES_MAX")
            return False
        if link.queued_bytes() + size > self._backlog_bytes_max:
            knobs.reached("LINK_BACKLOG_BYTES_MAX")
            return False
        link.backlog.append((header, tuple(payloads), size))
        link.backlog_bytes += size
        return True

    def _mark_unread(self, link: _Link) -> None:
        if link not in self._unread:
            self._unread.add(link)
            self.wake()

    def _write(self, link: _Link, header: bytes, payloads: Sequence[Payload]) -> bool:
        """Pass a message to libzmq. Return False if its queue is full or it has no connection."""
        socket = link.socket
        assert socket is not None
        remaining = len(payloads)
        try:
            _send(socket, header, _MORE if remaining else _DONTWAIT)
        except zmq.Again:
            # libzmq checks the reader's progress only once a millisecond, unless it is queried.
            if not int(socket.get(zmq.EVENTS)) & _POLLOUT:
                knobs.reached("LINK_QUEUE_MESSAGES_MAX")
                return False
            try:
                _send(socket, header, _MORE if remaining else _DONTWAIT)
            except zmq.Again:
                return False
        try:
            for payload in payloads:
                remaining -= 1
                flags = _MORE if remaining else _DONTWAIT
                size = len(payload)
                if size < self._zero_copy_bytes_min:
                    _send(socket, payload, flags)
                    continue
                tracker = _send(socket, payload, flags, False, True)
                assert tracker is not None
                link.large.append((tracker, size))
                link.large_bytes += size
        except zmq.Again:
            # Between frames, this can only mean a disconnect. libzmq has discarded the earlier
            # frames, and a DISCONNECTED event will follow.
            return True
        return True

    def _flush(self, link: _Link) -> None:
        backlog = link.backlog
        while backlog:
            header, payloads, size = backlog[0]
            if not self._write(link, header, payloads):
                return
            backlog.popleft()
            link.backlog_bytes -= size

    # -- events ------------------------------------------------------------------------------------

    def events(self) -> list[LinkEvent]:
        """Return the events since the last call, read replies, and flush the backlogs."""
        events_out, self._pending_events = self._pending_events, []
        ready, self._unread = self._unread, set()
        signalled = dict(self._poller.poll(0))
        for descriptor in signalled:
            if descriptor in self._by_descriptor:
                ready.add(self._by_descriptor[descriptor])
            else:
                self._wakeup.clear()
        for link in ready:
            socket = link.socket
            if link.monitor_descriptor in signalled or not link.is_up:
                self._handle_monitor_events(link, events_out)
            if link.socket is socket and socket is not None:
                if link.is_up:
                    self._flush(link)
                self._read_replies(link, _REPLIES_MAX)
        if self._has_answers:
            self._has_answers = False
            self._dial_waiting(events_out)
        return events_out

    def _read_replies(self, link: _Link, count_max: int) -> None:
        socket = link.socket
        assert socket is not None
        key = link.server_keys[link.key_index] if link.server_keys else b""
        for _ in range(count_max):
            events = int(_get(socket, _EVENTS))
            if not events & _POLLIN:
                if link.is_up and link.backlog and events & _POLLOUT:
                    break
                return
            frame = _recv(socket, _DONTWAIT, False)
            reply = Reply(link.peer, key, frame.bytes, [])
            while frame.more:
                frame = _recv(socket, 0, False)
                is_large = len(frame) >= ZERO_COPY_BYTES_MIN
                reply.payloads.append(frame.buffer if is_large else frame.bytes)
            self.replies.append(reply)
            link.short_connections = 0
        else:
            knobs.reached("_REPLIES_MAX")
        self._mark_unread(link)

    def _handle_monitor_events(self, link: _Link, events_out: list[LinkEvent]) -> None:
        socket, monitor = link.socket, link.monitor
        # The remaining events of a replaced socket are obsolete.
        while link.socket is socket and monitor is not None:
            event = read_event(monitor)
            if event is None:
                break
            kind, _value = event
            if kind == _SUCCEEDED:
                link.is_up, link.has_failed, link.good_endpoint = True, False, link.resolved
                self._resolver.on_connected(link.endpoint, link.resolved)
                link.up_since = time.monotonic()
                link.keys_tried = 0
                link.good_key = link.server_keys[link.key_index] if link.server_keys else b""
                events_out.append(LinkEvent(link.peer, LinkState.CONNECTED))
            elif kind == _DISCONNECTED and link.is_up:
                self._on_disconnected(link, events_out)
            elif kind == _DISCONNECTED:
                self._on_handshake_failed(link, events_out)
            elif kind == _RETRIED:
                self._on_connect_failed(link, events_out)
            else:
                link.denied = _DENIED[kind]

    def _on_connect_failed(self, link: _Link, events_out: list[LinkEvent]) -> None:
        """Dial the name's next address. Only tick() begins another round, which limits the rate."""
        link.has_failed = True
        if link.resolved in self._resolver.candidates(link.endpoint)[:-1]:
            self._close_socket(link)
            self._redial(link, events_out)

    def _on_disconnected(self, link: _Link, events_out: list[LinkEvent]) -> None:
        self._read_replies(link, LINK_QUEUE_MESSAGES_MAX)
        events_out.append(LinkEvent(link.peer, LinkState.DISCONNECTED))
        self._disconnect(link)
        is_short = time.monotonic() - link.up_since < _SHORT_CONNECTION_S
        link.short_connections = link.short_connections + 1 if is_short else 0
        if link.short_connections < _SHORT_CONNECTIONS_MAX:
            self._redial(link, events_out, refresh_keys=True)
            return
        knobs.reached("_SHORT_CONNECTIONS_MAX")
        link.is_stopped = True
        reason = (
            "it closes every connection at once: it runs an earlier release, or another member has"
            " our name there"
        )
        events_out.append(LinkEvent(link.peer, LinkState.REFUSED, reason))

    def _on_handshake_failed(self, link: _Link, events_out: list[LinkEvent]) -> None:
        link.keys_tried += 1
        link.has_failed = False  # The address has answered, so it gets the other keys too.
        # A peer that rejects this node could decrypt the handshake, so its key was the right one.
        if not link.denied and link.keys_tried < len(link.server_keys):
            link.key_index = (link.key_index + 1) % len(link.server_keys)
            self._close_socket(link)
            self._redial(link, events_out)
            return
        link.keys_tried = 0
        if not link.denied and self._keys_changed(link):
            self._close_socket(link)
            self._redial(link, events_out)
            return
        if link.denied:
            self._stop(link, link.denied, events_out)
            return
        reason = "the handshake broke off: it has another key, or is not a zray port"
        if link.server_keys:
            reason += (
                ". If its key was rotated while this machine was not connected, run `zray-node keys"
                " issue` for this member on the head, and copy the new keys.json here"
            )
        events_out.append(LinkEvent(link.peer, LinkState.REFUSED, reason))

    def _stop(self, link: _Link, reason: str, events_out: list[LinkEvent]) -> None:
        self._disconnect(link)
        link.is_stopped = True
        events_out.append(LinkEvent(link.peer, LinkState.REFUSED, reason, is_final=True))

    def _keys_changed(self, link: _Link) -> bool:
        """Refresh the peer's keys after all have failed, and return whether they have changed."""
        old_keys, old_index = link.server_keys, link.key_index
        with contextlib.suppress(SecurityError):
            self._refresh_keys(link)
        if set(link.server_keys) != set(old_keys):
            return True
        link.server_keys, link.key_index = old_keys, old_index
        return False

    def _redial(
        self, link: _Link, events_out: list[LinkEvent], *, refresh_keys: bool = False
    ) -> None:
        try:
            if refresh_keys:
                self._refresh_keys(link)  # The peer may have rotated its key.
            self._dial(link)
        except SecurityError as error:  # This node's key or the peer's key was revoked.
            self._stop(link, str(error), events_out)

    def _dial(self, link: _Link) -> None:
        """Connect a new socket, which libzmq retries. Without an address or a descriptor, wait."""
        pair = None if self._keys is None else self._keys.pair(self._role)
        link.resolved, link.has_failed = self._next_endpoint(link), False
        if not link.resolved:
            return
        socket = None
        try:
            socket = self._context.socket(zmq.DEALER)
            events = _SUCCEEDED | _DISCONNECTED | sum(_DENIED)
            if link.resolved != link.endpoint:
                events |= _RETRIED
            link.monitor = open_monitor(self._context, socket, events)
        except zmq.ZMQError as error:
            if socket is not None:
                socket.disable_monitor()
                socket.close(0)
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            return
        socket.setsockopt(zmq.LINGER, 0)
        socket.set_hwm(LINK_QUEUE_MESSAGES_MAX)
        socket.setsockopt(zmq.MAXMSGSIZE, LINK_FRAME_BYTES_MAX)
        socket.setsockopt(zmq.HANDSHAKE_IVL, int(HELLO_TIMEOUT_S * 1000))
        socket.setsockopt(zmq.IPV6, int("[" in link.resolved))
        redial_quickly(socket)
        announce(socket, self._own_name)
        if pair is not None:
            secure_client(socket, pair, link.server_keys[link.key_index])
        link.socket = socket
        link.denied = ""
        for each in (socket, link.monitor):
            descriptor = int(each.get(zmq.FD))
            self._by_descriptor[descriptor] = link
            self._poller.register(descriptor, READABLE)
        link.monitor_descriptor = int(link.monitor.get(zmq.FD))
        socket.connect(link.resolved)

    def _disconnect(self, link: _Link) -> None:
        self._close_socket(link)
        link.is_up = False
        link.clear_backlog()

    def _close_socket(self, link: _Link, linger_ms: int = 0) -> None:
        socket, monitor = link.socket, link.monitor
        link.socket = link.monitor = None
        if socket is None or monitor is None:
            return
        for each in (socket, monitor):
            descriptor = int(each.get(zmq.FD))
            self._poller.unregister(descriptor)
            del self._by_descriptor[descriptor]
        close_monitored(socket, monitor, linger_ms)

    def drop(self, peer: bytes, linger_ms: int = 0) -> None:
        """Close the link to a peer, and drop its backlog."""
        link = self._links.pop(peer, None)
        if link is not None:
            self._close_socket(link, linger_ms if link.is_up else 0)

    def close(self, linger_ms: int = 0) -> None:
        """Close all links, allowing ``linger_ms`` for the messages in libzmq to be sent."""
        for link in self._links.values():
            if link.is_up:
                self._flush(link)
            self._close_socket(link, linger_ms if link.is_up else 0)
        self._links.clear()
        self._poller.close()
        self._wakeup.close()


def check_size(header: bytes, payloads: Sequence[Payload], size: int) -> None:
    """Raise LocalProtocolError if a message exceeds a limit."""
    largest = max(len(header), *map(len, payloads)) if payloads else len(header)
    if size > LINK_MESSAGE_BYTES_MAX or largest > LINK_FRAME_BYTES_MAX:
        if largest > LINK_FRAME_BYTES_MAX:
            knobs.reached("LINK_FRAME_BYTES_MAX")
        else:
            knobs.reached("LINK_MESSAGE_BYTES_MAX")
        raise LocalProtocolError(
            f"a message of {size} bytes with a frame of {largest} bytes exceeds a link's"
            f" limits of {LINK_MESSAGE_BYTES_MAX} and {LINK_FRAME_BYTES_MAX}; send objects"
            " through the bulk port"
        )
