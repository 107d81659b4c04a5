"""Carries out the commands of the scheduler, the actor manager and the object directory.

One command may produce others, so perform_all() repeats until all three lists are empty.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.journal.journal import journal_exists, journal_path
from zray.protocol import knobs, messages, outcome, peer_messages
from zray.protocol.arguments import calls_in
from zray.protocol.cancelled import task_cancelled
from zray.protocol.end_reasons import NODE_STOPPED
from zray.protocol.ids import NODE_PREFIX_BYTES, node_of, owner_in
from zray.protocol.rows import ActorAge, ActorStart, ActorStatus
from zray.protocol.runtime_env import preload_of, setup_timeout_s
from zray.serialization.exceptions import encode_exception

from ..actor_manager import death_notices, manager
from ..failover import object_recovery
from ..objects import types
from ..processes import outbox
from ..processes.registry import Process
from ..scheduling import types as scheduling
from ..scheduling.kept_grants import KeptGrant

if TYPE_CHECKING:
    from ..node import Node
    from .spillback import SpillbackHandlers

_FORKS_MAX = knobs.raises((1 << 31) - (1 << 20))
"""The workers that a node starts in its life, because their ids have 31 bits. The node then stops,
and its drivers raise NodeDiedError."""
_EVENTS_MAX = knobs.counts(1000)
"""The limit on events for tasks that fail together. A whole queue may fail when a node is lost. The
function's statistics count them all."""


def perform_all(node: Node) -> None:
    """Carry out all pending commands, send the replies that waited for them, and commit."""
    _perform_commands(node)
    while node.actor_terminations.serve():
        _perform_commands(node)
    node.local_tables.commit()


def _perform_commands(node: Node) -> None:
    scheduler, actors, objects = node.scheduler, node.actor_manager, node.objects
    while scheduler.commands or actors.commands or objects.commands:
        for machine in (scheduler, actors):
            if machine.commands:
                commands: list[Any] = machine.commands.take()
                states: dict[bytes, list[ActorStatus]] = {}
                starts: dict[bytes, list[ActorStart]] = {}
                for command in commands:
                    kind = type(command)
                    if kind is manager.PublishActorState:
                        states.setdefault(command.process, []).append(_state_row(node, command))
                    elif kind is manager.Start:
                        _gather_start(node, command, starts)
                    else:
                        _PERFORM[kind](node, command)
                _send_gathered(node, states, starts)
        if objects.commands:
            perform_objects(node)


def perform_objects(node: Node) -> None:
    """Carry out the object directory's pending commands."""
    commands, node.objects.commands = node.objects.commands, []
    located: dict[bytes, list[tuple[bytes, bytes, int]]] = {}
    remote: list[types.Command] = []
    for command in commands:
        if isinstance(command, types.Locate):
            if command.process == types.LINEAGE:
                node.objects.reconstruction.on_input_ready(command.object, command.outcome)
                continue
            if command.process == types.REPLICATION_WAITER:
                node.objects.replication.arrived(command.object)
                continue
            if command.process == types.FAILOVER_HOLDER:
                continue  # The new holder fetches it when the owner node asks again.
            if command.process == types.KEPT_CALLS_HOLDER:
                continue  # handover.py polls the entry.
            requester = node.sender.process_of(command.process)
            row = (command.object, command.outcome, requester.locate_ticket if requester else 0)
            located.setdefault(command.process, []).append(row)
        elif isinstance(command, types.LocateTicket):
            if (requester := node.sender.process_of(command.process)) is not None:
                requester.locate_ticket = max(requester.locate_ticket, command.ticket)
        elif type(command) in _PERFORM:
            _PERFORM[type(command)](node, command)
        else:
            remote.append(command)
    if remote and node.cluster is not None:
        node.cluster.remote_objects.perform(remote)
    for process, rows in located.items():
        node.sender.send(process, messages.Located(rows))


def _send_gathered(
    node: Node,
    states: dict[bytes, list[ActorStatus]],
    starts: dict[bytes, list[ActorStart]],
) -> None:
    for worker, actors in starts.items():
        node.sender.send(worker, messages.StartActor(actors))
    for process, rows in states.items():
        death_notices.send_states(node.sender, process, rows)


def _fence_replies(node: Node, worker: bytes) -> None:
    """Keep the notice of a kill, which precedes the worker's end, behind that worker's replies."""
    if node.cluster is not None and (process := node.processes.by_id.get(worker)) is not None:
        node.cluster.relays.fence(process)


def _notify(node: Node, command: outbox.Notify) -> None:
    if type(command.message) is messages.EndActor:
        _fence_replies(node, command.peer)
    node.sender.notify(command.peer, command.message)


def _send(node: Node, command: outbox.Send) -> None:
    node.sender.send(command.peer, command.message, payloads=command.payloads)


# -- scheduler -------------------------------------------------------------------------------------


def _run(node: Node, command: scheduling.Run) -> None:
    work = command.work
    task_class = work.task_class
    process = node.sender.process_of(command.worker)
    if process is not None:
        process.death_subscribers.add(task_class.client)
    spec = task_class.spec if command.introduce else None
    arguments = work.arguments_of(command.low, command.high)
    worker_node = node_of(command.worker)
    # Most batches name no object of their submitter, and need no decoding.
    if worker_node != node.node_id and node.cluster is not None and task_class.client in arguments:
        calls = calls_in(arguments)[command.low : command.high]
        node.cluster.remote_objects.inline.push_arguments(worker_node, calls)
    node.sender.send(
        command.worker,
        messages.Run(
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
            command.is_first,
            work.is_retry,
        ),
        payloads=(arguments,),
        send_by=command.send_by,
    )
    if command.introduce:
        worker = node.workers.by_process.get(command.worker)
        if worker is not None:
            worker.label = task_class.spec.name  # The plain name, even for a speculative attempt.


def _sample_cpu_time(node: Node, command: scheduling.SampleCpuTime) -> None:
    node.scheduler.durations.on_cpu_sample(command.worker, node.workers.cpu_s(command.worker))


def _probe_worker(node: Node, command: scheduling.ProbeWorker) -> None:
    if node.cluster is not None and command.worker in node.cluster.remote_workers:
        node.cluster.spillback_handlers.probe_worker(command.worker)
    elif node.workers.is_stopped(command.worker):
        node.scheduler.steal_from_stopped(command.worker)


def _lease_reply(node: Node, command: scheduling.LeaseReply) -> None:
    endpoint = ""
    process = node.processes.by_id.get(command.worker or b"")
    if process is None:
        command.worker = None  # The worker has died in this iteration.
    else:
        process.death_subscribers.add(command.client)
        endpoint = process.details["endpoint"]
    task_class = node.scheduler.classes.get((command.client, command.class_number))
    owner = b"" if task_class is None else owner_in(task_class.spec.env_vars)
    node.sender.send(
        command.client,
        messages.Leased(command.class_number, command.worker, endpoint, command.is_revoked, owner),
    )


def _fork(node: Node, command: scheduling.Fork) -> None:
    for done in range(command.count):
        try:
            starting = len(node.processes.starting)
            worker = node.workers.fork(command.env, starting=starting)
        except OSError as error:
            node.defer_fork(scheduling.Fork(command.env, command.count - done), error)
            return
        # A template's imports have a time limit of their own. preloading.py restarts the clock.
        wait_s = math.inf if preload_of(dict(command.env)) else setup_timeout_s(dict(command.env))
        node.processes.forked(worker.process, node.loop.now + wait_s)
        has_task_log = worker.region >= 0
        node.scheduler.worker_forked(worker.process, command.env, has_task_log=has_task_log)
        if int.from_bytes(worker.process[NODE_PREFIX_BYTES:]) > _FORKS_MAX:
            knobs.reached("_FORKS_MAX")
            node.loop.stop("it has used up its worker ids: start it again")


def kill_worker(node: Node, worker: bytes) -> None:
    """Kill a local worker, or ask a remote worker's node to kill it."""
    if node.cluster is not None and node_of(worker) != node.node_id:
        node.cluster.members.send(node_of(worker), peer_messages.KillWorker(worker))
    else:
        node.workers.kill(worker)


def _kill(node: Node, command: scheduling.Kill) -> None:
    _fence_replies(node, command.worker)
    if not node.handovers.delay_kill(command.worker):
        kill_worker(node, command.worker)


def _tasks_failed(
    node: Node,
    client: bytes,
    first: int,
    items: list[int],
    name: str,
    error: Exception,
    failure: bytes = b"",
) -> None:
    if len(items) > _EVENTS_MAX:
        knobs.reached("_EVENTS_MAX")
    for item in items[:_EVENTS_MAX]:
        node.local_tables.task_failed(client, first + item, name, str(error))
    node.local_tables.function_stats.add(name, False, ran=len(items), failed=len(items), busy_s=0.0)
    failure = failure or outcome.error(encode_exception(error, where="node"))
    node.sender.send(client, messages.TaskFailed(first, items, failure))


def _end_tasks(
    node: Node,
    command: scheduling.Fail | scheduling.Unschedulable,
    error: Exception,
    failure: bytes = b"",
) -> None:
    """Fail tasks, and notify their submitter or the lineage reconstruction that ran them.

    Args:
        failure: the outcome for the submitter, if a worker has already encoded the error.
    """
    client, first, items = command.client, command.first, command.items
    if command.is_reconstruction:
        numbers = [first + item for item in items]
        node.objects.reconstruction.failed(client, numbers, str(error))
    else:
        _tasks_failed(node, client, first, items, command.name, error, failure)


def _fail(node: Node, command: scheduling.Fail) -> None:
    if command.load_error:
        _end_tasks(node, command, errors.SerializationError(command.reason), command.load_error)
        return
    kind = errors.OutOfMemoryError if command.out_of_memory else errors.WorkerCrashedError
    error = kind(
        f"task {command.name} did not finish: {command.reason}; its max_retries are used up"
    )
    _end_tasks(node, command, error)


def _in_cluster(
    perform: Callable[[SpillbackHandlers, Any], None],
) -> Callable[[Node, Any], None]:
    """Wrap the handler of a spillback command, which only occurs in a cluster."""

    def handler(node: Node, command: Any) -> None:
        if node.cluster is not None:
            perform(node.cluster.spillback_handlers, command)

    return handler


def _unschedulable(node: Node, command: scheduling.Unschedulable) -> None:
    kind = errors.TaskPlacementGroupRemovedError if command.group else errors.TaskUnschedulableError
    error = kind(f"task {command.name} can't run: {command.reason}")
    _end_tasks(node, command, error)


def _worker_request_refused(node: Node, command: scheduling.WorkerRequestRefused) -> None:
    kind = (
        errors.ActorPlacementGroupRemovedError if command.group else errors.ActorUnschedulableError
    )
    error: errors.ZrayError = kind(f"the actor can't be placed: {command.reason}")
    actor = node.actor_manager.actors.get(command.actor)
    is_lost = actor is not None and bool(actor.journal_node) and not command.group
    if actor is not None and is_lost:
        error = death_notices.journal_lost_error(actor, actor.journal_node)
    cause = outcome.error(encode_exception(error, where="node"))
    node.actor_manager.request_refused(command.actor, cause, lost=is_lost)


def _cancelled_early(node: Node, command: scheduling.Cancelled) -> None:
    work = command.work
    for name, items in work.by_name(command.items):
        for item in items:
            _cancelled(node, work.task_class.client, work.first, item, name)


def _worker_assigned(node: Node, command: scheduling.WorkerAssigned) -> None:
    if command.worker not in node.scheduler.workers:
        # The worker has died in this iteration. That freed its resources, except a grant in a
        # shared worker.
        if command.in_shared_worker and command.grant is not None:
            _release_grant(node, manager.ReleaseGrant(command.grant))
        node.actor_manager.assignment_lost(command.actor)
        return
    node.actor_manager.worker_assigned(
        command.actor, command.worker, command.grant, in_shared_worker=command.in_shared_worker
    )


# -- actor manager -------------------------------------------------------------------------------


def _state_row(node: Node, command: manager.PublishActorState) -> ActorStatus:
    actor = node.actor_manager.actors.get(command.actor)
    if actor is None:
        return death_notices.death_row(command.actor, node.actor_manager.dead.get(command.actor))
    endpoint = None
    if actor.worker is not None:
        process = node.sender.process_of(actor.worker)
        if process is not None:
            process.death_subscribers.add(command.process)
            endpoint = process.details["endpoint"]
    place = (actor.state, actor.worker, endpoint, actor.incarnation)
    cause = death_notices.restart_outcome(actor)
    started = _started_calls_of(node, command.process, actor)
    crash = death_notices.crashed_calls(actor.crash)
    return ActorStatus(actor.actor, *place, cause, started, crash, owner=actor.ends_with)


def _started_calls_of(
    node: Node, receiver: bytes, actor: manager.Actor
) -> int | dict[bytes, int] | None:
    """Return the receiver's last call that had started in the actor's previous incarnation.

    For a node, the result maps each caller that it may act for to that call: its own processes, and
    remote drivers whose calls it may keep. None means unknown, and -1 that the actor's journal
    deduplicates the calls, or that no incarnation has run any.
    """
    if actor.spec.is_journaled:
        return -1
    if actor.incarnation and actor.incarnation == actor.lifecycle.load_failures:
        return -1
    started_calls = actor.started_calls
    if started_calls is None:
        return None
    if receiver == node_of(receiver):
        others = (
            {each.node for each in node.cluster.members.nodes} if node.cluster else set[bytes]()
        )
        others = (others | {node.node_id}) - {receiver}
        return {each: last for each, last in started_calls.items() if node_of(each) not in others}
    return started_calls.get(receiver, 0)


def _gather_start(
    node: Node, command: manager.Start, starts: dict[bytes, list[ActorStart]]
) -> None:
    actor = node.actor_manager.actors.get(command.actor)
    if actor is None or actor.worker is None or not node.revival.may_start(actor):
        return
    if node.cluster is not None and not node.cluster.lease_enforcement.prepare_start(command):
        return
    owner = node.processes.by_id.get(actor.owner)
    endpoint = owner.details["endpoint"] if owner is not None else ""
    assert actor.arguments is not None
    starts.setdefault(actor.worker, []).append(
        ActorStart(
            actor.actor,
            actor.incarnation,
            actor.class_id,
            actor.spec,
            actor.arguments,
            (actor.owner, endpoint),
            actor.lifecycle,
            list(_gpus(node, actor)),
            ActorAge(actor.epoch, node.loop.boot_clock() - actor.born_at),
        )
    )
    node.memory_monitor.actor_starts(actor.worker, actor.spec, actor.incarnation)


def _gpus(node: Node, actor: manager.Actor) -> tuple[str, ...]:
    if actor.grant is not None:
        return actor.grant.gpu_ids
    state = node.scheduler.workers.get(actor.worker or b"")
    if state is None:
        return ()
    return state.grant.gpu_ids if state.grant is not None else state.gpu_ids


def _move_actors(node: Node, command: scheduling.MoveActors) -> None:
    node.planned_stops.migrate(command.worker)


def _release_grant(node: Node, command: manager.ReleaseGrant) -> None:
    if command.actor in node.actor_manager.actors:
        node.scheduler.kept_grants.keep(command.actor, KeptGrant(command.actor, command.grant))
        return
    node.resources.release(command.grant)
    node.scheduler.schedule()


def _record_actor_state(node: Node, command: manager.RecordActorState) -> None:
    actor = node.actor_manager.actors.get(command.actor)
    is_settled = actor is None or actor.worker is not None
    if is_settled and node.scheduler.kept_grants.release(command.actor):
        node.scheduler.schedule()
    node.revival.actor_changed(command.actor)
    if node.cluster is not None:
        node.cluster.actor_failover.on_actor_changed(command.actor)
        node.cluster.journal_copies.actor_changed(command.actor)
    if actor is None or actor.state == manager.ALIVE:
        node.restart_pins.release(command.actor)
    is_last_start = actor is None or (actor.state == manager.ALIVE and not actor.restarts_left)
    if is_last_start and (pins := node.restart_pins.unpin_arguments(command.actor)):
        # Deferred like any REMOVE_REF, because the worker's ADD_REF of these objects may still be
        # unread.
        node.releases.append((types.RESTART_HOLDER, pins, []))
    if actor is None:
        node.objects.actor_ended(command.actor)
        node.local_tables.actor_died(command.actor)
        _forget_journal(node, command.actor)
        is_free = node.cluster is None or node.cluster.lease_enforcement.actor_died(command.actor)
        node.shared_tables.actor_died(command.actor, keeps_name=not is_free)
    else:
        place = (actor.reported_state, actor.worker or b"", actor.incarnation, actor.restarts_left)
        node.local_tables.actor_changed(actor.actor, *place)
        node.shared_tables.actor_changed(actor.actor, *place)
        node.actor_terminations.actor_changed(actor.actor)


def _forget_journal(node: Node, actor: bytes) -> None:
    death = node.actor_manager.dead.get(actor)
    if death is None or not death.journal_node:
        return
    node.revival.remove_journal(actor)  # The journal itself, or the owner node's replica.
    if death.journal_node != node.node_id and node.cluster is not None:
        node.cluster.members.send(death.journal_node, peer_messages.JournalDelete(actor))


def _request_worker(node: Node, command: scheduling.WorkerRequest) -> None:
    actor = node.actor_manager.actors.get(command.actor)
    if actor is not None:
        node.scheduler.auto_resources.size_actor(command, actor.spec)
        command.is_restart = actor.incarnation > 0
        command.name = actor.spec.name or ""
    node.scheduler.request_worker(command)
    node.scheduler.schedule()


def _cancel_worker_request(node: Node, command: manager.CancelWorkerRequest) -> None:
    node.scheduler.cancel_request(command.actor)


def _transfer_journal(node: Node, command: manager.TransferJournal) -> None:
    actor = node.actor_manager.actors.get(command.actor)
    if actor is None or node.cluster is None:
        return
    path = journal_path(node.journal_directory, actor.actor)
    is_missing = actor.lifecycle.has_journal and not journal_exists(path)
    has_other_copy = command.journal_node in node.cluster.members
    if actor.can_change_node and (has_other_copy or not is_missing):
        has_journal = actor.lifecycle.has_journal
        node.cluster.journals.transfer(
            command.actor, command.executing_node, must_exist=has_journal
        )
        if command.executing_node == node.node_id:
            node.actor_manager.journal_transferred(node.node_id, command.actor)
        return
    # The actor's placement group has moved, or its replica is gone. Restarting the actor without
    # its state would be worse than failing.
    error = death_notices.journal_lost_error(actor, command.journal_node)
    cause = outcome.error(encode_exception(error, where="node"))
    node.actor_manager.kill(command.actor, cause, no_restart=True, lost=True)


def _granted_worker_died(node: Node, command: scheduling.GrantedWorkerDied) -> None:
    # If the worker ends with this node, its actors must count as lost rather than as failed. The
    # requester learns of that when the link closes.
    if node.cluster is not None and not (node.loop.stopping and node.revival.has_retained_journals):
        if node.loop.stopping:
            command.reason = NODE_STOPPED
        node.cluster.spillback_handlers.send_worker_died(command)


# -- object directory ----------------------------------------------------------------------------


def _free_extent(node: Node, command: types.FreeExtent) -> None:
    node.store.free_extent(command.offset)
    if node.store.waiting:
        node.store.serve_waiting(node.loop.now)


def _delete_spilled(node: Node, command: types.DeleteSpilled) -> None:
    node.store.spill.delete(command.file)


def _restore(node: Node, command: types.Restore) -> None:
    object_id = command.object

    def failed(error: Exception) -> None:
        is_lost = isinstance(error, errors.ObjectLostError)
        if is_lost and node.objects.reconstruction.on_spill_unreadable(object_id):
            return
        failure = outcome.error(encode_exception(error, where="node"))
        node.objects.restore_failed(object_id, failure)

    node.store.restore(object_id, node.loop.now, failed)


def _notify_orphaned(node: Node, command: types.NotifyOrphaned) -> None:
    node.sender.send(command.owner, messages.OrphanedResults(command.objects))


def _replicated(node: Node, command: types.Replicated) -> None:
    if node.cluster is not None:
        node.cluster.journals.objects_replicated(command.actor, command.request)


def _unreferenced(node: Node, command: types.Unreferenced) -> None:
    node.actor_manager.unreferenced(command.actor)


_PERFORM: dict[type, Callable[[Any, Any], None]] = {
    outbox.Notify: _notify,
    outbox.Send: _send,
    scheduling.Run: _run,
    scheduling.SampleCpuTime: _sample_cpu_time,
    scheduling.ProbeWorker: _probe_worker,
    scheduling.LeaseReply: _lease_reply,
    scheduling.Fork: _fork,
    scheduling.Kill: _kill,
    scheduling.Cancelled: _cancelled_early,
    scheduling.Fail: _fail,
    scheduling.WorkerAssigned: _worker_assigned,
    scheduling.WorkerRequest: _request_worker,
    manager.ReleaseGrant: _release_grant,
    manager.RecordActorState: _record_actor_state,
    manager.IncarnationStopped: lambda node, command: node.actor_terminations.actor_changed(
        command.actor
    ),
    manager.CancelWorkerRequest: _cancel_worker_request,
    manager.TransferJournal: _transfer_journal,
    types.FreeExtent: _free_extent,
    types.DeleteSpilled: _delete_spilled,
    types.Restore: _restore,
    types.NotifyOrphaned: _notify_orphaned,
    types.Unreferenced: _unreferenced,
    types.Replicated: _replicated,
    types.Reconstruct: lambda node, _command: node.objects.reconstruction.advance(),
    types.WarnJob: lambda node, command: node.log_forwarder.warn(command.job, command.text),
    types.Resubmit: object_recovery.resubmit,
    scheduling.RequestRemoteWorker: _in_cluster(
        lambda handlers, command: handlers.send_request(command)
    ),
    scheduling.WithdrawRequest: _in_cluster(
        lambda handlers, command: handlers.withdraw_request(command)
    ),
    scheduling.ReturnWorker: _in_cluster(lambda handlers, command: handlers.return_worker(command)),
    scheduling.GrantWorker: _in_cluster(lambda handlers, command: handlers.send_grant(command)),
    scheduling.MoveActors: _move_actors,
    scheduling.Offer: _in_cluster(lambda handlers, command: handlers.send_offer(command)),
    scheduling.GrantedWorkerDied: _granted_worker_died,
    scheduling.Unschedulable: _unschedulable,
    scheduling.WorkerRequestRefused: _worker_request_refused,
}


def cancel(node: Node, process: Process, rpc: messages.Cancel) -> None:
    """Handle CANCEL: remove a queued task, interrupt a running one, or kill its worker."""
    worker, first, item = rpc.worker, rpc.first, rpc.item
    client = process.process_id
    if worker is None:
        removed, worker = node.scheduler.cancel(client, first, item, force=rpc.force)
        if removed:
            _cancelled(node, client, first, item, rpc.name)
            return
    if worker is None:
        return  # The task has finished, so its outcome stands.
    if rpc.force:
        node.scheduler.suppress_retry(worker, client, first, item)
        _cancelled(node, client, first, item, rpc.name)
        kill_worker(node, worker)
    elif node.cluster is not None and node_of(worker) != node.node_id:
        node.cluster.members.send(
            node_of(worker),
            peer_messages.CancelAtWorker(
                worker, client, first, item, rpc.recursive, rpc.is_implicit
            ),
        )
    else:
        node.sender.notify(
            worker, messages.Interrupt(client, first, item, rpc.recursive, rpc.is_implicit)
        )


def _cancelled(node: Node, client: bytes, first: int, item: int, name: str) -> None:
    error = task_cancelled(f"task {name} was cancelled", client, first + item)
    _tasks_failed(node, client, first, [item], name, error)
