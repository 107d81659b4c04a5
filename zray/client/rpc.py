"""Request and reply between a client and its node.

The node replies in order, and the requesting thread reads the stream itself. If an interrupt ends a
request early, the next request first reads the outstanding reply and stores it in its Request.
"""

import sys
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.requests import Request, RequestQueue
from zray.interrupts.atomic import atomically, called, run_all
from zray.interrupts.reentrancy import REENTRANT, is_within_another_call
from zray.net.poller import is_readable
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.limits import GOODBYE_TIMEOUT_S

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.sender import Sender


class RpcClient:
    """Sends the requests of one process, one thread at a time."""

    def __init__(self, connection: Connection, sender: Sender, queue: RequestQueue) -> None:
        self._connection = connection
        self._sender = sender
        self.queue = queue

    def request(self, rpc: messages.Rpc) -> Any:
        """Send a request and return the node's reply, or raise the error in it."""
        self._connection.refuse_reentry()
        return self.send(Request(), rpc)

    def request_within(
        self, rpc: messages.Rpc, timeout_s: float, on_wait: Callable[[], object]
    ) -> Any:
        """Do as request() does, but end the session if the node is silent for this long.

        Args:
            on_wait: called every second until the reply arrives.
        """
        connection, request = self._connection, Request()
        socket = connection.rpc_stream.socket
        deadline = time.monotonic() + timeout_s

        def await_input() -> None:
            while not (connection.rpc_stream.has_input or is_readable(socket.fileno(), 1.0)):
                on_wait()
                if time.monotonic() >= deadline:
                    connection.node_lost(f"it has not answered for {timeout_s:g} s")
                    return

        connection.refuse_reentry()
        with connection.rpc_lock:
            before = socket.gettimeout()
            socket.settimeout(timeout_s)  # A stopped node also blocks a large write.
            try:
                return self.send(request, rpc, before_read=await_input)
            finally:
                socket.settimeout(before)

    def send(
        self,
        request: Request,
        rpc: messages.Rpc,
        *,
        then: Callable[[], object] = bool,
        before_read: Callable[[], object] = bool,
    ) -> Any:
        """Do as request() does, for a caller that needs the reply even after an interrupt.

        Args:
            request: a new Request, which receives the reply.
            then: a function written in C that runs atomically with the send.
        """
        connection, in_flight = self._connection, self.queue.in_flight
        self._check_usable()
        try:
            with connection.rpc_lock:
                self.queue.refused_reentry = False
                self._sender.flush()
                while in_flight and self._read_reply():
                    pass
                with connection.send_lock:
                    try:
                        packed = encode(rpc)
                        self._sender.links.rpcs += 1
                        steps = (partial(in_flight.append, request), then)
                        connection.rpc_stream.send([packed], partial(run_all, map(called, steps)))
                    except OSError as error:
                        connection.node_lost(f"its socket is closed ({error})")
                before_read()
                self._read_until_replied(request)
        except BaseException:
            connection.after_interrupt()
            raise
        return self._value(request)

    def await_reply(self, request: Request) -> Any:
        """Return the reply to a prefetch that has been sent, or raise the error in it."""
        if request.reply is None:
            self._check_usable()
            try:
                with self._connection.rpc_lock:
                    self._read_until_replied(request)
            except BaseException:
                self._connection.after_interrupt()
                raise
        return self._value(request)

    def read_replies(self, prefetches: Collection[Request], *, waits: bool = True) -> None:
        """Read the replies to these, unless another reply is due first or another thread reads."""
        lock, in_flight = self._connection.rpc_lock, self.queue.in_flight
        if not lock.is_owned and lock.acquire(False):
            try:
                while in_flight and in_flight[0] in prefetches:
                    if not (waits or self._connection.rpc_stream.has_input):
                        break
                    if not self._read_reply():
                        break
            finally:
                lock.release()

    def send_goodbye(self, program_failed: bool, is_exiting: bool) -> None:
        """Send GOODBYE. A driver awaits the reply, which follows the last output of its tasks."""
        connection, request = self._connection, Request()
        with connection.send_lock:
            is_done = not connection.session.is_needed
            packed = encode(messages.Goodbye(program_failed, is_done, is_exiting))
            connection.rpc_stream.send([packed], partial(self.queue.in_flight.append, request))
        if connection.role == "driver" and connection.rpc_lock.acquire(timeout=GOODBYE_TIMEOUT_S):
            try:
                connection.rpc_stream.socket.settimeout(GOODBYE_TIMEOUT_S)
                while request.reply is None:
                    count = connection.control_count
                    if not self._read_reply() and count == connection.control_count:
                        break  # The I/O thread has received no output either.
            finally:
                connection.rpc_lock.release()

    def _check_usable(self) -> None:
        """Also refuse a signal handler's request while its own thread is using the stream."""
        connection = self._connection
        connection.check_usable()
        is_in_use = connection.rpc_lock._is_owned() or connection.send_lock._is_owned()
        if is_in_use and is_within_another_call(sys._getframe(1)):
            self.queue.refused_reentry = True
            raise errors.ReentrantWaitError(REENTRANT)

    def _read_until_replied(self, request: Request) -> None:
        while request.reply is None and self._connection.node_died is None and self._read_reply():
            pass

    def _value(self, request: Request) -> Any:
        if request.reply is None:
            self._connection.node_lost("it closed the connection during a request")
            raise self._connection.died_error()
        return request.value()

    def _read_reply(self) -> bool:
        """Give the next reply to the oldest request; return False if the stream has ended."""
        stream, in_flight = self._connection.rpc_stream, self.queue.in_flight
        try:
            if not stream.receive():
                return False
        except OSError:
            return False  # A node that dies with unread data resets the connection.
        in_flight[0].reply = stream.replies[0]
        atomically(stream.replies.popleft, partial(in_flight.pop, 0))
        return True
