"""The node's handlers for the RPCs that its processes send on their unix streams.

A handler takes the node, the calling process and its RPC.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from zray import errors
from zray.protocol import messages, outcome, peer_messages
from zray.protocol.attempts import checksum_in
from zray.protocol.codec import Message
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of
from zray.protocol.specs import ActorSpec, Lifecycle, unpack_actor

from ..actor_manager.termination import KILLED
from ..failover import object_recovery
from ..gcs_client.function_table import OPTIONAL_CODE_WAIT_S, UPLOAD_WAIT_S
from ..objects.allocator import Extent
from ..objects.shared_values import store_shared_value
from ..objects.types import LocateTicket
from ..processes.jobs import JOB_VARIABLE, OWNER_VARIABLE, with_job_and_owner
from ..processes.registry import Process
from ..telemetry.task_stats import UNHANDLED
from . import consumer_probes, liveness, preloading
from .commands import cancel
from .job_cancellation import cancel_job

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_log = logging.getLogger(__name__)

type Handler[R: messages.Rpc] = Callable[[Node, Process, R], None]


RPC_HANDLERS: dict[type[Message], Handler[Any]] = {
    messages.Preload: preloading.start_for_job,
    messages.Cancel: cancel,
    messages.ProbeConsumer: consumer_probes.on_probe,
    messages.FindGone: liveness.on_find_gone,
}


def _handles[R: messages.Rpc](kind: type[R]) -> Callable[[Handler[R]], Handler[R]]:
    return partial(RPC_HANDLERS.setdefault, kind)


def _reply_with(node: Node, process: Process, work: Awaitable[object]) -> None:
    """Start a request that may wait, and reply with its result or its error."""

    async def run() -> None:
        try:
            node.sender.reply(process, await work)
        except Exception as error:  # A broken client must not take the node down.
            is_malformed = isinstance(error, errors.RemoteProtocolError)
            if is_malformed or not isinstance(error, errors.ZrayError):
                node.refuse(process, error)
            node.sender.reply(process, None, error)

    node.loop.spawn(run())


@_handles(messages.ReloadActor)
def _reload_actor(node: Node, worker: Process, rpc: messages.ReloadActor) -> None:
    if node.actor_manager.reload(worker.process_id, rpc):
        node.restart_pins.pin_journal_objects(rpc.actor, rpc.pins)


@_handles(messages.ActorUpgraded)
def _actor_upgraded(node: Node, worker: Process, rpc: messages.ActorUpgraded) -> None:
    actor = node.actor_manager.upgraded(worker.process_id, rpc)
    if actor is not None:
        node.shared_tables.class_changed(rpc.actor, actor.spec)


@_handles(messages.Journaled)
def _journaled(node: Node, caller: Process, rpc: messages.Journaled) -> None:
    if node.cluster is not None:  # A standalone node replicates no journals.
        if rpc.objects:
            node.objects.replication.request(rpc.actor, rpc.request, rpc.objects)
        node.cluster.journals.on_journaled(
            caller.process_id, rpc.actor, rpc.probe, has_grown=rpc.has_grown
        )


# -- code ------------------------------------------------------------------------------------------


@_handles(messages.RegisterTaskSpec)
def _register_task_spec(node: Node, process: Process, rpc: messages.RegisterTaskSpec) -> None:
    job, spec = node.job_of(process), rpc.spec
    spec = spec._replace(
        env_vars=with_job_and_owner(spec.env_vars, job, node.fate_sharing.owner_of(process))
    )
    node.local_tables.class_declared(job, process.process_id, rpc.class_no, spec)
    node.scheduler.declare(process.process_id, rpc.class_no, spec)


@_handles(messages.PutFunction)
def _put_function(node: Node, process: Process, rpc: messages.PutFunction) -> None:
    function, code = rpc.function, rpc.code
    code_arrived(node, function, code)
    if node.cluster is not None:
        node.cluster.remote_functions.put(function, code, node.job_of(process))
    node.shared_tables.put_function(function, code)


@_handles(messages.PinCode)
def _pin_code(node: Node, process: Process, rpc: messages.PinCode) -> None:
    node.code_holders.pin(node.job_of(process), rpc.code)


@_handles(messages.CodeFound)
def _code_found(node: Node, process: Process, rpc: messages.CodeFound) -> None:
    node.code_holders.on_found(process, rpc)


@_handles(messages.GetFunction)
def _get_function(node: Node, process: Process, rpc: messages.GetFunction) -> None:
    function = rpc.function
    code = node.local_tables.function(function)
    if code is not None:
        _reply_with_code(node, process, function, code)
    else:
        _wait_for_code(node, process, function)
        if rpc.is_optional or node.cluster is None:  # In a cluster, RemoteFunctions gives up.
            give_up = partial(_stop_waiting_for_code, node, process, function)
            wait_s = OPTIONAL_CODE_WAIT_S if rpc.is_optional else UPLOAD_WAIT_S
            node.loop.call_at(node.loop.now + wait_s, give_up)


def _stop_waiting_for_code(node: Node, process: Process, function: bytes) -> None:
    waiters = node.processes.waiting_for_function.get(function, [])
    if process in waiters:
        waiters.remove(process)
        node.sender.reply(
            process, None, errors.ClusterError(f"no node has the code {function.hex()}")
        )
    if not waiters:
        node.processes.waiting_for_function.pop(function, None)
        if node.cluster is not None:
            node.cluster.remote_functions.cancel(function)


def code_arrived(node: Node, function: bytes, code: bytes) -> None:
    """Store a function's code, and reply to the workers that wait for it."""
    node.local_tables.store_function(function, code)
    if node.cluster is not None:
        node.cluster.remote_functions.on_code_available(function, code)
    for waiter in node.processes.waiting_for_function.pop(function, ()):
        _reply_with_code(node, waiter, function, code)


def _reply_with_code(node: Node, process: Process, function: bytes, code: bytes) -> None:
    """Reply with code. The first such reply to a worker also carries the details of its job."""
    details, may_pin = None, True
    if not process.knows_job:
        job = node.job_of(process)
        details = node.processes.jobs.get(job)
        if (
            details is None
            and node.cluster is not None
            and node.cluster.remote_functions.is_remote_job(job)
        ):
            _wait_for_code(node, process, function)
            return
        process.knows_job = True
        may_pin = details is None or node.code_holders.has_room(job)
    node.sender.reply(process, [code, details, may_pin])


def _wait_for_code(node: Node, process: Process, function: bytes) -> None:
    node.processes.waiting_for_function.setdefault(function, []).append(process)
    if node.cluster is not None:
        node.cluster.remote_functions.fetch(function, node.job_of(process))


# -- objects ---------------------------------------------------------------------------------------


@_handles(messages.Allocate)
def _allocate(node: Node, process: Process, rpc: messages.Allocate) -> None:
    def done(extent: Extent | None, error: Exception | None) -> None:
        value = None
        if extent is not None:
            spares = node.store.lease_spares(process.process_id, extent.nbytes)
            value = [extent.offset, extent.nbytes, extent.fresh, spares]
        node.sender.reply(process, value, error)

    node.store.allocate(process.process_id, rpc.nbytes, node.loop.now, done)


@_handles(messages.Spares)
def _spares(node: Node, process: Process, rpc: messages.Spares) -> None:
    node.sender.reply(process, node.store.lease_ahead(process.process_id, rpc.nbytes))


@_handles(messages.Register)
def _register(node: Node, caller: Process, rpc: messages.Register) -> None:
    process, object_id, offset = caller.process_id, rpc.object, rpc.offset
    holder = rpc.holder
    if not node.store.owns(process, offset):
        raise errors.RemoteProtocolError("REGISTER of an extent that is not the sender's")
    node.store.registered(offset)
    holder = _current_holder(node, holder)
    if holder == node.node_id and object_recovery.is_redundant_result(node, object_id):
        node.store.free_extent(offset)
        return
    node.objects.register(
        process, object_id, offset, rpc.nbytes, rpc.contained, holder, rpc.attempt
    )
    object_recovery.on_local_object_created(node, process, object_id)
    if rpc.push and node.cluster is not None:
        node.cluster.remote_objects.inline.push(node_of(holder), object_id, process)
    if rpc.contained:
        object_recovery.on_refs_shared(node, process)


@_handles(messages.Accept)
def _accept(node: Node, process: Process, rpc: messages.Accept) -> None:
    objects, object_id = node.objects, rpc.object
    if node.cluster is not None and objects.is_foreign(object_id):
        owner_node = objects.ownership.owner_node(object_id)
        node.cluster.members.send(owner_node, peer_messages.Accept(object_id, rpc.attempt))
        return
    # The owner got the result directly from a worker, whose REGISTER may still be unread.
    entry = objects.entries.get(object_id)
    if (entry is None or entry.attempt != rpc.attempt) and node.defer_rpc(process, rpc):
        return
    objects.attempts.on_accept(object_id, rpc.attempt, is_shared=rpc.is_shared)
    if rpc.is_shared and entry is not None and checksum_in(entry.attempt):
        # A successor needs the checksum to reconstruct the object.
        location = outcome.REMOTE_OUTCOME + entry.attempt
        object_recovery.on_refs_shared(node, process.process_id, object_id, location)


@_handles(messages.Share)
def _share(node: Node, caller: Process, rpc: messages.Share) -> None:
    process, value = caller.process_id, rpc.outcome
    if value is not None and outcome.is_medium(value) and not rpc.contained:
        node.objects.share(process, rpc.object, outcome.AT_NODE, [], first=rpc.first)
        store_shared_value(node.store, rpc.object, value, node.loop.now)
    else:
        node.objects.share(process, rpc.object, value, rpc.contained, first=rpc.first)
    caller.shares_without_lineage += rpc.outcome is None
    object_recovery.on_refs_shared(node, caller.process_id, rpc.object, rpc.outcome)


@_handles(messages.AddNestedRefs)
def _add_nested_refs(node: Node, caller: Process, rpc: messages.AddNestedRefs) -> None:
    node.objects.register_inline_result(
        caller.process_id, rpc.object, rpc.objects, _current_holder(node, rpc.holder)
    )
    object_recovery.on_refs_shared(node, caller.process_id)


def _current_holder(node: Node, holder: ProcessId) -> ProcessId:
    """Return the current holder of a result: a dead owner node is replaced by its successor."""
    return node.objects.ownership.owner_node(holder) if holder == node_of(holder) else holder


@_handles(messages.OpenLink)
def _open_link(node: Node, process: Process, rpc: messages.OpenLink) -> None:
    if node.cluster is None:
        raise errors.RemoteProtocolError("OPEN_LINK on a node without a cluster")
    node.cluster.direct_links.open(process, rpc)


@_handles(messages.CloseLink)
def _close_link(node: Node, process: Process, rpc: messages.CloseLink) -> None:
    if node.cluster is not None:
        node.cluster.direct_links.on_closed(process, rpc)


@_handles(messages.AddRef)
def _add_ref(node: Node, process: Process, rpc: messages.AddRef) -> None:
    object_ids = rpc.objects
    objects = node.objects
    if node.cluster is not None:
        node.cluster.relays.lineage_barrier.references_received(process.process_id)
    if not rpc.certain:
        objects.add_refs(process.process_id, object_ids)
        return
    if not objects.can_locate(object_ids) and node.defer_rpc(process, rpc):
        return
    outcomes = objects.add_refs_and_locate(process.process_id, object_ids, for_task=rpc.for_task)
    node.sender.reply(process, outcomes)


@_handles(messages.TransferRefs)
def _transfer_refs(node: Node, process: Process, rpc: messages.TransferRefs) -> None:
    # The sender got the result directly from a worker, whose own RPC about it may still be unread.
    objects = node.objects
    if not objects.knows(rpc.objects) and node.defer_rpc(process, rpc):
        return
    objects.transfer_refs(process.process_id, rpc.process, rpc.objects)


@_handles(messages.Locate)
def _locate(node: Node, process: Process, rpc: messages.Locate) -> None:
    objects = node.objects
    if not objects.can_locate(rpc.objects) and node.defer_rpc(process, rpc):
        return
    # This is a command, because replies that are already queued must keep the earlier ticket.
    objects.commands.append(LocateTicket(process.process_id, rpc.ticket))
    objects.locate(process.process_id, rpc.objects, rpc.purpose)


@_handles(messages.Free)
def _free(node: Node, process: Process, rpc: messages.Free) -> None:
    node.store.freed(process.process_id, rpc.offsets)


@_handles(messages.LeasedTask)
def _leased_task(node: Node, process: Process, rpc: messages.LeasedTask) -> None:
    object_recovery.handle_leased_task(
        node, process.process_id, rpc.object, rpc.class_no, rpc.arguments
    )


@_handles(messages.RemoveRef)
def _remove_ref(node: Node, process: Process, rpc: messages.RemoveRef) -> None:
    node.releases.append((process.process_id, rpc.deltas, rpc.results))


@_handles(messages.Unpinned)
def _unpinned(node: Node, process: Process, rpc: messages.Unpinned) -> None:
    node.store.unpinned(process.process_id, rpc.objects)


# -- tasks -----------------------------------------------------------------------------------------


@_handles(messages.Blocked)
def _blocked(node: Node, process: Process, _rpc: messages.Blocked) -> None:
    node.scheduler.state.now = node.loop.now
    node.scheduler.blocked(process.process_id)


@_handles(messages.AwaitsReaders)
def _awaits_readers(node: Node, process: Process, rpc: messages.AwaitsReaders) -> None:
    node.scheduler.awaits_readers(process.process_id, is_waiting=rpc.is_waiting)


@_handles(messages.ProvisionalReport)
def _provisional_report(node: Node, process: Process, rpc: messages.ProvisionalReport) -> None:
    if (worker := node.workers.by_process.get(process.process_id)) is not None:
        node.log_forwarder.on_provisional_report(worker, rpc)


@_handles(messages.Unblocked)
def _unblocked(node: Node, process: Process, _rpc: messages.Unblocked) -> None:
    node.scheduler.unblocked(process.process_id)


@_handles(messages.Finished)
def _finished(node: Node, process: Process, rpc: messages.Finished) -> None:
    worker, age_s = process.process_id, 0.0
    if node.cluster is not None and worker in node.cluster.remote_workers:
        age_s = node.cluster.spillback_handlers.age_s(worker, rpc.sent_at)
    names = node.scheduler.state.function_names(worker, rpc.reports)
    node.local_tables.tasks_finished(worker, process.pid, rpc.reports, names, age_s)
    node.loop.is_dirty |= node.scheduler.finished(worker, rpc.reports, node.loop.now)


@_handles(messages.Reconstructed)
def _reconstructed(node: Node, _process: Process, rpc: messages.Reconstructed) -> None:
    node.objects.reconstruction.on_reconstructed(
        rpc.client, rpc.first, rpc.low, rpc.count, rpc.outcomes
    )


@_handles(messages.StealReply)
def _steal_reply(node: Node, process: Process, rpc: messages.StealReply) -> None:
    node.scheduler.reclaimed(process.process_id, rpc.ranges)


@_handles(messages.LoadFailed)
def _load_failed(node: Node, process: Process, rpc: messages.LoadFailed) -> None:
    node.scheduler.load_failed(process.process_id, rpc)


@_handles(messages.Lease)
def _lease(node: Node, process: Process, rpc: messages.Lease) -> None:
    node.scheduler.lease(process.process_id, rpc.class_no)


@_handles(messages.ReturnLease)
def _return_lease(node: Node, process: Process, rpc: messages.ReturnLease) -> None:
    node.scheduler.unlease(process.process_id, rpc.worker)


# -- actors ----------------------------------------------------------------------------------------


@_handles(messages.CreateActor)
def _create_actor(node: Node, process: Process, rpc: messages.CreateActor) -> None:
    actor_id, class_id = rpc.actor, rpc.class_id
    spec, lifecycle = unpack_actor(bytes(rpc.options))
    if spec.isolation == "service" and process.role != "driver":
        raise errors.RemoteProtocolError("only a program of its own can serve its objects")
    if spec.name is not None and node.defer_rpc(process, rpc):
        return  # First handle other processes' pending RPCs about this name.
    job = node.job_of(process)
    owner = node.fate_sharing.owner_of(process, spec.creator or b"")
    spec = replace(spec, creator=None, env_vars=with_job_and_owner(spec.env_vars, job, owner))
    node.objects.actor_created(process.process_id, actor_id)
    process.calls_other_owners |= spec.detached

    def begin(journal_node: NodeId, lifecycle: Lifecycle) -> None:
        node.actor_manager.create(
            *(process.process_id, actor_id, class_id, spec, rpc.arguments, lifecycle),
            journal_node=journal_node,
            may_move=journal_node == node.node_id and spec.survives_node,
        )
        node.restart_pins.pin_arguments(actor_id, spec)

    if spec.name is None:
        node.local_tables.actor_created(actor_id, class_id, job, spec)
        begin(b"", lifecycle)
        return

    async def register_and_begin() -> bool:
        begin(*await _register_name(node, actor_id, class_id, job, spec, lifecycle))
        return True

    _reply_with(node, process, register_and_begin())


async def _register_name(
    node: Node, actor_id: ActorId, class_id: bytes, job: str, spec: ActorSpec, lifecycle: Lifecycle
) -> tuple[NodeId, Lifecycle]:
    """Register a new actor's name, as JournaledNames.register() does, or raise an error."""
    try:
        registered = await node.journaled_names.register(actor_id, class_id, job, spec, lifecycle)
        if registered is None:
            raise _name_taken(spec)
        if not _is_wanted(node, actor_id, spec):
            node.local_tables.actor_died(actor_id)
            node.shared_tables.actor_died(actor_id, keeps_name=False)
            node.revival.given_up(actor_id)
            # An interrupted creator reads this answer before it sends its next request.
            text = f"actor {spec.name!r} was given up by its creator or its job"
            raise errors.ActorDiedError(text, actor_id=actor_id.hex())
    except errors.ZrayError:
        node.objects.actor_ended(actor_id)
        raise
    return registered


def _is_wanted(node: Node, actor_id: ActorId, spec: ActorSpec) -> bool:
    """Return whether an actor's creator and job still want it after its name was registered."""
    if actor_id not in node.objects.entries:
        return False  # Its creator was interrupted, or has died.
    driver = bytes.fromhex(spec.env_vars[JOB_VARIABLE])
    is_own = bool(driver) and node_of(driver) == node.node_id
    outlives_job = spec.detached or OWNER_VARIABLE in spec.env_vars
    return outlives_job or not is_own or driver in node.processes.drivers


def _name_taken(spec: ActorSpec) -> errors.NameTakenError:
    return errors.NameTakenError(
        f"an actor named {spec.name!r} lives in namespace {spec.namespace!r}:"
        " choose another name, pass get_if_exists=True, or zray.kill() it first"
    )


@_handles(messages.WatchActor)
def _watch_actor(node: Node, process: Process, rpc: messages.WatchActor) -> None:
    actor = rpc.actor
    cluster = node.cluster
    if cluster is not None and cluster.membership.owner_node_of(actor) != node.node_id:
        cluster.actor_subscriptions.watch(process.process_id, actor)
    elif not node.actor_manager.knows(actor) and node.defer_rpc(process, rpc):
        return
    else:
        node.actor_manager.watch(process.process_id, actor, has_sent_all=rpc.has_sent_all)
    node.handovers.on_watch(process, actor)


@_handles(messages.HandOver)
def _hand_over(node: Node, process: Process, rpc: messages.HandOver) -> None:
    if node.loop.stopping is not None:
        node.sender.reply(process, None, errors.ClusterError("the node is stopping"))
    else:
        _reply_with(node, process, node.handovers.hand_over(process.process_id, rpc))


@_handles(messages.CallsAnswered)
def _calls_answered(node: Node, _process: Process, rpc: messages.CallsAnswered) -> None:
    node.handovers.on_answers(rpc)


@_handles(messages.CallsLost)
def _calls_lost(node: Node, process: Process, rpc: messages.CallsLost) -> None:
    node.local_tables.failures.add_loss(
        rpc.function, rpc.text, rpc.count, sender=process.process_id, now=node.clock()
    )


@_handles(messages.KillActor)
def _kill_actor(node: Node, process: Process, rpc: messages.KillActor) -> None:
    actor = rpc.actor
    is_own = node.cluster is None or node.cluster.membership.owner_node_of(actor) == node.node_id
    is_unknown = is_own and not node.actor_manager.knows(actor)
    if not (is_unknown and node.defer_rpc(process, rpc)):
        _reply_with(node, process, _kill(node, rpc))


async def _kill(node: Node, rpc: messages.KillActor) -> int:
    """Kill an actor, and wait until it has stopped and, if it is dead, until that is recorded."""
    cluster, actor, no_restart = node.cluster, rpc.actor, rpc.no_restart

    async def kill(owner_node: NodeId, actor: ActorId) -> int:
        if cluster is None or owner_node == node.node_id:
            node.actor_manager.kill(
                actor, KILLED, no_restart=no_restart, deletes_state=rpc.deletes_state
            )
            return await node.actor_terminations.published(actor, node.loop.now)
        cluster.members.send(
            owner_node, peer_messages.KillActor(actor, no_restart, rpc.deletes_state)
        )
        return await cluster.remote_actors.incarnations(owner_node, actor)

    if cluster is None:
        incarnations = await kill(node.node_id, actor)
    else:
        remote = cluster.remote_actors
        incarnations = await remote.at_owner_node(actor, kill, is_idempotent=no_restart)
    if no_restart and not incarnations:
        await node.journaled_names.end_if_lost(actor)
    return incarnations


@_handles(messages.NamedActor)
def _named_actor(node: Node, process: Process, rpc: messages.NamedActor) -> None:
    if not node.defer_rpc(process, rpc):  # Other processes' pending RPCs about this name go first.
        hold = _holder(node, process, rpc.holder_ref)
        _reply_with(node, process, node.journaled_names.find(rpc.name, rpc.namespace, hold))


@_handles(messages.Resolve)
def _resolve(node: Node, process: Process, rpc: messages.Resolve) -> None:
    if not node.defer_rpc(process, rpc):
        hold = _holder(node, process, rpc.holder_ref) if rpc.holder_ref else None
        _reply_with(node, process, node.journaled_names.resolve(rpc.address, hold))


def _holder(node: Node, process: Process, reply_object: bytes) -> Callable[[ActorId], None]:
    objects = node.objects
    # The reply is an object of the caller. It references the actor until the caller has its own
    # reference or releases the reply.
    objects.share(process.process_id, reply_object, None, [], first=True)

    def hold(actor: ActorId) -> None:
        entry = objects.entries.get(reply_object)
        if entry is not None:
            objects.add_nested_refs(reply_object, entry, [actor])

    return hold


@_handles(messages.ListNamed)
def _list_named(node: Node, process: Process, rpc: messages.ListNamed) -> None:
    if not node.defer_rpc(process, rpc):
        _reply_with(node, process, node.shared_tables.actor_names(rpc.namespace))


@_handles(messages.RepairJournal)
def _repair_journal(node: Node, process: Process, rpc: messages.RepairJournal) -> None:
    if node.cluster is None:
        node.sender.reply(process, "no other node has a copy")
    else:
        _reply_with(node, process, node.cluster.journals.repair(rpc.actor))


@_handles(messages.DeleteDurableState)
def _delete_durable_state(node: Node, process: Process, rpc: messages.DeleteDurableState) -> None:
    _reply_with(node, process, node.journaled_names.delete_state(rpc.namespace, rpc.name))


@_handles(messages.ActorLoadFailed)
def _actor_load_failed(node: Node, process: Process, rpc: messages.ActorLoadFailed) -> None:
    node.actor_manager.load_failed(process.process_id, rpc.actor, rpc.incarnation, rpc.error)


@_handles(messages.ActorArguments)
def _actor_arguments(node: Node, process: Process, rpc: messages.ActorArguments) -> None:
    node.actor_manager.arguments_arrived(process.process_id, rpc.actor, rpc.arguments, rpc.error)


@_handles(messages.ActorExit)
def _actor_exit(node: Node, process: Process, rpc: messages.ActorExit) -> None:
    node.actor_manager.exited(process.process_id, rpc.actor, rpc.cause, rpc.reason)


@_handles(messages.ActorCrashed)
def _actor_crashed(node: Node, process: Process, rpc: messages.ActorCrashed) -> None:
    node.actor_manager.crashed(process.process_id, rpc)


@_handles(messages.QuiesceReply)
def _quiesce_reply(node: Node, process: Process, rpc: messages.QuiesceReply) -> None:
    node.planned_stops.on_reply(process.process_id, rpc)


@_handles(messages.ActorKilled)
def _actor_killed(node: Node, process: Process, rpc: messages.ActorKilled) -> None:
    node.actor_manager.kill_confirmed(process.process_id, rpc.actor, rpc.incarnation)


# -- everything else -------------------------------------------------------------------------------


@_handles(messages.Kv)
def _kv(node: Node, process: Process, rpc: messages.Kv) -> None:
    _reply_with(node, process, node.shared_tables.kv(rpc.op, rpc.arguments))


@_handles(messages.ReadSubscriptions)
def _read_subscriptions(node: Node, process: Process, rpc: messages.ReadSubscriptions) -> None:
    async def read() -> list[tuple[bytes, bytes | None]]:
        snapshot, known = await node.shared_tables.read_subscriptions(rpc.prefix, 0), set(rpc.known)
        return [(key, None if key in known else value) for key, value in snapshot.rows]

    _reply_with(node, process, read())


@_handles(messages.ReadSubscriptionChanges)
def _read_changes(node: Node, process: Process, rpc: messages.ReadSubscriptionChanges) -> None:
    _reply_with(node, process, node.shared_tables.read_subscriptions(rpc.topic, rpc.after))


@_handles(messages.AwaitTopicReplicas)
def _await_topic_replicas(node: Node, process: Process, _rpc: messages.AwaitTopicReplicas) -> None:
    _reply_with(node, process, node.shared_tables.await_topic_replicas())


@_handles(messages.Inspect)
def _inspect(node: Node, process: Process, rpc: messages.Inspect) -> None:
    from ..state_api import cluster_queries  # Imported lazily: it is large and rarely used.

    _reply_with(node, process, cluster_queries.inspect(node, rpc.what, rpc.arguments))


@_handles(messages.Metrics)
def _metrics(node: Node, process: Process, rpc: messages.Metrics) -> None:
    node.local_tables.metrics.update(process.process_id, rpc.rows, node.clock())


@_handles(messages.Events)
def _events(node: Node, process: Process, rpc: messages.Events) -> None:
    node.local_tables.record_worker_events(process.process_id, process.pid, rpc.events, rpc.stats)
    for name, is_class, used in rpc.stats.usage:
        node.scheduler.auto_resources.usage.record_usage(name, used, is_class=is_class)
    if rpc.request is not None:
        node.process_queries.on_events_sent(process, rpc.request)


@_handles(messages.UnhandledErrors)
def _unhandled_errors(node: Node, process: Process, rpc: messages.UnhandledErrors) -> None:
    failures = node.local_tables.failures
    failures.add_errors(process.process_id, process.pid, rpc.errors, node.clock(), kind=UNHANDLED)
    if rpc.lines:
        _log.warning(f"{process} reports:\n" + "\n".join(rpc.lines))


@_handles(messages.LineageRecords)
def _lineage_records(node: Node, process: Process, rpc: messages.LineageRecords) -> None:
    node.local_tables.record_origins(
        node.job_of(process), process.process_id, rpc.records, rpc.dropped
    )


def _cluster(node: Node) -> Cluster:
    if node.cluster is None:
        raise errors.RemoteProtocolError(
            "this node is alone, and in no cluster: `zray-node start --head` begins one"
        )
    return node.cluster


@_handles(messages.DrainNode)
def _drain_node(node: Node, _process: Process, rpc: messages.DrainNode) -> None:
    target = rpc.node
    cluster = _cluster(node)
    if target == node.node_id:
        cluster.draining.begin(rpc.timeout_s, force=rpc.force)
    elif target in cluster.members:
        cluster.members.send(target, peer_messages.Drain(rpc.timeout_s, rpc.force))


@_handles(messages.CancelJob)
def _cancel_job(node: Node, process: Process, rpc: messages.CancelJob) -> None:
    cancel_job(node, rpc.job)
    node.sender.reply(process, None)


@_handles(messages.Voters)
def _voters(node: Node, process: Process, rpc: messages.Voters) -> None:
    voters = _cluster(node).gcs_service.voters
    _reply_with(node, process, voters.execute(rpc.op, rpc.node))


@_handles(messages.ClusterVersion)
def _cluster_version(node: Node, process: Process, rpc: messages.ClusterVersion) -> None:
    report = node.version.execute(rpc.raise_to, is_operator=process.role == "observer")
    _reply_with(node, process, report)


@_handles(messages.Backup)
def _backup(node: Node, process: Process, rpc: messages.Backup) -> None:
    voters = _cluster(node).gcs_service.voters
    _reply_with(node, process, voters.backup(rpc.cursor))


@_handles(messages.Goodbye)
def _goodbye(node: Node, process: Process, rpc: messages.Goodbye) -> None:
    process.sent_goodbye, process.has_failed, process.is_done = True, rpc.failed, rpc.done
    if process.role == "driver":
        if rpc.exiting:
            node.driver_exits.watch(process.process_id, process.control_channel.peer_pid)
        # Send the job's pending output first, because the reply is the last thing that the driver
        # reads.
        node.workers.read_output()
        _reply_with(node, process, node.log_forwarder.finish(process, node.loop))


@_handles(messages.Group)
def _group(node: Node, process: Process, rpc: messages.Group) -> None:
    node.placement_groups.on_client_request(process, rpc.op, rpc.arguments)


@_handles(messages.State)
def _state(node: Node, process: Process, rpc: messages.State) -> None:
    node.process_queries.on_state(process, rpc.request, rpc.state)


@_handles(messages.CallsBlocked)
def _calls_blocked(node: Node, worker: Process, rpc: messages.CallsBlocked) -> None:
    node.stall_warnings.on_blocked(worker.process_id, rpc.calls)


@_handles(messages.Stop)
def _stop(node: Node, process: Process, rpc: messages.Stop) -> None:
    node.planned_stops.stop_node(f"{process} asked: {rpc.reason}")
