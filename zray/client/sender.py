"""Writes the session's outbox to the sockets, and decides when to flush.

RPCs to the node go before messages to other processes, so the node knows an object before any
process learns of it. Each item leaves its queue in the same atomic step that sends it, so an
interrupt neither loses nor repeats it.
"""

import time
from collections import deque
from collections.abc import Callable, Sized
from functools import partial
from typing import TYPE_CHECKING

from zray.client.unhandled_errors import REPEAT_INTERVAL_S
from zray.interrupts.atomic import called, run_all
from zray.net.link_table import LinkTable
from zray.net.output_pipes import has_unread_output
from zray.protocol import messages, relay
from zray.session.outbox import RPC_STREAM

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.requests import RequestQueue
    from zray.client.timers import Timers
    from zray.client.unhandled_errors import UnhandledErrorLog
    from zray.protocol.buffers import BufferChain
    from zray.session.batches import TaskBatch
    from zray.session.generators import Stream
    from zray.session.routes import ActorRoute

_RELEASE_BATCH_S = 0.02
"""Flushes within this time of a release may leave dropped references to a later flush."""


class Sender:
    """The sending side of one client. Any thread may flush."""

    def __init__(
        self,
        connection: Connection,
        timers: Timers,
        requests: RequestQueue,
        *,
        hooks: Hooks,
        error_log: UnhandledErrorLog,
    ) -> None:
        self._connection = connection
        self._session = session = connection.session
        self._timers = timers
        self._requests = requests
        self._hooks = hooks
        self._error_log = error_log
        error_log.report = self._report_errors
        error_log.has_node = lambda: connection.node_died is None
        self._unhandled = session.references.unhandled_errors.to_log
        self._released_at = 0.0
        self.is_synchronous = False
        """A thread has waited for a single result, so it will probably wait for the next too."""
        self.is_corked = False
        """Submissions wait for uncork(), as with TCP_CORK. If the event loop blocks or stops before
        that, the flush timer sends them. Every flush clears this flag."""
        self.forwarded: list[bytes | BufferChain] = []
        """The FORWARD messages of the current flush, for remote processes, and the reports after
        them."""
        self.links = LinkTable(
            connection.process,
            connection.transport.arrived,
            relay=self._forward,
            tell_node=self.forwarded.append,
            on_closed=timers.arm,
            has_unread_output=has_unread_output if connection.role == "worker" else bool,
            clock=time.monotonic,
        )
        # Finalizers append to these two, because they must not take a lock.
        self.dropped_generators: deque[Stream] = deque()
        self.dropped_maps: deque[tuple[list[TaskBatch], frozenset[int]]] = deque()
        self.unsent: tuple[Sized, ...] = (
            *session.flushable,
            self.forwarded,
            self.links.closed,
            connection.rpc_stream.unsent,
            self.dropped_maps,
            self.dropped_generators,
            self._unhandled,
        )
        """If all of these are empty, flush() has nothing to do in a driver."""
        may_link = connection.welcome.get("direct_links")
        connection.transport.forward = self.links.send if may_link else self._forward

    def notify(self, rpc: messages.Rpc) -> None:
        """Send a one-way message to the node, after everything that is already queued."""
        with self._connection.lock:
            self._session.outbox.call(rpc)
        self.flush()

    def flush(self) -> None:
        """Send everything that is queued, and wake the I/O thread if it must read the replies."""
        self.is_corked = False
        if self.dropped_maps or self.dropped_generators:
            self._close_dropped()
        session = self._session
        timers = self._timers
        if not self._send_outbox():
            # A call may be waiting for its actor's location, which only a reader can learn.
            is_asleep = timers.sleeps_forever and self._hooks.reader_loop is None
            must_wake = is_asleep and session.expects_results
        elif timers.sleeps_forever and (
            session.references.has_refs_at_node or session.expects_results
        ):
            must_wake = True
        else:
            # A reader checks `needs_reader` when it leaves, so it needs no help.
            lacks_reader = self._hooks.reader_loop is None and any(session.needs_reader)
            must_wake = lacks_reader and not self._connection.read_lock.locked()
        if must_wake:
            timers.sleeps_forever = False
            self._connection.wakeup.set()
        if self._unhandled:
            self.log_unhandled_errors()

    @property
    def has_submissions(self) -> bool:
        """Whether tasks or calls are queued."""
        return bool(self._session.tasks.open or self._session.has_unsent)

    def flush_submissions(self) -> None:
        """Flush if tasks or calls are queued. Released references alone can wait."""
        if self.has_submissions and not self._connection.closed:
            self.flush()

    def cork(self) -> bool:
        """Hold the next submissions until uncork(). Return whether that call is needed."""
        # A worker flushes at each await, or its own event loop does.
        self.is_corked = is_corked = self._connection.role != "worker"
        return is_corked

    def uncork(self) -> None:
        self.is_corked = False
        self.flush_submissions()

    def flush_soon(self) -> None:
        """Leave the flush to the timer, so that a loop of submissions shares its messages."""
        self._timers.arm()

    def submitted(self) -> None:
        """Send a new submission at once, or arm the flush timer so that others can join it."""
        session, timers = self._session, self._timers
        tasks = session.tasks
        if self.is_synchronous and (tasks.leases.held or not tasks.batches):
            self.is_synchronous = False
            self.flush()
        elif session.outbox.messages:  # A batch is full.
            self.flush()
            timers.sent_full_batch = True
        elif not timers.armed:
            if timers.was_quiet() and not self.is_corked:
                self.flush()
            else:
                timers.arm()

    def call_submitted(self, route: ActorRoute) -> None:
        """Do as submitted() does for an actor call, with the batch size of that actor."""
        if route.process is None:
            self.submitted()
        elif len(route.outgoing) >= route.batch_size:
            route.grow_batch()
            self.flush()
        elif len(route.pending) > 1 + len(route.watch_calls):
            if self.is_synchronous or self._session.outbox.messages or not self._timers.armed:
                self.submitted()
        else:
            route.batch_size = route.batch_size_min
            self.submitted()

    def reconcile_if_due(self) -> None:
        """Ask the node which tasks it still has, shortly after a worker has died."""
        due = self._timers.reconcile_at  # Another thread may clear it at any moment.
        if due is not None and time.monotonic() >= due:
            self._timers.reconcile_at = None
            with self._connection.lock:
                self._session.reconcile()
            self.flush()

    def log_unhandled_errors(self) -> None:
        """Print the errors whose last reference was dropped before any get()."""
        references = self._session.references
        with self._connection.lock:
            unhandled = [
                (references.id_of(key).hex(), error, was_raised)
                for key, error, was_raised in references.unhandled_errors.take()
            ]
        now = time.monotonic()
        self._error_log.log(unhandled, now)
        if self._error_log.has_repeats and self.log_unhandled_errors not in self._timers.alarms:
            with self._connection.lock:  # No further error may come that would print the count.
                self._timers.set_alarm(self.log_unhandled_errors, now + REPEAT_INTERVAL_S)

    def _report_errors(self, message: messages.UnhandledErrors) -> None:
        if not self._connection.closed:
            with self._connection.lock:
                self._session.outbox.call(message)
            self._timers.arm()

    def _send_outbox(self) -> bool:
        """Send the outbox; return False if it was empty, or if the timer must send it later."""
        connection, session, timers = self._connection, self._session, self._timers
        send_lock, lock = connection.send_lock, connection.lock
        if send_lock._is_owned():
            timers.arm()  # A finalizer or signal handler has interrupted this thread's flush.
            return False
        outbox, references = session.outbox, session.references
        # acquire() is cheaper than `with`, and every call comes through here.
        if not send_lock.acquire(False):
            if connection.transport.is_held:
                # It has interrupted a read, whose lock the other sender may be waiting for.
                timers.arm()
                return False
            send_lock.acquire()
        began = time.monotonic()
        try:
            lock.acquire()
            try:
                if self._hooks.worker is not None:
                    self._hooks.worker.before_flush()
                session.flush_submissions()
                # Messages that other threads add from now on may depend on RPCs that are unsent.
                calls, connections = len(outbox.calls), len(outbox.connections)
                queued = outbox.messages
                count = len(queued)
            except BaseException:
                lock.repair()
                raise
            finally:
                lock.release()
            if session.needs_tick:
                timers.session_changed()
            if self.links.closed:
                self.links.report_closed()
            if calls or connections or connection.rpc_stream.unsent or self._requests.prefetches:
                self._send_calls(calls, connections)
            elif not (count or self.forwarded or references.garbage or references.unwanted):
                return False
            if count and self._hooks.before_send is not None:
                self._hooks.before_send()
            for _ in range(count):
                peer, header, payloads = queued[0]
                if peer == RPC_STREAM:
                    run_all(map(called, (self.forwarded.append, queued.pop), (header, 0)))
                    continue
                if self.forwarded and peer == session.node:
                    self.send_forwarded()  # The node relies on the order of the outbox.
                connection.transport.send(peer, header, payloads, queued.pop)
            if self.forwarded:
                self.send_forwarded()
            if references.garbage or references.unwanted:
                self._release_dropped()
        finally:
            send_lock.release()
        timers.flush_began, timers.flush_ended = began, time.monotonic()
        timers.sent_full_batch = False
        return True

    def _close_dropped(self) -> None:
        with self._connection.lock:
            while self.dropped_maps:
                batches, with_refs = self.dropped_maps.popleft()
                self._session.tasks.abandon(batches, with_refs)
            while self.dropped_generators:
                self._session.streams.close(self.dropped_generators.popleft())

    def _release_dropped(self) -> None:
        """Release dropped references. This comes last because no process is waiting for it."""
        lock = self._connection.lock
        lock.acquire()
        try:
            now = time.monotonic()
            if now < self._released_at + _RELEASE_BATCH_S and self._session.may_delay_releases:
                return
            self._released_at = now
            self._session.references.collect()
            calls = len(self._session.outbox.calls)
        except BaseException:
            lock.repair()
            raise
        finally:
            lock.release()
        if calls:
            self._send_calls(calls, 0)

    def _send_calls(self, calls: int, connections: int) -> None:
        outbox, connection = self._session.outbox, self._connection
        if self._hooks.before_rpcs is not None:
            self._hooks.before_rpcs()
        for _ in range(connections):
            peer, endpoint = outbox.connections[0]
            if endpoint is None:
                connection.transport.drop(peer)
            else:
                connection.transport.connect(peer, endpoint)
            del outbox.connections[0]
        queued = outbox.calls
        outgoing, dequeue = queued[:calls], partial(queued.__delitem__, slice(0, calls))
        if self._requests.prefetches:
            prefetches, steps = self._requests.take_prefetches()
            outgoing += prefetches
            dequeue = partial(run_all, map(called, (dequeue, *steps)))
        if self.links.by_id:
            self.links.before_rpcs(outgoing)
        try:
            connection.rpc_stream.send(outgoing, dequeue)
        except OSError as error:
            connection.node_lost(f"its socket is closed ({error})")

    def _forward(self, peer: bytes, parts: list[bytes], then: Callable[[int], object]) -> bool:
        """Queue a message for a remote process until the flush ends, so the node wakes once."""
        packed = relay.pack_forwards(peer, self._connection.process, parts)
        run_all(map(called, (self.forwarded.extend, then), (packed, 0)))
        return True

    def send_forwarded(self) -> None:
        """Send the messages for remote processes. The caller holds the send lock."""
        try:
            self._connection.rpc_stream.send(self.forwarded, self.forwarded.clear)
        except OSError as error:
            self._connection.node_lost(f"its socket is closed ({error})")
