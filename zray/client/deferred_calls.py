"""Calls that a finalizer or a signal handler makes while its thread is inside zray.

Python runs a ``__del__`` method or a signal handler between any two bytecodes, so it may find the
session half updated and must not change it. Its call is encoded at once, queued here, and submitted
by another thread. The reference that the caller gets is a placeholder which later receives the
outcome. While the queue is not empty, other actor calls wait for it or join it, which keeps the
order of calls.
"""

import contextlib
import sys
import threading
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client import placeholders
from zray.interrupts.reentrancy import is_within_another_call
from zray.protocol import knobs, outcome
from zray.refs import ObjectRef
from zray.serialization.exceptions import encode_exception

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_CALLS_MAX = knobs.raises(4096)
"""The number of calls that finalizers and signal handlers may make while they interrupt one zray
operation. Further calls raise ReentrantWaitError."""
_FINISH_TIMEOUT_S = 2.0


class DeferredCalls:
    """The deferred calls of one process."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self.calls: deque[tuple[list[int], Callable[[], Any]]] = deque()
        """A call stays in the queue until it has been submitted."""
        self._resolved: deque[tuple[int, ObjectRef[Any]]] = deque()
        """The placeholders whose real outcomes have arrived, each with the real reference."""
        self._numbers = iter(range(0))
        self._lock = threading.Lock()
        """Held by the thread that processes the queues."""
        self._reserve_numbers()

    def _reserve_numbers(self) -> None:
        # Reserve numbers in advance: a handler may interrupt take_numbers(), but next() is atomic.
        first = self._runtime.session.tasks.take_numbers(_CALLS_MAX)
        self._numbers = iter(range(first, first + _CALLS_MAX))

    def must_defer(self) -> bool:
        """Return whether an actor call must join the queue; if not, wait until it is empty."""
        connection = self._runtime.connection
        if connection.lock._is_owned() and connection.is_reentered():
            return True
        if self.calls:
            # A handler must not wait: its thread may hold a lock that the deferred calls need.
            if is_within_another_call(sys._getframe(1)):
                return True
            self.drain()
        return False

    def add(self, call: Callable[[], Any], returns: int = 1) -> Any:
        """Queue a call, and return a placeholder for each reference that it returns."""
        if returns < 0:
            raise errors.ReentrantWaitError(
                "a finalizer or signal handler that has interrupted zray cannot call a generator"
            )
        numbers = list(islice(self._numbers, returns))
        if len(numbers) < returns:
            knobs.reached("_CALLS_MAX")
            raise errors.ReentrantWaitError(
                f"finalizers and signal handlers have made more than {_CALLS_MAX} calls while"
                " interrupting one zray operation"
            )
        self.calls.append((numbers, call))
        self._runtime.connection.wakeup.set()
        refs: list[ObjectRef[Any]] = [ObjectRef(self._runtime, number) for number in numbers]
        return refs if returns > 1 else refs[0] if refs else None

    def begin(self) -> None:
        """Start submitting the queue. The background thread must not run user code itself."""
        if (self.calls or self._resolved) and not self._lock.locked():
            self._start()

    def drain(self) -> None:
        """Wait until the queue is empty. Ctrl-C ends the wait and loses none of the calls."""
        while self.calls:
            thread = self._start()
            if thread is not None:
                thread.join()

    def _start(self) -> threading.Thread | None:
        if self._runtime.hooks.embedding is None:
            thread = threading.Thread(target=self._process, name="zray-deferred", daemon=True)
            with contextlib.suppress(RuntimeError):  # No threads start at interpreter shutdown.
                thread.start()
                return thread
        self._process()
        return None

    def finish(self) -> None:
        """Submit the rest of the queue before the session ends."""
        if self.calls:
            self._process(_FINISH_TIMEOUT_S)

    def _process(self, timeout_s: float = -1) -> None:
        if not self._lock.acquire(timeout=timeout_s):
            return
        try:
            with self._runtime.lock:
                self._reserve_numbers()
            while self.calls:
                numbers, call = self.calls[0]
                try:
                    returned = call()
                    refs = returned if isinstance(returned, list) else [returned]
                    for number, ref in zip(numbers, refs, strict=False):
                        self._track(number, ref)
                except Exception as error:
                    failure = outcome.error(encode_exception(error, where="a finalizer or handler"))
                    for number in numbers:
                        self._resolve(placeholders.resolve, number, failure)
                finally:
                    self.calls.popleft()
            while self._resolved:
                self._resolve(placeholders.forward, *self._resolved.popleft())
        finally:
            self._lock.release()
        if self.calls or self._resolved:  # begin() may have found the lock taken.
            self._runtime.connection.wakeup.set()

    def _track(self, number: int, ref: ObjectRef[Any]) -> None:
        def on_ready() -> None:
            self._resolved.append((number, ref))
            self._runtime.connection.wakeup.set()

        if self._runtime.waiter.when_ready(ref.key, on_ready):
            self._resolved.append((number, ref))

    def _resolve(self, resolve: Callable[..., None], number: int, source: Any) -> None:
        with self._runtime.lock:
            resolve(self._runtime, number, source)
        self._runtime.connection.followers.wake_all()
