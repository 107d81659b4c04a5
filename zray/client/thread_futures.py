"""Futures of concurrent.futures that get the value or the error of a ref.

What    RefFuture, what ObjectRef.future() returns; the one thread in which values for futures are
        unpickled and callbacks run. Where a program's loop drives the session, its turns do that.
Never   holds up the end of a program: the thread is a daemon, and once the program ends a future
        that is pending gets an error and calls nobody.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import queue
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from zray import errors
from zray.client.sender import Sender
from zray.options.timeout import seconds

if TYPE_CHECKING:
    from zray.client.hooks import EmbeddingLoop
    from zray.client.parts import Client, Ref

T = TypeVar("T")
_Work = Callable[[], "Client | None"]
"""Returns whose session something may have been submitted to by it."""
_JOIN_S = 5.0


class RefFuture(concurrent.futures.Future[T]):
    """A future that a ref settles.

    result() and exception() take a timeout in seconds; None and infinity wait for ever.
    """

    _unheard: Ref | None = None
    """Of an error: until somebody looks at it, it counts as one that nobody asked for."""
    _awaited: Ref | None = None
    """Until it is settled. Closures in its place would be a third of what the collector visits."""
    _unsent: Client | None = None
    """Who is to send what is awaited, where that gathers."""
    _calls_back = False

    def result(self, timeout: float | None = None) -> T:
        """Return the value, or raise the error, or TimeoutError when the time is over."""
        self._send_now()
        try:
            return super().result(seconds(timeout, may_be_over=True))
        finally:
            self._hear()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the error, None for a value; raises TimeoutError when the time is over."""
        self._send_now()
        found = super().exception(seconds(timeout, may_be_over=True))
        self._hear()
        return found

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[T]], object]) -> None:
        """Call fn(self) when it is settled, unless the program has ended before."""
        self._calls_back = True
        super().add_done_callback(lambda future: None if _thread.program_ended else fn(future))

    def settle(self, ref: Ref) -> None:
        """Take over what the ref has."""
        client = ref.client
        client.waiter.goes_on()
        try:
            value = client.getter.get_one(ref, None)
        except BaseException as error:
            if client.getter.not_heard(ref.key):
                self._unheard = ref
            # A future refuses StopIteration; whoever gets the ref itself sees it unchanged.
            self.set_exception(
                RuntimeError(repr(error)) if isinstance(error, StopIteration) else error
            )
        else:
            self.set_result(value)

    def _send_now(self) -> None:
        client, self._unsent = self._unsent, None
        if client is not None and not self.done():
            client.sender.flush_submissions()

    def _arrived(self) -> None:
        """Unpickling runs user code, which must not run in the background thread."""
        _thread.do(self._settle_awaited)

    def _settle_awaited(self) -> Client | None:
        ref, self._awaited = self._awaited, None
        if ref is None:
            return None
        self.settle(ref)
        return ref.client if self._calls_back else None

    def _hear(self) -> None:
        ref, self._unheard = self._unheard, None
        if ref is not None and self.done():
            ref.client.getter.heard(ref.key)
        else:
            self._unheard = ref


class LoopFuture(RefFuture[T]):
    """One of a session that the program's own loop drives, and settles in its turns.

    Whoever waits for it reads the inbox, as get() does: it may be the thread of that loop.

    Args:
        ref: whose value it gets.
    """

    def __init__(self, ref: Ref) -> None:
        super().__init__()
        self._ref = ref
        self._claim = threading.Lock()

    def result(self, timeout: float | None = None) -> T:
        """Return the value, or raise the error, or TimeoutError when the time is over."""
        return super().result(self._wait(timeout))

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the error, None for a value; raises TimeoutError when the time is over."""
        return super().exception(self._wait(timeout))

    def settle_once(self) -> None:
        """Take over what the ref has; two threads may come to that."""
        if self._claim.acquire(False):
            self.settle(self._ref)

    def _wait(self, timeout: float | None) -> float | None:
        """Wait until it can be settled, and settle it; returns how long to wait for others."""
        if self.done():
            return timeout
        ref, left_s = self._ref, seconds(timeout, may_be_over=True)
        try:
            ref.client.waiter.await_keys([ref.key], left_s)
        except errors.GetTimeoutError:
            return 0.0
        except (errors.LoopWaitError, errors.DeadlockError):
            raise
        except errors.ZrayError:
            self.settle_once()  # The session has ended: that is the outcome.
            return None
        self.settle_once()
        return None  # Whoever else has begun to settle it is about to end.


def future_of(ref: Ref) -> RefFuture[Any]:
    """Return a future that gets the value or error of a ref."""
    loop = ref.client.hooks.embedding_loop
    if loop is not None:
        return _future_in_turns(ref, loop)
    future: RefFuture[Any] = RefFuture()
    future.set_running_or_notify_cancel()
    future._awaited = ref
    if ref.client.waiter.when_ready(ref.key, future._arrived, send_soon=Sender.flush_soon):
        future._settle_awaited()
    else:
        future._unsent = ref.client
    return future


def _future_in_turns(ref: Ref, loop: EmbeddingLoop) -> RefFuture[Any]:
    future = LoopFuture[Any](ref)
    future.set_running_or_notify_cancel()

    def settle_soon() -> None:
        if ref.client.connection.closed:
            future.settle_once()  # No turn comes any more.
        else:
            loop.call_soon_threadsafe(future.settle_once)

    if ref.client.waiter.when_ready(ref.key, settle_soon):
        future.settle_once()
    return future


def close() -> None:
    """End the thread, where there is one; what it has been given is done first."""
    _thread.close()


def program_ends() -> None:
    """What is pending from now on is nobody's loss: say nothing of it."""
    _thread.program_ended = True
    told = threading.excepthook

    def without_ours(failure: threading.ExceptHookArgs) -> None:
        # A daemon thread was in the middle of a wait, and will not live to see more of it.
        if not isinstance(failure.exc_value, errors.NotInitializedError):
            told(failure)

    threading.excepthook = without_ours


class _Thread:
    """Does one thing after the other; started at first use, and anew after close()."""

    def __init__(self) -> None:
        self.program_ended = False
        """Nobody is left to be called back."""
        self._lock = threading.Lock()
        self._work: queue.SimpleQueue[_Work | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def do(self, work: _Work) -> None:
        """Do this soon."""
        with self._lock:
            if self._thread is None or not self._thread.is_alive():
                self._work = queue.SimpleQueue()
                self._thread = threading.Thread(
                    target=_do_all, args=(self._work,), name="zray-futures", daemon=True
                )
                # The interpreter may be so near its end that it starts none: nobody waits then.
                with contextlib.suppress(RuntimeError):
                    self._thread.start()
            self._work.put(work)

    def close(self) -> None:
        """End when all that was given is done, or the caller's patience."""
        with self._lock:
            thread, self._thread = self._thread, None
            self._work.put(None)
        if thread is not None and thread.is_alive() and thread is not threading.current_thread():
            thread.join(_JOIN_S)


def _do_all(given: queue.SimpleQueue[_Work | None]) -> None:
    while (work := given.get()) is not None:
        client = work()
        if client is not None and given.empty():
            client.sender.flush_submissions()  # What callbacks have submitted.
        del work, client  # They keep a ref.


_thread = _Thread()
