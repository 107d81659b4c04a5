"""What the API and the worker do through a client: submit, call, get, wait.

What    Runtime turns Python values into arguments and outcomes into values, and offers the waits.
Never   polls a socket itself: that is Client.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from zray import errors
from zray.client.arguments import (
    Arguments,
    arguments_in,
    arguments_of,
    in_shared_memory,
    with_shared,
)
from zray.client.connection import Client
from zray.client.execution import Execution
from zray.client.gets import Gets
from zray.client.metrics import Metrics
from zray.client.origins import Origins
from zray.client.parcels import PART_BYTES_MIN, Parcels
from zray.client.put_off import PutOff
from zray.client.unheard import UnheardErrors
from zray.host.freed_memory import keep_freed_memory
from zray.net.endpoints import ipc_endpoint
from zray.options.feasibility import infeasible
from zray.protocol import messages, outcome
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import number_of, object_id, owner_of, task_number_of
from zray.protocol.limits import INLINE_BYTES_MAX, MAP_CHUNK_TASKS
from zray.protocol.pickles import ONE_NONE
from zray.protocol.specs import ActorSpec
from zray.refs import ObjectRef, ObjectRefGenerator, RefSequence
from zray.serialization import blob
from zray.serialization.exceptions import encode_exception
from zray.serialization.functions import export
from zray.serialization.list_items import item_of
from zray.serialization.made_anew import Families
from zray.serialization.own_values import PLAIN
from zray.session.batches import TaskBatch, TaskClass
from zray.session.references import Key
from zray.session.routes import ActorCall, ActorRoute
from zray.session.shared_argument import ONLY, Slots
from zray.signals.interruptions import REENTRANT
from zray.signals.locks import whole

STREAMING = -1
_dumps = pickle.dumps
_loads = pickle.loads
_ELSEWHERE = outcome.ELSEWHERE
_PICKLE = outcome.PICKLE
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


class Runtime(Gets):
    """A connected process: the client plus the meaning of values."""

    def __init__(
        self, directory: str, process: bytes, role: str, details: dict[str, Any] | None = None
    ) -> None:
        super().__init__(directory, process, role, details)
        keep_freed_memory(self.objects.capacity_bytes // _HEAP_SHARE if role == "driver" else 0)
        self.errors = UnheardErrors()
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
        self.put_off = PutOff(self)
        self.origins = Origins(self)
        self.metrics = Metrics(self)
        self.on_due = self.tell_notes
        self.session.on_cancel_asked = self._cancel_asked
        self.session.tasks.leases.took_refs = self.origins.leased
        self.parcels = Parcels(self)
        self._shared = self.session.taken.shared
        # The successor of a lost node runs tasks of its workers again, with what is in their
        # arguments. What lay in that node's memory is gone.
        if role == "driver" or not self.welcome["in_cluster"]:
            self.session.references.store_private = self.objects.store
            self.session.references.trusts_node = True
        self._left = self.session.references.unheard.left
        self.unsent += (self.abandoned_batches, self.abandoned_streams, self._left)
        self.session.tasks.split_values = item_of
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

    def begin_put_off(self) -> None:
        """Begin what finalizers and handlers have called in the middle of our work."""
        self.put_off.begin()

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
        head: bytes = b"",
    ) -> int:
        """Submit one task; returns the number of its first return. `head`: see task_names.py."""
        number = 0
        packed: Arguments | None = None
        data: bytes | None = None
        keep: object = None
        inputs: Sequence[bytes] = ()
        try:
            for value in (*args, *kwargs.values()) if kwargs else args:
                if type(value) not in PLAIN:
                    if type(value) is ObjectRef and not kwargs and not head:
                        shared = self._shared.get(value.key)
                        if shared is not None:
                            data, inputs = with_shared(self, args, shared), shared.inputs
                            keep = value if len(shared.places) == 1 else args
                        elif len(args) == 1 and not streaming and self._is_to_come(value):
                            number = self._follow(task_class, value)
                            self.submitted()
                            return number
                    break
            else:
                data = _dumps([args, kwargs] if kwargs else args, 5)
                if len(data) > PART_BYTES_MIN:
                    packed = arguments_in(self.parcels, data)
                elif head:
                    data = head + data
            if packed is None:
                if data is not None:
                    lock = self.lock
                    lock.acquire()  # As "with" does, for less.
                    try:
                        number = self.session.tasks.submit(task_class, data, keep, inputs)
                        if streaming:
                            self.session.streams.start(number)
                    except BaseException:
                        lock.mend()
                        raise
                    finally:
                        lock.release()
                    self.submitted()
                    return number
                packed = arguments_of(self.parcels, args, kwargs)
            if packed.inside:
                packed.blob = self._naming(packed.inside, packed.blob)
            if head:
                packed.blob = head + packed.blob
            with self.lock:
                number = self._submit_packed(task_class, packed)
                if streaming:
                    self.session.streams.start(number)
            self.submitted()
            return number
        except BaseException:
            self.put_right()
            self._let_go(number, task_class.spec.returns)
            raise

    def _is_to_come(self, ref: ObjectRef[Any]) -> bool:
        """Whether a ref is of this session, and its outcome is not here yet."""
        return ref.client is self and ref.key not in self.results

    def _follow(self, task_class: TaskClass, ref: ObjectRef[Any]) -> int:
        """Hold a task back whose only argument is such a ref; returns its number."""
        with self.lock:
            self.session.now = time.monotonic()
            return self.session.hold_follower(task_class, ref.key, [ref])

    def _submit_packed(self, task_class: TaskClass, packed: Arguments) -> int:
        """Submit a task, or hold it back until its arguments are here. Needs the session's lock."""
        session = self.session
        if not packed.slots:
            inside = [ref.key for ref in packed.inside] if packed.inside else None
            number = session.linger(task_class, packed.blob, inside, packed.keep) if inside else 0
            return number or session.tasks.submit(task_class, packed.blob, packed.keep)
        assert packed.keep is not None
        ready = session.arguments_ready(packed.blob, packed.slots, b"", packed.keep.append)
        if ready is not None:
            return session.tasks.submit(task_class, ready[0], packed.keep, ready[1])
        session.now = time.monotonic()
        return session.hold_task(task_class, packed.blob, packed.slots, packed.keep)

    def _naming(self, refs: Sequence[ObjectRef[Any]], data: bytes) -> bytes:
        """Return a task's arguments with the ids of the objects that refs in them are of.

        The node keeps these as long as the task may have to run again. Actors are none of them.
        """
        session = self.session
        id_of, routes = session.references.id_of, session.actors.routes
        named = [identity for ref in refs if (identity := id_of(ref.key)) not in routes]
        return outcome.holding(named, data) if named else data

    def _let_go(self, number: int, returns: int) -> None:
        """An exception keeps the refs of what was submitted from being made: drop its returns."""
        if number:
            self.garbage.extend(index << 40 | number for index in range(max(returns, 1)))

    @whole
    def submit_map(self, task_class: TaskClass, items: Iterable[Any]) -> RefSequence[Any]:
        """Submit one task for each item; the refs are made when looked at.

        Raises:
            SerializationError: an item can't be pickled. None of the tasks runs then.
        """
        self.refuse_reentry()
        values = items if isinstance(items, Sequence) else list(items)
        count = len(values)
        starts = range(0, count, MAP_CHUNK_TASKS)
        chunks = [self._encode_chunk(list(values[at : at + MAP_CHUNK_TASKS])) for at in starts]
        batches: list[TaskBatch] = []
        for at, (encoded, keep, slots) in zip(starts, chunks, strict=True):
            tasks = min(MAP_CHUNK_TASKS, count - at)
            self._submit_chunk(task_class, tasks, encoded, keep, slots, batches)
        self.flush()
        return RefSequence(self, batches, MAP_CHUNK_TASKS, count)

    def _encode_chunk(self, chunk: list[Any]) -> tuple[blob.Encoded, list[Any], Slots]:
        """Return the items as one value, the refs among them, and which item each of these is."""
        keep: list[Any] = []
        slots: dict[Key, list[int]] = {}
        if any(issubclass(kind, ObjectRef) for kind in set(map(type, chunk))):
            for position, value in enumerate(chunk):
                if isinstance(value, ObjectRef):
                    value.check_session(self)
                    slots.setdefault(value.key, []).append(position)
                    keep.append(value)
            chunk = [None if isinstance(value, ObjectRef) else value for value in chunk]
        return blob.encode(chunk), keep, {**slots}

    def _submit_chunk(
        self,
        task_class: TaskClass,
        count: int,
        encoded: blob.Encoded,
        keep: list[Any],
        slots: Slots,
        batches: list[TaskBatch],
    ) -> None:
        if encoded.refs:
            keep.extend(encoded.refs)
            with self.lock:
                for ref in encoded.refs:
                    self.session.references.share(ref.key)
        if encoded.nbytes <= INLINE_BYTES_MAX * 16:
            data = blob.to_bytes(encoded)
        else:
            packed = in_shared_memory(self, encoded, None, keep)
            data, keep = packed.blob, packed.keep or []
        if encoded.refs:
            data = self._naming(list(encoded.refs), data)
        with self.lock:
            self.session.now = time.monotonic()
            batch = self.session.map_batch(task_class, data, count, keep, slots)
        batches.append(batch)
        if self.child_made is not None:
            self.child_made(-batch.first)

    def stream(self, number: int) -> ObjectRefGenerator[Any]:
        """Follow generator task ``number``."""
        return ObjectRefGenerator(self, number, self.session.streams.open[number])

    # -- actors ------------------------------------------------------------------------------

    @whole
    def create_actor(
        self,
        class_id: bytes,
        details: ActorSpec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        keep: object,
    ) -> tuple[ObjectRef[Any], ActorRoute]:
        """Ask the node for an actor; raises NameTakenError where its name is taken."""
        self.refuse_reentry()
        packed = arguments_of(self.parcels, args, kwargs)
        session = self.session
        with self.lock:
            number = session.tasks.take_numbers()
            actor = object_id(self.process, number)
            route = session.actors.route(actor, details["pending"])
            route.watched = True
            if packed.keep:
                details = {**details, "keeps": True}  # The node says when it has started.
                session.actors.keep(route, (keep, packed.keep), details["restarts"])
            else:
                route.keep = keep
            session.references.created(number)
            data = session.arguments_now(packed.blob, packed.slots)
            creation = (messages.CREATE_ACTOR, actor, class_id, details, data)
            if details["name"] is None:
                session.outbox.call(*creation)
        if details["name"] is not None:
            self._create_named(route, number, creation)
        ref: ObjectRef[Any] = ObjectRef(self, number)
        if packed.slots or packed.inside:
            self.origins.called(number, details["class"], packed.refs)
        if data is None and packed.slots:
            with self.lock:
                session.now = time.monotonic()
                session.arguments_later(route, packed.blob, packed.slots)
        self.submitted()
        return ref, route

    def _create_named(self, route: ActorRoute, number: int, creation: tuple[Any, ...]) -> None:
        try:
            self.request(*creation)
        except BaseException:
            with self.lock:
                self.session.actors.routes.pop(route.actor, None)
                self.session.actors.keeping.discard(route.actor)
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

    def _lives_over(self, message: list[Any]) -> None:
        with self.lock:
            for actor, incarnation in message[3]:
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
        value: Any = None
        for value in (*args, *kwargs.values()) if kwargs else args:
            if type(value) not in PLAIN:
                break
        else:
            data = _dumps([args, kwargs] if kwargs else args, 5)
            if len(data) <= INLINE_BYTES_MAX:
                return self._send_call(route, method, returns, data, None, keep, retries)
        if type(value) is ObjectRef and not kwargs and self.before_passing is None:
            shared = self._shared.get(value.key)
            if shared is not None and (ready := with_shared(self, args, shared)) is not None:
                both = keep, value if len(shared.places) == 1 else args
                number = self._send_call(route, method, returns, ready, None, both, retries)
                if not self.origins.is_crowded():
                    self.origins.called(number, (route.actor, method), shared.keys)
                return number
            if len(args) == 1 and value.client is self:  # What follows, for two thirds.
                slots, both = {value.key: ONLY}, (keep, value)
                number = self._send_call(route, method, returns, ONE_NONE, slots, both, retries)
                if not self.origins.is_crowded():
                    self.origins.called(number, (route.actor, method), (value.key,))
                return number
        packed = arguments_of(self.parcels, args, kwargs)
        if self.before_passing is not None and packed.keep:
            self.before_passing(packed.keep)
        held = (keep, packed.keep) if packed.keep else keep
        call = route, method, returns, packed.blob, packed.slots, held, retries
        if (packed.slots or packed.inside) and not self.origins.is_crowded():
            refs = packed.refs  # Before it is sent: the slots are the call's own from then on.
            number = self._send_call(*call)
            self.origins.called(number, (route.actor, method), refs)
            return number
        return self._send_call(*call)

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

        data = data_arguments(method, args, kwargs)
        return self._send_call(route, method, returns, data, None, keep, retries)

    def call_packed(
        self, route: ActorRoute, method: str | bytes, returns: int, data: bytes, **rest: Any
    ) -> int:
        """Call an actor as call_actor() does; the call leaves with the next flush().

        Args:
            route: to the actor.
            method: its name, or packed spec.
            returns: how many.
            data: the arguments, a blob of data already (zray/serialization/data.py).
            rest: keep and retries.
        """
        slots = None
        if len(data) > INLINE_BYTES_MAX:
            packed = in_shared_memory(self, blob.Encoded.of_data(data), None, None)
            data, slots, rest["keep"] = packed.blob, packed.slots, (rest["keep"], packed.keep)
        return self._send_call(route, method, returns, data, slots, leaves=False, **rest)

    def _send_call(
        self,
        route: ActorRoute,
        method: str | bytes,
        returns: int,
        data: bytes,
        slots: Slots | None,
        keep: object,
        retries: int,
        leaves: bool = True,
    ) -> int:
        if self.closed:
            self.check_usable()
        session, lock, number, taken = self.session, self.lock, 0, 0
        try:
            lock.acquire()
            try:
                route.check_room()
                try:
                    taken = session.tasks.take_numbers()
                    if returns == STREAMING:
                        session.streams.start(taken)
                    arguments: bytes | None = data
                    if slots:
                        kept = [keep]
                        ready = session.arguments_ready(data, slots, route.actor, kept.append)
                        arguments = None if ready is None else ready[0]
                        keep = kept if len(kept) > 1 else keep
                    call = ActorCall(taken, method, returns, arguments, keep, retries)
                    session.actors.call(route, call)
                    if slots and arguments is None:
                        session.now = time.monotonic()
                        session.hold_call(route, taken, method, data, slots)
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

        self.put_off.add(cancel, returns=0)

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
            self.put_off.finish()
            self.read_pending()
            self.metrics.send()
            with self.lock:
                self.session.references.unheard.end()
        super().close(node_ends=node_ends)
        self._tell_errors()
        self.errors.end()

    def _settle_abandoned(self) -> None:
        with self.lock:
            while self.abandoned_batches:
                batches, made = self.abandoned_batches.popleft()
                self.session.tasks.abandon(batches, made, MAP_CHUNK_TASKS)
            while self.abandoned_streams:
                self.session.streams.close(self.abandoned_streams.popleft())
