"""Edges: the direct ways between processes of one host, and a process's one place to receive.

What    Calls and results go over unix streams in ZeroMQ's own wire format (ZMTP 3.1, NULL), read
        and written by the thread that waits for them. A ZeroMQ socket would hand every message
        through an I/O thread on both sides: four more wake-ups a round trip, 90 us instead of
        15 (docs/explanation/architecture.md). The node has ZeroMQ sockets, a ROUTER and a
        DEALER for each process, which are peers like any other. A ZeroMQ socket on our side would
        run the handlers of signals in the midst of a message, and lose it where one raises.
Never   blocks in send: what the kernel does not take is kept and leaves when it can. Believes
        nobody who has not shown the token of a process of its node (zray/net/tokens.py).
Spec    RFC 37/ZMTP, in zray/net/zmtp.py.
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
"""The kernel takes twice that at a time, if net.core.wmem_max allows: a dozen results of 40 kB.
What it does not take waits until somebody looks, and threads that run user code look rarely."""
_EDGE_ROUNDS = 2 + 2 * _SEND_BYTES // READ_BYTES
"""In which all is read that an edge may hold: the first accepts it, the second greets."""
_IN, _OUT = READABLE, WRITABLE
_FORWARDED = frames.pack(messages.FORWARDED, payloads=1)
_FORWARDED_FIRST = frame(MORE, _FORWARDED)


class Edges:
    """All edges of a process: receive from any, send to any.

    Args:
        endpoint: where this process listens, below the node's directory.
        own_id: this process's id.
        on_stuck: called (any thread) when bytes had to be kept: somebody must poll soon.
    """

    def __init__(self, endpoint: str, own_id: bytes, on_stuck: Callable[[], None]) -> None:
        self.own_id = own_id
        self.endpoint = endpoint
        self.timeout_s: float = -1.0
        """How long to wait for a message; -1: for ever."""
        self.arrived: deque[Message] = deque()
        """Messages as (sender, header, payloads). One is taken away when it has been obeyed."""
        self.malformed = 0
        self.forward: Callable[[bytes, list[bytes], Callable[[int], object]], bool] = _no_way
        """Set by the client: hand a message for a process of another node to ours."""
        self._secret = b""
        self._node = b""
        self._node_routing_id = b""
        self._hello = b""
        self._unnamed: dict[int, float] = {}
        """Descriptors of edges that have not shown a token, oldest first: until when they may."""
        self._on_stuck = on_stuck
        self._lock = OwnLock()
        self._by_peer: dict[bytes, Edge] = {}
        self._by_fd: dict[int, Edge] = {}
        self.kept: dict[int, int] = {}
        """Bytes that the kernel has not taken yet, by descriptor."""
        self._serving = False
        """Whether what was polled is being served: still so at the next look, it was cut off."""
        self._sending: list[tuple[Edge, bytes, list[int]]] = []
        """What is being written, and how much was taken: what stays here was cut off."""
        self._late: dict[bytes, tuple[str, list[bytes]]] = {}
        """Peers to whom the kernel could not open a way yet: where they are, and what waits."""
        self._is_deaf = False
        """Nobody is accepted for now: there was no room for one."""
        self._reassembly = Reassembly()
        self._epoll = new_poller()
        self._from_node: deque[Message] = deque()
        """What the node has said, until all that was said before is read."""
        self._server = Listener(path_of(endpoint))
        self._server_fd = self._server.fileno()
        self._epoll.register(self._server_fd, _IN)
        self.closed = False

    @property
    def descriptor(self) -> int:
        """Readable whenever there is something to receive."""
        return self._epoll.fileno()

    @property
    def stuck(self) -> int:
        """Edges with bytes that the kernel has not taken yet."""
        return len(self.kept)

    @property
    def backlog_bytes(self) -> int:
        """Those bytes, of all edges."""
        return sum(self.kept.values()) if self.kept else 0

    @property
    def is_short(self) -> bool:
        """Whether the kernel has refused a connection that retry() is to bring about."""
        return self._is_deaf or bool(self._late)

    @property
    def was_cut_off(self) -> bool:
        """Whether an exception has ended something half done, which the next look completes."""
        return self._serving or bool(self._sending)

    @property
    def is_mine(self) -> bool:
        """Whether the calling thread holds a lock of ours."""
        return self._lock.is_mine

    def let_go(self) -> None:
        """Release what an exception has left locked in the calling thread."""
        self._lock.let_go()

    def authorize(self, secret: bytes, node: bytes) -> None:
        """Say what the node has handed out with WELCOME: nothing is sent or believed before."""
        self._secret = secret
        self._node = node
        self._node_routing_id = tokens.routing_id(secret, node)
        self._hello = ready(self.own_id, tokens.token(secret, self.own_id))

    # -- receiving -------------------------------------------------------------------------------

    def receive(self, blocking: bool = False) -> Message | None:
        """Return (sender, header, payloads) of the next message, None where there is none (yet)."""
        return self.arrived.popleft() if self.look(blocking) else None

    def look(self, blocking: bool = False) -> bool:
        """Return whether there is a message, the first of ``arrived``. One thread at a time."""
        arrived = self.arrived
        if arrived:
            return True
        if self._serving or self._sending:
            self.resume()
        timeout = self.timeout_s if blocking else 0.0
        deadline = 0.0
        while not arrived:
            # What the node has said while it was heard last has no event of its own any more.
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
            if timeout > 0:  # Something moved, but no message is complete.
                now = time.monotonic()
                deadline = deadline or now + timeout
                timeout = deadline - now
                if timeout <= 0:
                    break
        return bool(arrived)

    def resume(self) -> None:
        """Go on with what an exception from outside has cut off: no event will tell of it again."""
        self._serving = True  # It may be that another thread is sending, and this is cut off.
        with self._lock:
            self._go_on_sending()
            for edge in list(self._by_fd.values()):
                self._push(edge)
        self._serve([(each, _IN) for each in (*self._by_fd, self._server_fd)])
        self._hear_node()
        self._serving = False

    def _serve(self, events: list[tuple[int, int]]) -> None:
        """Read, write and accept as polled."""
        for descriptor, event in events:
            edge = self._by_fd.get(descriptor)
            if edge is not None:
                if event & _OUT:
                    with self._lock:
                        self._push(edge)
                if event & ~_OUT:
                    goes_on = edge.read(self.arrived)
                    if goes_on is not None:
                        self._take_apart(edge, goes_on)
            elif descriptor == self._server_fd:
                self._accept()
        if self._unnamed:
            self._sweep()  # Last: we may have run user code since a token came, and not looked.

    def _hear_node(self) -> None:
        """Take what the node has said, behind what peers had written before they told the node.

        A worker's last replies would else be overtaken by the news of its actor's end.
        """
        said = len(self._from_node)
        for _ in range(_EDGE_ROUNDS if said else 0):
            events = self._epoll.poll(0)
            if not events:
                break
            self._serve(events)
        for _ in range(said):
            move(self._from_node, self.arrived)

    def has_message(self) -> bool:
        """Return whether there is a message, without looking at a socket."""
        return bool(self.arrived or self._from_node)

    def _take_apart(self, edge: Edge, goes_on: bool) -> None:
        """Take the messages out of what an edge has read. If nothing follows, it goes."""
        if goes_on and self._take_forwarded(edge):
            return
        try:
            if edge.trusted or self._greet(edge):
                arrived = self._from_node if edge.is_mailbox else self.arrived
                edge.take_apart(arrived, self._message)
                self._reassembly.settle()
        except (RemoteProtocolError, struct.error, IndexError):
            self.malformed += 1
            goes_on = False
        if not goes_on:
            self._lose(edge)

    def _take_forwarded(self, edge: Edge) -> bool:
        """Take what the node brings from another node's process, if that is one whole message."""
        envelope = edge.only_message(_FORWARDED_FIRST) if edge.brings else None
        if envelope is None or not self._reassembly.is_whole(envelope):
            return False
        try:
            message = self._reassembly.add(envelope)
        except RemoteProtocolError:
            return False  # It is counted by who looks closer.
        steps = (self.arrived.append, edge.inbound.received.pop)
        run_all(map(called, steps, (message, 0)))
        return True

    def _message(self, edge: Edge, first: list[bytes], last: bytes) -> Message | None:
        """Return the message of these frames; None where there is none for us."""
        assert edge.peer is not None
        if edge.peer != self._node or edge.is_mailbox:
            return (edge.peer, first[0], [*first[1:], last]) if first else (edge.peer, last, [])
        # What the node has brought from a process of another node is that process's message.
        if first != [_FORWARDED]:
            self.malformed += 1  # It says everything else through the mailbox.
            return None
        try:
            return self._reassembly.add(last)
        except RemoteProtocolError:
            # Of one process: those of the others that the node brings here are whole.
            self.malformed += 1
            return None

    def _greet(self, edge: Edge) -> bool:
        """Whether a peer has shown that it is a process of this node.

        Raises RemoteProtocolError where it has shown something else.
        """
        body = edge.greeting()
        if body is None:
            return False
        properties = properties_of(body)
        identity = properties.get(b"identity", b"")
        if edge.peer is None and tokens.is_same(self._node_routing_id, identity):
            self._unnamed.pop(edge.descriptor, None)
            edge.peer, edge.is_mailbox = self._node, True
            edge.believe(body)
            return True
        if edge.peer not in (None, identity) or not tokens.is_token(
            self._secret, identity, properties.get(b"x-token", b"")
        ):
            raise RemoteProtocolError("an edge to somebody who is not of this node")
        edge.peer = identity
        self._unnamed.pop(edge.descriptor, None)
        if identity != self._node:  # That brings what processes of other nodes say; it never reads.
            with self._lock:
                # Whoever was first stays the way to this peer: one way keeps the order.
                self._by_peer.setdefault(identity, edge)
                self._send_late(identity)
        edge.believe(body)
        edge.is_direct = identity != self._node
        edge.brings = not edge.is_direct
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
                # Refused, it would take its peer's messages with it. Its bytes lie in the kernel.
                self._epoll.modify(self._server_fd, 0)
                self._is_deaf = True
                self._on_stuck()
                return
            accepted.popleft()
            if len(self._unnamed) > UNNAMED_CONNECTIONS_MAX:
                self._refuse(next(iter(self._unnamed)))

    def _sweep(self) -> None:
        """Refuse those that have shown no token in time."""
        now = time.monotonic()
        late = itertools.takewhile(lambda each: each[1] < now, list(self._unnamed.items()))
        for descriptor, _until in late:
            self._refuse(descriptor)

    def _refuse(self, descriptor: int) -> None:
        edge = self._by_fd.get(descriptor)
        self._unnamed.pop(descriptor, None)
        if edge is not None:
            self.malformed += 1
            self._lose(edge)

    def _adopt(self, edge: Edge) -> None:
        """Take an edge into the poll set; the first it says is who we are."""
        edge.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BYTES)
        with self._lock:
            with contextlib.suppress(FileExistsError):  # Begun before, and cut off.
                self._epoll.register(edge.descriptor, _IN)
            edge.outflow.pieces.append((self._hello, []))
            self._by_fd[edge.descriptor] = edge
            self._push(edge)

    # -- sending ---------------------------------------------------------------------------------

    def _is_foreign(self, peer: bytes) -> bool:
        return peer[:NODE_PREFIX_BYTES] != self.own_id[:NODE_PREFIX_BYTES]

    def connect(self, peer: bytes, endpoint: str) -> None:
        """Open the way to a process of this node; a second call does nothing.

        To one of another node the way is through ours, and open. Where the kernel has no room for
        one more, what is sent to the peer waits until retry() has found some.
        """
        if not self.knows(peer):
            self._reach(peer, endpoint)

    def _reach(self, peer: bytes, endpoint: str) -> None:
        sock = None
        try:
            sock = _connected(path_of(endpoint))
            if sock is None:
                self._late.pop(peer, None)
                return  # It has died; the node's word of it is on its way.
            with self._lock:
                if peer in self._by_peer:
                    sock.close()
                else:
                    edge = Edge(sock, peer)
                    self._adopt(edge)
                    self._by_peer[peer] = edge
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
        """There is a way to a peer: what has waited for one leaves first."""
        if peer in self._late:
            edge, (_endpoint, waiting) = self._by_peer[peer], self._late[peer]
            pieces = [(data, list[int]()) for data in waiting]
            at_once(partial(edge.outflow.pieces.extend, pieces), partial(self._late.pop, peer))
            self._push(edge)

    def retry(self) -> None:
        """Open and accept what the kernel had no room for. Some times a second while is_short."""
        if self._is_deaf:
            self._listen_again()
        for peer, (endpoint, _waiting) in list(self._late.items()):
            self._reach(peer, endpoint)

    def _listen_again(self) -> None:
        if self._server.accepted:
            # It was accepted and could not be polled. No event tells of it, so we knock ourselves.
            try:
                sock = _connected(path_of(self.endpoint))
            except OSError:
                return
            if sock is not None:
                sock.close()
        self._is_deaf = False
        self._epoll.modify(self._server_fd, _IN)

    def connect_node(self, endpoint: str) -> None:
        """Open the way to the ROUTER of the node, and wait for its greeting.

        ZeroMQ takes a message that overtakes its own READY for a broken handshake.

        Raises OSError where nobody listens there, or greets in time.
        """
        sock = _connected(endpoint.removeprefix("ipc://"))
        if sock is None:
            raise ConnectionRefusedError(f"the node does not listen at {endpoint}")
        edge = ToRouter(sock, self._node)
        shown = tokens.token(self._secret, self.own_id)
        sock.settimeout(HELLO_TIMEOUT_S)
        sock.sendall(ready(tokens.routing_id(self._secret, self.own_id), shown))
        while edge.greeting() is None:
            if not edge.read(self.arrived):
                raise ConnectionResetError(f"the node does not take us in at {endpoint}")
        sock.setblocking(False)
        with self._lock:
            self._by_fd[edge.descriptor] = edge
            self._epoll.register(edge.descriptor, _IN)
            self._by_peer[self._node] = edge

    def knows(self, peer: bytes) -> bool:
        """Return whether there is a way to this peer."""
        return peer in self._by_peer or peer in self._late or self._is_foreign(peer)

    def send(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[bytes] = (),
        then: Callable[[int], object] = bool,
    ) -> bool:
        """Send one message; False where there is no way to the peer (it died, or never was).

        Args:
            peer: a process of this node or another, or this node.
            header: the first frame.
            payloads: the frames behind it.
            then: a function of C for the step in which the message begins to leave, called with 0:
                the pop() of the list in which it was first, say, so that it is sent once whatever
                happens. It is called also where nobody is there to take the message.
        """
        edge = self._by_peer.get(peer)
        if edge is None:
            return self._send_without_way(peer, header, payloads, then)
        if payloads:
            data = message_frames(header, payloads)
        elif len(header) < 256:
            data = LAST_SHORT[len(header)] + header  # frame() spelled out, for most there are.
        else:
            data = frame(0, header)
        lock, sending = self._lock, self._sending
        lock.acquire()
        try:
            if sending or (self.kept and edge.descriptor in self.kept):
                self._send_behind(edge, data, then)
                return True
            taken: list[int] = []
            steps = (sending.append, then, taken.extend)
            try:
                run_all(map(called, steps, ((edge, data, taken), 0, map(edge.send, (data,)))))
            except OSError:  # It takes nothing, for now or for good.
                self._go_on_sending()
            else:
                if taken[0] == len(data):
                    sending.clear()
                else:
                    self._go_on_sending()
        finally:
            lock.release()
        return True

    def _send_without_way(
        self, peer: bytes, header: bytes, payloads: Sequence[bytes], then: Callable[[int], object]
    ) -> bool:
        if self._is_foreign(peer):
            return self.forward(peer, [header, *payloads], then)
        with self._lock:
            if peer in self._late:
                data = message_frames(header, payloads) if payloads else frame(0, header)
                at_once(partial(self._late[peer][1].append, data), partial(then, 0))
                return True
            if peer not in self._by_peer:
                then(0)
                return False
        return self.send(peer, header, payloads, then)  # Its way has been opened just now.

    def _send_behind(self, edge: Edge, data: bytes, then: Callable[[int], object]) -> None:
        """Send while something has not left: it may be what a finalizer has interrupted."""
        if edge.descriptor not in self.kept:
            self._keep(edge)  # First: nobody pushes an edge that is not kept.
        at_once(partial(edge.outflow.pieces.append, (data, [])), partial(then, 0))
        self.kept[edge.descriptor] = self.kept.get(edge.descriptor, 0) + len(data)

    def _go_on_sending(self) -> None:
        """What was being sent goes on as the first that its edge has to send."""
        for edge, data, taken in self._sending:
            pieces = edge.outflow.pieces
            if not pieces or pieces[0][1] is not taken:
                pieces.appendleft((data, taken))
            self._push(edge)
        self._sending.clear()

    def _push(self, edge: Edge) -> None:
        """Send what the kernel takes, and note whether something is left."""
        outflow = edge.outflow
        try:
            outflow.push()
        except OSError as error:
            if is_for_now(error):
                self._keep(edge)
                return
            outflow.pieces.clear()  # Its end is read by whoever polls next.
        if self.kept and edge.descriptor in self.kept:
            self._epoll.modify(edge.descriptor, _IN)
            del self.kept[edge.descriptor]

    def _keep(self, edge: Edge) -> None:
        """What is left leaves when the kernel has room."""
        if edge.descriptor not in self.kept:
            self._epoll.modify(edge.descriptor, _IN | _OUT)
            self._on_stuck()
        self.kept[edge.descriptor] = edge.outflow.nbytes

    # -- ends ------------------------------------------------------------------------------------

    def _lose(self, edge: Edge) -> None:
        """The peer has closed: what it sent before has been read."""
        with self._lock:
            if self._by_fd.get(edge.descriptor) is not edge:
                return
            if edge.peer is not None and self._by_peer.get(edge.peer) is edge:
                del self._by_peer[edge.peer]
            self._unnamed.pop(edge.descriptor, None)
            self.kept.pop(edge.descriptor, None)
            edge.outflow.pieces.clear()
            with contextlib.suppress(FileNotFoundError):  # Begun before, and cut off.
                self._epoll.unregister(edge.descriptor)
            del self._by_fd[edge.descriptor]
            edge.close()

    def drop(self, peer: bytes) -> None:
        """The node says that a peer has died: nothing is sent to it any more.

        Reading goes on to the stream's end: results it wrote before it died are valid.
        """
        with self._lock:
            self._by_peer.pop(peer, None)
            self._late.pop(peer, None)
        if self._is_foreign(peer):
            self._reassembly.forget(peer)

    def close(self) -> None:
        """Close every edge and the inbox."""
        if self.closed:
            return
        self.closed = True
        for edge in list(self._by_fd.values()):
            edge.close()
        self._by_fd.clear()
        self._by_peer.clear()
        self._server.close()
        self._epoll.close()
        with contextlib.suppress(FileNotFoundError):  # The node removes what the dead have left.
            os.unlink(path_of(self.endpoint))


def _has_no_room(error: OSError) -> bool:
    return is_shortage(error) or error.errno == errno.ENOSPC  # Of descriptors in epolls.


def _connected(path: str) -> socket.socket | None:
    """Return a way to who listens there, None where nobody does.

    Raises OSError where the kernel has no room for one.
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


def _no_way(_peer: bytes, _frames: list[bytes], then: Callable[[int], object]) -> bool:
    then(0)
    return False
