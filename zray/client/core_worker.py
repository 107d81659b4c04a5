"""CoreWorker: everything that connects one driver or worker process to its node.

The name and the role are those of Ray's core worker. This class only assembles the parts and shuts
them down. The constructor lists them from the bottom up: each part uses only earlier ones.
"""

import contextlib
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.client.actor_client import ActorClient
from zray.client.arguments import EagerBudget
from zray.client.connection import Connection
from zray.client.deadlines import Deadlines
from zray.client.deferred_calls import DeferredCalls
from zray.client.direct_links import DirectLinks
from zray.client.function_table import FunctionTable
from zray.client.get import Getter
from zray.client.handover import Ending, Handover
from zray.client.hooks import Hooks, Library
from zray.client.io_thread import IoThread
from zray.client.job_state import JobState
from zray.client.lineage_reporter import LineageReporter
from zray.client.metrics import Metrics
from zray.client.object_waiter import ObjectWaiter
from zray.client.periodic import Periodic
from zray.client.receiver import Receiver
from zray.client.reclaim import Reclaimer
from zray.client.requests import RequestQueue
from zray.client.rpc import RpcClient
from zray.client.sender import Sender
from zray.client.slab import Slab
from zray.client.store_client import StoreClient
from zray.client.task_client import TaskClient
from zray.client.timers import Timers
from zray.client.unhandled_errors import UnhandledErrorLog
from zray.host.malloc_tuning import retain_freed_memory
from zray.net.retry import retry_on_resource_error, start_thread
from zray.protocol.limits import EAGER_RESULTS_BYTES_MAX, LEASED_IN_CLUSTER_US
from zray.store.client_locks import lock_as_client

if TYPE_CHECKING:
    from zray.client.call_timers import CallTimers

_HEAP_SHARE = 32
"""A driver gets thousands of small values at a time. Its heap keeps freed memory up to this
fraction of the store's size, which is about 1 % of the machine's memory."""


class CoreWorker:
    """A connected process.

    Args:
        directory: the node's directory.
        process: the id of this process.
        role: "driver" or "worker".
        details: further fields of HELLO.
    """

    # GatewayCoreWorker (gateway.py) replaces these three parts with restricted ones.
    rpc_type = RpcClient
    functions_type = FunctionTable
    actors_type = ActorClient

    def __init__(
        self,
        directory: str,
        process: bytes,
        role: str,
        details: dict[str, Any] | None = None,
    ) -> None:
        self.hooks = hooks = Hooks()
        self.job = JobState()
        self.libraries: dict[str, Library] = {}
        self.error_log = UnhandledErrorLog()
        self.connection = connection = Connection(directory, process, role, details or {})
        # Shortcuts for the state that every call and every dropped reference touches.
        self.session, self.lock = connection.session, connection.lock
        self.results, self.garbage = self.session.results, self.session.references.garbage

        # Messages.
        requests = RequestQueue()
        self.timers = timers = Timers(connection)
        self.sender = sender = Sender(
            connection, timers, requests, hooks=hooks, error_log=self.error_log
        )
        self.receiver = receiver = Receiver(
            connection, timers, sender, requests=requests, hooks=hooks
        )
        self.rpc = self.rpc_type(connection, sender, requests)
        self.direct_links = DirectLinks(connection, sender)

        # Objects.
        self.waiter = ObjectWaiter(connection, sender, receiver, hooks=hooks)
        self.objects = self._open_store()
        self.getter = Getter(
            connection, sender, receiver, waiter=self.waiter, objects=self.objects, hooks=hooks
        )
        self.reclaimer = Reclaimer(connection, timers, sender, receiver, objects=self.objects)

        # Code, reports and deadlines.
        self.functions = self.functions_type(connection, self.rpc, hooks)
        self.lineage = LineageReporter(sender, timers)
        self.metrics = Metrics(sender, timers)
        self.deadlines = Deadlines(connection, timers, sender, receiver, hooks=hooks)

        # Submission. These parts take the whole CoreWorker, because each ObjectRef refers to it.
        self.deferred = DeferredCalls(self)
        self.slab = None if connection.welcome["in_cluster"] else Slab(self)
        self.eager_budget = EagerBudget()
        self.tasks = TaskClient(self, self.slab, self.deferred, self.deadlines)
        self.actors = self.actors_type(self, self.slab, self.lineage, self.job, self.deadlines)
        self._handover = Handover(self)

        # Background work.
        self.periodic = Periodic(
            connection,
            timers,
            sender,
            hooks=hooks,
            on_run=self._on_run,
            send_reports=self.send_reports,
        )
        self.io_thread = IoThread(connection, timers, receiver, periodic=self.periodic, hooks=hooks)
        self._configure_session()

    def _open_store(self) -> StoreClient:
        connection = self.connection
        with contextlib.ExitStack() as opened:
            opened.callback(connection.close)
            received = connection.control.descriptors
            segment_fd, lock_fd = received.popleft(), received.popleft()
            objects = StoreClient(
                connection,
                (segment_fd, lock_fd),
                sender=self.sender,
                rpc=self.rpc,
                waiter=self.waiter,
                hooks=self.hooks,
            )
            opened.callback(objects.close)
            retry_on_resource_error(
                partial(lock_as_client, lock_fd, connection.process), connection.retry_s
            )
            opened.pop_all()
        return objects

    def _configure_session(self) -> None:
        session, is_driver = self.session, self.connection.role == "driver"
        in_cluster = self.connection.welcome["in_cluster"]
        retain_freed_memory(self.objects.capacity_bytes // _HEAP_SHARE if is_driver else 0)
        if self.connection.welcome["role"] != "gateway":  # A gateway may not send RESULT_CREDIT.
            budget_bytes = min(EAGER_RESULTS_BYTES_MAX, self.objects.capacity_bytes // 4)
            session.references.eager.budget_bytes = budget_bytes
        session.resolver.clock = time.monotonic
        session.job = lambda: self.connection.job.hex()
        session.tasks.leases.record_lineage = self.lineage.record_leased_batch
        if is_driver:
            self.allow_pipelining()
        if in_cluster:
            session.tasks.leases.backlog_us = LEASED_IN_CLUSTER_US
        # If a worker's node dies, its successor reruns the worker's tasks from their arguments, so
        # those must not depend on the dead node's memory.
        if is_driver or not in_cluster:
            session.references.store_private = self.objects.move_to_store
            session.references.trusts_node = True

    @property
    def call_timers(self) -> CallTimers:
        return self.tasks.call_timers

    @property
    def is_remote_driver(self) -> bool:
        """Whether this is a zray:// driver, whose node ends with it while the cluster goes on."""
        return self.connection.role == "driver" and self.connection.welcome["role"] != "node"

    def allow_pipelining(self) -> None:
        """Let several tasks at a time use leases. A task may not: its siblings need the workers."""
        self.session.tasks.leases.capacity = self.connection.welcome["resources"]

    def start(self) -> None:
        """Start the I/O thread."""
        start_thread(self.io_thread, self.connection.retry_s)

    def send_reports(self) -> None:
        """Send the buffered lineage records and metrics to the node (any thread)."""
        self.lineage.send()
        self.metrics.send()

    def _on_run(self, now: float) -> None:
        self.deferred.begin()
        for library in (*self.libraries.values(),):
            library.tick(now)
        if self.slab is not None:
            self.slab.close_if_unused(now)

    def hand_over(self, ending: Ending | None = None, *, node_ends: bool = False) -> None:
        """Make sure that the calls of this process run after its exit, or warn that they may not.

        Args:
            ending: describes the exit of a worker. The default is the end of a driver's job.
            node_ends: the node ends with this process.
        """
        connection = self.connection
        has_survivors = not node_ends or connection.welcome["role"] != "node"
        if connection.node_died is not None:
            self._handover.warn_of_lost_node()
        for library in (*self.libraries.values(),):
            library.finish(node_ends=not has_survivors)
        if has_survivors and not connection.closed and connection.node_died is None:
            self.deferred.finish()
            self.sender.flush()
            self._handover.run(ending or Ending([connection.process.hex()]))

    def log_unretrieved(self) -> None:
        """Log the errors that the exiting program has not retrieved."""
        self.receiver.read_pending()
        with self.lock:
            self.session.references.unhandled_errors.close()
        self.log_dropped_errors()
        self.sender.flush()

    def log_dropped_errors(self) -> None:
        """Log the errors of all dropped references, with their counts, also in a lost session."""
        with self.lock:
            self.session.references.collect()
        self.sender.log_unhandled_errors()
        self.error_log.print_repeats()

    def close(self, *, node_ends: bool = False) -> None:
        """End the session, and print the errors that were never retrieved. This is idempotent.

        Args:
            node_ends: the node ends with this process, so references need not be released.
        """
        try:
            if self.connection.role == "driver":  # A worker must hand over before it reports exits.
                self.hand_over(node_ends=node_ends)
        finally:
            try:
                self.actors.close()
            finally:
                self._close(node_ends)

    def _close(self, node_ends: bool) -> None:
        connection = self.connection
        if self.job.modules is not None:
            self.job.modules.stop()
        if not connection.closed and connection.node_died is None:
            self.deferred.finish()
            self.metrics.send()
            self.log_unretrieved()
        if self.slab is not None:
            self.slab.close()
        if not connection.closed or self.io_thread.is_alive() or not connection.transport.closed:
            try:
                self._send_goodbye(node_ends)
            finally:  # Ctrl-C may have ended the wait for output.
                self._disconnect()
        if connection.node_died is not None:
            self.log_dropped_errors()
        else:
            self.sender.log_unhandled_errors()
            self.error_log.print_repeats()

    def _send_goodbye(self, node_ends: bool) -> None:
        connection = self.connection
        if connection.node_died is None and not connection.closed:
            if node_ends:
                self.garbage.clear()
            with contextlib.suppress(OSError):
                self.sender.flush()
                self.rpc.send_goodbye(self.job.failed, self.job.is_exiting)

    def _disconnect(self) -> None:
        connection, thread = self.connection, self.io_thread
        connection.closed = True
        connection.wakeup.set()
        if thread.is_alive() and threading.current_thread() is not thread:
            thread.join(2.0)
            if not thread.is_alive():
                self.receiver.read_control()  # It may hold the last output of tasks.
        connection.dismiss_waiters()
        self.objects.cached_views.clear()  # The node would retain their extents.
        self.objects.close()
        connection.close()

    def after_fork(self) -> None:
        """Detach a forked child from its parent's session."""
        self.connection.after_fork()
        self.sender.links.by_peer.clear()
        self.objects.after_fork()
