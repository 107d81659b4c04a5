"""Unix streams between the processes of a node, with a 4-byte length before each message.

These streams offer three things that ZeroMQ does not: bytes that the kernel has accepted reach the
node even if the sender is killed at once, descriptors can be passed, and EOF reports a death within
a millisecond.
"""

import array
import contextlib
import os
import select
import socket
import struct
import sys
from collections import deque
from functools import partial
from itertools import islice
from operator import call, itemgetter

from zray.errors import RemoteProtocolError
from zray.host.syscalls import peer_credentials
from zray.net.fds import is_scarce
from zray.net.poller import READABLE, WRITABLE
from zray.net.retry import is_resource_error, is_transient, retry_on_resource_error
from zray.net.send_buffer import GATHERED_MAX, READ_BYTES, READ_LONG_BYTES
from zray.protocol import knobs
from zray.protocol.buffers import LONG_BYTES, Buffer, BufferChain
from zray.protocol.limits import CHANNEL_MESSAGE_BYTES_MAX

_LENGTH = struct.Struct("<I")
_DRAIN_BYTES_MAX = knobs.waits(64 << 20)
"""The limit for one drain(). It far exceeds a socket's buffer, so all earlier messages are read,
yet it ends the loop if the peer writes as fast as this process reads."""
_DESCRIPTORS_MAX = knobs.raises(8)
"""The number of file descriptors in one message between local processes. More are a protocol
error."""
LISTEN_BACKLOG = knobs.tunes(1024)
"""The connections that the kernel completes before accept(). Later ones wait in connect()
instead."""
_EMPTY = memoryview(b"")
_first = itemgetter(0)
_stream_of = partial(socket.SocketType, socket.AF_UNIX, socket.SOCK_STREAM, 0)
_CLOSE_ON_EXEC = getattr(socket, "MSG_CMSG_CLOEXEC", 0)
"""A subprocess must not keep the store's memory alive by inheriting a received descriptor."""


class Channel:
    """One end of a stream. The socket's own setting decides whether it blocks.

    Args:
        sock: a connected unix stream socket.
        takes_descriptors: whether to keep received descriptors in ``descriptors``. Otherwise they
            are closed, so that a peer cannot fill the descriptor table.
        poller: watches the socket until close(): for reading, and for writing while flush() has
            work.
    """

    def __init__(
        self,
        sock: socket.socket,
        *,
        takes_descriptors: bool = True,
        poller: select.epoll | None = None,
    ) -> None:
        self.socket = sock
        self.descriptors: deque[int] = deque()
        self.message_bytes_max = CHANNEL_MESSAGE_BYTES_MAX
        """A larger length prefix is a protocol error."""
        self._takes_descriptors = takes_descriptors
        self._inbound, self._parsed = b"", 0
        """The last read, and the offset of its next message."""
        self._long, self._filled = _EMPTY, 0
        """An incomplete long message, which is read in place, and the number of its bytes read."""
        self._read_bytes = READ_BYTES
        self.outbound: deque[bytes | memoryview] = deque()
        """The writes that the kernel has not accepted, because the peer does not read."""
        self.outbound_bytes = 0
        self.is_broken = False
        """Whether a write has failed. The reading side will see the EOF."""
        self._poller = poller
        if poller is not None:
            poller.register(sock.fileno(), READABLE)

    def fileno(self) -> int:
        return self.socket.fileno()

    @property
    def peer_pid(self) -> int:
        """The peer's pid according to the kernel, or 0 if it is unknown."""
        return peer_credentials(self.socket).pid

    def send(self, message: bytes, descriptors: tuple[int, ...] = ()) -> None:
        """Send a message, blocking while the kernel's buffer is full.

        Raises BrokenPipeError or ConnectionResetError if the peer has closed the stream.
        """
        data = _LENGTH.pack(len(message)) + message
        if descriptors:
            send = partial(socket.send_fds, self.socket, [data], list(descriptors))
            data = data[retry_on_resource_error(send) :]
        self._send_all(data)

    def _send_all(self, data: bytes) -> None:
        """Work like sendall(), which cannot be retried because it does not report its progress."""
        rest = memoryview(data)
        while rest:
            rest = rest[retry_on_resource_error(partial(self.socket.send, rest)) :]

    def receive(self) -> bytes | None:
        """Wait for a message. Return None at EOF."""
        while True:
            message = self._pop_message()
            if message is not None:
                return bytes(message)
            nbytes, _wanted = retry_on_resource_error(self._read)
            if not nbytes:
                return None

    def queue(
        self, message: bytes, descriptors: tuple[int, ...] = (), *, first: bool = False
    ) -> None:
        """Send a message as write() does. Descriptors need an empty buffer."""
        data = _LENGTH.pack(len(message)) + message
        if descriptors and not self.outbound:
            send = partial(socket.send_fds, self.socket, [data], list(descriptors))
            try:
                data = data[retry_on_resource_error(send) :]
            except BrokenPipeError, ConnectionResetError:
                self.is_broken = True
                return
        if data:
            self.write(data, first=first)

    def write(self, data: bytes, *, first: bool = False) -> None:
        """Send bytes without blocking. flush() sends those that the kernel does not accept.

        Args:
            first: whether they overtake all buffered writes except the one that has begun.
        """
        if self.outbound:
            self.outbound.insert(1 if first else len(self.outbound), data)
            self.outbound_bytes += len(data)
            return
        try:
            sent = self.socket.send(data)
        except OSError as error:
            sent = self._on_send_error(error, len(data))
        if sent < len(data):
            self.outbound.append(memoryview(data)[sent:])
            self.outbound_bytes = len(data) - sent
            if self._poller is not None:
                self._poller.modify(self.fileno(), READABLE | WRITABLE)

    def write_buffers(self, buffers: list[Buffer]) -> None:
        """Do as write() does with the concatenation of buffers, without copying long ones."""
        nbytes, sent = sum(map(len, buffers)), 0
        if nbytes < LONG_BYTES or len(buffers) > GATHERED_MAX:
            self.write(b"".join(buffers))
            return
        if not self.outbound:
            try:
                sent = self.socket.sendmsg(buffers)
            except OSError as error:
                sent = self._on_send_error(error, nbytes)
            if sent == nbytes:
                return
            if self._poller is not None:
                self._poller.modify(self.fileno(), READABLE | WRITABLE)
        self.outbound += BufferChain(buffers).views(sent, nbytes)
        self.outbound_bytes += nbytes - sent

    def flush(self) -> bool:
        """Write the buffer, or drop it if the peer is dead. Return whether it is empty."""
        outbound = self.outbound
        while outbound:
            try:
                if len(outbound) > GATHERED_MAX:
                    knobs.reached("GATHERED_MAX")
                sent = self.socket.sendmsg(islice(outbound, GATHERED_MAX))
            except OSError as error:
                sent = self._on_send_error(error, self.outbound_bytes)
            if not sent:
                return False
            self.outbound_bytes -= sent
            while outbound and sent >= len(outbound[0]):
                sent -= len(outbound.popleft())
            if sent:
                outbound[0] = memoryview(outbound[0])[sent:]
                return False
            if not outbound and self._poller is not None:
                self._poller.modify(self.fileno(), READABLE)
        return True

    def _on_send_error(self, error: OSError, nbytes: int) -> int:
        """Return how many of the bytes count as sent: all if the peer is dead, or else none."""
        if is_transient(error):
            return 0
        self.is_broken = True
        return nbytes

    @property
    def inbound_bytes(self) -> int:
        """The number of received bytes that have not been returned as messages."""
        return len(self._inbound) - self._parsed + self._filled

    def drain(self, messages_max: int = sys.maxsize) -> tuple[list[bytes], bool]:
        """Read without blocking. Return the messages, and whether the stream is still open.

        Messages beyond messages_max stay buffered, and the descriptor does not signal them. Raises
        RemoteProtocolError if a message is larger than message_bytes_max.
        """
        messages, alive = self.drain_buffers(messages_max)
        return list(map(bytes, messages)), alive

    def drain_buffers(self, messages_max: int = sys.maxsize) -> tuple[list[Buffer], bool]:
        """Do as drain() does, but return a long message as a view of the buffer that was read."""
        alive, budget = True, _DRAIN_BYTES_MAX
        if not (self._inbound or self._filled or self._takes_descriptors):
            try:
                data = self.socket.recv(self._read_bytes)
            except OSError as error:
                return [], is_transient(error)
            length = len(data) - 4
            if (
                0 < length < LONG_BYTES
                and length == _LENGTH.unpack_from(data)[0] <= self.message_bytes_max
            ):
                self._read_bytes = READ_BYTES
                return [data[4:]], True  # The common case of one short message needs no parser.
            self._inbound, alive = data, bool(data)
            budget = budget - len(data) if len(data) == self._read_bytes else 0
        messages: list[Buffer] = []
        while True:
            while self._inbound or self._filled:
                if (message := self._pop_message()) is None:
                    break
                messages.append(message)
                if len(messages) >= messages_max:
                    return messages, alive
            if budget <= 0:
                return messages, alive
            try:
                nbytes, wanted = self._read()
            except OSError as error:
                return messages, is_transient(error)
            if nbytes == wanted >= budget:
                knobs.reached("_DRAIN_BYTES_MAX")
            alive, budget = nbytes > 0, budget - nbytes if nbytes == wanted else 0

    def _read(self) -> tuple[int, int]:
        """Read once. Return the number of bytes received, and the number asked for."""
        if self._filled:
            # Descriptors come with the first byte of a message, so this read has none.
            rest = self._long[self._filled :]
            nbytes = self.socket.recv_into(rest)
            self._filled += nbytes
            return nbytes, len(rest)
        wanted = self._read_bytes
        # In recv(), the kernel closes any passed descriptors.
        data = self._receive() if self._takes_descriptors else self.socket.recv(wanted)
        self._inbound, self._parsed = self._inbound[self._parsed :] + data, 0
        if len(data) < LONG_BYTES:
            self._read_bytes = READ_BYTES
        return len(data), wanted

    def _receive(self) -> bytes:
        data, ancillary, flags, _address = self.socket.recvmsg(
            self._read_bytes, socket.CMSG_SPACE(_DESCRIPTORS_MAX * 4), _CLOSE_ON_EXEC
        )
        for level, kind, payload in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                received = array.array("i")
                received.frombytes(payload[: len(payload) - len(payload) % 4])
                self.descriptors.extend(received)
                if flags & socket.MSG_CTRUNC and len(received) >= _DESCRIPTORS_MAX:
                    knobs.reached("_DESCRIPTORS_MAX")
                    raise RemoteProtocolError(f"more than {_DESCRIPTORS_MAX} descriptors arrived")
        return data

    def _pop_message(self) -> Buffer | None:
        if self._filled:
            if self._filled < len(self._long):
                return None
            message, self._long, self._filled = self._long[4:], _EMPTY, 0
            return message
        inbound, start = self._inbound, self._parsed
        available = len(inbound) - start
        if available < 4:
            return None
        (length,) = _LENGTH.unpack_from(inbound, start)
        if length > self.message_bytes_max:
            raise RemoteProtocolError(
                f"a message of {length} bytes on a unix stream exceeds the limit of"
                f" {self.message_bytes_max}"
            )
        if available < 4 + length:
            if length >= LONG_BYTES:
                self._long = memoryview(bytearray(4 + length))
                self._long[:available] = memoryview(inbound)[start:]
                self._inbound, self._parsed, self._filled = b"", 0, available
                self._read_bytes = READ_LONG_BYTES
            return None
        self._parsed = end = start + 4 + length
        if end == len(inbound):
            self._inbound, self._parsed = b"", 0
        return (inbound if length < LONG_BYTES else memoryview(inbound))[start + 4 : end]

    def close(self) -> None:
        if self._poller is not None:
            self._poller.unregister(self.fileno())
        self.socket.close()
        self.outbound.clear()  # The owner's record may live on, and a backlog can be large.
        self.outbound_bytes = 0
        while self.descriptors:
            os.close(self.descriptors.popleft())


def connect(path: str) -> Channel:
    """Open a blocking stream to a unix socket."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(None)  # Override socket.setdefaulttimeout(): a silent node is not a dead one.
    try:
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return Channel(sock)


class Listener:
    """A listening unix socket that survives descriptor exhaustion.

    Args:
        path: the path to bind. An existing file is removed.
        descriptor_reserve: the listener refuses connections that would leave fewer free
            descriptors.
    """

    def __init__(self, path: str, *, descriptor_reserve: int = 0) -> None:
        self._descriptor_reserve = descriptor_reserve
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            if os.path.exists(path):
                os.unlink(path)
            self.socket.bind(path)
        except OSError:
            self.socket.close()
            raise
        self.socket.listen(LISTEN_BACKLOG)
        self.socket.setblocking(False)
        # This descriptor is released briefly when none is free. Without it a connection could not
        # even be refused, and the poll would spin on it forever.
        self._spare_descriptor = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        self.refused = 0
        """The number of connections closed for lack of a descriptor."""
        self.accepted: deque[socket.SocketType] = deque()
        """The sockets from accept_atomically(), where an interrupted caller finds them again."""

    def fileno(self) -> int:
        return self.socket.fileno()

    def accept(self, poller: select.epoll | None = None) -> Channel | None:
        """Accept a process of the same user, or return None if no connection is pending."""
        while True:
            try:
                sock, _address = self.socket.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return None
            except OSError as error:
                if not is_resource_error(error):
                    raise
                if not self._refuse_one():
                    return None
                continue
            if self._descriptor_reserve and is_scarce(sock.fileno(), self._descriptor_reserve):
                sock.close()
                self.refused += 1
                continue
            if same_user(sock):
                sock.setblocking(False)
                return Channel(sock, takes_descriptors=False, poller=poller)
            sock.close()

    def accept_atomically(self) -> bool:
        """Accept a process of the same user into ``accepted``. Return False if none is pending.

        The socket is accepted and stored in one atomic step. Otherwise an asynchronous exception
        could close it and lose the peer's messages. Raises OSError if this process lacks resources;
        the connection and its data then stay in the kernel.
        """
        while not self.accepted:
            try:
                # This is the C part of socket.accept(). It returns a descriptor and an address.
                accept = self.socket._accept  # type: ignore[attr-defined]
                numbers = map(_first, map(call, (accept,)))
                self.accepted.extend(map(_stream_of, numbers))
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return False
            if not same_user(self.accepted[0]):
                self.accepted.popleft().close()
        self.accepted[0].setblocking(False)
        return True

    def _refuse_one(self) -> bool:
        """Accept and close the first pending connection. Return False if even that fails."""
        if self._spare_descriptor >= 0:
            os.close(self._spare_descriptor)
            self._spare_descriptor = -1
        try:
            sock, _address = self.socket.accept()
            sock.close()
            self.refused += 1
            refused = True
        except OSError:
            refused = False
        # Another thread may have taken the descriptor. The next call then tries again.
        with contextlib.suppress(OSError):
            self._spare_descriptor = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        return refused

    def close(self) -> None:
        self.socket.close()
        if self._spare_descriptor >= 0:
            os.close(self._spare_descriptor)
            self._spare_descriptor = -1


def same_user(sock: socket.SocketType) -> bool:
    """Return whether the peer's credentials are those of this user or root."""
    return peer_credentials(sock).uid in (os.getuid(), 0)
