"""Creates, calls and kills actors: the I/O layer around session/actor_submitter.py."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

from zray import errors
from zray.client.arguments import Arguments, encode_arguments, plain_arguments
from zray.client.lineage_reporter import Origins
from zray.client.parts import Client
from zray.client.slab import Slab
from zray.interrupts.locks import whole
from zray.protocol import messages, outcome
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.ids import object_id
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.specs import ActorSpec
from zray.refs import ObjectRef, drop_returns
from zray.serialization import blob
from zray.serialization.exceptions import encode_exception
from zray.session.dependency_resolver import RefArgs
from zray.session.routes import ActorCall, ActorRoute

STREAMING = -1


def _killed(actor: bytes, class_name: str) -> bytes:
    reason = "zray.kill() ended it"
    text = (
        f"actor {class_name} ({actor.hex()}) is dead: {reason}; make a new one, or serve it again"
    )
    error = errors.ActorDiedError(text, actor_id=actor.hex(), reason=reason)
    return outcome.error(encode_exception(error, where="zray.kill"))


class ActorClient:
    """Encodes the arguments of actor calls and hands them to the session."""

    sends_data_only = False

    def __init__(self, client: Client, slab: Slab | None, lineage: Origins) -> None:
        self._client = client
        self._connection = client.connection
        self._session = client.session
        self._lock = client.lock
        self._sender = client.sender
        self._hooks = client.hooks
        self._slab = slab
        self.after_interrupt = client.connection.after_interrupt
        self._lineage = lineage
        client.connection.control_handlers[messages.LIVES_OVER] = self._on_incarnations_ended

    @property
    def current_actor(self) -> bytes:
        """The actor whose code runs in the calling thread; b"" outside of actors."""
        execution = None if self._hooks.execution is None else self._hooks.execution()
        return b"" if execution is None else execution.place.actor_id

    def snapshot(
        self, route: ActorRoute, method: str | bytes, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Arguments:
        """Encode the arguments of a call that is deferred."""
        if route.data_only or self.sends_data_only:
            from zray.client.data_calls import data_arguments  # Few programs need it.

            return Arguments.of(blob.Encoded.of_data(data_arguments(method, args, kwargs)))
        return encode_arguments(self._client, args, kwargs).snapshot()

    @whole
    def create(
        self,
        class_id: bytes,
        details: ActorSpec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        keep: Sequence[ObjectRef[Any]],
    ) -> tuple[ObjectRef[Any], ActorRoute]:
        """Ask the node for an actor; raises NameTakenError where its name is taken."""
        self._connection.refuse_reentry()
        packed = encode_arguments(self._client, args, kwargs)
        record, ref_args = packed.place(self._client), packed.ref_args
        taken = [*ref_args, *(ref.key for ref in packed.encoded.refs)]
        session = self._session
        with self._lock:
            number = session.tasks.take_numbers()
            actor = object_id(self._connection.process, number)
            route = session.actors.route(actor, details["pending"])
            route.watched = True
            session.references.created(number)
            data = record.pack() if session.resolver.resolve_now(record, ref_args, actor) else None
            if pinned := [*keep, *packed.keep]:
                for each in pinned:
                    session.references.share(each.key)
                details = {**details, "pins": [each.id for each in pinned]}
            if creator := self.current_actor:
                details = {**details, "creator": creator}
            creation = (messages.CREATE_ACTOR, actor, class_id, details, data)
            if details["name"] is None:
                session.outbox.call(*creation)
        if details["name"] is not None:
            self._create_named(route, number, creation)
        ref: ObjectRef[Any] = ObjectRef(self._client, number)
        if taken:
            self._lineage.called(number, details["class"], taken)
        if data is None:
            with self._lock:
                session.arguments_later(route, record, ref_args, pinned)
        self._sender.submitted()
        return ref, route

    def _create_named(self, route: ActorRoute, number: int, creation: tuple[Any, ...]) -> None:
        try:
            self._client.rpc.request(*creation)
        except BaseException:
            with self._lock:
                self._session.actors.routes.pop(route.actor, None)
            # After a Ctrl-C the node may be making it: nobody will ever have a handle of it.
            self._client.garbage.append(number)
            raise

    @contextmanager
    def held_answer(self) -> Generator[bytes]:
        """Name an object of ours that holds what a node's answer refers to, until we do.

        The node takes that hold before it answers, and an answer that nobody reads (Ctrl-C) is
        given up like any other object.
        """
        self._connection.refuse_reentry()
        with self._lock:
            number = self._session.tasks.take_numbers()
            self._session.references.created(number)
        try:
            yield object_id(self._connection.process, number)
        finally:
            self._client.garbage.append(number)

    @whole
    def watch(self, actor: bytes, pending_calls_max: int) -> ActorRoute:
        """Return the route of an actor made elsewhere; the node will tell its state."""
        with self._lock:
            route = self._session.actors.route(actor, pending_calls_max)
            if not route.watched:
                route.watched = True
                self._session.outbox.call(messages.WATCH_ACTOR, actor)
        return route

    @whole
    def kill(self, actor: bytes, class_name: str, *, no_restart: bool) -> None:
        """End a life of an actor; returns when it is over, and its name free if it was the last."""
        cause = _killed(actor, class_name)
        if self._hooks.before_kill is not None:
            self._hooks.before_kill(actor, cause)
        lives = self._client.rpc.request(messages.KILL_ACTOR, actor, no_restart)
        # The news of it may be unread still; no call from here is to be sent to that life.
        with self._lock:
            if no_restart:
                self._session.actors.state_changed(actor, "DEAD", None, None, 1 << 30, cause)
            else:
                self._session.actors.life_ended(actor, lives - 2)  # The first has the number 0.
            self._session.after_arrival()
        self._connection.followers.wake_all()

    def _on_incarnations_ended(self, ended: list[list[Any]]) -> None:
        with self._lock:
            for actor, incarnation in ended:
                self._session.actors.life_ended(actor, incarnation)

    def call(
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
        data = plain_arguments(args, kwargs, INLINE_BYTES_MAX)
        if data is not None:
            return self._send_call(route, method, returns, data, keep, retries)
        call = encode_arguments(self._client, args, kwargs)
        # A journal keeps the arguments of its calls, and would keep a whole slab for one of them.
        record = call.place(self._client, None if route.is_journaled else self._slab)
        if call.keep:
            keep = keep, call.keep
            if self._hooks.before_passing is not None:
                self._hooks.before_passing(call.keep)
        taken = [*call.ref_args]
        if call.encoded.refs:
            taken += [ref.key for ref in call.encoded.refs]
        number = self._send_call(route, method, returns, record, keep, retries, call.ref_args)
        if taken and not self._lineage.is_crowded():
            self._lineage.called(number, (route.actor, method), taken)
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
        """Do as call() does, with arguments that no reader unpickles.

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
        """Call an actor as call() does; the call leaves with the next flush().

        Args:
            route: to the actor.
            method: its name, or packed spec.
            returns: how many.
            data: the arguments, a blob of data already (zray/serialization/safe_codec.py).
            rest: keep and retries.
        """
        if len(data) > INLINE_BYTES_MAX:
            call = Arguments.of(blob.Encoded.of_data(data))
            data, rest["keep"] = call.place(self._client).pack(), (rest["keep"], call.keep)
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
        if self._connection.closed:
            self._connection.check_usable()
        session, lock, number, taken = self._session, self._lock, 0, 0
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
            if leaves and not (
                2 < len(route.outgoing) < route.together and self._client.timers.armed
            ):
                self._sender.call_submitted(route)
            return number
        except BaseException:
            self.after_interrupt()
            drop_returns(self._client, number, returns)
            raise
