"""Submits and cancels tasks: the I/O layer around session/task_submitter.py."""

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.client.arguments import Arguments, encode_arguments, plain_arguments
from zray.client.call_timers import CallTimers
from zray.client.deadlines import Deadlines
from zray.client.deferred_calls import DeferredCalls
from zray.client.maps import MapEncoder, MapResults
from zray.client.slab import Slab
from zray.interrupts.locks import interrupt_safe
from zray.net.endpoints import ipc_endpoint
from zray.options.feasibility import infeasibility_error
from zray.protocol import messages, outcome
from zray.protocol.arguments import Ancestry, ArgumentRecord
from zray.protocol.cancelled import task_cancelled
from zray.protocol.deadlines import Deadline
from zray.protocol.ids import number_of, owner_of, task_number_of
from zray.protocol.limits import EAGER_TASK_BYTES_MAX, SLAB_PART_BYTES_MIN
from zray.refs import ObjectRef, ObjectRefGenerator, RefSequence, drop_returns
from zray.serialization.exceptions import encode_exception
from zray.session.batches import TaskBatch, TaskClass
from zray.session.routes import ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_Call = bytes | tuple[Arguments, ArgumentRecord]


def _with_context(call: _Call, deadline: Deadline | None, ancestry: Ancestry | None) -> _Call:
    if isinstance(call, bytes):
        return ArgumentRecord(call, {}, {}, "", deadline, ancestry).pack()
    arguments, record = call
    return arguments, record._replace(deadline=deadline, ancestry=ancestry)


class TaskClient:
    """Encodes the arguments of tasks and hands them to the session."""

    def __init__(
        self, client: CoreWorker, slab: Slab | None, deferred: DeferredCalls, deadlines: Deadlines
    ) -> None:
        self._deadlines = deadlines
        self._client = client
        self._connection = client.connection
        self._session = client.session
        self._lock = client.lock
        self._sender = client.sender
        self._hooks = client.hooks
        self._slab = slab
        self.after_interrupt = client.connection.after_interrupt
        self._deferred = deferred
        self.call_timers = CallTimers(client, partial(self.cancel_number, recursive=True))
        client.session.on_cancel_request = self._on_cancel_request
        client.session.tasks.split_values = MapResults().item

    def check_resources(self, request: dict[str, int], name: str, *, actor: bool = False) -> None:
        """Raise if a standalone node can never satisfy this request.

        In a cluster the request waits for a suitable node to join, and the driver gets a warning.
        """
        if self._connection.welcome["in_cluster"]:
            return
        error = infeasibility_error(
            request, self._connection.welcome["resources"], name, actor=actor
        )
        if error is not None:
            raise error

    def submit(
        self,
        task_class: TaskClass,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        streaming: bool = False,
        name: str = "",
        deadline: Deadline | None = None,
    ) -> int:
        """Submit one task; return the number of its first return. `name` replaces its spec's."""
        number, lock, session = 0, self._lock, self._session
        try:
            call: _Call | None
            call = None if name else plain_arguments(args, kwargs, SLAB_PART_BYTES_MIN)
            if call is None:
                client = self._client
                limit = EAGER_TASK_BYTES_MAX if task_class.runs_remotely else 0
                arguments = encode_arguments(client, args, kwargs, eager_bytes_max=limit)
                record = arguments.place(
                    client, self._slab, is_task=True, eager_bytes_max=limit, name=name
                )
                call = arguments, record
            ancestry = None
            if (worker := self._hooks.worker) is not None:
                ancestry = worker.ancestry_of_children(task_class.spec.name, 1)
            if deadline is not None or ancestry is not None:
                call = _with_context(call, deadline, ancestry)
            lock.acquire()  # Cheaper than "with".
            try:
                if isinstance(call, bytes):
                    number = session.tasks.submit(task_class, call, None)
                else:
                    arguments, record = call
                    number = session.resolver.submit_task(
                        task_class, record, arguments.ref_args, arguments.keepalive
                    )
                if streaming:
                    session.streams.start(number)
                if deadline is not None:
                    self._deadlines.add(number, deadline)
            except BaseException:
                lock.repair()
                raise
            finally:
                lock.release()
            self._sender.submitted()
            return number
        except BaseException:
            self.after_interrupt()
            drop_returns(self._client, number, task_class.returns)
            raise

    @interrupt_safe
    def submit_map(
        self,
        task_class: TaskClass,
        items: Iterable[Any],
        *,
        spread: bool = False,
        deadline: Deadline | None = None,
    ) -> RefSequence[Any]:
        """Submit one task for each item; with `spread`, an item is a tuple of arguments.

        Raises:
            SerializationError: an item can't be pickled. None of the tasks runs then.
        """
        self._connection.refuse_reentry()
        encoder, session = MapEncoder(self._client, self._slab, spread=spread), self._session
        if type(items) in (list, tuple, range):  # Any other sequence may compute its items.
            encoder.add_sequence(items)
        else:
            encoder.add_iterable(items)
        if self._hooks.recorder is not None:
            self._hooks.recorder.before_task()
        batches: list[TaskBatch] = []
        for mode, count, calls, keepalive in encoder.chunks:
            if (worker := self._hooks.worker) is not None:
                for at, (record, ref_args) in enumerate(calls):
                    ancestry = worker.ancestry_of_children(task_class.spec.name, count or 1)
                    calls[at] = record._replace(ancestry=ancestry), ref_args
            with self._lock:
                batch = session.tasks.map_batch(task_class, mode, count or len(calls), keepalive)
                session.resolver.submit_map(batch, calls)
                if deadline is not None:
                    for number in range(batch.first, batch.first + batch.count):
                        self._deadlines.add(number, deadline)
            batches.append(batch)
            if self._hooks.worker is not None:
                self._hooks.worker.on_submitted(-batch.first)
        self._sender.flush()
        return RefSequence(self._client, batches)

    def stream(self, number: int) -> ObjectRefGenerator[Any]:
        """Return the ObjectRefGenerator of a streaming task."""
        return ObjectRefGenerator(self._client, number, self._session.streams.open[number])

    @interrupt_safe
    def cancel(
        self, ref: ObjectRef[Any], *, force: bool, recursive: bool, is_implicit: bool = False
    ) -> None:
        """Cancel the task or call that produces this ref, through its owner if that is remote."""
        if not isinstance(ref.key, int):
            owner, number = owner_of(ref.key), number_of(ref.key)
            with self._lock:
                outbox = self._session.outbox
                outbox.connect(owner, ipc_endpoint(self._connection.directory, owner.hex()))
                flags = bool(force), bool(recursive)
                outbox.message(owner, messages.CancelRequest(number, *flags, self._running_call()))
            self._sender.flush()
        else:
            requester = b"" if is_implicit else self._running_call()
            # A key that has been loaded again has the running call in place of its fired timer.
            if requester != ref.id:
                self._cancel_own_ref(ref.key, force, recursive, is_implicit, requester)

    def _cancel_own_ref(
        self, key: int, force: bool, recursive: bool, is_implicit: bool, requester: bytes
    ) -> None:
        number = task_number_of(key)
        if (timer := self._session.timers.get(number)) is not None:
            self.call_timers.cancel(timer, requester)
        elif not self._client.waiter.is_ready(key):
            self.cancel_number(number, force=force, recursive=recursive, is_implicit=is_implicit)
        elif not is_implicit and number in self._session.actors.expired:
            with self._lock:
                self._session.actors.cancel_expired(number, recursive=recursive)
            self._sender.flush()

    def _on_cancel_request(self, request: messages.CancelRequest) -> None:
        """Handle another process's cancel request, deferred until this message has been handled."""
        flags = request.force, request.recursive, False
        cancel = partial(self._cancel_own_ref, request.number, *flags, request.requester)
        self._deferred.add(cancel, returns=0)

    def _running_call(self) -> bytes:
        """Return the id of the actor call that the calling code belongs to, or b""."""
        execution = None if self._hooks.worker is None else self._hooks.worker.execution()
        return execution.task_id if execution is not None and execution.info.actor_id else b""

    @interrupt_safe
    def cancel_number(
        self, number: int, *, force: bool = False, recursive: bool, is_implicit: bool = False
    ) -> None:
        """Cancel a task or call by its number, unless it has finished."""
        if (timer := self._session.timers.get(number)) is not None:
            self.call_timers.cancel(timer)
            return
        self._sender.flush()
        with self._lock:
            session = self._session
            name = session.name_of(number)
            error = task_cancelled(
                f"{name} was cancelled before it began", self._connection.process, number
            )
            cancelled = outcome.error(encode_exception(error, where="zray.cancel"))
            route = session.actors.by_number.get(number)
            if route is not None and force:
                raise ValueError(
                    "force=True is not supported for calls of an actor: zray.kill(actor) ends it"
                )
            if session.cancel_unsent(number, cancelled):
                return
            if route is not None:
                session.actors.cancel_sent(number, cancelled)
            if is_done := route is not None and self._cancel_own(route, number):
                # The actor would reply only at the call's turn, and may itself wait for that.
                assert route is not None
                session.actors.fail(route, number, cancelled)
                session.after_arrival()
            else:
                session.send_cancel(
                    number, force=force, recursive=recursive, is_implicit=is_implicit
                )
        self._sender.flush()
        if is_done:
            self._connection.wake_waiters()

    def _cancel_own(self, route: ActorRoute, number: int) -> bool:
        """Return whether this call is for an actor of this process, and will now never start."""
        worker = self._hooks.worker
        is_own = route.process == self._session.process and not route.pending[number].is_late
        return worker is not None and is_own and worker.cancel_own_call(route.actor, number)
