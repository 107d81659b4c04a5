"""The direct channels of a process, and the single place where it receives messages.

Calls and results travel between the processes of a node over unix streams in ZeroMQ's wire format
(zmtp.py). Only the node uses ZeroMQ sockets, and they connect like any other peer. Drivers and
workers read and write the streams themselves, in the thread that waits, for two reasons:

- A ZeroMQ socket passes every message through an I/O thread on each side. That adds four wakeups to
  a round trip, which then takes 90 us instead of 15.
- pyzmq runs signal handlers in the middle of a message, and loses the message if one raises.

Sending never blocks: bytes that the kernel does not accept are buffered until the socket is
writable. A peer must present its token (tokens.py) before any of its messages is delivered. Each
operation can be resumed after an asynchronous exception without losing or repeating a message.
"""

import contextlib
import errno
import itertools
import os
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import atomically, called, move, run_all
from zray.interrupts.locks import OwnedRLock
from zray.protocol import knobs, messages
from zray.protocol.buffers import Buffer
from zray.protocol.codec import encode
from zray.protocol.ids import NODE_PREFIX_BYTES
from zray.protocol.limits import HELLO_TIMEOUT_S, UNNAMED_CONNECTIONS_MAX
from zray.protocol.relay import Reassembly

from . import tokens
from .direct_channel import DirectChannel, RouterChannel
from .endpoints import listener_path
from .poller import READABLE, WRITABLE, new_poller
from .retry import is_resource_error, is_transient
from .send_buffer import READ_BYTES, SEND_BYTES
from .spin import spinning
from .unix_stream import Listener, same_user
from .zmtp import LAST_SHORT, MORE, Message, frame, message_frames, parse_ready, ready

if TYPE_CHECKING:
    from .link_sockets import LinkSockets
    from .link_table import LinkTable

_ACCEPTS_MAX = knobs.waits(64, tiny=4)
"""The connections that one poll accepts. Further ones wait for the next poll."""
_DRAIN_ROUNDS = knobs.waits(2 + 2 * SEND_BYTES // READ_BYTES)
"""Enough poll rounds to drain a channel, including one to accept it and one for its greeting. Later
bytes wait for the next poll."""
_IN, _OUT = READABLE, WRITABLE
_FORWARDED = encode(messages.Forwarded())
_FORWARDED_FIRST = frame(MORE, _FORWARDED)


class DirectTransport:
    """All direct channels of a process.

    Args:
        endpoint: this process's endpoint in the node's directory.
        on_backlog: called from any thread when work is left over, so a thread must poll soon.
    """

    def __init__(self, endpoint: str, own_id: bytes, on_backlog: Callable[[], None]) -> None:
        self.own_id = own_id
        self.endpoint = endpoint
        self.timeout_s: float = -1.0
        """The timeout of a blocking receive; -1 for none."""
        self.arrived: deque[Message] = deque()
        """Received messages as (sender, header, payloads). Each is removed after it was handled."""
        self.malformed = 0
        self.forward: Callable[[bytes, list[bytes], Callable[[int], object]], bool] = _no_route
        """Sends a message to a remote process. The client sets it."""
        self._secret = b""
        self._node = b""
        self._node_routing_id = b""
        self._hello = b""
        self._unauthenticated: dict[int, float] = {}
        """The handshake deadlines of unauthenticated channels, by descriptor, oldest first."""
        self._on_backlog = on_backlog
        self._lock = OwnedRLock()
        self._by_peer: dict[bytes, DirectChannel] = {}
        self._by_fd: dict[int, DirectChannel] = {}
        self.unsent_bytes: dict[int, int] = {}
        """The number of bytes that the kernel has not accepted yet, by descriptor."""
        self._handling_events = False
        """Events are being handled. If this is set at the next poll, that was interrupted."""
        self._sending: list[tuple[DirectChannel, bytes, list[int]]] = []
        """The write in progress and its byte counts. A leftover entry means an interrupted write.
        """
        self._pending_connects: dict[bytes, tuple[str, list[bytes]]] = {}
        """The endpoint and queued messages of each peer whose connect lacked kernel resources."""
        self._accept_paused = False
        """Accepting is paused because the kernel lacked resources."""
        self._reassembly = Reassembly()
        self._links: LinkSockets | None = None
        self._relayed = self.arrived
        """The queue for the messages of remote processes. With links, those must be sorted."""
        self._epoll = new_poller()
        self._wait: Callable[[float], list[tuple[int, int]]] = self._epoll.poll
        self._from_node: deque[Message] = deque()
        """The node's messages, held back until the peers' earlier messages have been read."""
        self._server = Listener(listener_path(endpoint))
        self._server_fd = self._server.fileno()
        self._epoll.register(self._server_fd, _IN)
        self.closed = False

    @property
    def descriptor(self) -> int:
        """A descriptor that is readable whenever there is something to receive."""
        return self._epoll.fileno()

    @property
    def backlogged_channels(self) -> int:
        return len(self.unsent_bytes) + (len(self._links.backlogged) if self._links else 0)

    @property
    def backlog_bytes(self) -> int:
        return sum(self.unsent_bytes.values()) if self.unsent_bytes else 0

    def backlogs(self, stalled_s: float = 0.0) -> dict[bytes, int]:
        """Return the unsent bytes of each peer that has read none for this long (any thread)."""
        rows = ((self._by_fd.get(each), size) for each, size in self.unsent_bytes.copy().items())
        return {
            channel.peer: size
            for channel, size in rows
            if channel and channel.peer and channel.progress_at + stalled_s <= time.monotonic()
        }

    def backlog_bytes_for(self, peer: bytes) -> int:
        channel = self._by_peer.get(peer)
        return 0 if channel is None else self.unsent_bytes.get(channel.descriptor, 0)

    @property
    def needs_retry(self) -> bool:
        """Whether a connect or accept lacked kernel resources, so retry() must be called."""
        return self._accept_paused or bool(self._pending_connects)

    @property
    def was_interrupted(self) -> bool:
        """Whether an exception has interrupted an operation, which the next poll completes."""
        return self._handling_events or bool(self._sending)

    @property
    def is_held(self) -> bool:
        """Whether the calling thread holds the transport's lock."""
        return self._lock.is_owned

    def release_after_interrupt(self) -> None:
        """Release the lock if an exception has left it held by the calling thread."""
        self._lock.release_all()

    def authorize(self, secret: bytes, node: bytes) -> None:
        """Set the secret from the node's WELCOME. No channel works before this call."""
        self._secret = secret
        self._node = node
        self._node_routing_id = tokens.routing_id(secret, node)
        self._hello = ready(self.own_id, tokens.token(secret, self.own_id))

    def link_sockets(self, table: LinkTable) -> LinkSockets:
        """Return the connections of the direct links. The first call loads TLS."""
        if self._links is None:
            from .link_sockets import LinkSockets

            self._links = LinkSockets(table, self._epoll, self._lock, self._on_backlog)
            self._relayed = table.relayed
        return self._links

    def set_spinning(self, is_enabled: bool) -> None:
        """Choose whether a blocking poll() may spin before it sleeps."""
        self._wait = spinning(self._epoll.poll) if is_enabled else self._epoll.poll

    # -- receiving -------------------------------------------------------------------------------

    def receive(self, blocking: bool = False) -> Message | None:
        """Return the next message as (sender, header, payloads), or None if there is none."""
        return self.arrived.popleft() if self.poll(blocking) else None

    def poll(self, blocking: bool = False) -> bool:
        """Read the channels; return whether ``arrived`` has a message. One thread at a time."""
        arrived = self.arrived
        if arrived:
            return True
        if self._handling_events or self._sending:
            self.resume()
        timeout = self.timeout_s if blocking else 0.0
        deadline = 0.0
        while not arrived:
            # Node messages that arrived during the last drain have no pending event.
            events = self._wait(0.0 if self._from_node else timeout)
            if not events and not self._from_node and not self._unauthenticated:
                break
            self._handling_events = True
            self._handle_events(events)
            if self._from_node:
                self._deliver_node_messages()
            self._handling_events = False
            if arrived or not blocking or not events:
                break
            if timeout > 0:  # There was activity, but no message is complete.
                now = time.monotonic()
                deadline = deadline or now + timeout
                timeout = deadline - now
                if timeout <= 0:
                    break
        return bool(arrived)

    def resume(self) -> None:
        """Finish the operations that an asynchronous exception has interrupted.

        No event will report them again.
        """
        # Another thread may be sending, and this call may be interrupted too.
        self._handling_events = True
        with self._lock:
            self._requeue_partial_send()
            for channel in list(self._by_fd.values()):
                self._flush(channel)
        if self._links is not None:
            self._links.resume()
        self._handle_events([(each, _IN) for each in (*self._by_fd, self._server_fd)])
        self._deliver_node_messages()
        self._handling_events = False

    def _handle_events(self, events: list[tuple[int, int]]) -> None:
        """Read, write and accept according to the polled events."""
        for descriptor, event in events:
            channel = self._by_fd.get(descriptor)
            if channel is not None:
                if event & _OUT:
                    with self._lock:
                        self._flush(channel)
                if event & ~_OUT:
                    is_open = channel.read(self.arrived)
                    if is_open is not None:
                        self._parse(channel, is_open)
            elif descriptor == self._server_fd:
                self._accept()
            elif self._links is not None:
                self._links.on_event(descriptor, event)
        if self._links is not None and self._links.table.relayed:
            self._links.table.sort_relayed()
        if self._unauthenticated:
            # Do this last: a token may have arrived while user code was running.
            self._expire_handshakes()

    def _deliver_node_messages(self) -> None:
        """Deliver the node's messages after everything that peers had written before them.

        Otherwise the notification of an actor's death could overtake its last replies.
        """
        count = len(self._from_node)
        for _ in range(_DRAIN_ROUNDS if count else 0):
            events = self._epoll.poll(0)
            if not events:
                break
            self._handle_events(events)
        else:
            if count:
                knobs.reached("_DRAIN_ROUNDS")
        for _ in range(count):
            move(self._from_node, self.arrived)

    def has_message(self) -> bool:
        """Return whether a message is buffered, without reading any socket."""
        return bool(self.arrived or self._from_node)

    def _parse(self, channel: DirectChannel, is_open: bool) -> None:
        """Parse a channel's input, and close the channel if its stream has ended."""
        if is_open and self._deliver_relayed(channel):
            return
        try:
            if channel.trusted or self._authenticate(channel):
                arrived = self._relayed if channel.is_relay else self.arrived
                if channel.is_node_socket:
                    arrived = self._from_node
                self._reassembly.roll_back()
                channel.parse(arrived, self._build_message, self._reassembly.commit)
        except RemoteProtocolError, struct.error, IndexError:
            self.malformed += 1
            is_open = False
        if not is_open:
            self._close_channel(channel)

    def _deliver_relayed(self, channel: DirectChannel) -> bool:
        """Take the fast path if the input is exactly one unfragmented relayed message."""
        envelope = channel.peek_single_message(_FORWARDED_FIRST) if channel.is_relay else None
        if envelope is None or not self._reassembly.is_unfragmented(envelope):
            return False
        try:
            message = self._reassembly.add(envelope)  # Repeating this changes nothing.
        except RemoteProtocolError:
            return False  # The slow path counts the error.
        steps = (self._relayed.append, channel.inbound.received.pop)
        run_all(map(called, steps, (message, 0)))
        return True

    def _build_message(
        self, channel: DirectChannel, first: list[bytes], last: Buffer
    ) -> Message | None:
        """Build a message from its frames, or return None if there is nothing to deliver."""
        assert channel.peer is not None
        if channel.peer != self._node or channel.is_node_socket:
            last = last if type(last) is bytes else bytes(last)
            return (
                (channel.peer, first[0], [*first[1:], last]) if first else (channel.peer, last, [])
            )
        # A relayed message counts as a message from the remote process.
        if first != [_FORWARDED]:
            self.malformed += 1  # The node sends all other messages through its ZeroMQ socket.
            return None
        try:
            return self._reassembly.add(last)
        except RemoteProtocolError:
            # Keep the channel: the relayed messages of other processes are intact.
            self.malformed += 1
            return None

    def _authenticate(self, channel: DirectChannel) -> bool:
        """Return whether the peer has authenticated itself as a process of this node.

        Raises RemoteProtocolError if its greeting or token is invalid.
        """
        body = channel.greeting()
        if body is None:
            return False
        properties = parse_ready(body)
        peer_id = properties.get(b"identity", b"")
        if channel.peer is None and tokens.constant_time_equal(self._node_routing_id, peer_id):
            self._unauthenticated.pop(channel.descriptor, None)
            channel.peer, channel.is_node_socket = self._node, True
            channel.mark_trusted(body)
            return True
        if channel.peer not in (None, peer_id) or not tokens.is_valid_token(
            self._secret, peer_id, properties.get(b"x-token", b"")
        ):
            raise RemoteProtocolError("the peer of a direct channel does not belong to this node")
        channel.peer = peer_id
        self._unauthenticated.pop(channel.descriptor, None)
        if peer_id != self._node:  # The node's relay channel is never written to.
            with self._lock:
                # Keep sending on the first channel to this peer, which preserves the order.
                self._by_peer.setdefault(peer_id, channel)
                self._send_pending(peer_id)
        channel.mark_trusted(body)
        channel.is_direct = peer_id != self._node
        channel.is_relay = not channel.is_direct
        return True

    def _accept(self) -> None:
        accepted = self._server.accepted
        for _ in range(_ACCEPTS_MAX):
            try:
                if not accepted and not self._server.accept_atomically():
                    return
                sock = accepted[0]
                if sock.fileno() not in self._by_fd:
                    self._unauthenticated[sock.fileno()] = time.monotonic() + HELLO_TIMEOUT_S
                    self._register(DirectChannel(sock, None))
            except OSError as error:
                if not _lacks_resources(error):
                    raise
                # Closing the connection would lose the peer's messages. Leave them in the kernel.
                self._epoll.modify(self._server_fd, 0)
                self._accept_paused = True
                self._on_backlog()
                return
            accepted.popleft()
            if len(self._unauthenticated) > UNNAMED_CONNECTIONS_MAX:
                knobs.reached("UNNAMED_CONNECTIONS_MAX")
                self._refuse(next(iter(self._unauthenticated)))
        knobs.reached("_ACCEPTS_MAX")

    def _expire_handshakes(self) -> None:
        now = time.monotonic()
        expired = itertools.takewhile(
            lambda entry: entry[1] < now, list(self._unauthenticated.items())
        )
        for descriptor, _until in expired:
            self._refuse(descriptor)

    def _refuse(self, descriptor: int) -> None:
        channel = self._by_fd.get(descriptor)
        self._unauthenticated.pop(descriptor, None)
        if channel is not None:
            self.malformed += 1
            self._close_channel(channel)

    def _register(self, channel: DirectChannel) -> None:
        """Add a channel to the poll set, and send this process's greeting."""
        channel.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BYTES)
        with self._lock:
            with contextlib.suppress(FileExistsError):  # An earlier attempt was interrupted.
                self._epoll.register(channel.descriptor, _IN)
            channel.send_buffer.pieces.append((self._hello, []))
            self._by_fd[channel.descriptor] = channel
            self._flush(channel)

    # -- sending ---------------------------------------------------------------------------------

    def _is_remote(self, peer: bytes) -> bool:
        return peer[:NODE_PREFIX_BYTES] != self.own_id[:NODE_PREFIX_BYTES]

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Open a channel to a process of this node. The call is idempotent.

        A remote process needs no channel: its messages go to ``forward``. If the kernel lacks
        resources, messages for the peer are queued until retry() succeeds.
        """
        if not (self.knows(peer) or self.closed):
            self._open_channel(peer, endpoint)

    def _open_channel(self, peer: bytes, endpoint: str) -> None:
        sock = None
        try:
            sock = _connect_unix(listener_path(endpoint))
            if sock is None:
                self._pending_connects.pop(peer, None)
                return  # The peer has died, and the node is about to report it.
            with self._lock:
                if peer in self._by_peer:
                    sock.close()
                else:
                    channel = DirectChannel(sock, peer)
                    self._register(channel)
                    self._by_peer[peer] = channel
                self._send_pending(peer)
        except OSError as error:
            if sock is not None:
                sock.close()
            if not _lacks_resources(error):
                raise
            with self._lock:
                if peer not in self._by_peer:
                    self._pending_connects.setdefault(peer, (endpoint, []))
            self._on_backlog()

    def _send_pending(self, peer: bytes) -> None:
        """Send the messages that were queued before the peer had a channel."""
        if peer in self._pending_connects:
            channel, (_endpoint, waiting) = self._by_peer[peer], self._pending_connects[peer]
            pieces = [(data, list[int]()) for data in waiting]
            atomically(
                partial(channel.send_buffer.pieces.extend, pieces),
                partial(self._pending_connects.pop, peer),
            )
            self._flush(channel)

    def retry(self) -> None:
        """Retry failed connects and accepts. Call it several times a second while needs_retry."""
        if self._accept_paused:
            self._resume_accepting()
        for peer, (endpoint, _waiting) in list(self._pending_connects.items()):
            self._open_channel(peer, endpoint)

    def _resume_accepting(self) -> None:
        if self._server.accepted:
            # An accepted socket could not be registered and causes no event. Connect to the
            # listener to trigger one.
            try:
                sock = _connect_unix(listener_path(self.endpoint))
            except OSError:
                return
            if sock is not None:
                sock.close()
        self._accept_paused = False
        self._epoll.modify(self._server_fd, _IN)

    def connect_node(self, endpoint: str) -> None:
        """Connect to the node's ROUTER, and wait for its greeting.

        The wait is necessary because ZeroMQ fails the handshake if a message arrives before it has
        sent its own READY. Raises OSError if the node does not listen or does not greet in time.
        """
        sock = _connect_unix(endpoint.removeprefix("ipc://"))
        if sock is None:
            raise ConnectionRefusedError(f"the node does not listen at {endpoint}")
        channel = RouterChannel(sock, self._node)
        token = tokens.token(self._secret, self.own_id)
        sock.settimeout(HELLO_TIMEOUT_S)
        sock.sendall(ready(tokens.routing_id(self._secret, self.own_id), token))
        while channel.greeting() is None:
            if not channel.read(self.arrived):
                raise ConnectionResetError(
                    f"the node closed the connection at {endpoint} during the handshake"
                )
        sock.setblocking(False)
        with self._lock:
            self._by_fd[channel.descriptor] = channel
            self._epoll.register(channel.descriptor, _IN)
            self._by_peer[self._node] = channel

    def knows(self, peer: bytes) -> bool:
        """Return whether messages can be sent to this peer."""
        return peer in self._by_peer or peer in self._pending_connects or self._is_remote(peer)

    def send(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[bytes] = (),
        on_sent: Callable[[int], object] = bool,
    ) -> bool:
        """Send a message. Return False if the peer is dead or was never connected.

        Args:
            peer: a local or remote process, or this node.
            on_sent: a C function, called with 0 in the same atomic step that starts the send.
                Passing the pop() of the message's queue ensures that the message is sent exactly
                once, despite interrupts. It is also called if the peer is unreachable.
        """
        channel = self._by_peer.get(peer)
        if channel is None:
            return self._send_without_channel(peer, header, payloads, on_sent)
        if payloads:
            data = message_frames(header, payloads)
        elif len(header) < 256:
            data = LAST_SHORT[len(header)] + header  # frame() is inlined for the common case.
        else:
            data = frame(0, header)
        lock, sending = self._lock, self._sending
        lock.acquire()
        try:
            if sending or (self.unsent_bytes and channel.descriptor in self.unsent_bytes):
                self._enqueue(channel, data, on_sent)
                return True
            written: list[int] = []
            steps = (sending.append, on_sent, written.extend)
            try:
                run_all(
                    map(called, steps, ((channel, data, written), 0, map(channel.send, (data,))))
                )
            except OSError:  # The socket is full or closed.
                self._requeue_partial_send()
            else:
                if written[0] == len(data):
                    sending.clear()
                else:
                    self._requeue_partial_send()
        finally:
            lock.release()
        return True

    def _send_without_channel(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[bytes],
        on_sent: Callable[[int], object],
    ) -> bool:
        if self._is_remote(peer):
            return self.forward(peer, [header, *payloads], on_sent)
        with self._lock:
            if peer in self._pending_connects:
                data = message_frames(header, payloads) if payloads else frame(0, header)
                atomically(
                    partial(self._pending_connects[peer][1].append, data), partial(on_sent, 0)
                )
                return True
            if peer not in self._by_peer:
                on_sent(0)
                return False
        return self.send(peer, header, payloads, on_sent)  # The channel has just been opened.

    def _enqueue(
        self, channel: DirectChannel, data: bytes, on_sent: Callable[[int], object]
    ) -> None:
        """Queue a message after unsent bytes, e.g. if a finalizer interrupted a send."""
        if channel.descriptor not in self.unsent_bytes:
            self._watch_writable(channel)  # Do this first: only registered channels are flushed.
        atomically(partial(channel.send_buffer.pieces.append, (data, [])), partial(on_sent, 0))
        self.unsent_bytes[channel.descriptor] = self.unsent_bytes.get(channel.descriptor, 0) + len(
            data
        )

    def _requeue_partial_send(self) -> None:
        """Move the write in progress to the front of its channel's send buffer."""
        for channel, data, written in self._sending:
            pieces = channel.send_buffer.pieces
            if not pieces or pieces[0][1] is not written:
                pieces.appendleft((data, written))
            self._flush(channel)
        self._sending.clear()

    def _flush(self, channel: DirectChannel) -> None:
        """Write as much as the kernel accepts, and track whether bytes remain."""
        send_buffer = channel.send_buffer
        try:
            send_buffer.flush()
        except OSError as error:
            if is_transient(error):
                self._watch_writable(channel)
                return
            send_buffer.pieces.clear()  # The next poll will read the end of the stream.
        if self.unsent_bytes and channel.descriptor in self.unsent_bytes:
            self._epoll.modify(channel.descriptor, _IN)
            del self.unsent_bytes[channel.descriptor]

    def _watch_writable(self, channel: DirectChannel) -> None:
        """Register a channel with unsent bytes for writability events."""
        if channel.descriptor not in self.unsent_bytes:
            self._epoll.modify(channel.descriptor, _IN | _OUT)
            self._on_backlog()
        nbytes = channel.send_buffer.nbytes
        if nbytes != self.unsent_bytes.get(channel.descriptor):
            channel.progress_at = time.monotonic()
        self.unsent_bytes[channel.descriptor] = nbytes

    # -- closing ---------------------------------------------------------------------------------

    def _close_channel(self, channel: DirectChannel) -> None:
        """Close and forget a channel whose input has been read."""
        with self._lock:
            if self._by_fd.get(channel.descriptor) is not channel:
                return
            if channel.peer is not None and self._by_peer.get(channel.peer) is channel:
                del self._by_peer[channel.peer]
            self._unauthenticated.pop(channel.descriptor, None)
            self.unsent_bytes.pop(channel.descriptor, None)
            channel.send_buffer.pieces.clear()
            with contextlib.suppress(FileNotFoundError):  # An earlier attempt was interrupted.
                self._epoll.unregister(channel.descriptor)
            del self._by_fd[channel.descriptor]
            channel.close()

    def drop(self, peer: bytes) -> None:
        """Stop sending to a peer that the node has reported dead.

        Its stream is still read to the end, because the results that it wrote before dying are
        valid.
        """
        with self._lock:
            self._by_peer.pop(peer, None)
            self._pending_connects.pop(peer, None)
        if self._is_remote(peer):
            self._reassembly.on_death(peer)

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for channel in list(self._by_fd.values()):
            channel.close()
        self._by_fd.clear()
        self._by_peer.clear()
        if self._links is not None:
            self._links.close()
        self._server.close()
        self._epoll.close()
        with contextlib.suppress(FileNotFoundError):  # The node may have removed it already.
            os.unlink(listener_path(self.endpoint))


def _lacks_resources(error: OSError) -> bool:
    # epoll's watch limit is reached.
    return is_resource_error(error) or error.errno == errno.ENOSPC


def _connect_unix(path: str) -> socket.socket | None:
    """Connect to a unix socket. Return None unless a process of this user listens there.

    Raises OSError if the kernel lacks resources.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(None)
        sock.connect(path)
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        if is_resource_error(error):
            raise
        return None
    if not same_user(sock):
        sock.close()
        return None
    return sock


def _no_route(_peer: bytes, _frames: list[bytes], on_sent: Callable[[int], object]) -> bool:
    on_sent(0)
    return False
