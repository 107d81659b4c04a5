"""The background I/O thread of a client.

It reads the control channel and runs periodic.py. It reads the transport only while the session
must serve others and no user thread is reading. It never runs user code. If it fails, the session
ends, and so does a worker's process.
"""

import select
import threading
import time
from typing import TYPE_CHECKING

from zray.protocol import knobs
from zray.protocol.limits import DRAIN_INTERVAL_S

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.periodic import Periodic
    from zray.client.receiver import Receiver
    from zray.client.timers import Timers

_HANDOVER_S = 0.001
"""The time that a woken user thread gets to become the reader."""
_MESSAGES_PER_READ = knobs.tunes(64, tiny=1)
"""The number of messages that are read before the timers get their turn."""
_DRAIN_PAUSE_MIN_S = 0.005
"""The pause after results have arrived that no thread waits for. A worker with large results may
be blocked by backpressure and send more at once. The pause doubles while nothing arrives."""


class IoThread(threading.Thread):
    """A program that embeds zray never starts this thread; its own loop does the work."""

    def __init__(
        self,
        connection: Connection,
        timers: Timers,
        receiver: Receiver,
        *,
        periodic: Periodic,
        hooks: Hooks,
    ) -> None:
        super().__init__(name="zray-io", daemon=True)
        self._connection = connection
        self._timers = timers
        self._receiver = receiver
        self._periodic = periodic
        self._hooks = hooks
        self._drain_at: float | None = None
        self._drain_pause_s = DRAIN_INTERVAL_S
        self._handed_over = False
        self._reads_seen = 0

    def run(self) -> None:
        """Poll until the connection is closed."""
        connection = self._connection
        try:
            poller = select.poll()
            poller.register(connection.control.fileno(), select.POLLIN)
            poller.register(connection.wakeup.fileno(), select.POLLIN)
            connection.control.socket.setblocking(False)
            while not connection.closed:
                self._iterate(poller)
        except BaseException as error:
            if not connection.closed:
                connection.io_thread_failed(error)

    def _iterate(self, poller: select.poll) -> None:
        connection, receiver = self._connection, self._receiver
        drains = self._drain_in_s() == 0
        if drains:
            self._drain_at = None
        must_read = (
            any(connection.session.needs_reader)
            or connection.transport.backlogged_channels
            or connection.was_interrupted
        )
        handed_over, self._handed_over = self._handed_over, False
        may_read = not (handed_over or connection.followers.waiting or self._hooks.reader_loop)
        # The flag is set before the lock is taken. A thread that finds the lock taken and the flag
        # clear therefore need not wake this one.
        receiver.io_thread_reads = may_read and bool(must_read or drains)
        reads = receiver.io_thread_reads and connection.read_lock.acquire(False)
        receiver.io_thread_reads = reads
        try:
            drain_in_s = _HANDOVER_S if handed_over else 0 if drains else self._drain_in_s()
            self._poll(poller, reads, drain_in_s)
        finally:
            if reads:
                receiver.io_thread_reads = False
                connection.read_lock.release()
                self._handed_over = connection.followers.promote_next()

    def _drain_in_s(self) -> float | None:
        """Return when to read the results that no thread waits for; None if none are expected.

        Workers would otherwise have to buffer those results, and would stop when they are many.
        """
        if not self._connection.session.expects_results:
            self._drain_at = None
            return None
        now = time.monotonic()
        if self._drain_at is None:
            self._drain_at = now + DRAIN_INTERVAL_S
        left_s = self._drain_at - now
        if left_s <= 0 and self._reads_seen != self._receiver.reads:
            # User threads are reading, and a read from here would only delay them.
            self._reads_seen = self._receiver.reads
            self._drain_at, left_s = now + DRAIN_INTERVAL_S, DRAIN_INTERVAL_S
        return max(0.0, left_s)

    def _poll(self, poller: select.poll, reads: bool, drain_in_s: float | None) -> None:
        connection, transport = self._connection, self._connection.transport
        timeout = self._timers.sleep_ms(drain_in_s)
        if self._timers.sleeps_forever and connection.session.expects_results:
            timeout = 0  # A submission came after _drain_in_s(), and before that flag was set.
        if reads:
            poller.register(transport.descriptor, select.POLLIN)
            if transport.has_message() or connection.was_interrupted:
                connection.was_interrupted = False
                timeout = 0
        try:
            events = dict(poller.poll(timeout))
        finally:
            if reads:
                poller.unregister(transport.descriptor)
        if connection.wakeup.fileno() in events:
            connection.wakeup.clear()
        if connection.control.fileno() in events:
            self._receiver.read_control()
        if reads:
            if not self._receiver.read_locked(_MESSAGES_PER_READ):
                self._drain_at = 0.0  # More may be waiting.
            elif drain_in_s == 0:
                longer_s = min(2 * self._drain_pause_s, DRAIN_INTERVAL_S)
                received = transport.descriptor in events
                self._drain_pause_s = _DRAIN_PAUSE_MIN_S if received else longer_s
                self._drain_at = time.monotonic() + self._drain_pause_s
        self._periodic.run()
