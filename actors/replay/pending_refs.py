"""What an actor has begun and refers to when its worker dies: its next life begins that again.

What    A checkpoint has references to results that had not come. Beside it stands how each is made:
        the task with its arguments, or the call. Where the result had come before the worker died,
        the node has it; else this process submits the same once more, and the references that the
        state is made with are to its result.
Never   repeats a task without retries, or a call that its actor may not run twice: those references
        say that who was to make the object has died.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from zray import errors
from zray.client.core_worker import Runtime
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
"""[id, returns, kind, details, arguments, places of results among these, ids to be held]."""


def _refs_in(kept: Any) -> Iterator[ObjectRef[Any]]:
    """Yield the references among what a submission keeps."""
    if isinstance(kept, ObjectRef):
        yield kept
    elif isinstance(kept, (tuple, list)):
        for each in kept:
            yield from _refs_in(each)


class Unfinished:
    """The submissions of one process whose results are not here.

    Args:
        runtime: of the process.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._session = runtime.session
        self._classes: dict[bytes, TaskClass] = {}

    # -- before the worker dies --------------------------------------------------------------------

    def rows(self, refs: Iterable[ObjectRef[Any]]) -> list[Row]:
        """Return how the results are made that these await, each behind those that it needs."""
        found: dict[int, Row] = {}
        with self._runtime.lock:
            for ref in refs:
                self._add(ref.key, found)
        return list(found.values())

    def _add(self, key: int | bytes, found: dict[int, Row]) -> None:
        session = self._session
        if type(key) is not int or key in session.results or key in session.references.adopted:
            return
        number = task_number_of(key)
        if number in found:
            return
        row = self._call(number) if number in session.actors.by_number else self._task(number)
        if row is None:
            return
        *details, slots, kept = row
        for needed in slots:
            self._add(needed, found)
        references = session.references
        held = {*slots, *(ref.key for ref in _refs_in(kept))}
        for each in held:
            references.share(each)
        places = [[references.id_of(each), positions] for each, positions in slots.items()]
        ids = [references.id_of(each) for each in held]
        found[number] = [references.id_of(number), *details, places, ids]

    def _task(self, number: int) -> list[Any] | None:
        held = self._session.resolver.tasks.get(number)
        if held is not None:
            task_class, slots, kept = held.task_class, dict(held.ref_args), held.keep
            arguments = held.record.pack()
        else:
            batch = self._session.tasks.batch_of(number)
            if batch is None or batch.mode != MODE_CALLS or batch.task_class.returns < 0:
                return None
            task_class, slots, kept = batch.task_class, {}, batch.keep
            arguments = unpackb(batch.payload)[number - batch.first]
        if task_class.max_retries == 0:
            return None
        details = [task_class.spec]
        kept = [kept, task_class.keep]
        return [task_class.returns, _TASK, details, arguments, slots, kept]

    def _call(self, number: int) -> list[Any] | None:
        route = self._session.actors.by_number[number]
        call = route.pending[number]
        if call.retries_left == 0 and not route.is_journaled:
            return None
        details = [route.actor, call.method, call.retries_left, route.is_journaled]
        kept = [call.keep]
        if call.arguments is not None:
            return [call.returns, _CALL, details, call.arguments, {}, kept]
        for held in self._session.resolver.calls():
            if held.origin.first == number:
                return [call.returns, _CALL, details, held.record.pack(), dict(held.ref_args), kept]
        return None

    # -- in the next life --------------------------------------------------------------------------

    def begin_again(self, rows: list[Row]) -> list[ObjectRef[Any]]:
        """Submit what has no result, and have references to that mean what comes of it now.

        Returns references that are to be kept until the state has its own.
        """
        if not rows:
            return []
        runtime, references = self._runtime, self._session.references
        answers = dict(runtime.rpc.request(messages.HOLD, [result for result, *_ in rows], True))
        kept: list[ObjectRef[Any]] = []
        for identity, place in answers.items():
            if place is not None:
                with runtime.lock:
                    references.fetched(identity, place)
                kept.append(ObjectRef(runtime, identity))
        for identity, returns, kind, details, arguments, places, ids in rows:
            if not _is_lost(answers.get(identity)):
                continue
            held = [restore(each) for each in ids]
            slots = {references.key_of(each): argument_positions(its) for each, its in places}
            with runtime.lock:
                submit = self._submit if kind == _TASK else self._call_again
                number = submit(details, returns, arguments, slots, held)
                for index in range(max(1, returns)):
                    key = return_number(number, index)
                    former = return_number(number_of(identity), index)
                    references.made_again[object_id(identity[:8], former)] = key
                    references.share(key)
                    kept.append(ObjectRef(runtime, key))
        runtime.sender.flush()
        return kept

    def _submit(
        self, details: list[Any], returns: int, arguments: bytes, slots: Any, held: list[Any]
    ) -> int:
        spec, *_derived = details  # Older releases also stored what follows from the spec.
        packed = packb(details)
        session = self._session
        task_class = self._classes.get(packed)
        if task_class is None:
            task_class = self._classes[packed] = session.tasks.declare(TaskSpec(*spec))
        hard = {key: positions for key, positions in slots.items() if positions}
        return session.resolver.submit_task(task_class, unpack_record(arguments), hard, held)

    def _call_again(
        self, details: list[Any], returns: int, arguments: bytes, slots: Any, held: list[Any]
    ) -> int:
        actor, method, retries, is_journaled = details
        session = self._session
        route = self._runtime.actors.watch(actor, -1)
        route.is_journaled = is_journaled
        number = session.tasks.take_numbers()
        record = unpack_record(arguments)
        data = None if slots else record.pack()
        session.actors.call(route, ActorCall(number, method, returns, data, held, retries))
        if slots:
            session.resolver.add_actor_call(route, number, method, record, slots)
        return number


def _is_lost(place: bytes | None) -> bool:
    """Whether the process has died that was to make an object."""
    if place is None:
        return True
    if place[0] != outcome.ERROR:
        return False
    return isinstance(decode_exception(place[1:]), errors.OwnerDiedError)
