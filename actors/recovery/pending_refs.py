"""Resubmits, after a restart, the tasks and calls that had no outcome at an actor's checkpoint.

These are all its calls to journaled actors (sent_calls.py), and the tasks, watches and other calls
that its state refers to. If a result arrived before the crash, the node has it. Otherwise the new
incarnation submits the same work again, so a task may run twice. Only the actor's own references
are mapped to the new result: copies in other processes raise OwnerDiedError.

Maps, generators, tasks without retries and calls that must not run twice are not resubmitted, and
their references raise OwnerDiedError too. An actor that resumes in another run resubmits only its
watches, its calls to journaled actors, and the tasks that compute the arguments of those.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Any, NamedTuple

from msgspec import Struct

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.journal.checkpoints import PendingCall, Submission
from zray.protocol import messages, outcome
from zray.protocol.arguments import unpack_record
from zray.protocol.deadlines import Deadline, slack_of
from zray.protocol.ids import (
    OWNER_VARIABLE,
    ObjectId,
    number_of,
    object_id,
    owner_of,
    return_number,
    task_number_of,
)
from zray.protocol.method_names import WATCH_KEY, idempotency_bytes_of, key_of, name_of
from zray.protocol.packing import packb, unpackb
from zray.protocol.runtime_env import MODULES, ScriptModules, merge_runtime_env, parts_of
from zray.protocol.specs import TaskSpec
from zray.refs import ObjectRef, restore
from zray.serialization.exceptions import decode_exception
from zray.session.batches import MODE_CALLS, TaskClass
from zray.session.reference_counter import RefKey
from zray.session.routes import ActorRoute, from_timer, sending_key
from zray.supervision import watch_route

from ..values import ValueIO
from .sent_calls import SentCalls


class _Work(Struct):
    """The parts of a Submission that differ between tasks, calls and watches."""

    returns: int
    task: TaskSpec | None
    call: PendingCall | None
    arguments: bytes
    ref_args: dict[RefKey, Any]
    refs: Sequence[ObjectRef[Any]]
    """The references that it keeps alive."""
    is_timed: bool = False
    sender: bytes = b""
    delayed_by: ActorRoute | None = None


class Described(NamedTuple):
    """A Submission, with this process's keys for its objects."""

    row: Submission
    inputs: list[RefKey]
    unresolved: list[RefKey]
    delayed_by: ActorRoute | None
    """Its route, if a restart must send this call only if it has not left by then."""


def refs_in(keepalive: Any) -> Iterator[ObjectRef[Any]]:
    """Yield the ObjectRefs among a submission's keepalive values."""
    if isinstance(keepalive, ObjectRef):
        yield keepalive
    elif isinstance(keepalive, (tuple, list)):
        for each in keepalive:
            yield from refs_in(each)


class PendingSubmissions:
    """Describes and resubmits the pending submissions of one process."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._session = runtime.session
        self._classes: dict[bytes, TaskClass] = {}

    # -- Before a crash --------------------------------------------------------------------------

    def rows(self, ref_keys: Iterable[RefKey]) -> list[Submission]:
        """Return the pending submissions that these objects need, dependencies first.

        The caller holds the session's lock.
        """
        rows: dict[int, Submission] = {}
        for ref_key in ref_keys:
            self._add(ref_key, rows)
        return list(rows.values())

    def _add(self, ref_key: RefKey, rows: dict[int, Submission]) -> None:
        session = self._session
        if (
            type(ref_key) is not int
            or ref_key in session.results
            or ref_key in session.references.adopted
        ):
            return
        number = task_number_of(ref_key)
        if number not in rows and (found := self.describe(number)) is not None:
            for needed in found.unresolved:
                self._add(needed, rows)
            rows[number] = found.row

    def describe(self, number: int) -> Described | None:
        """Return a pending submission, unless it must not run again. This needs the lock too."""
        session = self._session
        if number in session.watches.pending:
            found = self._describe_watch(number)
        elif number in session.actors.by_number:
            found = self._describe_call(number)
        else:
            found = self._describe_task(number)
        if found is None:
            return None
        id_of = session.references.id_of
        inputs = [*dict.fromkeys((*found.ref_args, *(ref.key for ref in found.refs)))]
        for each in inputs:
            session.references.share(each)
        unresolved = [(id_of(needed), positions) for needed, positions in found.ref_args.items()]
        work = found.returns, found.task, found.call, found.arguments, unresolved
        row = Submission(id_of(number), *work, [*map(id_of, inputs)], found.is_timed, found.sender)
        return Described(row, inputs, [*found.ref_args], found.delayed_by)

    def _describe_task(self, number: int) -> _Work | None:
        waiting = self._session.resolver.tasks.get(number)
        if waiting is not None:
            task_class, ref_args = waiting.task_class, dict(waiting.ref_args)
            keepalive, arguments = waiting.keepalive, waiting.record.pack()
        else:
            batch = self._session.tasks.batch_of(number)
            if batch is None or batch.mode != MODE_CALLS or batch.task_class.returns < 0:
                return None
            task_class, ref_args, keepalive = batch.task_class, {}, batch.keepalive
            arguments = unpackb(batch.payload)[number - batch.first]
        if task_class.max_retries == 0:
            return None
        refs = [*refs_in([keepalive, task_class.keepalive])]
        return _Work(task_class.returns, task_class.spec, None, arguments, ref_args, refs)

    def _describe_watch(self, number: int) -> _Work | None:
        actor, route = self._session.watches.pending[number]
        call = PendingCall(actor, route.row(), "", 0)
        return _Work(1, None, call, b"", {}, ())

    def _describe_call(self, number: int) -> _Work | None:
        route = self._session.actors.by_number[number]
        call = route.pending[number]
        is_repeatable = call.retries_left or route.is_journaled
        if call.returns < 0 or not (
            is_repeatable
            # A key has committed this call with its state, and the call could not leave yet.
            or (call.sender and self._session.actors.is_delayed(route, call))
        ):
            return None
        pending = PendingCall(
            route.actor, route.row(), call.method, call.retries_left, call.deadline
        )
        refs = [*filterfalse(self._runtime.actors.has_address, refs_in(call.keepalive))]
        work = _Work(call.returns, None, pending, b"", {}, refs, call.is_timed, call.sender)
        work.delayed_by = None if is_repeatable else route
        if call.arguments is not None:
            work.arguments = call.arguments
            return work
        for waiting in self._session.resolver.calls():
            if waiting.origin.first == number:
                work.arguments, work.ref_args = waiting.record.pack(), dict(waiting.ref_args)
                return work
        return None

    # -- After a restart -------------------------------------------------------------------------

    def lost(
        self, rows: list[Submission], finished: Container[ObjectId]
    ) -> tuple[list[Submission], list[Any]]:
        """Return the rows whose results were lost, and references to the results of the others."""
        runtime, refs = self._runtime, list[Any]()
        rows = [row for row in rows if row.result not in finished]
        # The node cannot tell whether another node's object will ever get a value. A call with an
        # idempotency key is therefore always resent, and its receiver drops a duplicate.
        results = [
            row.result for row in rows if not (row.call and idempotency_bytes_of(row.call.method))
        ]
        if not results:
            return rows, refs
        replies = dict(runtime.rpc.request(messages.AddRef(results, True)))
        for result_id, location in replies.items():
            if location is not None:
                with runtime.lock:
                    self._session.references.ref_granted(result_id, location)
                refs.append(ObjectRef(runtime, result_id))
        return [row for row in rows if _is_lost(replies.get(row.result))], refs

    def resubmit(
        self, rows: list[Submission], values: ValueIO, sent: SentCalls, is_resumed: bool = False
    ) -> list[ObjectRef[Any]]:
        """Resubmit rows, and map their old ids to the new results.

        Returns references that the caller must keep until the restored state has its own.
        """
        runtime, references = self._runtime, self._session.references
        refs: list[ObjectRef[Any]] = []
        for row in rows:
            inputs = [restore(each) for each in row.inputs]
            if row.call is None and is_resumed:
                number = self._resume_task(row, inputs, values)
            elif row.call is None:
                number = self._resubmit_task(row, inputs)
            else:
                token = sending_key.set(row.sender)
                try:
                    with from_timer(row.is_timed):
                        number = self._resubmit_call(row, inputs, values, sent)
                finally:
                    sending_key.reset(token)
            with runtime.lock:
                for index in range(max(1, row.returns)):
                    ref_key = return_number(number, index)
                    old_number = return_number(number_of(row.result), index)
                    references.recreated[object_id(row.result[:8], old_number)] = ref_key
                    references.share(ref_key)
                    refs.append(ObjectRef(runtime, ref_key))
            sent.has_resubmitted = True
        if rows:
            runtime.sender.flush()
        return refs

    def _resubmit_task(self, row: Submission, inputs: list[Any]) -> int:
        assert row.task is not None
        session = self._session
        packed = packb(row.task)
        with self._runtime.lock:
            task_class = self._classes.get(packed)
            if task_class is None:
                task_class = session.tasks.register_class(row.task)
                self._classes[packed] = task_class
            ref_key_of = session.references.ref_key_of
            hard = {ref_key_of(each): positions for each, positions in row.unresolved if positions}
            record = unpack_record(row.arguments)
            deadline = self._restarted(record.deadline) if record.deadline else None
            record = record._replace(deadline=deadline)
            number = session.resolver.submit_task(task_class, record, hard, inputs)
            if deadline is not None:
                self._runtime.deadlines.add(number, deadline)
            return number

    def _resume_task(self, row: Submission, inputs: list[Any], values: ValueIO) -> int:
        """Submit a task of an earlier run, whose job, nodes and object ids are gone."""
        assert row.task is not None
        variables = {k: v for k, v in row.task.env_vars.items() if k != OWNER_VARIABLE}
        if MODULES in parts_of(variables):  # The snapshot of that run may be gone too.
            variables = merge_runtime_env(variables, {MODULES: ScriptModules("", "", "")})
        variables |= {k: v for k, v in self._runtime.job.env_vars.items() if k.startswith("ZRAY_")}
        task = row.task._replace(where=None, env_vars=variables)
        with self._runtime.lock:
            task_class = self._session.tasks.register_class(task)
        args, kwargs = load_arguments(values, row.arguments, row.unresolved)
        return self._runtime.tasks.submit(task_class, args, kwargs)

    def _restarted(self, deadline: Sequence[Any]) -> Deadline | None:
        """Start a timeout again, because its clock may be that of another machine or boot."""
        _node, _at, timeout_s, *_slack = deadline
        restarted = self._runtime.deadlines.new(timeout_s)
        return restarted and (*restarted[:3], slack_of(deadline))

    def _resubmit_call(
        self, row: Submission, inputs: list[Any], values: ValueIO, sent: SentCalls
    ) -> int:
        actors = self._runtime.actors
        assert row.call is not None
        actor, flags, method, retries, deadline = row.call
        route = actors.route_to(actor, -1, *flags)
        if name_of(method) in ("", WATCH_KEY):
            watch = watch_route(self._runtime, route, key_of(method))
            assert isinstance(watch.key, int)
            with self._runtime.lock:
                self._session.references.add(watch.key)  # The caller creates a reference.
            return watch.key
        # Encoding the arguments again gives the objects in them their current ids.
        args, kwargs = load_arguments(values, row.arguments, row.unresolved)
        submit = actors.call_with_data if route.data_only else actors.call
        number = submit(
            route,
            method,
            row.returns,
            args,
            kwargs,
            retries,
            inputs,
            deadline and self._restarted(deadline),
        )
        if route.is_journaled or row.sender:
            sent.add(route.identity, number)
        return number


def load_arguments(
    values: ValueIO, packed: bytes, unresolved: Any
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a pending call, with references where it still lacks values."""
    loaded, kwargs = values.load_arguments(packed)
    args = list(loaded)
    for each, positions in unresolved:
        for position in positions:
            target: Any = kwargs if type(position) is str else args
            target[position] = restore(each)
    return (*args,), kwargs


def is_always_resent(row: Submission) -> bool:
    """Return whether a restart sends a call again even if the node has its result."""
    return bool(row.call and (row.sender or idempotency_bytes_of(row.call.method)))


def with_dependencies(
    rows: Iterable[Submission], find: Callable[[ObjectId], Submission | None]
) -> list[Submission]:
    """Return rows in the order of their submission, each after the rows of its arguments."""
    ordered: dict[ObjectId, Submission] = {}
    stack = sorted(rows, key=lambda row: number_of(row.result), reverse=True)
    while stack:
        ids = (each for each, _positions in stack[-1].unresolved)
        found = (find(object_id(owner_of(each), task_number_of(number_of(each)))) for each in ids)
        if missing := [row for row in found if row is not None and row.result not in ordered]:
            stack += missing
        else:
            row = stack.pop()
            ordered.setdefault(row.result, row)
    return [*ordered.values()]


def _outlives_run(row: Submission) -> bool:
    """Return whether a row is a watch, or a call to a journaled actor."""
    if row.call is None:
        return False
    if not row.call.method:
        return True
    _data_only, is_journaled, *_others = row.call.flags
    return bool(is_journaled)


def rows_for_resume(rows: Sequence[Submission]) -> list[Submission]:
    """Return the rows that outlive their run, and the tasks that they need."""
    kept, needed = list[Submission](), set[ObjectId]()
    for row in reversed(rows):  # Each follows its dependencies.
        if _outlives_run(row) or (row.task is not None and not needed.isdisjoint(_results(row))):
            kept.append(row)
            needed.update(each for each, _positions in row.unresolved)
    return kept[::-1]


def resumed_rows(
    rows: Sequence[Submission], finished: Container[ObjectId]
) -> tuple[list[Submission], list[str]]:
    """Return the rows to submit, and the methods of those calls that lack an argument for good."""
    kept = rows_for_resume([row for row in rows if row.result not in finished])
    coming, lost = set[ObjectId](), list[str]()
    for row in kept:
        if all(each in coming or each in finished for each, _positions in row.unresolved):
            coming.update(_results(row))
        elif row.call is not None:
            lost.append(name_of(row.call.method))
    return kept, lost


def _results(row: Submission) -> list[ObjectId]:
    owner, number = owner_of(row.result), number_of(row.result)
    return [object_id(owner, return_number(number, at)) for at in range(max(1, row.returns))]


def _is_lost(location: bytes | None) -> bool:
    """Return whether an object was lost because its owner died before producing it."""
    if location is None:
        return True
    if location[0] != outcome.ERROR:
        return False
    return isinstance(decode_exception(location[1:]), errors.OwnerDiedError)
