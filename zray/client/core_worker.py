"""What the API and the worker do through a client: submit, call, get, wait.

What    Runtime turns Python values into arguments and outcomes into values, and offers the waits.
Never   polls a socket itself: that is Client.
"""

from __future__ import annotations

import pickle
import sys
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from zray import errors
from zray.client.arguments import Arguments, encode_arguments
from zray.client.connection import Client
from zray.client.deferred_calls import DeferredCalls
from zray.client.get import Gets
from zray.client.lineage_reporter import Origins
from zray.client.maps import MapEncoder, MapResults
from zray.client.metrics import Metrics
from zray.client.slab import Slab
from zray.client.task_context import Execution
from zray.client.unhandled_errors import UnheardErrors
from zray.host.malloc_tuning import keep_freed_memory
from zray.interrupts.locks import whole
from zray.interrupts.reentrancy import REENTRANT, is_within_another_call
from zray.net.endpoints import ipc_endpoint
from zray.options.feasibility import infeasible
from zray.protocol import messages, outcome
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import number_of, object_id, owner_of, task_number_of
from zray.protocol.limits import INLINE_BYTES_MAX, SLAB_PART_BYTES_MIN
from zray.protocol.specs import ActorSpec
from zray.refs import ObjectRef, ObjectRefGenerator, RefSequence
from zray.serialization import blob
from zray.serialization.blob import PLAIN
from zray.serialization.closure_tasks import Families
from zray.serialization.exceptions import encode_exception
from zray.serialization.functions import export
from zray.session.batches import TaskBatch, TaskClass
from zray.session.dependency_resolver import RefArgs
from zray.session.routes import ActorCall, ActorRoute

STREAMING = -1
_dumps = pickle.dumps
_HEAP_SHARE = 32
"""A driver gets thousands of small values at a time. Of the memory that they took its heap keeps
so small a part of the store's size: a hundredth of the machine's memory."""


def _killed(actor: bytes, class_name: str) -> bytes:
    reason = "zray.kill() ended it"
    text = (
        f"actor {class_name} ({actor.hex()}) is dead: {reason}; make a new one, or serve it again"
    )
    error = errors.ActorDiedError(text, actor_id=actor.hex(), reason=reason)
    return outcome.error(encode_exception(error, where="zray.kill"))


def _plain_call(args: tuple[Any, ...], kwargs: dict[str, Any], bytes_max: int) -> bytes | None:
    """Return the packed record of small, plain arguments; None for any others.

    This fast path gives the same bytes as encode_arguments() and place() in a fifth of the time.
    """
    for value in (*args, *kwargs.values()) if kwargs else args:
        if type(value) not in PLAIN:
            return None
    data = _dumps([args, kwargs] if kwargs else args, 5)
    return data if len(data) <= bytes_max else None


class Runtime(Gets):
    """A connected process: the client plus the meaning of values."""

    sends_data_only = False

    def __init__(
        self, directory: str, process: bytes, role: str, details: dict[str, Any] | None = None
    ) -> None:
        super().__init__(directory, process, role, details)
        keep_freed_memory(self.objects.capacity_bytes // _HEAP_SHARE if role == "driver" else 0)
        self.errors = UnheardErrors()
        self.session.resolver.clock = time.monotonic
        self.is_elsewhere = role == "driver" and self.welcome["role"] == "client"
        """Whether its node is its own, and ends with it, while the cluster goes on."""
        self.namespace = ""
        self.env_vars: dict[str, str] = {}
        """What the tasks and actors that this process submits have around them, as variables:
        in a driver by zray.init(runtime_env=...), in a worker what it has itself."""
        self.sent_files: dict[Any, tuple[str, list[ObjectRef[Any]]]] = {}
        """Folders and modules of a runtime_env that went to workers: by what was in them."""
        self.captured_group: list[Any] | None = None
        """In a worker: the placement group, as messages name it, that what runs here submits to."""
        self._exported: dict[bytes, bool] = {}
        self.families = Families()
        self.deferred = DeferredCalls(self)
        self.origins = Origins(self)
        self.metrics = Metrics(self)
        self.on_due = self.tell_notes
        self.session.on_cancel_asked = self._cancel_asked
        self.session.tasks.leases.took_refs = self.origins.leased
        self.slab = None if self.welcome["in_cluster"] else Slab(self)
        # The successor of a lost node runs tasks of its workers again, with what is in their
        # arguments. What lay in that node's memory is gone.
        if role == "driver" or not self.welcome["in_cluster"]:
            self.session.references.store_private = self.objects.store
            self.session.references.trusts_node = True
        self._left = self.session.references.unheard.left
        self.unsent += (self.abandoned_batches, self.abandoned_streams, self._left)
        self.session.tasks.split_values = MapResults().item
        self.objects.await_key = lambda key: self.await_keys([key], None)
        self.lifeline_rules[messages.LIVES_OVER] = self._lives_over
        self.execution: Callable[[], Execution | None] | None = None
        """In a worker: returns what the calling thread or coroutine runs."""
        self.before_kill: Callable[[bytes, bytes], None] | None = None
        """In a program that serves objects: called with an actor that is to be killed, and why."""
        self.call_repeatable: Callable[..., int] | None = None
        """In a worker: call_actor() for what may run again, of actors that know such calls."""
        self.child_made: Callable[[int], None] | None = None
        """In a worker: called with the number of each task or call that user code submits (a map:
        the negative of each batch's), for recursive cancels."""

    def run_duties(self, now: float) -> None:
        """Submit deferred calls, and free an idle slab."""
        self.deferred.begin()
        if self.slab is not None:
            self.slab.close_if_unused(now)

    def must_defer(self) -> bool:
        """Return whether a call must join the deferred calls; if not, wait until they are sent."""
        if self.lock._is_owned() and self.is_interrupted():
            return True
        if self.deferred.calls:
            # A handler must not wait: its thread may hold a lock that the deferred calls need.
            if is_within_another_call(sys._getframe(1)):
                return True
            self.deferred.drain()
        return False

    def snapshot(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        route: ActorRoute | None = None,
        method: str | bytes = "",
    ) -> Arguments:
        """Encode the arguments of a deferred task, or of a deferred call on ``route``."""
        if route is not None and (route.data_only or self.sends_data_only):
            from zray.client.data_calls import data_arguments  # Few programs need it.

            return Arguments.of(blob.Encoded.of_data(data_arguments(method, args, kwargs)))
        return encode_arguments(self, args, kwargs).snapshot()

    def refuse_reentry(self) -> None:
        """Raise where a finalizer or handler has come in the middle of our work in this thread.

        For calls that can't be put off: their callers need what comes of them.
        """
        if (self.lock._is_owned() or self.send_lock._is_owned()) and self.is_interrupted():
            raise errors.ReentrantWaitError(REENTRANT)

    def request(self, kind: int, *fields: Any) -> Any:
        """Ask the node and return its answer; raises the error it answers with."""
        self.refuse_reentry()
        return super().request(kind, *fields)

    # -- code --------------------------------------------------------------------------------

    @whole
    def export(self, code: Any) -> tuple[bytes, list[Any]]:
        """Put a function or class into the GCS (once); returns its id and the refs it captures."""
        identity, data, refs = export(code)
        if identity not in self._exported:
            with self.lock:
                for ref in refs:
                    self.session.references.share(ref.key)
            self.put_code(identity, data)
        return identity, refs

    def put_code(self, identity: bytes, data: bytes) -> None:
        """Put code or its source into the GCS by its hash, once."""
        if identity not in self._exported:
            with self.lock:
                noted = (partial(self._exported.__setitem__, identity, True),)
                self.session.outbox.call(messages.PUT_FUNCTION, identity, data, then=noted)

    def fetch_code(self, identity: bytes) -> bytes:
        """Return what put_code() has kept, in whatever process that was."""
        return bytes(self.request(messages.GET_FUNCTION, identity)[0])

    # -- tasks -------------------------------------------------------------------------------

    def check_resources(self, request: dict[str, int], name: str, *, actor: bool = False) -> None:
        """Raise where no node will ever meet this request: waiting would be for ever.

        Among others it waits for a node that does, and the driver is told.
        """
        if self.welcome["in_cluster"]:
            return
        error = infeasible(request, self.welcome["resources"], name, actor=actor)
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
    ) -> int:
        """Submit one task; return the number of its first return. `name` replaces its spec's."""
        number, lock, session = 0, self.lock, self.session
        try:
            call: bytes | tuple[Arguments, ArgumentRecord] | None
            call = None if name else _plain_call(args, kwargs, SLAB_PART_BYTES_MIN)
            if call is None:
                arguments = encode_arguments(self, args, kwargs)
                call = arguments, arguments.place(self, self.slab, is_task=True, name=name)
            lock.acquire()  # Cheaper than "with".
            try:
                if isinstance(call, bytes):
                    number = session.tasks.submit(task_class, call, None)
                else:
                    arguments, record = call
                    number = session.resolver.submit_task(
                        task_class, record, arguments.ref_args, arguments.keep
                    )
                if streaming:
                    session.streams.start(number)
            except BaseException:
                lock.mend()
                raise
            finally:
                lock.release()
            self.submitted()
            return number
        except BaseException:
            self.put_right()
            self._let_go(number, task_class.returns)
            raise

    def _let_go(self, number: int, returns: int) -> None:
        """An exception keeps the refs of what was submitted from being made: drop its returns."""
        if number:
            self.garbage.extend(index << 40 | number for index in range(max(returns, 1)))

    @whole
    def submit_map(
        self, task_class: TaskClass, items: Iterable[Any], *, spread: bool = False
    ) -> RefSequence[Any]:
        """Submit one task for each item; with `spread`, an item is a tuple of arguments.

        Raises:
            SerializationError: an item can't be pickled. None of the tasks runs then.
        """
        self.refuse_reentry()
        encoder, session = MapEncoder(self, self.slab, spread=spread), self.session
        if type(items) in (list, tuple, range):  # Any other sequence may compute its items.
            encoder.add_sequence(items)
        else:
            encoder.add_iterable(items)
        batches: list[TaskBatch] = []
        for mode, count, calls, keep in encoder.chunks:
            with self.lock:
                batch = session.tasks.map_batch(task_class, mode, count or len(calls), keep)
                session.resolver.submit_map(batch, calls)
            batches.append(batch)
            if self.child_made is not None:
                self.child_made(-batch.first)
        self.flush()
        return RefSequence(self, batches)

    def stream(self, number: int) -> ObjectRefGenerator[Any]:
        """Follow generator task ``number``."""
        return ObjectRefGenerator(self, number, self.session.streams.open[number])

    # -- actors ------------------------------------------------------------------------------

    @property
    def actor_id(self) -> bytes:
        """The actor whose code runs in the calling thread; b"" outside of actors."""
        execution = None if self.execution is None else self.execution()
        return b"" if execution is None else execution.place.actor_id

    @whole
    def create_actor(
        self,
        class_id: bytes,
        details: ActorSpec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        keep: Sequence[ObjectRef[Any]],
    ) -> tuple[ObjectRef[Any], ActorRoute]:
        """Ask the node for an actor; raises NameTakenError where its name is taken."""
        self.refuse_reentry()
        packed = encode_arguments(self, args, kwargs)
        record, ref_args = packed.place(self), packed.ref_args
        taken = [*ref_args, *(ref.key for ref in packed.encoded.refs)]
        session = self.session
        with self.lock:
            number = session.tasks.take_numbers()
            actor = object_id(self.process, number)
            route = session.actors.route(actor, details["pending"])
            route.watched = True
            session.references.created(number)
            data = record.pack() if session.resolver.resolve_now(record, ref_args, actor) else None
            if pinned := [*keep, *packed.keep]:
                for each in pinned:
                    session.references.share(each.key)
                details = {**details, "pins": [each.id for each in pinned]}
            if self.actor_id:
                details = {**details, "creator": self.actor_id}
            creation = (messages.CREATE_ACTOR, actor, class_id, details, data)
            if details["name"] is None:
                session.outbox.call(*creation)
        if details["name"] is not None:
            self._create_named(route, number, creation)
        ref: ObjectRef[Any] = ObjectRef(self, number)
        if taken:
            self.origins.called(number, details["class"], taken)
        if data is None:
            with self.lock:
                session.arguments_later(route, record, ref_args, pinned)
        self.submitted()
        return ref, route

    def _create_named(self, route: ActorRoute, number: int, creation: tuple[Any, ...]) -> None:
        try:
            self.request(*creation)
        except BaseException:
            with self.lock:
                self.session.actors.routes.pop(route.actor, None)
            # After a Ctrl-C the node may be making it: nobody will ever have a handle of it.
            self.garbage.append(number)
            raise

    @contextmanager
    def held_answer(self) -> Generator[bytes]:
        """Name an object of ours that holds what a node's answer refers to, until we do.

        The node takes that hold before it answers, and an answer that nobody reads (Ctrl-C) is
        given up like any other object.
        """
        self.refuse_reentry()
        with self.lock:
            number = self.session.tasks.take_numbers()
            self.session.references.created(number)
        try:
            yield object_id(self.process, number)
        finally:
            self.garbage.append(number)

    @whole
    def watch_actor(self, actor: bytes, pending_calls_max: int) -> ActorRoute:
        """Return the route of an actor made elsewhere; the node will tell its state."""
        with self.lock:
            route = self.session.actors.route(actor, pending_calls_max)
            if not route.watched:
                route.watched = True
                self.session.outbox.call(messages.WATCH_ACTOR, actor)
        return route

    @whole
    def kill_actor(self, actor: bytes, class_name: str, *, no_restart: bool) -> None:
        """End a life of an actor; returns when it is over, and its name free if it was the last."""
        cause = _killed(actor, class_name)
        if self.before_kill is not None:
            self.before_kill(actor, cause)
        lives = self.request(messages.KILL_ACTOR, actor, no_restart)
        # The news of it may be unread still; no call from here is to be sent to that life.
        with self.lock:
            if no_restart:
                self.session.actors.state_changed(actor, "DEAD", None, None, 1 << 30, cause)
            else:
                self.session.actors.life_ended(actor, lives - 2)  # The first has the number 0.
            self.session.after_arrival()
        self.turns.wake_all()

    def _lives_over(self, ended: list[list[Any]]) -> None:
        with self.lock:
            for actor, incarnation in ended:
                self.session.actors.life_ended(actor, incarnation)

    # -- actor calls ---------------------------------------------------------------------------

    def call_actor(
        self,
        route: ActorRoute,
        method: str | bytes,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        retries: int,
        keep: object,
    ) -> int:
        """Call an actor; returns the number of the first return."""
        data = _plain_call(args, kwargs, INLINE_BYTES_MAX)
        if data is not None:
            return self._send_call(route, method, returns, data, keep, retries)
        call = encode_arguments(self, args, kwargs)
        # A journal keeps the arguments of its calls, and would keep a whole slab for one of them.
        record = call.place(self, None if route.is_journaled else self.slab)
        if call.keep:
            keep = keep, call.keep
            if self.before_passing is not None:
                self.before_passing(call.keep)
        taken = [*call.ref_args]
        if call.encoded.refs:
            taken += [ref.key for ref in call.encoded.refs]
        number = self._send_call(route, method, returns, record, keep, retries, call.ref_args)
        if taken and not self.origins.is_crowded():
            self.origins.called(number, (route.actor, method), taken)
        return number

    def call_with_data(
        self,
        route: ActorRoute,
        method: str | bytes,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        retries: int,
        keep: object,
    ) -> int:
        """Do as call_actor() does, with arguments that no reader unpickles.

        Raises:
            SerializationError: an argument is no data.
            OptionError: the call has options that are code, or is larger than one of data may be.
        """
        from zray.client.data_calls import data_arguments  # Few need it.

        if args and isinstance(args[0], Arguments):  # A deferred call.
            data = args[0].encoded.inband
        else:
            data = data_arguments(method, args, kwargs)
        return self._send_call(route, method, returns, data, keep, retries)

    def call_packed(
        self, route: ActorRoute, method: str | bytes, returns: int, data: bytes, **rest: Any
    ) -> int:
        """Call an actor as call_actor() does; the call leaves with the next flush().

        Args:
            route: to the actor.
            method: its name, or packed spec.
            returns: how many.
            data: the arguments, a blob of data already (zray/serialization/safe_codec.py).
            rest: keep and retries.
        """
        if len(data) > INLINE_BYTES_MAX:
            call = Arguments.of(blob.Encoded.of_data(data))
            data, rest["keep"] = call.place(self).pack(), (rest["keep"], call.keep)
        return self._send_call(route, method, returns, data, leaves=False, **rest)

    def _send_call(
        self,
        route: ActorRoute,
        method: str | bytes,
        returns: int,
        arguments: bytes | ArgumentRecord,
        keep: object,
        retries: int,
        ref_args: RefArgs | None = None,
        leaves: bool = True,
    ) -> int:
        if self.closed:
            self.check_usable()
        session, lock, number, taken = self.session, self.lock, 0, 0
        resolver = session.resolver
        try:
            lock.acquire()
            try:
                route.check_room()
                try:
                    taken = session.tasks.take_numbers()
                    if returns == STREAMING:
                        session.streams.start(taken)
                    data: bytes | None = None
                    if isinstance(arguments, bytes):
                        data = arguments
                    elif not ref_args or resolver.resolve_now(arguments, ref_args, route.actor):
                        data = arguments.pack()
                    session.actors.call(
                        route, ActorCall(taken, method, returns, data, keep, retries)
                    )
                    if data is None and ref_args and not isinstance(arguments, bytes):
                        resolver.add_actor_call(route, taken, method, arguments, ref_args)
                except BaseException:
                    session.actors.disown(route, taken)
                    lock.mend()
                    raise
                number = taken
            finally:
                lock.release()
            # Most calls of a stream join others, for which it is known when they leave.
            if leaves and not (2 < len(route.outgoing) < route.together and self.background.armed):
                self.call_submitted(route)
            return number
        except BaseException:
            self.put_right()
            self._let_go(number, returns)
            raise

    # -- waiting -------------------------------------------------------------------------------

    def wait_for_work(self, ready: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """In a worker: read messages until there is work, or the time is over."""
        return self._wait(ready, None if timeout_s is None else time.monotonic() + timeout_s)

    @whole
    def cancel(self, ref: ObjectRef[Any], *, force: bool, recursive: bool) -> None:
        """Ask for the end of the task or call that makes this ref."""
        if not isinstance(ref.key, int):
            maker, number = owner_of(ref.key), number_of(ref.key)
            with self.lock:
                outbox = self.session.outbox
                outbox.connect(maker, ipc_endpoint(self.directory, maker.hex()))
                outbox.message(maker, messages.CANCEL_ASKED, number, force, recursive)
            self.flush()
        elif not self.is_ready(ref.key):
            self.cancel_number(task_number_of(ref.key), force=force, recursive=recursive)

    def _cancel_asked(self, number: int, force: bool, recursive: bool) -> None:
        """Another process has this ref: cancel what makes it when this message is over."""

        def cancel() -> None:
            if not self.is_ready(number):
                self.cancel_number(task_number_of(number), force=force, recursive=recursive)

        self.deferred.add(cancel, returns=0)

    @whole
    def cancel_number(self, number: int, *, force: bool = False, recursive: bool) -> None:
        """Ask for the end of a task or call by its number; nothing where it has ended."""
        self.flush()
        with self.lock:
            session = self.session
            name = session.name_of(number)
            error = task_cancelled(f"{name} was cancelled before it began", self.process, number)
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
                session.outbox.call(
                    messages.CANCEL, route.process, number, 0, False, recursive, name
                )
            else:
                batch = session.tasks.batch_of(number)
                if batch is not None:
                    session.outbox.call(
                        messages.CANCEL,
                        batch.target,
                        batch.first,
                        number - batch.first,
                        force,
                        recursive,
                        name,
                    )
        self.flush()

    # -- what the collector left ---------------------------------------------------------------

    def flush(self) -> None:
        """Send all that has gathered; settle abandoned maps and generators first."""
        if self.abandoned_batches or self.abandoned_streams:
            self._settle_abandoned()
        Client.flush(self)  # super() costs as much as the rest of this.
        if self._left:
            self._tell_errors()

    def _tell_errors(self) -> None:
        with self.lock:
            references = self.session.references
            left = [
                (references.id_of(key).hex(), found, was_raised)
                for key, found, was_raised in references.unheard.take()
            ]
        self.errors.tell(left, time.monotonic())

    def tell_notes(self) -> None:
        """Tell the node what has gathered for people who ask (any thread)."""
        self.origins.send()
        self.metrics.send()

    def close(self, *, node_ends: bool = False) -> None:
        """End the session; what nobody has asked for by now nobody will."""
        if self.inbox_loop is not None:
            self.inbox_loop.before_close()
        if not self.closed and self.node_died is None:
            self.deferred.finish()
            self.read_pending()
            self.metrics.send()
            with self.lock:
                self.session.references.unheard.end()
        if self.slab is not None:
            self.slab.close()
        super().close(node_ends=node_ends)
        self._tell_errors()
        self.errors.end()

    def _settle_abandoned(self) -> None:
        with self.lock:
            while self.abandoned_batches:
                batches, made = self.abandoned_batches.popleft()
                self.session.tasks.abandon(batches, made)
            while self.abandoned_streams:
                self.session.streams.close(self.abandoned_streams.popleft())
