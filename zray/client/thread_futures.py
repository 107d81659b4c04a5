"""The concurrent.futures.Future that ObjectRef.future() returns.

One daemon thread unpickles the values and runs the callbacks, unless an embedding loop drives the
session and does that itself. Futures never delay the program's exit: a future that is still pending
then gets an error, and its callbacks do not run.
"""

import concurrent.futures
import contextlib
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.sender import Sender
from zray.options.timeout import seconds

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.hooks import EmbeddingLoop
    from zray.refs import ObjectRef

_Work = Callable[[], "CoreWorker | None"]
"""A job for the futures thread. It returns the client to flush if it may have submitted tasks."""
_JOIN_S = 5.0


class RefFuture[T](concurrent.futures.Future[T]):
    """A future for the value of a ref. Timeouts are in seconds; None and infinity wait forever."""

    _unretrieved: ObjectRef[Any] | None = None
    """The ref of an error that counts as unhandled until result() or exception() is called."""
    _awaited: ObjectRef[Any] | None = None
    """The pending ref. Closures instead of this field would be a third of all GC-tracked objects.
    """
    _unsent: CoreWorker | None = None
    """The client to flush before waiting, if the task may still be in a batch."""
    _has_callbacks = False

    def result(self, timeout: float | None = None) -> T:
        self._before_wait(timeout)
        try:
            return super().result(seconds(timeout, allow_negative=True))
        finally:
            self._mark_retrieved()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._before_wait(timeout)
        error = super().exception(seconds(timeout, allow_negative=True))
        self._mark_retrieved()
        return error

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[T]], object]) -> None:
        """Call fn(self) when the future is done, unless the program is exiting."""
        self._has_callbacks = True
        super().add_done_callback(lambda future: None if _thread.is_exiting else fn(future))

    def settle(self, ref: ObjectRef[Any]) -> None:
        """Set the result or exception from a ready ref."""
        client = ref.client
        client.waiter.notify_resumed()
        try:
            value = client.getter.get_one(ref, None)
        except BaseException as error:
            if client.getter.mark_unretrieved(ref.key):
                self._unretrieved = ref
            # A future rejects StopIteration. get() still raises it unchanged.
            self.set_exception(
                RuntimeError(repr(error)) if isinstance(error, StopIteration) else error
            )
        else:
            self.set_result(value)

    def _before_wait(self, timeout: float | None) -> None:
        ref = self._awaited
        if timeout is None and ref is not None and ref.client.hooks.check_wait is not None:
            ref.client.hooks.check_wait((ref.key,), None)
        if ref is not None and (turns := ref.client.hooks.turns) is not None:
            is_ready = partial(ref.client.waiter.is_ready, ref.key)
            if (
                not is_ready()
                and turns.suspend(is_ready, timeout, (ref.key,), True)
                and not is_ready()
            ):
                raise TimeoutError
        client, self._unsent = self._unsent, None
        if client is not None and not self.done():
            client.sender.flush_submissions()

    def _on_ready(self) -> None:
        """Hand over to the futures thread, because unpickling runs user code."""
        _thread.submit(self._settle_awaited)

    def _settle_awaited(self) -> CoreWorker | None:
        ref, self._awaited = self._awaited, None
        if ref is None:
            return None
        self.settle(ref)
        return ref.client if self._has_callbacks else None

    def _mark_retrieved(self) -> None:
        ref, self._unretrieved = self._unretrieved, None
        if ref is not None and self.done():
            ref.client.getter.mark_retrieved(ref.key)
        else:
            self._unretrieved = ref


class LoopFuture[T](RefFuture[T]):
    """A future in a session that an embedding loop drives. The loop resolves it.

    A waiting thread reads the transport itself, as in get(), because it may be the loop's thread.
    """

    def __init__(self, ref: ObjectRef[Any]) -> None:
        super().__init__()
        self._ref = ref
        self._settling = threading.Lock()

    def result(self, timeout: float | None = None) -> T:
        return super().result(self._wait(timeout))

    def exception(self, timeout: float | None = None) -> BaseException | None:
        return super().exception(self._wait(timeout))

    def settle_once(self) -> None:
        """Resolve the future, unless another thread does."""
        if self._settling.acquire(False):
            self.settle(self._ref)

    def _wait(self, timeout: float | None) -> float | None:
        """Wait for the ref and resolve the future. Return the timeout for the base class."""
        if self.done():
            return timeout
        ref, left_s = self._ref, seconds(timeout, allow_negative=True)
        try:
            ref.client.waiter.await_keys([ref.key], left_s)
        except errors.GetTimeoutError:
            return 0.0
        except errors.LoopWaitError, errors.DeadlockError:
            raise
        except errors.ZrayError:
            self.settle_once()  # The session is closed, and the future gets that error.
            return None
        self.settle_once()
        return None  # If another thread is resolving the future, it finishes soon.


def future_of(ref: ObjectRef[Any]) -> RefFuture[Any]:
    """Return a future for the value of a ref."""
    if (embedding := ref.client.hooks.embedding) is not None:
        return _embedded_future(ref, embedding.loop)
    future: RefFuture[Any] = RefFuture()
    future.set_running_or_notify_cancel()
    future._awaited = ref
    if ref.client.waiter.when_ready(ref.key, future._on_ready, send_soon=Sender.flush_soon):
        future._settle_awaited()
    else:
        future._unsent = ref.client
    return future


def _embedded_future(ref: ObjectRef[Any], loop: EmbeddingLoop) -> RefFuture[Any]:
    future = LoopFuture[Any](ref)
    future.set_running_or_notify_cancel()

    def settle_soon() -> None:
        if ref.client.connection.closed:
            future.settle_once()  # The loop will not run again.
        else:
            loop.call_soon_threadsafe(future.settle_once)

    if ref.client.waiter.when_ready(ref.key, settle_soon):
        future.settle_once()
    return future


def close() -> None:
    """Stop the futures thread after its queued work."""
    _thread.close()


def on_program_exit() -> None:
    """Suppress callbacks and shutdown errors from now on, because the program is exiting."""
    _thread.is_exiting = True
    previous_hook = threading.excepthook

    def ignore_shutdown_errors(failure: threading.ExceptHookArgs) -> None:
        # A daemon thread was waiting in zray when the session was shut down.
        if not isinstance(failure.exc_value, errors.NotInitializedError):
            previous_hook(failure)

    threading.excepthook = ignore_shutdown_errors


class _FuturesThread:
    """A thread that runs queued work in order. It starts on first use, and again after close()."""

    def __init__(self) -> None:
        self.is_exiting = False
        self._lock = threading.Lock()
        self._work: queue.SimpleQueue[_Work | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def submit(self, work: _Work) -> None:
        with self._lock:
            if self._thread is None or not self._thread.is_alive():
                self._work = queue.SimpleQueue()
                self._thread = threading.Thread(
                    target=_run_queue, args=(self._work,), name="zray-futures", daemon=True
                )
                # At interpreter shutdown no thread can start, and no caller is waiting.
                with contextlib.suppress(RuntimeError):
                    self._thread.start()
            self._work.put(work)

    def close(self) -> None:
        """Stop the thread, and wait a limited time for it to finish the queued work."""
        with self._lock:
            thread, self._thread = self._thread, None
            self._work.put(None)
        if thread is not None and thread.is_alive() and thread is not threading.current_thread():
            thread.join(_JOIN_S)


def _run_queue(work_queue: queue.SimpleQueue[_Work | None]) -> None:
    while (work := work_queue.get()) is not None:
        client = work()
        if client is not None and work_queue.empty():
            client.sender.flush_submissions()  # Send the callbacks' submissions.
        del work, client  # They would keep a ref alive.


_thread = _FuturesThread()
