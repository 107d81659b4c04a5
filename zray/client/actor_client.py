"""Creates, calls and kills actors: the I/O layer around session/actor_submitter.py."""

import logging
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from msgspec import Raw, structs

from zray import errors
from zray.client.arguments import Arguments, encode_arguments, plain_arguments, reference_arguments
from zray.client.deadlines import Deadlines
from zray.client.last_checkpoints import LastCheckpoints
from zray.client.lineage_reporter import LineageReporter
from zray.client.resolver import Resolver
from zray.client.slab import Slab
from zray.interrupts.locks import interrupt_safe
from zray.protocol import addresses, messages, outcome
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.codec import encode_unbounded
from zray.protocol.deadlines import Deadline, slack_of
from zray.protocol.end_reasons import KILLED
from zray.protocol.ids import node_of, object_id
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX, EAGER_BYTES_MAX, INLINE_BYTES_MAX
from zray.protocol.method_names import SHARD_SUFFIX, MethodField, is_pinned
from zray.protocol.specs import ActorSpec, HandleSpec, Lifecycle, encode_actor
from zray.refs import ObjectRef, drop_returns
from zray.serialization import blob
from zray.serialization.exceptions import encode_exception
from zray.session.dependency_resolver import RefArgs
from zray.session.route_fields import RouteFields
from zray.session.routes import PENDING, ActorCall, ActorName, ActorRoute, HeldCall, StoredBacklog

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.job_state import JobState
    from zray.client.task_context import ExecutionInfo

STREAMING = -1
_PLAIN = RouteFields()
_log = logging.getLogger("zray")


def _name_of(spec: ActorSpec) -> ActorName | None:
    return None if spec.name is None else (spec.namespace, spec.name)


def _with_address(spec: ActorSpec, actor: bytes) -> ActorSpec:
    """Give a new revivable actor its id as its token."""
    if not (spec.name and spec.is_journaled) or spec.durable:
        return spec
    if not spec.detached:
        return structs.replace(spec, ends_with_id=True)
    return structs.replace(spec, address=addresses.Address.first(spec.namespace, spec.name, actor))


def _killed_outcome(actor: bytes, class_name: str) -> bytes:
    reason = "zray.kill() ended it"
    text = (
        f"actor {class_name} ({actor.hex()}) is dead: {reason}; make a new one, or serve it again"
    )
    error = errors.ActorDiedError(text, actor_id=actor.hex(), reason=reason)
    return outcome.error(encode_exception(error, where="zray.kill"))


class ActorClient:
    """Encodes the arguments of actor calls and hands them to the session."""

    sends_data_only = False

    def __init__(
        self,
        client: CoreWorker,
        slab: Slab | None,
        lineage: LineageReporter,
        job: JobState,
        deadlines: Deadlines,
    ) -> None:
        self._deadlines = deadlines
        self._job = job
        self._client = client
        self._connection = client.connection
        self._session = client.session
        self._lock = client.lock
        self._sender = client.sender
        self._hooks = client.hooks
        self._slab = slab
        self.after_interrupt = client.connection.after_interrupt
        self._lineage = lineage
        self.resolver = Resolver(client, job, self.reply_holder)
        self.last_checkpoints = LastCheckpoints(client, self.call)
        client.connection.control_handlers[messages.IncarnationsEnded] = self._on_incarnations_ended

    def has_address(self, ref: ObjectRef[Any]) -> bool:
        """Return whether a reference is that of a handle which finds its actor without it."""
        return id(ref) in self.resolver.handle_refs

    def close(self) -> None:
        try:
            self.last_checkpoints.write()
        finally:
            self.resolver.close()

    @property
    def current_actor(self) -> bytes:
        """The actor whose code runs in the calling thread, or b"" outside an actor."""
        execution = None if self._hooks.worker is None else self._hooks.worker.execution()
        return b"" if execution is None else execution.info.actor_id

    def snapshot(
        self, route: ActorRoute, method: MethodField, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Arguments:
        """Encode the arguments of a deferred call."""
        if route.data_only or self.sends_data_only:
            from zray.client.data_calls import data_arguments  # Few programs need it.

            return Arguments.of(blob.Encoded.of_data(data_arguments(method, args, kwargs)))
        return encode_arguments(self._client, args, kwargs).snapshot()

    @interrupt_safe
    def create(
        self,
        class_id: bytes,
        spec: ActorSpec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        keepalive: Sequence[ObjectRef[Any]],
        lifecycle: Lifecycle,
    ) -> tuple[ObjectRef[Any], ActorRoute]:
        """Ask the node to create an actor. Raise NameTakenError if its name is taken."""
        self._connection.refuse_reentry()
        if self._hooks.recorder is not None:
            self._hooks.recorder.before_output()
        arguments = encode_arguments(self._client, args, kwargs)
        record, ref_args = arguments.place(self._client), arguments.ref_args
        dependencies = [*ref_args, *(ref.key for ref in arguments.encoded.refs)]
        session = self._session
        with self._lock:
            number = session.tasks.take_numbers()
            actor = object_id(self._connection.process, number)
            spec = _with_address(spec, actor)
            route = session.actors.route(actor, spec.max_pending_calls)
            route.watched = True
            if spec.durable is None:  # A durable address may be that of the name's present holder.
                fields = RouteFields.of(spec, _name_of(spec))
                self.resolver.route(actor, spec.max_pending_calls, fields, True)
            route.owner = (actor if spec.detached else self._connection.job).hex()
            session.references.actor_created(number)
            data = record.pack() if session.resolver.resolve_now(record, ref_args, actor) else None
            if pinned := [*keepalive, *arguments.keepalive]:
                for pin in pinned:
                    session.references.share(pin.key)
                spec = structs.replace(spec, pins=[pin.id for pin in pinned])
            if creator := self.current_actor:
                spec = structs.replace(spec, creator=creator)
            options = Raw(encode_unbounded(encode_actor(spec, lifecycle)))
            creation = messages.CreateActor(actor, class_id, options, data)
            if spec.name is None:
                session.outbox.call(creation)
        if spec.name is not None:
            self._create_named(route, number, creation)
        ref: ObjectRef[Any] = ObjectRef(self._client, number)
        if dependencies:
            self._lineage.record_call(number, spec.class_name, dependencies)
        if data is None:
            with self._lock:
                session.defer_actor_arguments(route, record, ref_args, pinned)
        self._sender.submitted()
        if spec.durable:
            route = self.route_of(actor, spec, _name_of(spec))
        route.watches_at_call = bool(spec.resources)
        return ref, route

    def _create_named(self, route: ActorRoute, number: int, creation: messages.CreateActor) -> None:
        try:
            self._client.rpc.request(creation)
        except BaseException:
            with self._lock:
                self._session.actors.routes.pop(route.actor, None)
            # After a Ctrl-C the node may still create the actor, which would have no handle.
            self._client.garbage.append(number)
            raise

    @contextmanager
    def reply_holder(self) -> Generator[bytes]:
        """Yield the id of a temporary object that pins the references in a reply of the node.

        The node adds the references before it replies. If a Ctrl-C prevents reading the reply, they
        are released with the temporary object.
        """
        self._connection.refuse_reentry()
        with self._lock:
            number = self._session.tasks.take_numbers()
            self._session.references.actor_created(number)
        try:
            yield object_id(self._connection.process, number)
        finally:
            self._client.garbage.append(number)

    def route_of(self, actor: bytes, spec: HandleSpec, name: ActorName | None) -> ActorRoute:
        """Return the route to a live actor, which has just been created or found under `name`."""
        fields = RouteFields.of(spec, name)
        return self.route_to(actor, spec.max_pending_calls, *fields, is_current=True)

    def own_route(self, info: ExecutionInfo) -> ActorRoute:
        """Return the route of an actor to itself."""
        spec, is_journaled = info.spec, bool(info.journal_path)
        fields = RouteFields.of(spec, _name_of(spec) if is_journaled else None)
        fields = fields._replace(data_only=False, is_journaled=is_journaled, has_order=True)
        return self.route_to(info.actor_id, spec.max_pending_calls, *fields, is_current=True)

    @interrupt_safe
    def route_to(
        self, actor: bytes, max_pending_calls: int, *row: Any, is_current: bool = False
    ) -> ActorRoute:
        """Return the route to an actor, given a row of RouteFields, and subscribe to its state.

        Args:
            is_current: the id is not a stored one, which the actor may have outlived.
        """
        fields = RouteFields(*row) if row else _PLAIN
        with self._lock:  # The route has its address before the notice of a death arrives.
            route = self.resolver.route(actor, max_pending_calls, fields, is_current)
        if is_current and route.state == PENDING and route.bindings and route.pending:
            self._sender.flush()
        return route

    @interrupt_safe
    def kill(
        self, actor: bytes, class_name: str, *, no_restart: bool, deletes_state: bool = False
    ) -> None:
        """Kill an actor's incarnation and wait for its exit. `no_restart` also frees its name."""
        cause = _killed_outcome(actor, class_name)
        if self._hooks.worker is not None:
            self._hooks.worker.before_kill(actor, cause)
        if no_restart and (route := self._session.actors.routes.get(actor)) is not None:
            route.excused_below = self._session.tasks.next_number
        incarnations = self._client.rpc.request(
            messages.KillActor(actor, no_restart, deletes_state)
        )
        # The notification may still be unread, and no new call may go to that incarnation.
        with self._lock:
            if no_restart:
                if deletes_state and (route := self._session.actors.routes.get(actor)):
                    route.set_fate(may_return=False)
                self._session.actors.actor_ended(actor, KILLED, cause)
            else:
                # Incarnations count from 0.
                self._session.actors.incarnation_ended(actor, incarnations - 2)
            self._session.after_arrival()
        self._connection.followers.wake_all()

    def _on_incarnations_ended(self, message: messages.IncarnationsEnded) -> None:
        with self._lock:
            for actor, incarnation in message.incarnations:
                self._session.actors.incarnation_ended(actor, incarnation)

    def call(
        self,
        route: ActorRoute,
        method: MethodField,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        retries: int,
        keepalive: object,
        deadline: Deadline | None = None,
    ) -> int:
        """Submit an actor call and return the number of its first return."""
        data = plain_arguments(args, kwargs, INLINE_BYTES_MAX)
        if data is not None:
            return self.call_encoded(route, method, returns, data, keepalive, retries, deadline)
        stored_bytes = 0
        is_simple = not kwargs and self._hooks.before_passing is None
        if is_simple and (encoded := reference_arguments(self._client, args)):
            record, ref_args = encoded
            keepalive, dependencies = (keepalive, *args), [*ref_args]
        else:
            if self._connection.closed:
                self._connection.check_usable()  # Large arguments would need the store.
            limit = self._eager_bytes_max(route)
            call = encode_arguments(self._client, args, kwargs, eager_bytes_max=limit)
            # A journal keeps the arguments of its calls, and would pin a whole slab for each.
            slab = None if route.is_journaled else self._slab
            record = call.place(self._client, slab, eager_bytes_max=limit)
            if call.keepalive:
                keepalive = keepalive, call.keepalive
                stored_bytes = call.stored_bytes(record)
                if self._hooks.before_passing is not None:
                    self._hooks.before_passing(call.keepalive)
            ref_args, dependencies = call.ref_args, [*call.ref_args]
            if call.encoded.refs:
                dependencies += [ref.key for ref in call.encoded.refs]
                if route.is_journaled:
                    record = call.with_nested(self._client, record)
        number = self.call_encoded(
            route, method, returns, record, keepalive, retries, deadline, ref_args
        )
        if dependencies and not self._lineage.drop_if_full():
            self._lineage.record_call(number, (route.actor, method), dependencies)
        if stored_bytes:
            self._count_stored(number, stored_bytes)
        return number

    def _count_stored(self, number: int, nbytes: int) -> None:
        """Warn of a backlog in the store. An error would break programs that rely on spilling."""
        with self._lock:
            if (route := self._session.actors.by_number.get(number)) is None:
                return
            backlog = route.stored_backlog = route.stored_backlog or StoredBacklog()
            is_exceeded = backlog.add(number, nbytes, route.pending)
        if is_exceeded:
            _log.warning(
                "zray: pending calls to %s have more than %d MiB of arguments in the object store,"
                " which spills to disk when it is full: get() some results before further calls,"
                " set max_pending_calls, or put() a shared argument and pass the ref",
                route.class_name.removesuffix(SHARD_SUFFIX) or "an actor",
                ACTOR_BACKLOG_BYTES_MAX >> 20,
            )

    def encode(self, route: ActorRoute, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
        """Encode the arguments of a call(), which takes the result as its only argument."""
        limit = self._eager_bytes_max(route)
        return encode_arguments(self._client, args, kwargs, eager_bytes_max=limit)

    def _eager_bytes_max(self, route: ActorRoute) -> int:
        is_remote = route.process is not None and node_of(route.process) != self._connection.node
        # Each checkpoint of a journaled caller would copy the arguments of such pending calls.
        is_checkpointed = route.is_journaled and self._hooks.recorder is not None
        return EAGER_BYTES_MAX if is_remote and not is_checkpointed else 0

    def call_with_data(
        self,
        route: ActorRoute,
        method: MethodField,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        retries: int,
        keepalive: object,
        deadline: Deadline | None = None,
    ) -> int:
        """Submit a call like call(), with arguments that the receiver need not unpickle.

        Raises:
            SerializationError: an argument is not plain data.
            OptionError: an option contains code, or the arguments are too large.
        """
        from zray.client.data_calls import data_arguments  # Few programs need it.

        if args and isinstance(args[0], Arguments):  # A deferred call.
            data = args[0].encoded.inband
        else:
            data = data_arguments(method, args, kwargs)
        return self.call_encoded(route, method, returns, data, keepalive, retries, deadline)

    def call_packed(
        self, route: ActorRoute, method: MethodField, returns: int, data: bytes, **rest: Any
    ) -> int:
        """Queue a call for the next flush. Its arguments are already encoded (safe_codec.py).

        Args:
            method: the method's name, or its packed spec.
            rest: `keepalive`, `retries` and optionally `deadline`, as for call().
        """
        if len(data) > INLINE_BYTES_MAX:
            call = Arguments.of(blob.Encoded.of_data(data))
            data, rest["keepalive"] = (
                call.place(self._client).pack(),
                (rest["keepalive"], call.keepalive),
            )
        return self.call_encoded(route, method, returns, data, may_flush=False, **rest)

    def call_encoded(
        self,
        route: ActorRoute,
        method: MethodField,
        returns: int,
        arguments: bytes | ArgumentRecord,
        keepalive: object,
        retries: int,
        deadline: Deadline | None = None,
        ref_args: RefArgs | None = None,
        may_flush: bool = True,
    ) -> int:
        """Submit a call whose arguments are encoded and placed, and return its number."""
        if self._connection.closed:
            self._connection.check_usable()
        held = None if self._hooks.recorder is None else self._hooks.recorder.hold_call(route)
        session, lock, number, reserved = self._session, self._lock, 0, 0
        resolver = session.resolver
        try:
            lock.acquire()
            try:
                if route.successor is not None and not is_pinned(method):
                    route = route.destination()
                route.check_limits(method, session.tasks.next_number)
                try:
                    reserved = session.tasks.take_numbers()
                    if returns == STREAMING:
                        session.streams.start(reserved)
                    data: bytes | None
                    if isinstance(arguments, bytes):
                        data = arguments
                    elif ref_args:
                        data = resolver.pack_actor_call(arguments, ref_args, route.actor)
                    else:
                        data = arguments.pack()
                    call = ActorCall(reserved, method, returns, data, keepalive, retries, deadline)
                    if held is not None and not held.is_closed:
                        call.is_held, held[reserved], may_flush = True, HeldCall(route, call), False
                    session.actors.call(route, call)
                    if data is None and ref_args and not isinstance(arguments, bytes):
                        resolver.add_actor_call(route, reserved, method, arguments, ref_args)
                    if deadline is not None and not call.is_held:  # Its release starts that.
                        self._deadlines.add(reserved, deadline)
                        if may_flush and slack_of(deadline):
                            may_flush = False  # The caller may be about to drop the reference.
                            self._sender.flush_soon()
                except BaseException:
                    session.actors.abort_submission(route, reserved)
                    lock.repair()
                    raise
                number = reserved
            finally:
                lock.release()
            # Most calls join an open batch, whose flush is already scheduled.
            if may_flush and not (
                2 < len(route.outgoing) < route.batch_size and self._client.timers.armed
            ):
                self._sender.call_submitted(route)
            return number
        except BaseException:
            self.after_interrupt()
            drop_returns(self._client, number, returns)
            raise
