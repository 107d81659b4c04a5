"""The callbacks through which a client reaches the code that executes tasks and actors.

The client does not import zray.actors. A worker, or a program that serves objects, implements
Worker and installs itself in the Hooks of its CoreWorker. A plain driver installs nothing.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct

from zray.protocol import messages
from zray.protocol.arguments import Ancestry
from zray.protocol.method_names import MethodField

if TYPE_CHECKING:
    from zray.client.task_context import Execution
    from zray.errors import ZrayError
    from zray.session.reference_counter import RefKey
    from zray.session.routes import ActorRoute, HeldCalls


def _noop() -> None:
    return None


class CallbackLoop(Protocol):
    """The part of an asyncio event loop that schedules callbacks."""

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> object:
        """Schedule callback(*args) from the loop's own thread."""

    def call_soon_threadsafe(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> object:
        """Schedule callback(*args) from any thread."""


class EmbeddingLoop(CallbackLoop, Protocol):
    """The event loop of a program that drives its own session (zray.embed)."""

    def serves_loop(self, running: object) -> bool:
        """Return whether this loop runs the callbacks of code on `running`, a loop or None."""
        ...

    def call_when(self, ready: Callable[[], bool], callback: Callable[[], object]) -> None:
        """Call back once ready() is true; the loop checks after each iteration (any thread)."""


class Library:
    """The state that a library, such as groups or topics, keeps for one session."""

    def tick(self, now: float) -> None:
        """Do background work without blocking. The I/O thread or the embedding loop calls this."""

    def queued_calls(self) -> int:
        """Return the number of calls that the library has accepted and not yet submitted."""
        return 0

    def unmetered_calls(self) -> int:
        """Return the number of its pending calls that do not count against max_in_flight."""
        return 0

    def finish(self, *, node_ends: bool) -> None:
        """Finish pending work, because the session is about to end. This may be called twice."""


is_unmetered: ContextVar[bool] = ContextVar("zray_is_unmetered", default=False)
"""Set while a library submits a call that has a bound of its own, in place of max_in_flight."""


class WaitCheck(Protocol):
    """Detects an actor that waits for a call to itself."""

    def __call__(
        self, ref_keys: Collection[RefKey], timeout_s: float | None, needed: int | None = None
    ) -> None:
        """Raise if an actor's wait for `needed` of these keys, by default all, is a deadlock."""


class Attempt(Protocol):
    """The running attempt of a journaled actor's call."""

    @property
    def is_stored(self) -> bool:
        """Whether the call is a repeat, a timer, or one that another journal has."""
        ...

    def note(self, label: str, value: Any) -> None:
        """Keep plain data for later attempts. It is journaled only along with other entries."""

    def noted(self, label: str) -> Any:
        """Return the value that this attempt has noted last, or None."""

    def noted_earlier(self, label: str) -> Any:
        """Return the first value that the journal has from any attempt, or None."""


class Recorder(Protocol):
    """Journals what the calls of a recoverable actor learn from other processes.

    Each interaction takes the function that performs it, which a replay does not call.
    """

    def is_in_actor(self) -> bool:
        """Return whether the calling code is part of the actor's calls or of its __init__."""
        ...

    def set_timer(self, payload: Any, delay_s: float, period_s: float | None) -> Any:
        """Add a timer to the actor's state, and return the reference to its result."""

    def is_recording(self) -> bool:
        """Return whether the calling thread's interactions must go through this object."""
        ...

    def is_in_call(self) -> bool:
        """Return whether the calling thread runs a call, so that it may use observe()."""
        ...

    def attempt(self) -> Attempt | None:
        """Return the attempt of the call that the calling code or thread belongs to."""

    def before_output(self) -> None:
        """Journal the values that the running call has read, before it submits anything."""

    def before_task(self) -> None:
        """Do as before_output() does, and warn if the running call repeats its tasks."""

    def step_runner(self) -> Callable[[Callable[[], Any]], Any] | None:
        """Return the function that runs a step of the calling code, if a journal covers that."""

    def hold_call(self, route: ActorRoute, /) -> HeldCalls | None:
        """Return the table in which an actor call waits for a commit, or None if it may leave."""

    def track(self, ref: Any) -> None:
        """Take note of a reference that has been unpickled."""

    def put(self, site: str, store: Callable[[], Any], value: Any) -> Any:
        """Store a value for the function that is named `site`."""
        ...

    def get(self, refs: Sequence[Any], read: Callable[[], list[Any]], *, writable: bool) -> Any:
        """Return the list of the references' values."""

    def wait(self, refs: list[Any], split: Callable[[], tuple[list[Any], list[Any]]]) -> Any:
        """Return the ready references and the others."""

    def observe(self, label: str, read: Callable[[], Any]) -> Any:
        """Return the plain data that `read` learns from other processes."""

    def call(
        self,
        route: ActorRoute,
        method: MethodField,
        submit: Callable[[], int],
        values: tuple[tuple[Any, ...], dict[str, Any]],
        *,
        is_message: bool = False,
    ) -> Any:
        """Call an actor. `submit` returns the number of the call's only result.

        Args:
            values: the positional and the keyword arguments.
            is_message: whether the call delivers a message of a topic.
        """
        ...


class Turns(Protocol):
    """The running methods of a shard's keys. Others run while one of them waits."""

    def before_effect(self, action: str) -> None:
        """Raise if the calling code is a read-only method."""

    def set_progress(self, value: Any) -> None:
        """Keep a copy of a value until the calling method ends."""

    def progress_of(self, packed: bytes) -> Any:
        """Return a copy of the progress of a key's running method, or None."""

    def suspend(
        self,
        is_ready: Callable[[], bool],
        timeout_s: float | None,
        ref_keys: Collection[RefKey],
        needs_all: bool,
    ) -> bool:
        """Wait for these objects. Return False if the calling thread must block instead."""
        ...

    def pause(self, duration_s: float) -> bool:
        """Do as suspend() does for a time, while the shard itself goes on answering."""
        ...

    def before_await(self, ref_keys: Collection[RefKey]) -> None:
        """Send the held calls that the calling code may wait for."""


class ReaderLoop(Struct):
    """An event loop that receives the process's messages in place of the I/O thread.

    Args:
        sends_soon: returns whether the caller runs on the loop, which then flushes at the end of
            its iteration.
        released: another thread has stopped reading, and may have left messages (any thread).
        before_untimed_wait: a thread is about to wait without a timeout; raises if that would
            block the loop.
        before_shutdown: zray.shutdown() is about to end the session.
    """

    sends_soon: Callable[[], bool]
    released: Callable[[], None]
    before_untimed_wait: Callable[[], None] = _noop
    before_shutdown: Callable[[], None] = _noop


class Worker(ABC):
    """The code that executes work in this process: WorkerLoop, or the Service of zray.embed()."""

    def ends_with_node(self) -> bool:
        """Return whether this process is exiting because its node stops."""
        return False

    @abstractmethod
    def on_work(self, sender: bytes, message: messages.ToWorker, payloads: list[bytes], /) -> None:
        """Handle RUN, CALL, START_ACTOR, CONSUMED or CONSUMER_DIED."""

    @abstractmethod
    def before_flush(self) -> None:
        """Turn finished work into messages. The session is locked."""

    @abstractmethod
    def send_reports(self) -> None:
        """Send the events too, in place of CoreWorker.send_reports()."""

    @abstractmethod
    def execution(self) -> Execution | None:
        """Return the task or call that the calling thread or coroutine runs."""

    @abstractmethod
    def on_submitted(self, number: int, /) -> None:
        """Record a child for recursive cancellation. A map passes each batch's negated number."""

    @abstractmethod
    def call_journaled(self, *call: Any) -> int:
        """Do as ActorClient.call() does, with an idempotency key if the caller may run again."""

    @abstractmethod
    def cancel_own_call(self, actor: bytes, number: int, /) -> bool:
        """Cancel a call to an actor of this process. Return True if the call will never start."""

    @abstractmethod
    def blocked_after_s(self, is_queued: bool, is_remote_call: bool = False, /) -> float | None:
        """Return how long a wait lasts before on_blocked() is called, or None for never.

        Args:
            is_queued: whether the awaited task is still queued at the node.
            is_remote_call: whether the thread waits for an actor on another node.
        """

    def ancestry_of_children(self, _name: str, _count: int, /) -> Ancestry | None:
        """Count new children of the running task. Return None if no attempt can repeat them."""
        return None

    # An implementation may ignore the following events.

    def on_blocked(self, _is_blocked: bool, /) -> None:
        """Note that a thread has blocked in a wait, or has resumed."""
        return

    def on_awaited(self) -> None:
        """Note that user code has begun to await an object without blocking a thread."""
        return

    def on_resumed(self) -> None:
        """Note that user code has received an object that it awaited."""
        return

    def on_results_delayed(self) -> None:
        """Release the earlier results that the running task delays (I/O thread)."""
        return

    def on_tick(self) -> None:
        """Do periodic work for the flush timer or for Timers.tick_in() (I/O thread)."""
        return

    def on_job(self, _job: dict[str, Any], /) -> None:
        """Adopt the working directory and import path that arrive with the first code of a job."""
        return

    def before_kill(self, _actor: bytes, _cause: bytes, /) -> None:
        """Note that this process is about to kill an actor, whose callers get this error."""
        return


class Embedding(Struct):
    """The parts of zray.embed() that the client uses."""

    loop: EmbeddingLoop
    reconnects: bool
    """The program replaces this session if it is lost."""
    failed_call: Callable[[ZrayError, int], int]
    """Takes the error of a call that was not submitted, and the call's number of returns. Returns
    the number of a call that has failed with that error."""
    renewals_of: Callable[[bytes], dict[Any, Callable[[Any], None]] | None]
    """Takes an actor. If this program serves it, returns the callbacks that get its new handle
    after each reconnect."""


class Hooks(Struct):
    """The callbacks of one process. None means that the process does not need the call."""

    worker: Worker | None = None
    embedding: Embedding | None = None

    # These follow the task or actor that is running.
    reader_loop: ReaderLoop | None = None
    deadline: Callable[[], float | None] | None = None
    """Returns the deadline of the calling task or call. It is set when the first one has one."""
    spared: Callable[[], Callable[[int], bool]] | None = None
    """Returns a test for the tasks and calls that outlast an inherited deadline for now."""
    before_send: Callable[[], None] | None = None
    """Syncs the journals of durable actors before any message leaves."""
    before_rpcs: Callable[[], None] | None = None
    """Waits for a backup's cut before RPCs leave, because they may publish a large result."""
    on_work: Callable[[int, Any, Any, Any], None] | None = None
    """Takes the number, the function or method, and the arguments of each task and actor call."""
    on_put: Callable[[int], None] | None = None
    on_read: Callable[[Sequence[Any]], None] | None = None
    """Follows each wait for objects, and takes the references whose values were asked for."""
    before_wait: Callable[[], None] | None = None
    check_interrupt: Callable[[], None] | None = None
    """Raises in the thread of a task that has been cancelled."""
    check_wait: WaitCheck | None = None
    check_await: Callable[[RefKey], None] | None = None
    """Raises if an actor's await of this key is a deadlock."""
    turns: Turns | None = None
    recorder: Recorder | None = None
    on_unreplayable: Callable[[], None] = _noop
    """User code has learned something that a replay of the actor would not reproduce."""
    before_passing: Callable[[list[Any]], None] | None = None
    """Takes the references in the arguments of an actor call before the call is sent."""
