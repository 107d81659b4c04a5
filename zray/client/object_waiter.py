"""Waits until objects are ready on this node, by blocking or with a callback."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zray import errors
from zray.interrupts.locks import interrupt_safe
from zray.protocol import outcome
from zray.protocol.ids import return_number
from zray.protocol.purposes import Purpose
from zray.session.wait_set import WaitSet

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.receiver import Receiver
    from zray.client.sender import Sender
    from zray.session.generators import Stream
    from zray.session.reference_counter import RefKey
    from zray.session.unhandled_errors import FirstErrorWaiter

_PRUNE_INTERVAL = 64
_REMOTE = outcome.REMOTE
_ERROR = outcome.ERROR


class ObjectWaiter:
    """An object is ready when its value or its error can be read without the network."""

    def __init__(
        self, connection: Connection, sender: Sender, receiver: Receiver, *, hooks: Hooks
    ) -> None:
        self._connection = connection
        self._session = connection.session
        self._results = connection.session.results
        self._lock = connection.lock
        self._sender = sender
        self._receiver = receiver
        self._hooks = hooks
        self.after_interrupt = connection.after_interrupt

    def is_ready(self, key: RefKey) -> bool:
        """Return whether the value or error is available locally."""
        result = self._results.get(key)
        return result is not None and result[0] != _REMOTE

    def has_error(self, key: RefKey) -> bool:
        result = self._results.get(key)
        return result is not None and result[0] == _ERROR

    def await_keys(
        self,
        keys: list[RefKey],
        timeout_s: float | None,
        purpose: int = Purpose.GET,
        *,
        error_waiter: FirstErrorWaiter | None = None,
    ) -> None:
        """Wait until all keys are ready or one fails `error_waiter`, or raise GetTimeoutError."""
        results = self._results
        if self._hooks.check_wait is not None:
            self._hooks.check_wait(keys, timeout_s)
        self.locate(keys, purpose)
        position = 0
        count = len(keys)
        fetches: WaitSet | None = None

        def ready() -> bool:
            nonlocal position, fetches
            while position < count:
                result = results.get(keys[position])
                if result is None:
                    return error_waiter is not None and error_waiter.has_failed()
                if result[0] == _REMOTE:
                    if fetches is None and purpose == Purpose.GET and position + 1 < count:
                        fetches = WaitSet()  # It fetches each value as soon as that exists.
                        with self._lock:
                            self._session.add_to_wait_set(fetches, keys[position:])
                    self.locate(keys[position : position + 1], purpose)
                    self._sender.flush()
                    return error_waiter is not None and error_waiter.has_failed()
                position += 1
            return True

        try:
            if not ready() and not self._receiver.wait_until(
                ready, timeout_s, first=keys[position], keys=keys
            ):
                raise self.timeout_error(keys, timeout_s)
        finally:
            if fetches is not None:
                fetches.closed = True

    def timeout_error(self, keys: list[RefKey], timeout_s: float | None) -> errors.GetTimeoutError:
        """Return the error for a wait for these keys that has timed out."""
        waiting = [key for key in keys if not self.is_ready(key)] or keys[-1:]
        return errors.GetTimeoutError(
            f"{len(waiting)} of {len(keys)} objects are not there after {timeout_s} s;"
            f" `zray-node why {self._session.references.id_of(waiting[0]).hex()}` says what the"
            " first of them waits for",
            timeout_s=timeout_s or 0.0,
        )

    def locate(self, keys: Sequence[RefKey], purpose: int) -> None:
        """Ask the node to locate those of these objects that will not arrive by themselves."""
        results, references = self._results, self._session.references
        units, registered = references.units, references.registered
        if (not units or units.keys().isdisjoint(keys)) and (
            not registered or registered.isdisjoint(keys)
        ):
            return  # The node tracks none of these objects for this process.
        adopted = references.adopted
        absent = [
            key
            for key in keys
            if (
                result[0] == _REMOTE
                if (result := results.get(key))
                else type(key) is not int or key in adopted  # A task's result is pushed.
            )
        ]
        if absent:
            with self._lock:
                for key in absent:
                    references.locate(key, purpose)

    @interrupt_safe
    def when_ready(
        self,
        key: RefKey,
        callback: Callable[[], None],
        *,
        send_soon: Callable[[Sender], None] | None = None,
    ) -> bool:
        """Return True if the object is ready. Otherwise, arrange one callback from any thread.

        Args:
            send_soon: schedules a flush, so that more submissions can join it.
        """
        if self._hooks.embedding is None:
            self._connection.check_usable()
        self._hooks.on_unreplayable()
        if self._hooks.turns is not None:
            self._hooks.turns.before_await((key,))
        with self._lock:
            # After the end of an embedded session, the callback gets the error from get().
            if self.is_ready(key) or self._connection.closed:
                return True
            is_first = not self._session.callbacks
            waiting = self._session.callbacks.setdefault(key, [])
            if len(waiting) % _PRUNE_INTERVAL == _PRUNE_INTERVAL - 1:  # Prune cancelled waiters.
                waiting[:] = [
                    entry for entry in waiting if not getattr(entry, "is_cancelled", False)
                ]
            waiting.append(callback)
            self._session.references.locate(key)
        self._notify_awaited()
        if self._hooks.reader_loop is None or not self._hooks.reader_loop.sends_soon():
            is_worker = self._connection.role == "worker"
            if is_worker or any(self._sender.unsent):
                is_alone = is_first and not self._sender.is_corked
                if send_soon is None or is_alone or is_worker:
                    self._sender.flush()
                else:
                    send_soon(self._sender)
            if is_first:  # Otherwise a thread is already reading for the earlier waiters.
                self._connection.wakeup.set()
        return False

    def add_callback(self, key: RefKey, callback: Callable[[], None]) -> bool:
        """Do as when_ready() does, for a caller that reads and flushes by itself."""
        with self._lock:
            if self.is_ready(key):
                return True
            self._session.callbacks.setdefault(key, []).append(callback)
            self._session.references.locate(key)
            return False

    @interrupt_safe
    def when_item(self, stream: Stream, completion: RefKey, callback: Callable[[], None]) -> None:
        """Call back when a generator has an item or has finished."""
        self._connection.check_usable()
        if self._hooks.turns is not None:
            self._hooks.turns.before_await((completion,))
        with self._lock:
            callbacks = self._session.callbacks
            ready = stream.arrived > stream.consumed or self.is_ready(completion)
            if not ready:
                item = return_number(stream.number, stream.consumed + 1)
                callbacks.setdefault(item, []).append(callback)
                callbacks.setdefault(completion, []).append(callback)
        if ready:
            callback()
        else:
            self._notify_awaited()
            self._sender.flush()
            self._connection.wakeup.set()

    def _notify_awaited(self) -> None:
        """Notify the worker that user code has begun to await an object."""
        if self._hooks.worker is not None:
            if self._hooks.before_wait is not None:
                self._hooks.before_wait()
            self._hooks.worker.on_awaited()

    def notify_resumed(self) -> None:
        """Notify the worker that user code resumes with an awaited object."""
        if self._hooks.worker is not None:
            self._hooks.worker.on_resumed()
