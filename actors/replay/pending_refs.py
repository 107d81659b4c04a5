"""Resubmits, after a restart, the pending tasks and calls that an actor's state refers to.

A checkpoint may contain references to results that had not arrived. The journal stores the task or
call that produces each of them. If the result arrived before the crash, the node has it. Otherwise
the new incarnation submits the same work again, so a task may run twice. Only the actor's own
references are mapped to the new result: copies in other processes raise OwnerDiedError.

Maps, generators, tasks without retries and calls that must not run twice are not resubmitted, and
their references raise OwnerDiedError too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.protocol import messages, outcome
from zray.protocol.arguments import unpack_record
from zray.protocol.ids import number_of, object_id, return_number, task_number_of
from zray.protocol.legacy_arguments import argument_positions
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import TaskSpec
from zray.refs import ObjectRef, restore
from zray.serialization.exceptions import decode_exception
from zray.session.batches import MODE_CALLS, TaskClass
from zray.session.routes import ActorCall

_TASK, _CALL = 0, 1
Row = list[Any]
"""[id, returns, kind, details, arguments, positions of unresolved arguments, ids to hold]."""


def _refs_in(keepalive: Any) -> Iterator[ObjectRef[Any]]:
    """Yield the ObjectRefs among a submission's keepalive values."""
    if isinstance(keepalive, ObjectRef):
        yield keepalive
    elif isinstance(keepalive, (tuple, list)):
        for each in keepalive:
            yield from _refs_in(each)


class PendingSubmissions:
    """Describes and resubmits the pending submissions of one process."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._session = runtime.session
        self._classes: dict[bytes, TaskClass] = {}

    # -- Before a crash --------------------------------------------------------------------------

    def rows(self, refs: Iterable[ObjectRef[Any]]) -> list[Row]:
        """Return a row for each pending submission that these refs need, dependencies first."""
        rows: dict[int, Row] = {}
        with self._runtime.lock:
            for ref in refs:
                self._add(ref.key, rows)
        return list(rows.values())

    def _add(self, key: int | bytes, rows: dict[int, Row]) -> None:
        session = self._session
        if type(key) is not int or key in session.results or key in session.references.adopted:
            return
        number = task_number_of(key)
        if number in rows:
            return
        row = (
            self._describe_call(number)
            if number in session.actors.by_number
            else self._describe_task(number)
        )
        if row is None:
            return
        *details, ref_args, keepalive = row
        for needed in ref_args:
            self._add(needed, rows)
        references = session.references
        inputs = {*ref_args, *(ref.key for ref in _refs_in(keepalive))}
        for each in inputs:
            references.share(each)
        unresolved = [[references.id_of(each), positions] for each, positions in ref_args.items()]
        ids = [references.id_of(each) for each in inputs]
        rows[number] = [references.id_of(number), *details, unresolved, ids]

    def _describe_task(self, number: int) -> list[Any] | None:
        waiting = self._session.resolver.tasks.get(number)
        if waiting is not None:
            task_class, ref_args, keepalive = (
                waiting.task_class,
                dict(waiting.ref_args),
                waiting.keepalive,
            )
            arguments = waiting.record.pack()
        else:
            batch = self._session.tasks.batch_of(number)
            if batch is None or batch.mode != MODE_CALLS or batch.task_class.returns < 0:
                return None
            task_class, ref_args, keepalive = batch.task_class, {}, batch.keepalive
            arguments = unpackb(batch.payload)[number - batch.first]
        if task_class.max_retries == 0:
            return None
        details = [task_class.spec]
        keepalive = [keepalive, task_class.keepalive]
        return [task_class.returns, _TASK, details, arguments, ref_args, keepalive]

    def _describe_call(self, number: int) -> list[Any] | None:
        route = self._session.actors.by_number[number]
        call = route.pending[number]
        if call.retries_left == 0 and not route.is_journaled:
            return None
        details = [route.actor, call.method, call.retries_left, route.is_journaled]
        keepalive = [call.keepalive]
        if call.arguments is not None:
            return [call.returns, _CALL, details, call.arguments, {}, keepalive]
        for waiting in self._session.resolver.calls():
            if waiting.origin.first == number:
                return [
                    call.returns,
                    _CALL,
                    details,
                    waiting.record.pack(),
                    dict(waiting.ref_args),
                    keepalive,
                ]
        return None

    # -- After a restart -------------------------------------------------------------------------

    def resubmit(self, rows: list[Row]) -> list[ObjectRef[Any]]:
        """Resubmit the rows whose results were lost, and map their old ids to the new results.

        Returns references that the caller must keep until the restored state has its own.
        """
        if not rows:
            return []
        runtime, references = self._runtime, self._session.references
        replies = dict(runtime.rpc.request(messages.ADD_REF, [result for result, *_ in rows], True))
        refs: list[ObjectRef[Any]] = []
        for result_id, location in replies.items():
            if location is not None:
                with runtime.lock:
                    references.ref_granted(result_id, location)
                refs.append(ObjectRef(runtime, result_id))
        for result_id, returns, kind, details, arguments, unresolved, ids in rows:
            if not _is_lost(replies.get(result_id)):
                continue
            inputs = [restore(each) for each in ids]
            ref_args = {
                references.key_of(each): argument_positions(packed_positions)
                for each, packed_positions in unresolved
            }
            with runtime.lock:
                submit = self._resubmit_task if kind == _TASK else self._resubmit_call
                number = submit(details, returns, arguments, ref_args, inputs)
                for index in range(max(1, returns)):
                    key = return_number(number, index)
                    old_number = return_number(number_of(result_id), index)
                    references.recreated[object_id(result_id[:8], old_number)] = key
                    references.share(key)
                    refs.append(ObjectRef(runtime, key))
        runtime.sender.flush()
        return refs

    def _resubmit_task(
        self, details: list[Any], returns: int, arguments: bytes, ref_args: Any, inputs: list[Any]
    ) -> int:
        spec, *_derived = details  # Older releases also stored derived fields.
        packed = packb(details)
        session = self._session
        task_class = self._classes.get(packed)
        if task_class is None:
            task_class = self._classes[packed] = session.tasks.register_class(TaskSpec(*spec))
        hard = {key: positions for key, positions in ref_args.items() if positions}
        return session.resolver.submit_task(task_class, unpack_record(arguments), hard, inputs)

    def _resubmit_call(
        self, details: list[Any], returns: int, arguments: bytes, ref_args: Any, inputs: list[Any]
    ) -> int:
        actor, method, retries, is_journaled = details
        session = self._session
        route = self._runtime.actors.watch(actor, -1)
        route.is_journaled = is_journaled
        number = session.tasks.take_numbers()
        record = unpack_record(arguments)
        data = None if ref_args else record.pack()
        session.actors.call(route, ActorCall(number, method, returns, data, inputs, retries))
        if ref_args:
            session.resolver.add_actor_call(route, number, method, record, ref_args)
        return number


def _is_lost(location: bytes | None) -> bool:
    """Return whether an object was lost because its owner died before producing it."""
    if location is None:
        return True
    if location[0] != outcome.ERROR:
        return False
    return isinstance(decode_exception(location[1:]), errors.OwnerDiedError)
