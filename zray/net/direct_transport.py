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

from __future__ import annotations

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

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import at_once, called, move, run_all
from zray.interrupts.locks import OwnLock
from zray.protocol import frames, messages
from zray.protocol.ids import NODE_PREFIX_BYTES
from zray.protocol.limits import HELLO_TIMEOUT_S, UNNAMED_CONNECTIONS_MAX
from zray.protocol.relay import Reassembly

from . import tokens
from .direct_channel import Edge, ToRouter
from .endpoints import path_of
from .poller import READABLE, WRITABLE, new_poller
from .retry import is_for_now, is_shortage
from .send_buffer import READ_BYTES
from .unix_stream import Listener, same_user
from .zmtp import LAST_SHORT, MORE, Message, frame, message_frames, properties_of, ready

_ACCEPTS_MAX = 64
_SEND_BYTES = 512 * 1024
"""SO_SNDBUF. The kernel doubles it if net.core.wmem_max allows, which fits a dozen results of 40
kB. Any excess waits for the next poll, and threads that run user code poll rarely."""
_EDGE_ROUNDS = 2 + 2 * _SEND_BYTES // READ_BYTES
"""Enough poll rounds to drain a channel, including one to accept it and one for its greeting."""
_IN, _OUT = READABLE, WRITABLE
_FORWARDED = frames.pack(messages.FORWARDED, payloads=1)
_FORWARDED_FIRST = frame(MORE, _FORWARDED)


class Edges:
    """All direct channels of a process.

    Args:
        endpoint: this process's endpoint in the node's directory.
        on_backlog: called from any thread when work is left over, so a thread must poll soon.
    """

    def __init__(self, endpoint: str, own_id: bytes, on_stuck: Callable[[], None]) -> None:
        self.own_id = own_id
        self.endpoint = endpoint
        self.timeout_s: float = -1.0
        """The timeout of a blocking receive; -1 for none."""
        self.arrived: deque[Message] = deque()
        """Received messages as (sender, header, payloads). Each is removed after it was handled."""
        self.malformed = 0
        self.forward: Callable[[bytes, list[bytes], Callable[[int], object]], bool] = _no_way
        """Passes a message for a remote process to the local node. The client sets it."""
        self._secret = b""
        self._node = b""
        self._node_routing_id = b""
        self._hello = b""
        self._unnamed: dict[int, float] = {}
        """The handshake deadlines of unauthenticated channels, by descriptor, oldest first."""
        self._on_stuck = on_stuck
        self._lock = OwnLock()
        self._by_peer: dict[bytes, Edge] = {}
        self._by_fd: dict[int, Edge] = {}
        self.kept: dict[int, int] = {}
        """The number of bytes that the kernel has not accepted yet, by descriptor."""
        self._serving = False
        """Events are being handled. If this is set at the next poll, that was interrupted."""
        self._sending: list[tuple[Edge, bytes, list[int]]] = []
        """The write in progress and its byte counts. A leftover entry means an interrupted write.
        """
        self._late: dict[bytes, tuple[str, list[bytes]]] = {}
        """The endpoint and queued messages of each peer whose connect lacked kernel resources."""
        self._is_deaf = False
        """Accepting is paused because the kernel lacked resources."""
        self._reassembly = Reassembly()
        self._epoll = new_poller()
        self._from_node: deque[Message] = deque()
        """The node's messages, held back until the peers' earlier messages have been read."""
        self._server = Listener(path_of(endpoint))
        self._server_fd = self._server.fileno()
        self._epoll.register(self._server_fd, _IN)
        self.closed = False

    @property
    def descriptor(self) -> int:
        """A descriptor that is readable whenever there is something to receive."""
        return self._epoll.fileno()

    @property
    def stuck(self) -> int:
        return len(self.kept)

    @property
    def backlog_bytes(self) -> int:
        return sum(self.kept.values()) if self.kept else 0

    @property
    def is_short(self) -> bool:
        """Whether a connect or accept lacked kernel resources, so retry() must be called."""
        return self._is_deaf or bool(self._late)

    @property
    def was_cut_off(self) -> bool:
        """Whether an exception has interrupted an operation, which the next poll completes."""
        return self._serving or bool(self._sending)

    @property
    def is_mine(self) -> bool:
        """Whether the calling thread holds the transport's lock."""
        return self._lock.is_mine

    def let_go(self) -> None:
        """Release the lock if an exception has left it held by the calling thread."""
        self._lock.let_go()

    def authorize(self, secret: bytes, node: bytes) -> None:
        """Set the secret from the node's WELCOME. No channel works before this call."""
        self._secret = secret
        self._node = node
        self._node_routing_id = tokens.routing_id(secret, node)
        self._hello = ready(self.own_id, tokens.token(secret, self.own_id))

    # -- receiving -------------------------------------------------------------------------------

    def receive(self, blocking: bool = False) -> Message | None:
        """Return the next message as (sender, header, payloads), or None if there is none."""
        return self.arrived.popleft() if self.look(blocking) else None

    def look(self, blocking: bool = False) -> bool:
        """Read the channels; return whether ``arrived`` has a message. One thread at a time."""
        arrived = self.arrived
        if arrived:
            return True
        if self._serving or self._sending:
            self.resume()
        timeout = self.timeout_s if blocking else 0.0
        deadline = 0.0
        while not arrived:
            # Node messages that arrived during the last drain have no pending event.
            events = self._epoll.poll(0.0 if self._from_node else timeout)
            if not events and not self._from_node and not self._unnamed:
                break
            self._serving = True
            self._serve(events)
            if self._from_node:
                self._hear_node()
            self._serving = False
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
        self._serving = True  # Another thread may be sending, and this call may be interrupted too.
        with self._lock:
            self._go_on_sending()
            for channel in list(self._by_fd.values()):
                self._push(channel)
        self._serve([(each, _IN) for each in (*self._by_fd, self._server_fd)])
        self._hear_node()
        self._serving = False

    def _serve(self, events: list[tuple[int, int]]) -> None:
        """Read, write and accept according to the polled events."""
        for descriptor, event in events:
            channel = self._by_fd.get(descriptor)
            if channel is not None:
                if event & _OUT:
                    with self._lock:
                        self._push(channel)
                if event & ~_OUT:
                    is_open = channel.read(self.arrived)
                    if is_open is not None:
                        self._take_apart(channel, is_open)
            elif descriptor == self._server_fd:
                self._accept()
        if self._unnamed:
            self._sweep()  # Do this last: a token may have arrived while user code was running.

    def _hear_node(self) -> None:
        """Deliver the node's messages after everything that peers had written before them.

        Otherwise the notification of an actor's death could overtake its last replies.
        """
        count = len(self._from_node)
        for _ in range(_EDGE_ROUNDS if count else 0):
            events = self._epoll.poll(0)
            if not events:
                break
            self._serve(events)
        for _ in range(count):
            move(self._from_node, self.arrived)

    def has_message(self) -> bool:
        """Return whether a message is buffered, without reading any socket."""
        return bool(self.arrived or self._from_node)

    def _take_apart(self, channel: Edge, is_open: bool) -> None:
        """Parse a channel's input, and close the channel if its stream has ended."""
        if is_open and self._take_forwarded(channel):
            return
        try:
            if channel.trusted or self._greet(channel):
                arrived = self._from_node if channel.is_mailbox else self.arrived
                channel.take_apart(arrived, self._message)
                self._reassembly.settle()
        except (RemoteProtocolError, struct.error, IndexError):
            self.malformed += 1
            is_open = False
        if not is_open:
            self._lose(channel)

    def _take_forwarded(self, channel: Edge) -> bool:
        """Take the fast path if the input is exactly one unfragmented relayed message."""
        envelope = channel.only_message(_FORWARDED_FIRST) if channel.brings else None
        if envelope is None or not self._reassembly.is_whole(envelope):
            return False
        try:
            message = self._reassembly.add(envelope)
        except RemoteProtocolError:
            return False  # The slow path counts the error.
        steps = (self.arrived.append, channel.inbound.received.pop)
        run_all(map(called, steps, (message, 0)))
        return True

    def _message(self, channel: Edge, first: list[bytes], last: bytes) -> Message | None:
        """Build a message from its frames, or return None if there is nothing to deliver."""
        assert channel.peer is not None
        if channel.peer != self._node or channel.is_mailbox:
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

    def _greet(self, channel: Edge) -> bool:
        """Return whether the peer has authenticated itself as a process of this node.

        Raises RemoteProtocolError if its greeting or token is invalid.
        """
        body = channel.greeting()
        if body is None:
            return False
        properties = properties_of(body)
        peer_id = properties.get(b"identity", b"")
        if channel.peer is None and tokens.is_same(self._node_routing_id, peer_id):
            self._unnamed.pop(channel.descriptor, None)
            channel.peer, channel.is_mailbox = self._node, True
            channel.believe(body)
            return True
        if channel.peer not in (None, peer_id) or not tokens.is_token(
            self._secret, peer_id, properties.get(b"x-token", b"")
        ):
            raise RemoteProtocolError("the peer of a direct channel does not belong to this node")
        channel.peer = peer_id
        self._unnamed.pop(channel.descriptor, None)
        if peer_id != self._node:  # The node's relay channel is never written to.
            with self._lock:
                # Keep sending on the first channel to this peer, which preserves the order.
                self._by_peer.setdefault(peer_id, channel)
                self._send_late(peer_id)
        channel.believe(body)
        channel.is_direct = peer_id != self._node
        channel.brings = not channel.is_direct
        return True

    def _accept(self) -> None:
        accepted = self._server.accepted
        for _ in range(_ACCEPTS_MAX):
            try:
                if not accepted and not self._server.take():
                    return
                sock = accepted[0]
                if sock.fileno() not in self._by_fd:
                    self._unnamed[sock.fileno()] = time.monotonic() + HELLO_TIMEOUT_S
                    self._adopt(Edge(sock, None))
            except OSError as error:
                if not _has_no_room(error):
                    raise
                # Closing the connection would lose the peer's messages. Leave them in the kernel.
                self._epoll.modify(self._server_fd, 0)
                self._is_deaf = True
                self._on_stuck()
                return
            accepted.popleft()
            if len(self._unnamed) > UNNAMED_CONNECTIONS_MAX:
                self._refuse(next(iter(self._unnamed)))

    def _sweep(self) -> None:
        now = time.monotonic()
        expired = itertools.takewhile(lambda entry: entry[1] < now, list(self._unnamed.items()))
        for descriptor, _until in expired:
            self._refuse(descriptor)

    def _refuse(self, descriptor: int) -> None:
        channel = self._by_fd.get(descriptor)
        self._unnamed.pop(descriptor, None)
        if channel is not None:
            self.malformed += 1
            self._lose(channel)

    def _adopt(self, channel: Edge) -> None:
        """Add a channel to the poll set, and send this process's greeting."""
        channel.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BYTES)
        with self._lock:
            with contextlib.suppress(FileExistsError):  # An earlier attempt was interrupted.
                self._epoll.register(channel.descriptor, _IN)
            channel.outflow.pieces.append((self._hello, []))
            self._by_fd[channel.descriptor] = channel
            self._push(channel)

    # -- sending ---------------------------------------------------------------------------------

    def _is_foreign(self, peer: bytes) -> bool:
        return peer[:NODE_PREFIX_BYTES] != self.own_id[:NODE_PREFIX_BYTES]

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Open a channel to a process of this node. The call is idempotent.

        A remote process needs no channel, because the node relays its messages. If the kernel lacks
        resources, messages for the peer are queued until retry() succeeds.
        """
        if not self.knows(peer):
            self._reach(peer, endpoint)

    def _reach(self, peer: bytes, endpoint: str) -> None:
        sock = None
        try:
            sock = _connected(path_of(endpoint))
            if sock is None:
                self._late.pop(peer, None)
                return  # The peer has died, and the node is about to report it.
            with self._lock:
                if peer in self._by_peer:
                    sock.close()
                else:
                    channel = Edge(sock, peer)
                    self._adopt(channel)
                    self._by_peer[peer] = channel
                self._send_late(peer)
        except OSError as error:
            if sock is not None:
                sock.close()
            if not _has_no_room(error):
                raise
            with self._lock:
                if peer not in self._by_peer:
                    self._late.setdefault(peer, (endpoint, []))
            self._on_stuck()

    def _send_late(self, peer: bytes) -> None:
        """Send the messages that were queued before the peer had a channel."""
        if peer in self._late:
            channel, (_endpoint, waiting) = self._by_peer[peer], self._late[peer]
            pieces = [(data, list[int]()) for data in waiting]
            at_once(partial(channel.outflow.pieces.extend, pieces), partial(self._late.pop, peer))
            self._push(channel)

    def retry(self) -> None:
        """Retry failed connects and accepts. Call it several times a second while needs_retry."""
        if self._is_deaf:
            self._listen_again()
        for peer, (endpoint, _waiting) in list(self._late.items()):
            self._reach(peer, endpoint)

    def _listen_again(self) -> None:
        if self._server.accepted:
            # An accepted socket could not be registered and causes no event. Connect to the
            # listener to trigger one.
            try:
                sock = _connected(path_of(self.endpoint))
            except OSError:
                return
            if sock is not None:
                sock.close()
        self._is_deaf = False
        self._epoll.modify(self._server_fd, _IN)

    def connect_node(self, endpoint: str) -> None:
        """Connect to the node's ROUTER, and wait for its greeting.

        The wait is necessary because ZeroMQ fails the handshake if a message arrives before it has
        sent its own READY. Raises OSError if the node does not listen or does not greet in time.
        """
        sock = _connected(endpoint.removeprefix("ipc://"))
        if sock is None:
            raise ConnectionRefusedError(f"the node does not listen at {endpoint}")
        channel = ToRouter(sock, self._node)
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
        return peer in self._by_peer or peer in self._late or self._is_foreign(peer)

    def send(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[bytes] = (),
        then: Callable[[int], object] = bool,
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
            return self._send_without_way(peer, header, payloads, then)
        if payloads:
            data = message_frames(header, payloads)
        elif len(header) < 256:
            data = LAST_SHORT[len(header)] + header  # frame() is inlined for the common case.
        else:
            data = frame(0, header)
        lock, sending = self._lock, self._sending
        lock.acquire()
        try:
            if sending or (self.kept and channel.descriptor in self.kept):
                self._send_behind(channel, data, then)
                return True
            written: list[int] = []
            steps = (sending.append, then, written.extend)
            try:
                run_all(
                    map(called, steps, ((channel, data, written), 0, map(channel.send, (data,))))
                )
            except OSError:  # The socket is full or closed.
                self._go_on_sending()
            else:
                if written[0] == len(data):
                    sending.clear()
                else:
                    self._go_on_sending()
        finally:
            lock.release()
        return True

    def _send_without_way(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[bytes],
        on_sent: Callable[[int], object],
    ) -> bool:
        if self._is_foreign(peer):
            return self.forward(peer, [header, *payloads], on_sent)
        with self._lock:
            if peer in self._late:
                data = message_frames(header, payloads) if payloads else frame(0, header)
                at_once(partial(self._late[peer][1].append, data), partial(on_sent, 0))
                return True
            if peer not in self._by_peer:
                on_sent(0)
                return False
        return self.send(peer, header, payloads, on_sent)  # The channel has just been opened.

    def _send_behind(self, channel: Edge, data: bytes, on_sent: Callable[[int], object]) -> None:
        """Queue a message after unsent bytes, e.g. if a finalizer interrupted a send."""
        if channel.descriptor not in self.kept:
            self._keep(channel)  # Do this first: only registered channels are flushed.
        at_once(partial(channel.outflow.pieces.append, (data, [])), partial(on_sent, 0))
        self.kept[channel.descriptor] = self.kept.get(channel.descriptor, 0) + len(data)

    def _go_on_sending(self) -> None:
        """Move the write in progress to the front of its channel's send buffer."""
        for channel, data, written in self._sending:
            pieces = channel.outflow.pieces
            if not pieces or pieces[0][1] is not written:
                pieces.appendleft((data, written))
            self._push(channel)
        self._sending.clear()

    def _push(self, channel: Edge) -> None:
        """Write as much as the kernel accepts, and track whether bytes remain."""
        send_buffer = channel.outflow
        try:
            send_buffer.push()
        except OSError as error:
            if is_for_now(error):
                self._keep(channel)
                return
            send_buffer.pieces.clear()  # The next poll will read the end of the stream.
        if self.kept and channel.descriptor in self.kept:
            self._epoll.modify(channel.descriptor, _IN)
            del self.kept[channel.descriptor]

    def _keep(self, channel: Edge) -> None:
        """Register a channel with unsent bytes for writability events."""
        if channel.descriptor not in self.kept:
            self._epoll.modify(channel.descriptor, _IN | _OUT)
            self._on_stuck()
        self.kept[channel.descriptor] = channel.outflow.nbytes

    # -- closing ---------------------------------------------------------------------------------

    def _lose(self, channel: Edge) -> None:
        """Close and forget a channel whose input has been read."""
        with self._lock:
            if self._by_fd.get(channel.descriptor) is not channel:
                return
            if channel.peer is not None and self._by_peer.get(channel.peer) is channel:
                del self._by_peer[channel.peer]
            self._unnamed.pop(channel.descriptor, None)
            self.kept.pop(channel.descriptor, None)
            channel.outflow.pieces.clear()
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
            self._late.pop(peer, None)
        if self._is_foreign(peer):
            self._reassembly.forget(peer)

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        for channel in list(self._by_fd.values()):
            channel.close()
        self._by_fd.clear()
        self._by_peer.clear()
        self._server.close()
        self._epoll.close()
        with contextlib.suppress(FileNotFoundError):  # The node may have removed it already.
            os.unlink(path_of(self.endpoint))


def _has_no_room(error: OSError) -> bool:
    return is_shortage(error) or error.errno == errno.ENOSPC  # epoll's watch limit is reached.


def _connected(path: str) -> socket.socket | None:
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
        if is_shortage(error):
            raise
        return None
    if not same_user(sock):
        sock.close()
        return None
    return sock


def _no_way(_peer: bytes, _frames: list[bytes], on_sent: Callable[[int], object]) -> bool:
    on_sent(0)
    return False
