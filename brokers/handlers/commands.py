"""Carries out the commands of the scheduler, the actor manager and the object directory.

One command may produce others, so perform_all() repeats until all three lists are empty.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import messages, outcome, peer_messages
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import node_of
from zray.protocol.runtime_env import setup_s
from zray.serialization.exceptions import encode_exception
from zray.store.journal import remove_journal

from ..actor_manager import death_notices, manager
from ..failover import object_recovery
from ..objects import types
from ..processes import outbox
from ..processes.registry import Process
from ..scheduling import types as scheduling

if TYPE_CHECKING:
    from ..interfaces import NodeParts
    from ..scheduling.spillback_handlers import Loans

_EVENTS_MAX = 1000
"""The limit on events for tasks that fail together. A whole queue may fail when a node is lost."""


def perform_all(node: NodeParts) -> None:
    """Carry out all pending commands, send the replies that waited for them, and commit."""
    _perform_commands(node)
    while node.actor_ends.serve():
        _perform_commands(node)
    node.catalog.commit()


def _perform_commands(node: NodeParts) -> None:
    scheduler, actors, objects = node.scheduler, node.dispatcher, node.objects
    while scheduler.commands or actors.commands or objects.commands:
        for machine in (scheduler, actors):
            if machine.commands:
                commands: list[Any] = machine.commands.take()
                states: dict[bytes, list[Any]] = {}
                starts: dict[bytes, list[Any]] = {}
                for command in commands:
                    kind = type(command)
                    if kind is manager.TellState:
                        states.setdefault(command.process, []).append(_state_row(node, command))
                    elif kind is manager.Start:
                        _gather_start(node, command, starts)
                    else:
                        _PERFORM[kind](node, command)
                _send_gathered(node, states, starts)
        if objects.commands:
            perform_objects(node)


def perform_objects(node: NodeParts) -> None:
    """Carry out the object directory's pending commands."""
    commands, node.objects.commands = node.objects.commands, []
    located: dict[bytes, list[Any]] = {}
    remote: list[types.Command] = []
    for command in commands:
        if isinstance(command, types.Locate):
            if command.process == types.LINEAGE:
                node.objects.reconstruction.arrived(command.object, command.outcome)
                continue
            if command.process == types.COPIES:
                node.objects.copies.arrived(command.object)
                continue
            if command.process == types.TAKEOVER:
                continue  # The new holder fetches it when the owner node asks again.
            requester = node.post.process_of(command.process)
            row = (command.object, command.outcome, requester.locate_ticket if requester else 0)
            located.setdefault(command.process, []).append(row)
        elif isinstance(command, types.LocateTicket):
            if (requester := node.post.process_of(command.process)) is not None:
                requester.locate_ticket = max(requester.locate_ticket, command.ticket)
        elif type(command) in _PERFORM:
            _PERFORM[type(command)](node, command)
        else:
            remote.append(command)
    if remote and node.cluster is not None:
        node.cluster.objects_elsewhere.perform(remote)
    for process, rows in located.items():
        node.post.send(process, messages.LOCATED, rows)


def _send_gathered(
    node: NodeParts,
    states: dict[bytes, list[Any]],
    starts: dict[bytes, list[Any]],
) -> None:
    for worker, rows in starts.items():
        node.post.send(worker, messages.START_ACTOR, rows)
    for process, rows in states.items():
        death_notices.tell_states(node.post, process, rows)


def _tell(node: NodeParts, message: outbox.Tell) -> None:
    node.post.tell(message.peer, message.kind, *message.fields)


def _send(node: NodeParts, message: outbox.Send) -> None:
    node.post.send(message.peer, message.kind, *message.fields, payloads=message.payloads)


# -- scheduler -------------------------------------------------------------------------------------


def _run(node: NodeParts, command: scheduling.Run) -> None:
    work = command.work
    task_class = work.task_class
    process = node.post.process_of(command.worker)
    if process is not None:
        process.acquainted.add(task_class.client)
    spec = task_class.spec if command.introduce else None
    node.post.send(
        command.worker,
        messages.RUN,
        task_class.client,
        task_class.key[1],
        spec,
        work.first,
        work.count,
        command.low,
        command.high,
        work.mode,
        list(command.gpu_ids),
        [],
        payloads=(work.payload,),
    )
    if command.introduce:
        worker = node.workers.by_process.get(command.worker)
        if worker is not None:
            worker.label = task_class.spec.name  # The plain name, even for a speculative attempt.


def _look(node: NodeParts, command: scheduling.Look) -> None:
    node.scheduler.times.looked(command.worker, node.workers.cpu_s(command.worker))


def _suspect(node: NodeParts, command: scheduling.Suspect) -> None:
    if node.cluster is not None and command.worker in node.cluster.borrowed:
        node.cluster.loans.suspect(command.worker)
    elif node.workers.is_stopped(command.worker):
        node.scheduler.seize(command.worker)


def _granted(node: NodeParts, command: scheduling.Granted) -> None:
    endpoint = None
    process = node.processes.by_id.get(command.worker or b"")
    if process is None:
        command.worker = None  # The worker has died in this iteration.
    else:
        process.acquainted.add(command.client)
        endpoint = process.details["endpoint"]
    node.post.send(
        command.client,
        messages.LEASED,
        command.class_number,
        command.worker,
        endpoint,
        command.recalled,
    )


def _fork(node: NodeParts, command: scheduling.Fork) -> None:
    for done in range(command.count):
        try:
            starting = len(node.processes.starting)
            worker = node.workers.fork(command.env, starting=starting)
        except OSError as error:
            node.put_off(scheduling.Fork(command.env, command.count - done), error)
            return
        # The worker may have to install packages before it can send HELLO.
        node.processes.forked(worker.process, node.loop.now + setup_s(dict(command.env)))
        has_task_log = worker.region >= 0
        node.scheduler.worker_forked(worker.process, command.env, takes_notes=has_task_log)


def kill_worker(node: NodeParts, worker: bytes) -> None:
    """Kill a local worker, or ask a remote worker's node to kill it."""
    if node.cluster is not None and node_of(worker) != node.process:
        node.cluster.members.send(node_of(worker), peer_messages.END_WORKER, worker)
    else:
        node.workers.kill(worker)


def _kill(node: NodeParts, command: scheduling.Kill) -> None:
    kill_worker(node, command.worker)


def _tasks_failed(
    node: NodeParts, client: bytes, first: int, items: list[int], name: str, error: Exception
) -> None:
    for item in items[:_EVENTS_MAX]:
        node.catalog.task_failed(client, first + item, name, str(error))
    node.catalog.sums.ran(name, False, ran=len(items), failed=len(items), busy_s=0.0)
    failure = outcome.error(encode_exception(error, where="node"))
    node.post.send(client, messages.TASK_FAILED, first, items, failure)


def _end_tasks(
    node: NodeParts, command: scheduling.Fail | scheduling.Unschedulable, error: Exception
) -> None:
    """Fail tasks, and notify their submitter or the lineage reconstruction that ran them."""
    client, first, items = command.client, command.first, command.items
    if command.is_again:
        numbers = [first + item for item in items]
        node.objects.reconstruction.failed(client, numbers, str(error))
    else:
        _tasks_failed(node, client, first, items, command.name, error)


def _fail(node: NodeParts, command: scheduling.Fail) -> None:
    kind = errors.OutOfMemoryError if command.lacks_memory else errors.WorkerCrashedError
    error = kind(
        f"task {command.name} did not finish: {command.reason}; its max_retries are used up"
    )
    _end_tasks(node, command, error)


def _by_loans(perform: Callable[[Loans, Any], None]) -> Callable[[NodeParts, Any], None]:
    """Wrap the handler of a spillback command, which only occurs in a cluster."""

    def handler(node: NodeParts, command: Any) -> None:
        if node.cluster is not None:
            perform(node.cluster.loans, command)

    return handler


def _unschedulable(node: NodeParts, command: scheduling.Unschedulable) -> None:
    kind = errors.TaskPlacementGroupRemovedError if command.group else errors.TaskUnschedulableError
    error = kind(f"task {command.name} can't run: {command.reason}")
    _end_tasks(node, command, error)


def _claim_refused(node: NodeParts, command: scheduling.ClaimRefused) -> None:
    kind = (
        errors.ActorPlacementGroupRemovedError if command.group else errors.ActorUnschedulableError
    )
    error: errors.ZrayError = kind(f"the actor can't be placed: {command.reason}")
    actor = node.dispatcher.actors.get(command.actor)
    if actor is not None and actor.journal_at and not command.group:
        error = death_notices.journal_lost(actor, actor.journal_at)
    cause = outcome.error(encode_exception(error, where="node"))
    node.dispatcher.claim_refused(command.actor, cause)


def _cancelled_early(node: NodeParts, command: scheduling.Cancelled) -> None:
    work = command.work
    for name, items in work.by_name(command.items):
        for item in items:
            _cancelled(node, work.task_class.client, work.first, item, name)


def _claimed(node: NodeParts, command: scheduling.Claimed) -> None:
    if command.worker not in node.scheduler.workers:
        # The worker has died in this iteration. That freed its resources, except a grant in a
        # shared worker.
        if command.in_host and command.grant is not None:
            _release_grant(node, manager.ReleaseGrant(command.grant))
        node.dispatcher.claim_lost(command.actor)
        return
    node.dispatcher.claimed(command.actor, command.worker, command.grant, in_host=command.in_host)


# -- actor manager -------------------------------------------------------------------------------


def _state_row(node: NodeParts, command: manager.TellState) -> list[Any]:
    actor = node.dispatcher.actors.get(command.actor)
    if actor is None:
        cause = death_notices.of_death(command.actor, node.dispatcher.dead.get(command.actor))
        return [command.actor, "DEAD", None, None, 1 << 30, cause, None]
    endpoint = None
    if actor.worker is not None:
        process = node.post.process_of(actor.worker)
        if process is not None:
            process.acquainted.add(command.process)
            endpoint = process.details["endpoint"]
    place = (actor.state, actor.worker, endpoint, actor.incarnation)
    cause = death_notices.of_lost_life(actor)
    return [actor.actor, *place, cause, _begun_for(command.process, actor)]


def _begun_for(receiver: bytes, actor: manager.Actor) -> Any:
    """Return the receiver's last call that had started in the actor's previous incarnation.

    For a node, the result maps each of its processes to that call. None means unknown, and -1 that
    the actor's journal deduplicates the calls.
    """
    if actor.is_journaled:
        return -1
    started_calls = actor.begun
    if started_calls is None:
        return None
    if receiver == node_of(receiver):
        return {
            caller: last for caller, last in started_calls.items() if node_of(caller) == receiver
        }
    return started_calls.get(receiver, 0)


def _gather_start(node: NodeParts, command: manager.Start, starts: dict[bytes, list[Any]]) -> None:
    actor = node.dispatcher.actors.get(command.actor)
    if actor is None or actor.worker is None:
        return
    if node.cluster is not None and not node.cluster.hosting.starts(command):
        return
    owner = node.processes.by_id.get(actor.owner)
    endpoint = owner.details["endpoint"] if owner is not None else ""
    starts.setdefault(actor.worker, []).append(
        [
            actor.actor,
            actor.incarnation,
            actor.class_id,
            {**actor.details, "gpus": list(_gpus(node, actor))},
            actor.arguments,
            [actor.owner, endpoint],
        ]
    )
    worker = node.workers.by_process.get(actor.worker)
    if worker is not None:
        worker.label = actor.details["class"]


def _gpus(node: NodeParts, actor: manager.Actor) -> tuple[str, ...]:
    if actor.grant is not None:
        return actor.grant.gpu_ids
    state = node.scheduler.workers.get(actor.worker or b"")
    if state is None:
        return ()
    return state.grant.gpu_ids if state.grant is not None else state.gpu_ids


def _move_actors(node: NodeParts, command: scheduling.MoveActors) -> None:
    node.dispatcher.move(command.worker)


def _release_grant(node: NodeParts, command: manager.ReleaseGrant) -> None:
    node.resources.release(command.grant)
    node.scheduler.pump()


def _record(node: NodeParts, command: manager.Record) -> None:
    actor = node.dispatcher.actors.get(command.actor)
    if node.cluster is not None:
        node.cluster.inherited_actors.changed(command.actor)
    if actor is None or actor.state == manager.ALIVE:
        node.estates.settled(command.actor)
    is_last_start = actor is None or (actor.state == manager.ALIVE and not actor.restarts_left)
    if is_last_start and (pins := node.estates.unpin_arguments(command.actor)):
        # Deferred like any REMOVE_REF, because the worker's ADD_REF of these objects may still be
        # unread.
        node.releases.append((types.ESTATE, pins, []))
    if actor is None:
        node.objects.actor_ended(command.actor)
        node.catalog.actor_died(command.actor)
        _forget_journal(node, command.actor)
        is_free = node.cluster is None or node.cluster.hosting.died(command.actor)
        node.shared_tables.actor_died(command.actor, keeps_name=not is_free)
    else:
        place = (actor.reported_state, actor.worker or b"", actor.incarnation, actor.restarts_left)
        node.catalog.actor_changed(actor.actor, *place)
        node.shared_tables.actor_changed(actor.actor, *place)
        node.actor_ends.changed(actor.actor)


def _forget_journal(node: NodeParts, actor: bytes) -> None:
    death = node.dispatcher.dead.get(actor)
    if death is None or not death.journal_at:
        return
    remove_journal(node.directory, actor)  # The journal itself, or the owner node's replica.
    if death.journal_at != node.process and node.cluster is not None:
        node.cluster.members.send(death.journal_at, peer_messages.JOURNAL_OVER, actor)


def _claim(node: NodeParts, command: scheduling.Claim) -> None:
    actor = node.dispatcher.actors.get(command.actor)
    if actor is not None:
        node.scheduler.fitting.claimed(command, actor.details)
        command.is_again = actor.incarnation > 0
    node.scheduler.claim(command)
    node.scheduler.pump()


def _withdraw(node: NodeParts, command: manager.Withdraw) -> None:
    node.scheduler.withdraw(command.actor)


def _give_journal(node: NodeParts, command: manager.GiveJournal) -> None:
    actor = node.dispatcher.actors.get(command.actor)
    if actor is None or node.cluster is None:
        return
    if actor.survives_node:
        node.cluster.journals.give(command.actor, command.host)
        return
    # The actor's placement group has moved. Restarting it without its state would be worse than
    # failing.
    error = death_notices.journal_lost(actor, command.left_at)
    node.dispatcher.kill(
        command.actor, outcome.error(encode_exception(error, where="node")), no_restart=True
    )


# -- object directory ----------------------------------------------------------------------------


def _free_extent(node: NodeParts, command: types.FreeExtent) -> None:
    node.store.free_extent(command.offset)
    if node.store.waiting:
        node.store.serve(node.loop.now)


def _delete_spilled(node: NodeParts, command: types.DeleteSpilled) -> None:
    node.store.spill.delete(command.file)


def _restore(node: NodeParts, command: types.Restore) -> None:
    object_id = command.object

    def failed(error: Exception) -> None:
        is_lost = isinstance(error, errors.ObjectLostError)
        if is_lost and node.objects.reconstruction.unreadable(object_id):
            return
        failure = outcome.error(encode_exception(error, where="node"))
        node.objects.restore_failed(object_id, failure)

    node.store.restore(object_id, node.loop.now, failed)


def _left_behind(node: NodeParts, command: types.LeftBehind) -> None:
    node.post.send(command.owner, messages.LEFT_BEHIND, command.objects)


def _copied(node: NodeParts, command: types.Copied) -> None:
    if node.cluster is not None:
        node.cluster.journals.copied(command.actor, command.question)


def _unreferenced(node: NodeParts, command: types.Unreferenced) -> None:
    node.dispatcher.unreferenced(command.actor)


_PERFORM: dict[type, Callable[[Any, Any], None]] = {
    outbox.Tell: _tell,
    outbox.Send: _send,
    scheduling.Run: _run,
    scheduling.Look: _look,
    scheduling.Suspect: _suspect,
    scheduling.Granted: _granted,
    scheduling.Fork: _fork,
    scheduling.Kill: _kill,
    scheduling.Cancelled: _cancelled_early,
    scheduling.Fail: _fail,
    scheduling.Claimed: _claimed,
    scheduling.Claim: _claim,
    manager.ReleaseGrant: _release_grant,
    manager.Record: _record,
    manager.Silenced: lambda node, command: node.actor_ends.changed(command.actor),
    manager.Withdraw: _withdraw,
    manager.GiveJournal: _give_journal,
    types.FreeExtent: _free_extent,
    types.DeleteSpilled: _delete_spilled,
    types.Restore: _restore,
    types.LeftBehind: _left_behind,
    types.Unreferenced: _unreferenced,
    types.Copied: _copied,
    types.Reconstruct: lambda node, _command: node.objects.reconstruction.serve(),
    types.RunAgain: object_recovery.run_again,
    scheduling.Borrow: _by_loans(lambda handlers, command: handlers.borrow(command)),
    scheduling.GiveBack: _by_loans(lambda handlers, command: handlers.give_back(command)),
    scheduling.Lend: _by_loans(lambda handlers, command: handlers.lend(command)),
    scheduling.MoveActors: _move_actors,
    scheduling.Offer: _by_loans(lambda handlers, command: handlers.offer(command)),
    scheduling.LoanLost: _by_loans(lambda handlers, command: handlers.lost(command)),
    scheduling.Unschedulable: _unschedulable,
    scheduling.ClaimRefused: _claim_refused,
}


def cancel(
    node: NodeParts,
    process: Process,
    worker: bytes | None,
    first: int,
    item: int,
    force: bool,
    recursive: bool,
    name: str,
) -> None:
    """Handle CANCEL: remove a queued task, interrupt a running one, or kill its worker."""
    client = process.identity
    if worker is None:
        removed, worker = node.scheduler.cancel(client, first, item, force=force)
        if removed:
            _cancelled(node, client, first, item, name)
            return
    if worker is None:
        return  # The task has finished, so its outcome stands.
    if force:
        node.scheduler.forgive(worker, client, first, item)
        _cancelled(node, client, first, item, name)
        kill_worker(node, worker)
    else:
        node.post.tell(worker, messages.INTERRUPT, client, first, item, recursive)


def _cancelled(node: NodeParts, client: bytes, first: int, item: int, name: str) -> None:
    error = task_cancelled(f"task {name} was cancelled", client, first + item)
    _tasks_failed(node, client, first, [item], name, error)
