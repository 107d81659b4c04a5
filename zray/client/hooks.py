"""The callbacks through which a client reaches the code that executes tasks and actors.

The client does not import zray.actors. A worker passes its Hooks to the constructor of CoreWorker;
a plain driver passes none. A program that embeds zray fills some in when it first serves an object.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct

from zray.protocol import messages

if TYPE_CHECKING:
    from zray.client.task_context import Execution
    from zray.errors import ZrayError
    from zray.session.reference_counter import Key
    from zray.session.routes import ActorRoute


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
        self, keys: Collection[Key], timeout_s: float | None, needed: int | None = None
    ) -> None:
        """Raise if an actor's wait for `needed` of these keys, by default all, is a deadlock."""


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

    def track(self, ref: Any) -> None:
        """Take note of a reference that has been unpickled."""

    def put(self, site: str, store: Callable[[], Any]) -> Any:
        """Store a value for the function that is named `site`."""
        ...

    def get(self, refs: Sequence[Any], read: Callable[[], list[Any]], *, writable: bool) -> Any:
        """Return the list of the references' values."""

    def wait(self, refs: list[Any], split: Callable[[], tuple[list[Any], list[Any]]]) -> Any:
        """Return the ready references and the others."""

    def observe(self, key: str, read: Callable[[], Any]) -> Any:
        """Return the plain data that `read` learns from other processes."""

    def call(self, route: ActorRoute, method: str, submit: Callable[[], int]) -> Any:
        """Call an actor. `submit` returns the number of the call's only result."""
        ...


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


class Hooks(Struct):
    """The callbacks of one process. None means that the process does not need the call."""

    # These stay the same while the process executes work.
    on_work: Callable[[bytes, messages.ToWorker, list[bytes]], None] | None = None
    """Handles RUN, CALL, START_ACTOR and CONSUMED; takes the sender, the message and payloads."""
    before_flush: Callable[[], None] | None = None
    """Turns finished work into messages. The session is locked."""
    before_send: Callable[[], None] | None = None
    """Syncs the journals of durable actors before any message leaves."""
    on_blocked: Callable[[bool], None] | None = None
    """A thread has blocked in a wait (True) or has resumed (False)."""
    blocked_after_s: Callable[[bool], float | None] | None = None
    """Returns how long a wait lasts before on_blocked is called, or None for never. The argument
    is whether the awaited task is still queued at the node."""
    on_awaited: Callable[[], None] | None = None
    """User code has begun to await an object without blocking a thread."""
    on_resumed: Callable[[], None] | None = None
    """User code has received an object that it awaited."""
    on_results_delayed: Callable[[], None] | None = None
    """The running task is delaying earlier results. The I/O thread calls this."""
    on_tick: Callable[[], None] | None = None
    """The I/O thread has woken for the flush timer, or for Timers.tick_in()."""
    send_reports: Callable[[], None] | None = None
    """Replaces CoreWorker.send_reports() when the time of Timers.report_in() has passed."""
    execution: Callable[[], Execution | None] | None = None
    """Returns the task or call that the calling thread or coroutine runs."""
    on_submitted: Callable[[int], None] | None = None
    """Takes the number of each task or call that user code submits, for recursive cancellation.
    A map passes the negative number of each batch."""
    call_idempotent: Callable[..., int] | None = None
    """Replaces ActorClient.call() for journaled actors, and adds an idempotency key."""
    before_kill: Callable[[bytes, bytes], None] | None = None
    """Takes an actor that this process is about to kill, and the error for its callers."""
    cancel_own_call: Callable[[bytes, int], bool] | None = None
    """Cancels a call to an actor of this process. Returns True if the call will never start."""
    on_job: Callable[[dict[str, Any]], None] | None = None
    """Takes the working directory and import path that arrive with the first code of a job."""
    embedding_loop: EmbeddingLoop | None = None
    renewals_of: Callable[[bytes], dict[Any, Callable[[Any], None]] | None] | None = None
    """Takes an actor. If this program serves it, returns the callbacks that get its new handle
    after each reconnect."""
    reconnects: bool = False
    """The embedding program replaces this session if it is lost."""
    on_refused: Callable[[ZrayError, int], int] | None = None
    """Takes the error of a call that was not submitted, and the call's number of returns. Returns
    the number of a call that has failed with that error."""

    # These follow the task or actor that is running.
    reader_loop: ReaderLoop | None = None
    deadline: Callable[[], float | None] | None = None
    """Returns the deadline of the calling task or call. It is set when the first one has one."""
    before_wait: Callable[[], None] | None = None
    check_interrupt: Callable[[], None] | None = None
    """Raises in the thread of a task that has been cancelled."""
    check_wait: WaitCheck | None = None
    check_await: Callable[[Key], None] | None = None
    """Raises if an actor's await of this key is a deadlock."""
    recorder: Recorder | None = None
    on_unreplayable: Callable[[], None] = _noop
    """User code has learned something that a replay of the actor would not reproduce."""
    before_passing: Callable[[list[Any]], None] | None = None
    """Takes the references in the arguments of an actor call before the call is sent."""
