"""Explains one step of `why`: the state of an object, task, call, actor or process.

The query goes to the owner node of the id. That node asks the process concerned, checks its own
tables, and replies with one row: the kind, the state, a sentence, a duration, a stack, and the next
targets to explain. A state that cannot be determined is reported as unknown. The row of a
worker also has the exact "options" of the item of interest (wait_graph.py).
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.ids import (
    OBJECT_ID_BYTES,
    PROCESS_ID_BYTES,
    node_of,
    number_of,
    owner_of,
    task_number_of,
)
from zray.protocol.limits import PROCESS_STATE_S
from zray.protocol.packing import unpackb

from ..actor_manager.manager import ALIVE, STARTING
from ..processes.registry import Process
from ..resources.node_resources import read_request
from . import pending_reasons
from .pending_reasons import Row, row

if TYPE_CHECKING:
    from ..actor_manager.manager import Actor
    from ..node import Node
    from ..objects.reconstruction import TaskLineage
    from ..objects.types import ObjectEntry

_FOLLOWED_MAX = knobs.counts(4)
"""`why` follows this many of the objects that something waits for. Its text gives the number of
all."""
_RUNS_SHOWN_MAX = knobs.counts(4)
"""`why` names this many of a worker's running calls, and counts the others."""


async def explain(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Handle the query "explain", with the arguments {"id": bytes, "about": bytes}.

    Raises:
        RemoteProtocolError: the arguments are malformed.
    """
    target_id, about = arguments.get("id"), arguments.get("about", b"")
    if type(target_id) is not bytes or type(about) is not bytes:
        raise RemoteProtocolError("the id to explain must be bytes")
    if target_id == node.node_id:
        return [pending_reasons.at_this_node(node, _needs(about))]
    elif len(target_id) == PROCESS_ID_BYTES:
        return await _explain_process(node, target_id, about)
    elif len(target_id) == OBJECT_ID_BYTES:
        actor = node.actor_manager.actors.get(target_id)
        if actor is not None and actor.arguments is not None:
            return [_placed_actor(node, actor)]
        elif target_id in node.actor_manager.dead:
            return [_dead_actor(node, target_id)]
        else:
            return await _query_owner(node, target_id, actor)
    else:
        raise RemoteProtocolError("an id has 8 or 16 bytes")


def _needs(packed: bytes) -> dict[str, int]:
    try:
        return read_request(unpackb(packed))
    except (ValueError, TypeError) as error:
        raise RemoteProtocolError(f"the resource request is malformed: {error}") from None


def _awaited(waiters: Sequence[Mapping[str, Any]]) -> tuple[list[bytes], int]:
    """Return the listed objects that calls or threads wait for, and the number of all."""
    listed = [each for waiter in waiters for each in waiter.get("waits_for", ())]
    return listed, len(listed) + sum(waiter.get("unlisted", 0) for waiter in waiters)


def _next_steps(objects: list[bytes]) -> list[list[bytes]]:
    if len(objects) > _FOLLOWED_MAX:
        knobs.reached("_FOLLOWED_MAX")
    return [_next_step(each) for each in objects[:_FOLLOWED_MAX]]


def _next_step(target_id: bytes, about: bytes = b"") -> list[bytes]:
    """Return the next target to explain: [owner node, id, the item of interest there]."""
    return [node_of(target_id), target_id, about]


# -- objects, tasks and calls ----------------------------------------------------------------------


async def _query_owner(node: Node, object_id: bytes, actor: Actor | None) -> list[Any]:
    owner = owner_of(object_id)
    replies, silent = await node.process_queries.query([owner], object_id)
    about = replies[owner].get("about", {}) if owner in replies else None
    if actor is not None:
        return [_unready_actor(actor, about)]
    else:
        return [_object(node, object_id, about, silent.get(owner, ""))]


def _object(node: Node, object_id: bytes, about: Mapping[str, Any] | None, silent: str) -> Row:
    entry = node.objects.entries.get(object_id)
    is_lost = entry is not None and entry.outcome is node.objects.all_copies_lost_outcome
    if is_lost and (lineage := node.objects.reconstruction.producers.get(object_id)) is not None:
        return _reconstruction(node, object_id, lineage)
    if about is None:
        return _ownerless(node, object_id, entry, silent)
    explainer = _EXPLAINERS.get(about.get("state", ""))
    is_in_transfer = entry is not None and entry.pulling is not None
    if explainer is not None and not is_in_transfer:
        return explainer(node, object_id, about)
    if entry is not None:
        return _from_entry(node, object_id, entry)
    return row(
        "object",
        "UNKNOWN",
        f"process {owner_of(object_id).hex()} knows no such object: its last reference was dropped,"
        " or the id is wrong",
    )


def _reconstruction(node: Node, object_id: bytes, lineage: TaskLineage) -> Row:
    """Explain a task's result that has lost all its copies."""
    lost, number = "all its copies were lost", task_number_of(number_of(object_id))
    if missing := sorted(lineage.missing_inputs):
        text = f"{lost}, and its reconstruction waits for {_count(len(missing), 'argument')}"
        next_steps = _next_steps(missing)
        return row("task", "PENDING_ARGS_AVAIL", text, next=next_steps)
    if (task := pending_reasons.scheduled(node, owner_of(object_id), number)) is not None:
        return {**task, "text": f"{lost}, and its reconstruction is {task['text']}"}
    if reason := lineage.batch.unrepeatable_reason:
        return row("object", "LOST", f"{lost}, and get() raises, because {reason}")
    return row("object", "LOST", f"{lost}: get() runs its task again")


def _ownerless(node: Node, object_id: bytes, entry: ObjectEntry | None, silent: str) -> Row:
    owner = owner_of(object_id)
    if owner in node.processes.by_id:
        stopped = node.workers.is_stopped(owner)
        reason = "it is stopped (SIGSTOP, or a debugger)" if stopped else silent
        task = pending_reasons.scheduled(node, owner, task_number_of(number_of(object_id)))
        if task is not None:
            return task
        return row(
            "object", "UNKNOWN", f"its owner, process {owner.hex()}, does not reply: {reason}"
        )
    if entry is not None and entry.outcome is not None:
        return _from_entry(node, object_id, entry)
    return row(
        "object",
        "LOST",
        f"process {owner.hex()}, which was to produce it, no longer exists: get() raises",
    )


def _from_entry(node: Node, object_id: bytes, entry: ObjectEntry) -> Row:
    """Explain an object from its entry in the object directory."""
    size = f"{entry.nbytes} bytes, " if entry.nbytes else ""
    if entry.pulling is not None:
        locations = ", ".join(place.hex() for place in entry.locations)
        closed = {} if node.cluster is None else node.cluster.remote_objects.closed_ports()
        detours = "".join(f"; {closed[place]}" for place in entry.locations if place in closed)
        return row("object", "FETCHED", f"{size}being fetched from node {locations}{detours}")
    if entry.restoring:
        return row("object", "RESTORED", f"{size}being restored from disk after it was spilled")
    if entry.outcome is not None:
        return row("object", "READY", f"{size}it is ready: get() returns at once, or fetches it")
    if entry.locating is not None:
        owner_node = node.objects.ownership.owner_node(object_id)
        return row(
            "object",
            "ASKED",
            f"waiting for node {owner_node.hex()} to report that it is ready",
            next=[[owner_node, object_id, b""]],
        )
    return row("object", "PENDING", "its owner has not reported a result yet")


def _ready(_node: Node, _object_id: bytes, about: Mapping[str, Any]) -> Row:
    how = about.get("how", "a value")
    if how == "error":
        return row(
            "object",
            "FAILED",
            "the task or call that produces it has failed: get() raises its error",
        )
    return row("object", "READY", f"it is ready ({how}): get() returns at once, or fetches it")


def _waiting_for_arguments(_node: Node, _object_id: bytes, about: Mapping[str, Any]) -> Row:
    awaited, count = _awaited([about])
    return row(
        "call" if about.get("actor") else "task",
        "PENDING_ARGS_AVAIL",
        f"waits for {_count(count, 'argument')}, in the process that submitted it",
        name=about.get("name", ""),
        since_s=about.get("since_s"),
        next=_next_steps(awaited),
    )


def _being_batched(_node: Node, _object_id: bytes, about: Mapping[str, Any]) -> Row:
    return row(
        "task",
        "GATHERING",
        "its process is batching it with other tasks, and sends it within 2 ms unless the"
        " process is paused",
        name=about.get("name", ""),
    )


def _lease(node: Node, object_id: bytes, about: Mapping[str, Any]) -> Row:
    return pending_reasons.for_lease(node, owner_of(object_id), str(about.get("name", "")))


def _at_worker(_node: Node, object_id: bytes, about: Mapping[str, Any]) -> Row:
    worker = about["worker"]
    return row(
        "task",
        "SUBMITTED_TO_WORKER",
        f"its caller has sent it to worker {worker.hex()}",
        name=about.get("name", ""),
        next=[_next_step(worker, object_id)],
    )


def _submitted(node: Node, object_id: bytes, about: Mapping[str, Any]) -> Row:
    explanation = pending_reasons.scheduled(
        node, owner_of(object_id), task_number_of(number_of(object_id))
    )
    if explanation is not None:
        return explanation
    return row(
        "task",
        "SENT",
        "the node no longer tracks it: its result is in flight, or its worker has died and"
        " its process is checking which tasks were lost",
        name=about.get("name", ""),
    )


def _behind_earlier_call(_node: Node, _object_id: bytes, about: Mapping[str, Any]) -> Row:
    return row(
        "call",
        "PENDING_ARGS_AVAIL",
        "calls to an actor keep their order: an earlier one of the same process waits for its"
        " arguments",
        name=about.get("name", ""),
        next=[_next_step(each) for each in about.get("waits_for", [])],
    )


def _waits_for_actor(_node: Node, _object_id: bytes, about: Mapping[str, Any]) -> Row:
    return row(
        "call",
        "WAITS_FOR_ACTOR",
        "it will be sent as soon as its actor has a worker",
        name=about.get("name", ""),
        next=[_next_step(about["actor"])],
    )


def _sent(node: Node, object_id: bytes, about: Mapping[str, Any]) -> Row:
    worker, ahead = about["worker"], about.get("ahead", 0)
    behind = f", behind {_count(ahead, 'call')} of the same process" if ahead else ""
    process = node.processes.by_id.get(worker)
    kind = "worker" if process is None or process.role == "worker" else "program"
    text = f"sent to {kind} {worker.hex()}, where its actor lives{behind}"
    actor = node.actor_manager.actors.get(about["actor"])
    if actor is not None and actor.state == STARTING:
        start = "recovery" if actor.spec.is_journaled and actor.incarnation else "__init__"
        text = f"waits for its actor's {start} at {kind} {worker.hex()}{behind}"
    return row(
        "call",
        "SUBMITTED_TO_WORKER",
        text,
        name=about.get("name", ""),
        next=[_next_step(worker, object_id)],
    )


def _watch(_node: Node, _object_id: bytes, about: Mapping[str, Any]) -> Row:
    text = f"it is a zray.watch(), and resolves when actor {about['actor'].hex()} has ended"
    return row("object", "WATCHING", text)


_EXPLAINERS = {
    "WATCH": _watch,
    "READY": _ready,
    "HELD": _waiting_for_arguments,
    "GATHERING": _being_batched,
    "LEASE": _lease,
    "AT_WORKER": _at_worker,
    "SUBMITTED": _submitted,
    "BEHIND": _behind_earlier_call,
    "WAITS_FOR_ACTOR": _waits_for_actor,
    "SENT": _sent,
}


# -- actors ----------------------------------------------------------------------------------------


def _unready_actor(actor: Actor, about: Mapping[str, Any] | None) -> Row:
    awaited, count = _awaited([about or {}])
    return row(
        "actor",
        "DEPENDENCIES_UNREADY",
        f"its constructor waits for {_count(count, 'argument')}, in process"
        f" {actor.owner.hex()}, which created it",
        name=actor.spec.class_name,
        next=_next_steps(awaited),
    )


def _placed_actor(node: Node, actor: Actor) -> Row:
    name = actor.spec.class_name
    state = "RESTARTING" if actor.incarnation else "PENDING_CREATION"
    if actor.worker is not None:
        place = f"worker {actor.worker.hex()} of node {node_of(actor.worker).hex()}"
        next_steps = [_next_step(actor.worker, actor.actor)]
        if actor.is_served:
            process = node.processes.by_id.get(actor.worker)
            pid = "" if process is None else f", pid {process.pid}"
            text = f"it is served by program {actor.worker.hex()}{pid}"
            return row("actor", "ALIVE", text, name=name, next=next_steps)
        if actor.state == STARTING:
            text = f"its __init__ is queued or running at {place}"
            if actor.spec.is_journaled and actor.incarnation:
                text = f"it is recovering at {place}: its finished calls are being replayed"
            return row("actor", state, text, name=name, next=next_steps)
        assert actor.state == ALIVE
        return row("actor", "ALIVE", f"it lives at {place}", name=name, next=next_steps)
    return pending_reasons.actor(node, actor, state)


def _dead_actor(node: Node, actor_id: bytes) -> Row:
    record = node.local_tables.actor(actor_id)
    cause = "" if record is None or not record.death_cause else f": {record.death_cause}"
    name = "" if record is None else record.class_name
    return row("actor", "DEAD", f"it has ended{cause}", name=name)


# -- processes -------------------------------------------------------------------------------------


async def _explain_process(node: Node, process_id: bytes, about: bytes) -> list[Any]:
    process = node.processes.by_id.get(process_id)
    if process is None:
        text = "no such process exists (any more): its work is retried or fails"
        return [row("process", "DEAD", text)]
    item = about if len(about) == OBJECT_ID_BYTES else b""
    replies, silent = await node.process_queries.query([process_id], item)
    state = replies.get(process_id)
    kind = process.role
    if state is None:
        return [_silent(node, process, silent.get(process_id, ""))]
    journal_wait = ""
    if kind == "worker" or (about and "queued" in state):
        explanation = {**_worker(process.pid, state, about), "kind": kind}
        explanation["options"] = _options(process_id, state.get("edges", {}))
        journal_wait = "" if node.cluster is None else node.cluster.journals.why_held(process_id)
    else:
        explanation = _driver(process.pid, state)
    text = "; ".join(filter(None, (explanation["text"], journal_wait, _gcs_wait(node))))
    return [{**explanation, "text": text}]


def _options(process_id: bytes, edges: Mapping[str, Any]) -> list[list[list[bytes]]]:
    calls = [[_next_step(process_id, each) for each in option] for option in edges.get("calls", ())]
    return calls or [[*map(_next_step, option)] for option in edges.get("objects", ())]


def _gcs_wait(node: Node) -> str:
    """Return the reason why this node's requests to the GCS are stalled, or ""."""
    gcs = None if node.cluster is None else node.cluster.gcs
    if gcs is None or not (gcs.session.outage_reason and gcs.session.unanswered):
        return ""
    return f"this node's requests to the GCS are waiting: {gcs.session.outage_reason}"


def _silent(node: Node, process: Process, reason: str) -> Row:
    """Explain a process that did not reply."""
    state, text = (
        "SILENT",
        (f"does not reply: {reason}; native code may hold its interpreter, or the machine is busy"),
    )
    if node.workers.is_stopped(process.process_id, process.pid):
        text = "is stopped (SIGSTOP, or a debugger): `kill -CONT` resumes it"
    elif process.details.get("drives_itself"):
        state, text = (
            "BUSY",
            (
                "is busy with something else: its own loop drives zray, and has not called"
                f" it for {PROCESS_STATE_S:g} s; its messages are queued in order"
            ),
        )
    return row(process.role, state, f"pid {process.pid} {text}", pid=process.pid)


def _driver(pid: int, state: Mapping[str, Any]) -> Row:
    threads = [each for each in state.get("threads", []) if each.get("waits_for")]
    awaited, count = _awaited(threads or [state.get("awaited", {})])
    shown = threads or state.get("threads", [])[:1]
    return row(
        "driver",
        "WAITS" if awaited else "RUNS",
        f"pid {pid} waits for {_count(count, 'object')}" if awaited else f"pid {pid} runs",
        pid=pid,
        stack=[line for each in shown[:1] for line in each.get("stack", [])],
        next=_next_steps(awaited),
    )


def _worker(pid: int, state: Mapping[str, Any], about: bytes) -> Row:
    running = state.get("running", [])
    relevant = [run for run in running if about in (run["task"], run["actor"], b"")]
    edges = state.get("edges", {})
    blockers = {each for option in edges.get("calls", ()) for each in option}
    relevant = relevant or [run for run in running if run["task"] in blockers] or running
    text, position = _queue_position(state, about)
    unread = state.get("unread", [])
    tasks = [about] if about in unread else [run["task"] for run in relevant]
    if tasks and set(tasks) <= set(unread):
        name = next((run["name"] for run in running if run["task"] == tasks[0]), "a method")
        text = (
            f"pid {pid}{text}: runs {name}, a generator that waits for its reader, process"
            f" {owner_of(tasks[0]).hex()}, to take the items that it has yielded"
        )
        return row("worker", "WAITS", text, pid=pid, name=name, queue_position=position)
    if stack := state.get("loop_stack"):
        text = f"pid {pid}{text}: its event loop runs a background task or a callback"
        return row("worker", "RUNNING", text, pid=pid, queue_position=position, stack=stack)
    if not running:
        idle = "it is idle: the work that was sent to it has not arrived or has finished"
        return row("worker", "IDLE", f"pid {pid}: {text or idle}", pid=pid)
    awaited, count = _awaited(relevant)
    if not awaited and any(run["task"] == run["actor"] for run in relevant):
        awaited, count = _awaited([state.get("awaited", {})])
    first = relevant[0]
    runs_text = "; ".join(_run_text(run) for run in relevant[:_RUNS_SHOWN_MAX])
    if len(relevant) > _RUNS_SHOWN_MAX:
        knobs.reached("_RUNS_SHOWN_MAX")
        runs_text += f"; and {len(relevant) - _RUNS_SHOWN_MAX} more"
    waits = f", which waits for {_count(count, 'object')}" if awaited else ""
    if signal := edges.get("signal"):
        waits = f", which {signal}"
    return row(
        "worker",
        "WAITS" if waits else "RUNNING",
        f"pid {pid}{text}: runs {runs_text}{waits}",
        pid=pid,
        name=first["name"],
        since_s=first.get("since_s"),
        queue_position=position,
        queue_len=state.get("queued_count", 0),
        stack=first.get("stack", []),
        next=_next_steps(awaited),
    )


def _queue_position(state: Mapping[str, Any], about: bytes) -> tuple[str, int | None]:
    """Return an item's position in the worker's queue, as text and as a number from 1 on."""
    queued = state.get("queued", [])
    for position, each in enumerate(queued, 1):
        if each["task"] == about and each.get("count", 1) == 1:
            return (
                f", where it is number {position} of {state['queued_count']} in the queue",
                position,
            )
    of_actor = sum(each.get("count", 1) for each in queued if about and each["actor"] == about)
    return (f", where {_count(of_actor, 'call')} wait for it", None) if of_actor else ("", None)


def _run_text(run: Mapping[str, Any]) -> str:
    since, name = run.get("since_s"), run["name"]
    if run.get("key"):
        name = f"{name} of key {run['key']}"
    return name if since is None else f"{name} for {since:.1f} s"


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
