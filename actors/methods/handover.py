"""The checkpoint with which an actor without a journal moves to a fresh process.

The state and the source of its modules are one object, which the node pins until the actor has
started again. The actor's timers and its unfinished submissions go with it, as from a journal.
"""

from __future__ import annotations

import time
from math import inf
from typing import Any, NamedTuple

from zray.client.prepared_calls import PreparedCall, Target
from zray.protocol.ids import ObjectId
from zray.protocol.packing import packb, unpackb
from zray.protocol.rows import ActorStart
from zray.refs import ObjectRef, restore
from zray.serialization import stored_code
from zray.serialization.module_sources import imported, stored_sources

from ..execution_context import ExecutionContext
from ..replay import rng_state
from ..replay.object_archive import Ref
from ..replay.pending_refs import PendingSubmissions, Row, load_arguments, refs_in
from ..replay.sent_calls import SentCalls
from .instance import Instance
from .versions import ClassVersion


class _Snapshot(NamedTuple):
    state: bytes
    rng_state: bytes
    code: dict[bytes, bytes]
    sources: dict[str, bytes]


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


class Handover:
    """Saves an actor's state, and ends its incarnation. If that raises, the actor can go on."""

    def __init__(self, context: ExecutionContext, instance: Instance) -> None:
        self._context, runtime = context, context.runtime
        version = instance.version or ClassVersion(type(instance.value), b"")
        encoded = version.codec.encode(instance.value, instance.transient)
        sources = imported.store()
        rng = b"" if context.shared else rng_state.dump_rng_state()
        snapshot = _Snapshot(b"".join(encoded.parts), rng, stored_code.used.copy(), sources)
        self._snapshot: Ref = runtime.objects.put((*snapshot,), lambda key: ObjectRef(runtime, key))
        self.refs: list[Ref] = [self._snapshot, *encoded.refs]
        """The objects that the next incarnation needs."""
        with runtime.call_timers.paused():
            self._timers = [
                self._describe(each)
                for each in runtime.call_timers.timers.copy().values()
                if isinstance(each, PreparedCall)
                and each.owner is instance.place
                and each.result is None
                and each.number not in instance.start_numbers
            ]
            instance.end()

    def _describe(self, timer: PreparedCall) -> _TimerRow:
        (route, *method), arguments, ref_args, keepalive = timer.describe()
        id_of = self._context.runtime.session.references.id_of
        unresolved = [[id_of(key), positions] for key, positions in ref_args.items()]
        self.refs += refs_in(keepalive)
        due = timer.due_at - time.monotonic() + time.time()
        trigger = None if timer.trigger is None or due != inf else timer.trigger.id
        call = (route.actor, route.flags(), method, arguments, unresolved)
        return _TimerRow(timer.ref.id, *call, due, timer.period_s, trigger)

    def pack(self, own_calls: list[int]) -> bytes:
        """Return what restore_handover() needs, given the actor's unstarted calls to itself."""
        runtime, keys = self._context.runtime, [ref.key for ref in self.refs]
        with runtime.lock:
            if self._context.shared:  # That worker stays until its tasks and calls have finished.
                keys = [key for key in keys if key in runtime.session.watches]
            else:
                keys = [*own_calls, *keys]
                for number in own_calls:
                    call = runtime.session.actors.by_number[number].pending[number]
                    call.retries_left = call.retries_left or 1  # Otherwise it gets no row.
            rows = PendingSubmissions(runtime).rows(keys)
            self.refs += [restore(each) for row in rows for each in row.inputs]
            for ref in self.refs:
                runtime.session.references.share(ref.key)
        packed: bytes = packb([self._snapshot.id, rows, self._timers])
        return packed


def restore_handover(context: ExecutionContext, instance: Instance, start: ActorStart) -> None:
    """Load a Handover into the class of the upgrade, or into the old class if that has failed."""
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
    held = pending.resubmit([*map(Row._make, rows)], context.values, sent)
    timers = [(row, _add_timer(context, row)) for row in map(_TimerRow._make, timer_rows)]
    instance.value = version.decode(snapshot.state)
    instance.run_start_hook()
    if snapshot.rng_state:
        rng_state.load_rng_state(snapshot.rng_state)
    for row, timer in timers:
        if row.trigger is None:
            runtime.call_timers.schedule(timer, row.due - time.time() + time.monotonic())
        else:
            runtime.call_timers.schedule_on(timer, restore(row.trigger))
    held.clear()  # The state has its own references now.
    changes.is_upgraded = upgrade is not None


def _add_timer(context: ExecutionContext, row: _TimerRow) -> PreparedCall:
    runtime = context.runtime
    target = Target(runtime.actors.route_to(row.actor, -1, *row.flags), *row.method)
    args, kwargs = load_arguments(context.values, row.arguments, row.unresolved)
    runtime.call_timers.add(timer := PreparedCall(runtime, target, args, kwargs, row.period_s))
    with runtime.lock:
        runtime.session.references.recreated[row.placeholder] = timer.number
        runtime.session.references.share(timer.number)
    return timer
