"""The checkpoint with which an actor without a journal moves to a fresh process.

The state and the source of its modules are one object, which the node pins until the actor has
started again. The actor's timers and its unfinished submissions go with it, as from a journal.
So do the numbers of the calls that have run, and callers can therefore resend all unanswered ones.
"""

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any, NamedTuple

from zray import errors
from zray.client.prepared_calls import PreparedCall, Target
from zray.interrupts.reentrancy import calls_user_code
from zray.journal.checkpoints import ClockMark, Submission
from zray.protocol.ids import ObjectId
from zray.protocol.packing import packb, unpackb
from zray.protocol.rows import ActorStart
from zray.protocol.specs import ROLLBACK
from zray.refs import ObjectRef, restore
from zray.serialization import stored_code
from zray.serialization.module_sources import imported
from zray.serialization.source_records import stored_sources
from zray.serialization.start_hook import UNSET, has_start_hook, set_attributes

from ..execution_context import ExecutionContext
from ..methods.background_work import ConstructionRecorder
from ..methods.code_changes import Reload
from ..methods.instance import Instance
from ..methods.saved_state import SavedState
from ..methods.timer_clock import TimerClock
from ..methods.versions import ClassVersion
from ..recovery import rng_state
from ..recovery.object_archive import Ref
from ..recovery.pending_refs import PendingSubmissions, load_arguments, refs_in
from ..recovery.sent_calls import SentCalls
from .init_rerun import rerun_on_blank, rerun_on_state

_ON_BLANK = ". The old __init__ has run on a blank instance, which has then got the saved state"
"""The end of an upgrade's failure that selects the second way to roll back (init_rerun.py)."""


class _Snapshot(NamedTuple):
    state: bytes
    rng_state: bytes
    code: dict[bytes, bytes]
    sources: dict[str, bytes]
    arguments: bytes
    last_numbers: dict[bytes, int]
    late_numbers: list[tuple[bytes, list[int]]]


class _TimerRow(NamedTuple):
    placeholder: ObjectId
    actor: bytes
    flags: Any
    method: Any
    """The fields of Target after its route."""
    arguments: bytes
    unresolved: Any
    due: float
    period_s: float | None
    trigger: ObjectId | None
    mark: Sequence[Any]
    """The ClockMark that `due` refers to."""


class StateTransfer:
    """Stores an actor's state, and ends its incarnation. If that raises, the actor can go on."""

    def __init__(self, context: ExecutionContext, instance: Instance, saved: SavedState) -> None:
        self._clock = TimerClock(instance.epoch, instance.born_at)
        self._context, runtime = context, context.runtime
        sources = imported.store()
        rng = b"" if context.shared else rng_state.dump_rng_state()
        with instance.lock:
            calls = instance.mailbox.last_numbers.copy(), instance.mailbox.late_numbers()
        code = stored_code.used.copy()
        snapshot = _Snapshot(saved.state, rng, code, sources, saved.arguments, *calls)
        self._snapshot: Ref = runtime.objects.put((*snapshot,), partial(ObjectRef, runtime))
        self.refs: list[Ref] = [self._snapshot, *saved.refs]
        """The objects that the next incarnation needs."""
        with runtime.call_timers.paused():
            self._timers = [
                self._describe(each)
                for each in runtime.call_timers.timers.copy().values()
                if isinstance(each, PreparedCall)
                and each.owner is instance.info
                and each.result is None
                and each.number not in instance.start_numbers
            ]
            instance.end()

    def _describe(self, timer: PreparedCall) -> _TimerRow:
        (route, *method), arguments, ref_args, keepalive = timer.describe()
        id_of = self._context.runtime.session.references.id_of
        unresolved = [[id_of(ref_key), positions] for ref_key, positions in ref_args.items()]
        self.refs += refs_in(keepalive)
        due = self._clock.from_monotonic(timer.due_at)
        trigger = None if timer.trigger is None or due != inf else timer.trigger.id
        call = (route.actor, route.row(), method, arguments, unresolved)
        return _TimerRow(timer.ref.id, *call, due, timer.period_s, trigger, self._clock.mark())

    def pack(self, own_calls: list[int]) -> bytes:
        """Return what restore_transfer() needs, given the actor's unstarted calls to itself."""
        runtime, ref_keys = self._context.runtime, [ref.key for ref in self.refs]
        with runtime.lock:
            if self._context.shared:  # That worker stays until its tasks and calls have finished.
                ref_keys = [ref_key for ref_key in ref_keys if ref_key in runtime.session.watches]
            else:
                ref_keys = [*own_calls, *ref_keys]
                for number in own_calls:
                    call = runtime.session.actors.by_number[number].pending[number]
                    call.retries_left = call.retries_left or 1  # Otherwise it gets no row.
            rows = PendingSubmissions(runtime).rows(ref_keys)
            self.refs += [restore(each) for row in rows for each in row.inputs]
            for ref in self.refs:
                runtime.session.references.share(ref.key)
        packed: bytes = packb([self._snapshot.id, rows, self._timers])
        return packed


@calls_user_code
async def restore_transfer(
    context: ExecutionContext, instance: Instance, start: ActorStart
) -> None:
    """Load a StateTransfer into the class of the upgrade, or into the old class if that has failed.

    This coroutine waits only in an async __init__ or __zray_start__.
    """
    runtime, changes = context.runtime, instance.code_changes
    snapshot_id, rows, timer_rows = unpackb(changes.current.handover)
    snapshot = _Snapshot(*runtime.getter.get_one(restore(snapshot_id), None))
    stored_code.provide(snapshot.code)
    if (upgrade := changes.upgrade) is None:
        changes.require_stored_modules([*stored_sources(snapshot.sources, snapshot.code).values()])
        class_id = start.class_id
    else:
        changes.require_current_modules()
        class_id = upgrade.class_id
    instance.adopt(version := ClassVersion(context.load_code(class_id), class_id), None)
    pending, sent = PendingSubmissions(runtime), SentCalls(has_replica=False)
    held = pending.resubmit([*map(Submission.from_row, rows)], context.values, sent)
    timers = [(row, _add_timer(context, row)) for row in map(_TimerRow._make, timer_rows)]
    instance.mailbox.set_admitted(snapshot.last_numbers, snapshot.late_numbers)
    instance.handed_over = instance.mailbox.highest_admitted()
    await _restore_instance(context, instance, version, snapshot)
    await instance.await_start_hook()
    if snapshot.rng_state:
        rng_state.load_rng_state(snapshot.rng_state)
    clock = TimerClock(instance.epoch, instance.born_at)
    if timers:
        clock.restore(ClockMark(*timers[-1][0].mark))
    for row, timer in timers:
        if row.trigger is None:
            runtime.call_timers.schedule(timer, clock.to_monotonic(row.due))
        else:
            runtime.call_timers.schedule_on(timer, restore(row.trigger))
    held.clear()  # The state has its own references now.
    changes.is_upgraded = upgrade is not None


@calls_user_code
async def _restore_instance(
    context: ExecutionContext, instance: Instance, version: ClassVersion, snapshot: _Snapshot
) -> None:
    """Decode the state, and have __init__ create the resources that it lacks."""
    recorder = ConstructionRecorder()
    value = instance.value = version.decode(snapshot.state)
    if not snapshot.arguments:
        return
    args, kwargs, *deleted = version.codec.loads(snapshot.arguments)
    arguments = args, kwargs
    instance.construction = recorder.finish(value, arguments, is_shared=context.shared)
    if instance.construction is not None:
        return  # Its __setstate__ has created them.
    if version.cls.__init__ is object.__init__:  # type: ignore[misc]
        if has_start_hook(value):
            return
        raise errors.UserError(
            "the old __init__ has created tasks, threads or sockets, and the new class has neither"
            " __init__ nor __zray_start__ to create them again"
        )
    tasks, timers = context.runtime.session.tasks, context.runtime.call_timers
    first, changes = tasks.next_number, instance.code_changes
    failure = changes.current.failure

    @calls_user_code
    def init() -> Any:
        return instance.value.__init__(*args, **kwargs)

    def started() -> list[Any]:
        return recorder.started(instance.value, is_shared=context.shared)

    rerun = rerun_on_blank if failure.endswith(_ON_BLANK) else rerun_on_state
    try:
        await rerun(value, init, started)
    except errors.UserError as refusal:
        if failure and rerun is rerun_on_state:
            raise Reload(changes.to(ROLLBACK, failure=failure + _ON_BLANK)) from None
        if failure or not has_start_hook(value):
            raise
        value = instance.value = version.decode(snapshot.state)
        await rerun_on_blank(value, init, started, refusal)
    for timer in timers.timers.copy().values():  # The actor still has those of the first run.
        if timer.number >= first and timer.owner is instance.info:
            timers.cancel(timer)
    instance.construction = recorder.finish(value, arguments, is_shared=context.shared)
    if instance.construction is not None:
        deleted = [*instance.construction.data.intersection(deleted)]
    set_attributes(value, dict.fromkeys(deleted, UNSET))


def _add_timer(context: ExecutionContext, row: _TimerRow) -> PreparedCall:
    runtime = context.runtime
    target = Target(runtime.actors.route_to(row.actor, -1, *row.flags), *row.method)
    args, kwargs = load_arguments(context.values, row.arguments, row.unresolved)
    runtime.call_timers.add(timer := PreparedCall(runtime, target, args, kwargs, row.period_s))
    with runtime.lock:
        runtime.session.references.recreated[row.placeholder] = timer.number
        runtime.session.references.share(timer.number)
    return timer
