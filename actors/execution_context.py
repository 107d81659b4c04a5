"""The interface between the executors and the process in which they run.

There are two implementations: a worker process (process/worker_process.py) and a program that
serves its own objects (embedded/service.py). They differ in where classes come from, when results
are flushed, and what happens after an actor exits.
"""

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Protocol

from zray.client.core_worker import CoreWorker
from zray.protocol import knobs, messages
from zray.protocol.deadlines import local_time, slack_of
from zray.protocol.limits import DIRECT_BACKLOG_BYTES_MAX, RESULT_DELAY_US
from zray.protocol.method_names import MethodField
from zray.protocol.runtime_env import ScriptModules
from zray.session.routes import ActorRoute
from zray.store.started_calls import StartedCallsWriter

from . import current_task, load_failures
from .actor_call import Delivery
from .early_ready import EarlyReady
from .generators import GeneratorRunner
from .result_batcher import ResultBatcher
from .telemetry.events import CoalescedSpan, EventReporter
from .values import ValueIO
from .work_queue import WorkQueue

RESULT_DELAY_S = RESULT_DELAY_US / 1e6
"""The time for which a result waits to be batched with others."""
CallForm = Callable[[MethodField], tuple[MethodField, tuple[Any, ...]]]
"""Returns the method field and the leading arguments with which a call to a key is sent."""


class Journaled(Protocol):
    """The view of a journaled actor that its outgoing calls need."""

    is_skipping: bool
    """A replay is passing a call that must get its key, but must not be sent."""

    @property
    def parent_id(self) -> bytes:
        """The id of the running call in idempotency keys. It is the same after a restart."""
        ...

    @property
    def call_form(self) -> CallForm | None:
        """Set if an earlier attempt of the running call has encoded its calls differently."""
        ...

    @property
    def has_pending(self) -> bool:
        """Whether on_idle() may have to record more answers."""
        ...

    def before_outgoing_call(
        self, route: ActorRoute, method: MethodField, arguments: object, position: int, /
    ) -> int:
        """Prepare for a call to another actor, which cannot be undone.

        Returns the position for its idempotency key: this one, or that of the call that it repeats.
        """
        ...

    def on_sent(self, actor: bytes, number: int) -> None:
        """Take on a call that must reach its actor even if this process dies."""

    def may_repeat(self, number: int) -> bool:
        """Return whether a later incarnation could send this call again."""
        ...

    def on_idle(self) -> None:
        """Record the answers that have arrived since the last call."""


class ExecutionContext(ABC):
    """A process that runs actors. It must be created in the thread that dequeues their calls.

    Args:
        started_calls: records the calls that have started, in memory that outlives the process.
    """

    def __init__(self, runtime: CoreWorker, started_calls: StartedCallsWriter) -> None:
        self.runtime = runtime
        self.started_calls = started_calls
        self.queue = WorkQueue()
        self.dequeue_lock = threading.Lock()
        """Held while a thread moves calls from the queue to a mailbox, in a shared worker."""
        self.outbound = ResultBatcher(runtime)
        self.early_ready = EarlyReady(self.outbound)
        self.events = EventReporter(runtime)
        self.values = ValueIO(runtime)
        self.fingerprints = self.values.fingerprints
        runtime.hooks.on_put = self.values.fingerprints.on_put
        self.values.on_error = self.events.record_error
        self.streams = GeneratorRunner(self.values, self.outbound)
        self.main_thread = threading.get_ident()
        self.exiting: str | None = None
        """The reason why this process is exiting, or None."""
        self.slice_end = 0.0
        """The time until which a serial actor may start calls before it yields to other work."""
        self.shared = False
        """The process is shared: it outlives each of its actors."""
        self.journaled: Journaled | None = None
        """The current actor, if it has a journal."""
        self.has_journal = False
        """Whether any actor of this process has opened a journal."""
        self.load_error: BaseException | None = None
        """The last error that another node may not have. User code can raise the same types."""
        self.watch_tasks: Callable[[asyncio.AbstractEventLoop], None] = lambda _loop: None
        """Called with each event loop that is created for actors."""
        runtime.connection.control_handlers[messages.KeptCalls] = self._on_kept_calls

    def _on_kept_calls(self, message: messages.KeptCalls) -> None:
        self.outbound.kept_callers.on_calls(message, self.enqueue_calls)

    def enqueue_calls(self, deliveries: list[Delivery]) -> None:
        """Queue calls that have not come through the transport (any thread)."""
        self.queue.items.extend(deliveries)
        self.wake_main()

    def read_arrived(self) -> None:
        """Queue the work of all messages that have arrived, so that their calls share a commit."""
        if count := len(self.runtime.connection.transport.arrived):
            self.runtime.receiver.read_pending(count)

    @property
    def is_congested(self) -> bool:
        """Whether so many results are unread that no new task may start (backpressure)."""
        if self.runtime.connection.transport.backlog_bytes <= DIRECT_BACKLOG_BYTES_MAX:
            return False
        knobs.reached("DIRECT_BACKLOG_BYTES_MAX")
        return True

    @property
    def has_sent_all(self) -> bool:
        """Whether all results have reached the kernel, so that a crash cannot lose them."""
        outbox, transport = self.runtime.session.outbox, self.runtime.connection.transport
        return not (self.outbound.unsent or outbox.messages or transport.backlog_bytes)

    def local_deadline(self, deadline: Sequence[Any], arrived_at: float | None) -> float | None:
        """Return a received deadline on this node's clock, and let nested work inherit it."""
        hooks = self.runtime.hooks
        if hooks.deadline is None:
            hooks.deadline = lambda: current_task.deadline(self.main_thread)
        now = time.monotonic()
        at = local_time(deadline, self.runtime.connection.node, arrived_at or now)
        if now >= at:  # The submitter has not cancelled the call, so it is a one-way call.
            at += slack_of(deadline)
        return None if at == inf else at

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Have the thread that dequeues work call a function, between two calls (any thread)."""
        self.queue.items.append(callback)
        self.wake_main()

    def wake_main(self) -> None:
        """Wake the main thread with a message to this process's own transport."""
        self.runtime.connection.wake_reader()

    def load_failed(self, error: BaseException) -> None:
        """Record an error that has kept work from starting, if another node may try that work."""
        if self.runtime.connection.welcome["in_cluster"]:
            load_failures.add_node(error, self.runtime.connection.node)
            self.load_error = error

    def use_modules(self, _modules: ScriptModules, /) -> None:  # noqa: B027
        """Import from an upgrade's ScriptModules. Only a worker replaces its job's modules."""

    @abstractmethod
    def load_code(self, code_id: bytes, /) -> Any:
        """Return the function or class with this id."""

    @abstractmethod
    def report_failure(self, label: str, error: BaseException) -> None:
        """Log an exception from user code that has no receiver, and list it among the errors."""

    @abstractmethod
    def expose_resources(self, resources: Mapping[str, int], gpus: list[str], /) -> None:
        """Make the CPUs and GPUs that a task or actor holds visible to user code."""

    @abstractmethod
    def start_slice(self, span: CoalescedSpan | None, /) -> None:
        """Set `slice_end`, because a serial actor has finished a call and has more."""

    @abstractmethod
    def flush_if_due(self, span: CoalescedSpan | None = None, /, *, more: bool = False) -> None:
        """Flush the results after a call if they have waited long enough.

        Args:
            span: the calling thread's span, which is closed if it is as old.
            more: whether more work follows that is not in the queue.
        """

    @abstractmethod
    def run_exit_functions(self) -> None:
        """Run the user's atexit functions, if the process is really exiting."""

    @abstractmethod
    def propagates(self, error: BaseException, /) -> bool:
        """Return whether a method's non-Exception error is meant for the whole process."""

    @abstractmethod
    def crash(self, status: int) -> None:
        """Exit as if crashed, because user code has called sys.exit() (any thread)."""

    @abstractmethod
    def request_exit(self, reason: str) -> None:
        """Exit in order, because the process's only actor has ended (any thread)."""
