"""Describes a session's objects, tasks and calls for the state API.

The results contain only plain types, with ids as 16 bytes. These functions change nothing, and need
the session's lock.
"""

from collections.abc import Callable, Collection, Hashable, Iterable
from itertools import islice
from operator import attrgetter
from typing import Any

from zray.protocol import knobs, outcome
from zray.protocol.ids import object_id, task_number_of
from zray.protocol.method_names import MethodField, name_of

from .batches import TaskBatch
from .dependency_resolver import Waiting
from .reference_counter import RefKey
from .routes import ActorCall, ActorRoute
from .session import Session

Row = dict[str, Any]

AWAITED_MAX = knobs.counts(16)
"""The most dependencies that are listed for one call. The others are counted."""

_READY = {
    outcome.STORED: "in shared memory",
    outcome.REMOTE: "on another node, or on disk",
    outcome.ERROR: "error",
    outcome.WITH_REFS: "a value",
}


def awaited_fields(session: Session, keys: Collection[RefKey]) -> Row:
    """Return the ids of the first keys as "waits_for", and the number of others as "unlisted"."""
    row: Row = {"waits_for": [session.references.id_of(key) for key in islice(keys, AWAITED_MAX)]}
    if len(keys) > AWAITED_MAX:
        knobs.reached("AWAITED_MAX")
        row["unlisted"] = len(keys) - AWAITED_MAX
    return row


def describe_object(session: Session, object_id: bytes) -> dict[str, Any]:
    """Describe an object, or the task or call that produces it.

    The "state" field is one of:

    - READY: the outcome has arrived.
    - HELD: the call waits for the arguments in "waits_for".
    - GATHERING: the task is in an open batch.
    - LEASE: the task waits for a worker lease.
    - AT_WORKER, SUBMITTED: the task was sent to a leased worker, or to the node.
    - BEHIND: an earlier call to the same actor waits for its arguments.
    - WAITS_FOR_ACTOR, SENT: the actor has no worker yet, or the call was sent to it.
    - WATCH: the object is the result of zray.watch(), and its actor is alive.
    - AWAITED: only the node or another process knows the state.
    - UNKNOWN: this process has no reference to the object.
    """
    key = session.references.ref_key_of(object_id)
    result = session.results.get(key)
    if result is not None:
        return {"state": "READY", "how": _READY.get(result[0], "a value")}
    if not isinstance(key, int):
        is_here = session.references.is_shared(key)
        return {"state": "AWAITED" if is_here else "UNKNOWN"}
    if key in session.watches.pending:
        return {"state": "WATCH", "actor": session.watches.pending[key].actor}
    number = task_number_of(key)
    waiting = _waiting_call(session, number)
    if waiting is not None:
        return {**_describe_waiting(session, waiting), "state": "HELD"}
    batch = session.tasks.batch_of(number)
    if batch is not None:
        return _describe_task(session, batch, number)
    for task_class in session.tasks.open.values():
        if 0 <= number - task_class.open_first < len(task_class.open_calls):
            return {"state": "GATHERING", "name": session.tasks.name_of(number)}
    route = session.actors.by_number.get(number)
    if route is not None:
        return _describe_actor_call(session, route, route.pending[number])
    return {"state": "AWAITED" if session.references.is_shared(key) else "UNKNOWN"}


def _waiting_call(session: Session, number: int) -> Waiting | None:
    for call in session.resolver.calls():
        if 0 <= number - call.origin.first < call.origin.tasks:
            return call
    return None


def _describe_task(session: Session, batch: TaskBatch, number: int) -> dict[str, Any]:
    row = {"name": batch.name_of(number)}
    if batch.target is not None:
        return {**row, "state": "AT_WORKER", "worker": batch.target}
    if batch.first in session.tasks.leases.waiting:
        return {**row, "state": "LEASE"}
    return {**row, "state": "SUBMITTED", "first": batch.first}


def _describe_actor_call(session: Session, route: ActorRoute, call: ActorCall) -> dict[str, Any]:
    row: dict[str, Any] = {"name": _label(route, call.method), "actor": route.actor}
    first = session.actors.blocking_call(route, call)
    if first is not None:
        return {
            **row,
            "state": "BEHIND",
            "waits_for": [object_id(session.process, first.number)],
        }
    if route.process is None:
        return {**row, "state": "WAITS_FOR_ACTOR"}
    ahead = sum(number < call.number for number in route.pending)
    return {**row, "state": "SENT", "worker": route.process, "ahead": ahead}


def _describe_waiting(session: Session, waiting: Waiting) -> dict[str, Any]:
    _first, _count, name, actor = waiting.origin
    return {
        "name": _label(session.actors.routes.get(actor), name),
        "actor": actor,
        "since_s": session.resolver.clock() - waiting.since,
        **awaited_fields(session, waiting.ref_args),
    }


def _label(route: ActorRoute | None, method: MethodField) -> str:
    """Return Class.method for an actor call, as its worker does, or a task's function name."""
    name = name_of(method)
    return name if route is None or not route.class_name else f"{route.class_name}.{name}"


def counted_rows[T](
    items: Iterable[T],
    listed: int,
    row_of: Callable[[T], Row],
    kind_of: Callable[[T], Hashable],
    count_of: Callable[[T], int] = lambda _item: 1,
) -> list[Row]:
    """Return a few rows whose "count" fields add up to the number of all tasks.

    Args:
        items: tasks, calls or batches, oldest first.
        listed: the number of items that get their own rows. The others share one row for each kind,
            which describes the oldest of them.
        kind_of: returns equal values for items that may share a row.
        count_of: returns the number of tasks in an item.
    """
    rest = iter(items)
    rows = [{**row_of(item), "count": count_of(item)} for item in islice(rest, listed)]
    kinds: dict[Hashable, Row] = {}
    for item in rest:
        kind = kind_of(item)
        if kind not in kinds:
            kinds[kind] = {**row_of(item), "count": 0}
        kinds[kind]["count"] += count_of(item)
    return [*rows, *kinds.values()]


def waiting_rows(session: Session, listed: int) -> list[Row]:
    """Return folded rows for the tasks, calls and actors that wait for their arguments."""
    # The waiting items of one map share their origin.
    calls = {call.origin: call for call in session.resolver.calls() if call.ref_args}
    rows = counted_rows(
        calls,
        listed,
        lambda origin: {
            **_describe_waiting(session, calls[origin]),
            "task": object_id(session.process, origin.first),
        },
        attrgetter("name", "actor"),
        attrgetter("tasks"),
    )
    blocked = (
        (route, call)
        for route in session.actors.routes.values()
        for queue in route.wait_queues.values()
        for call in queue
        if call.arguments is not None and call.number in route.pending
    )
    return rows + _fold_calls(session, blocked, listed)


def unsent_call_rows(session: Session, listed: int) -> list[Row]:
    """Return folded rows for the calls whose actor has no worker or applies backpressure."""
    actors = session.actors
    calls = (
        (route, route.pending[row.number])
        for route in actors.routes.values()
        if route.process is None or route.process in actors.congested
        for row in route.outgoing
    )
    return _fold_calls(session, calls, listed)


def _fold_calls(
    session: Session, calls: Iterable[tuple[ActorRoute, ActorCall]], listed: int
) -> list[Row]:
    def row_of(item: tuple[ActorRoute, ActorCall]) -> Row:
        route, call = item
        task = object_id(session.process, call.number)
        return {"task": task, "name": _label(route, call.method), "actor": route.actor}

    return counted_rows(calls, listed, row_of, lambda item: (item[0], item[1].method))
