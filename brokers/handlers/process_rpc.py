"""The node's handlers for the RPCs that its processes send on their unix streams.

A handler is a method of one component, or a function here if it involves several. It gets the
caller, and the fields in the order of zray/protocol/messages.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import messages, peer_messages
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId, node_of
from zray.protocol.specs import ActorSpec, TaskSpec

from ..actor_manager.manager import Crash
from ..failover import object_recovery
from ..objects.allocator import Extent
from ..objects.types import LocateTicket
from ..processes.jobs import JOB_VARIABLE, OWNER_VARIABLE, with_job_and_owner
from ..processes.registry import Process
from . import preloading
from .commands import cancel

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

KILLED = "zray.kill() ended it"


def notification_handlers(node: Node) -> dict[int, Callable[..., None]]:
    """Return the handlers for one-way RPCs that need only the caller's process id."""
    scheduler, actor_manager = node.scheduler, node.actor_manager
    return {
        messages.FREE: node.store.freed,
        messages.REGISTER: partial(_register, node),
        messages.LEASED_TASK: partial(object_recovery.handle_leased_task, node),
        messages.SHARE: partial(_share, node),
        messages.ADD_NESTED_REFS: partial(_add_nested_refs, node),
        messages.REMOVE_REF: lambda *release: node.releases.append(release),
        messages.UNPINNED: node.store.unpinned,
        messages.BLOCKED: scheduler.blocked,
        messages.UNBLOCKED: scheduler.unblocked,
        messages.STEAL_REPLY: scheduler.reclaimed,
        messages.LOAD_FAILED: scheduler.load_failed,
        messages.ACTOR_LOAD_FAILED: actor_manager.load_failed,
        messages.LEASE: scheduler.lease,
        messages.RETURN_LEASE: scheduler.unlease,
        messages.ACTOR_ARGUMENTS: actor_manager.arguments_arrived,
        messages.ACTOR_EXIT: actor_manager.exited,
        messages.ACTOR_CRASHED: partial(_actor_crashed, node),
        messages.ACTOR_UPGRADED: partial(_actor_upgraded, node),
        messages.ACTOR_KILLED: actor_manager.kill_confirmed,
        messages.JOURNALED: partial(_journaled, node),
    }


def request_handlers(node: Node) -> dict[int, Callable[..., None]]:
    """Return the handlers for RPCs that may reply or be deferred. Each handler gets the Process."""
    return {
        messages.REGISTER_TASK_SPEC: partial(_register_task_spec, node),
        messages.PRELOAD: partial(preloading.start_for_job, node),
        messages.PUT_FUNCTION: partial(_put_function, node),
        messages.GET_FUNCTION: partial(_get_function, node),
        messages.ALLOCATE: partial(_allocate, node),
        messages.SPARES: partial(_spares, node),
        messages.ADD_REF: partial(_add_ref, node),
        messages.TRANSFER_REFS: partial(_transfer_refs, node),
        messages.LOCATE: partial(_locate, node),
        messages.CREATE_ACTOR: partial(_create_actor, node),
        messages.WATCH_ACTOR: partial(_watch_actor, node),
        messages.KILL_ACTOR: partial(_kill_actor, node),
        messages.NAMED_ACTOR: partial(_named_actor, node),
        messages.LIST_NAMED: partial(_list_named, node),
        messages.HAS_DURABLE_STATE: partial(_has_durable_state, node),
        messages.DELETE_DURABLE_STATE: partial(_delete_durable_state, node),
        messages.CANCEL: partial(cancel, node),
        messages.KV: partial(_kv, node),
        messages.GROUP: node.placement_groups.on_client_request,
        messages.INSPECT: partial(_inspect, node),
        messages.STOP: lambda process, reason: node.loop.stop(
            f"{process} asked: {reason}", is_requested=True
        ),
        messages.DRAIN_NODE: partial(_drain_node, node),
        messages.VOTERS: partial(_voters, node),
        messages.BACKUP: partial(_backup, node),
        messages.EVENTS: partial(_events, node),
        messages.LINEAGE_RECORDS: partial(_lineage_records, node),
        messages.METRICS: partial(_metrics, node),
        messages.STATE: node.process_queries.on_state,
        messages.GOODBYE: partial(_goodbye, node),
    }


def _actor_upgraded(node: Node, worker: ProcessId, actor_id: bytes, *fields: Any) -> None:
    actor = node.actor_manager.upgraded(worker, actor_id, *fields)
    if actor is not None:
        node.shared_tables.class_changed(actor_id, actor.class_id, actor.details)


def _journaled(
    node: Node, worker: ProcessId, actor: ActorId, request: int, objects: list[ObjectId]
) -> None:
    if node.cluster is not None:  # A standalone node replicates no journals.
        if objects:
            node.objects.replication.request(actor, request, objects)
        node.cluster.journals.on_journaled(worker, actor)


# -- code ------------------------------------------------------------------------------------------


def _register_task_spec(node: Node, process: Process, class_number: int, row: list[Any]) -> None:
    job, spec = node.job_of(process), TaskSpec(*row)
    spec = spec._replace(
        env_vars=with_job_and_owner(spec.env_vars, job, node.fate_sharing.owner_of(process))
    )
    node.local_tables.class_declared(job, process.process_id, class_number, spec)
    node.scheduler.declare(process.process_id, class_number, spec)


def _put_function(node: Node, process: Process, function: bytes, code: bytes) -> None:
    code_arrived(node, function, code)
    if node.cluster is not None:
        node.cluster.remote_functions.put(function, code, node.job_of(process))
    node.shared_tables.put_function(function, code)


def _get_function(node: Node, process: Process, function: bytes) -> None:
    code = node.local_tables.function(function)
    if code is not None:
        _reply_with_code(node, process, function, code)
    else:
        _wait_for_code(node, process, function)


def code_arrived(node: Node, function: bytes, code: bytes) -> None:
    """Store a function's code, and reply to the workers that wait for it."""
    node.local_tables.store_function(function, code)
    if node.cluster is not None:
        node.cluster.remote_functions.on_code_available(function, code)
    for waiter in node.processes.waiting_for_function.pop(function, ()):
        _reply_with_code(node, waiter, function, code)


def _reply_with_code(node: Node, process: Process, function: bytes, code: bytes) -> None:
    """Reply with code. The first such reply to a worker also carries the details of its job."""
    details = None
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
    node.sender.reply(process, [code, details])


def _wait_for_code(node: Node, process: Process, function: bytes) -> None:
    node.processes.waiting_for_function.setdefault(function, []).append(process)
    if node.cluster is not None:
        node.cluster.remote_functions.fetch(function, node.job_of(process))


# -- objects ---------------------------------------------------------------------------------------


def _allocate(node: Node, process: Process, nbytes: int) -> None:
    def done(extent: Extent | None, error: Exception | None) -> None:
        value = None
        if extent is not None:
            spares = node.store.lease_spares(process.process_id, extent.nbytes)
            value = [extent.offset, extent.nbytes, extent.fresh, spares]
        node.sender.reply(process, value, error)

    node.store.allocate(process.process_id, nbytes, node.loop.now, done)


def _spares(node: Node, process: Process, nbytes: int) -> None:
    node.sender.reply(process, node.store.lease_ahead(process.process_id, nbytes))


def _register(
    node: Node,
    process: ProcessId,
    object_id: ObjectId,
    offset: int,
    nbytes: int,
    contained: list[ObjectId],
    holder: ProcessId,
) -> None:
    if not node.store.owns(process, offset):
        raise errors.RemoteProtocolError("REGISTER of an extent that is not the sender's")
    node.store.registered(offset)
    holder = _current_holder(node, holder)
    if holder == node.node_id and object_recovery.is_redundant_result(node, object_id):
        node.store.free_extent(offset)
        return
    node.objects.register(process, object_id, offset, nbytes, contained, holder)
    object_recovery.on_local_object_created(node, process, object_id)
    if contained:
        object_recovery.on_refs_shared(node, process)


def _share(
    node: Node,
    process: ProcessId,
    object_id: ObjectId,
    outcome: bytes | None,
    contained: list[ObjectId],
    first: bool,
) -> None:
    node.objects.share(process, object_id, outcome, contained, first=first)
    object_recovery.on_refs_shared(node, process, object_id, outcome)


def _add_nested_refs(
    node: Node,
    process: ProcessId,
    object_id: ObjectId,
    held: list[ObjectId],
    holder: ProcessId,
) -> None:
    node.objects.register_inline_result(process, object_id, held, _current_holder(node, holder))
    object_recovery.on_refs_shared(node, process)


def _current_holder(node: Node, holder: ProcessId) -> ProcessId:
    """Return the current holder of a result: a dead owner node is replaced by its successor."""
    return node.objects.ownership.owner_node(holder) if holder == node_of(holder) else holder


def _add_ref(node: Node, process: Process, object_ids: list[ObjectId], certain: bool) -> None:
    objects = node.objects
    if node.cluster is not None:
        node.cluster.relays.lineage_barrier.references_received(process.process_id)
    if not certain:
        objects.add_refs(process.process_id, object_ids)
        return
    if not objects.knows(object_ids) and node.defer_rpc(
        process, messages.ADD_REF, object_ids, certain
    ):
        return
    node.sender.reply(process, objects.add_refs_and_locate(process.process_id, object_ids))


def _transfer_refs(
    node: Node, process: Process, receiver: ProcessId, object_ids: list[ObjectId]
) -> None:
    # The sender got the result directly from a worker, whose own RPC about it may still be unread.
    objects = node.objects
    if not objects.knows(object_ids) and node.defer_rpc(
        process, messages.TRANSFER_REFS, receiver, object_ids
    ):
        return
    objects.transfer_refs(process.process_id, receiver, object_ids)


def _locate(
    node: Node, process: Process, object_ids: list[ObjectId], purpose: int, ticket: int
) -> None:
    objects = node.objects
    if not objects.knows(object_ids) and node.defer_rpc(
        process, messages.LOCATE, object_ids, purpose, ticket
    ):
        return
    # This is a command, because replies that are already queued must keep the earlier ticket.
    objects.commands.append(LocateTicket(process.process_id, ticket))
    objects.locate(process.process_id, object_ids, purpose)


# -- actors ----------------------------------------------------------------------------------------


def _create_actor(
    node: Node,
    process: Process,
    actor_id: ActorId,
    class_id: bytes,
    details: ActorSpec,
    arguments: bytes | None,
) -> None:
    if details["isolation"] == "service" and process.role != "driver":
        raise errors.RemoteProtocolError("only a program of its own can serve its objects")
    if details["name"] is not None and node.defer_rpc(
        process, messages.CREATE_ACTOR, actor_id, class_id, details, arguments
    ):
        return  # First handle other processes' pending RPCs about this name.
    job = node.job_of(process)
    owner = node.fate_sharing.owner_of(process, details.pop("creator", b""))
    details["env"] = with_job_and_owner(details["env"], job, owner)
    node.objects.actor_created(process.process_id, actor_id)

    def begin(journal_node: NodeId = b"") -> None:
        may_move = journal_node == node.node_id and details.get("survives") == "node"
        node.actor_manager.create(
            *(process.process_id, actor_id, class_id, details, arguments),
            journal_node=journal_node,
            may_move=may_move,
        )
        node.restart_pins.pin_arguments(actor_id, details)

    if details["name"] is None:
        node.local_tables.actor_created(actor_id, class_id, job, details)
        if details["detached"]:
            node.shared_tables.mark_detached(actor_id)
        begin()
        return

    def registered(is_free: bool, error: Exception | None, journal_node: NodeId) -> None:
        if not is_free:
            node.objects.actor_ended(actor_id)
            node.sender.reply(process, None, error or _name_taken(details))
        elif not _is_wanted(node, actor_id, details):
            node.objects.actor_ended(actor_id)
            node.local_tables.actor_died(actor_id)
            node.shared_tables.actor_died(actor_id, keeps_name=False)
            # An interrupted creator reads this answer before it sends its next request.
            text = f"actor {details['name']!r} was given up by its creator or its job"
            node.sender.reply(process, None, errors.ActorDiedError(text, actor_id=actor_id.hex()))
        else:
            begin(journal_node)
            node.sender.reply(process, True)

    node.journaled_names.register(actor_id, class_id, job, details, registered)


def _is_wanted(node: Node, actor_id: ActorId, details: ActorSpec) -> bool:
    """Return whether an actor's creator and job still want it after its name was registered."""
    if actor_id not in node.objects.entries:
        return False  # Its creator was interrupted, or has died.
    driver = bytes.fromhex(details["env"][JOB_VARIABLE])
    is_own = bool(driver) and node_of(driver) == node.node_id
    outlives_job = bool(details["detached"]) or OWNER_VARIABLE in details["env"]
    return outlives_job or not is_own or driver in node.processes.drivers


def _name_taken(details: ActorSpec) -> errors.NameTakenError:
    return errors.NameTakenError(
        f"an actor named {details['name']!r} lives in namespace {details['namespace']!r}:"
        " choose another name, pass get_if_exists=True, or zray.kill() it first"
    )


def _actor_crashed(
    node: Node, worker: ProcessId, actor: ActorId, incarnation: int, *fields: Any
) -> None:
    node.actor_manager.crashed(worker, actor, incarnation, Crash(*fields))


def _watch_actor(node: Node, process: Process, actor: ActorId) -> None:
    cluster = node.cluster
    if cluster is not None and cluster.membership.owner_node_of(actor) != node.node_id:
        cluster.actor_subscriptions.watch(process.process_id, actor)
        return
    if not node.actor_manager.knows(actor) and node.defer_rpc(process, messages.WATCH_ACTOR, actor):
        return
    node.actor_manager.watch(process.process_id, actor)


def _kill_actor(node: Node, process: Process, actor: ActorId, no_restart: bool) -> None:
    """Kill an actor. Reply once the incarnation has stopped and, if it is dead, its name is
    free."""

    def settled(incarnations: int, error: Exception | None) -> None:
        reply = partial(node.sender.reply, process, incarnations)
        if no_restart and not incarnations and error is None:
            node.journaled_names.end_if_lost(actor, reply)
        else:
            reply(error)

    cluster = node.cluster
    if cluster is not None and cluster.membership.owner_node_of(actor) != node.node_id:

        def reached(error: Exception | None) -> None:
            owner_node = cluster.successors.owner_node_of(actor)
            if error is not None or not owner_node:
                settled(0, error)
            elif owner_node == node.node_id:  # This node has taken the actor over meanwhile.
                _kill_actor(node, process, actor, no_restart)
            else:
                cluster.members.send(owner_node, messages.KILL_ACTOR, actor, no_restart)
                cluster.remote_actors.query(actor, settled)

        cluster.remote_actors.await_owner_node(
            actor, node.loop.now, reached, extra_wait_s=cluster.membership.extra_wait_s
        )
        return
    if not node.actor_manager.knows(actor) and node.defer_rpc(
        process, messages.KILL_ACTOR, actor, no_restart
    ):
        return
    node.actor_manager.kill(actor, KILLED, no_restart=no_restart)
    node.actor_terminations.when_published(actor, node.loop.now, settled)


def _named_actor(
    node: Node, process: Process, name: str, namespace: str, reply_object: ObjectId
) -> None:
    if node.defer_rpc(process, messages.NAMED_ACTOR, name, namespace, reply_object):
        return  # First handle other processes' pending RPCs about this name.
    objects = node.objects
    # The reply is an object of the caller. It references the actor until the caller has its own
    # reference or releases the reply.
    objects.share(process.process_id, reply_object, None, [], first=True)

    def hold(actor: ActorId) -> None:
        entry = objects.entries.get(reply_object)
        if entry is not None:
            objects.add_nested_refs(reply_object, entry, [actor])

    node.journaled_names.find(name, namespace, hold, partial(node.sender.reply, process))


def _list_named(node: Node, process: Process, namespace: str | None) -> None:
    if not node.defer_rpc(process, messages.LIST_NAMED, namespace):
        node.shared_tables.actor_names(namespace, partial(node.sender.reply, process))


def _has_durable_state(node: Node, process: Process, namespace: str, name: str) -> None:
    node.journaled_names.has_state(namespace, name, partial(node.sender.reply, process))


def _delete_durable_state(node: Node, process: Process, namespace: str, name: str) -> None:
    node.journaled_names.delete_state(namespace, name, partial(node.sender.reply, process))


# -- everything else -------------------------------------------------------------------------------


def _kv(node: Node, process: Process, op: str, arguments: list[Any]) -> None:
    node.shared_tables.kv(op, arguments, partial(node.sender.reply, process))


def _inspect(node: Node, process: Process, query: str, arguments: dict[str, Any]) -> None:
    from ..state_api import cluster_queries  # Imported lazily: it is large and rarely used.

    cluster_queries.inspect(node, process, query, arguments)


def _metrics(node: Node, process: Process, rows: list[list[Any]]) -> None:
    node.local_tables.metrics.update(process.process_id, rows, node.clock())


def _events(
    node: Node, process: Process, packed: bytes, statistics: list[Any], request: int | None
) -> None:
    node.local_tables.record_worker_events(process.process_id, process.pid, packed, statistics)
    _runs, _functions, _errors, _errors_dropped, *usage = statistics
    for name, is_class, *used in usage[0] if usage else ():
        node.scheduler.auto_resources.usage.record_usage(name, used, is_class=is_class)
    if request is not None:
        node.process_queries.on_events_sent(process, request)


def _lineage_records(node: Node, process: Process, records: bytes, dropped: int) -> None:
    node.local_tables.record_origins(node.job_of(process), process.process_id, records, dropped)


def _cluster(node: Node) -> Cluster:
    if node.cluster is None:
        raise errors.RemoteProtocolError(
            "this node is alone, and in no cluster: `zray-node start --head` begins one"
        )
    return node.cluster


def _drain_node(
    node: Node, _process: Process, target: NodeId, timeout_s: float, force: bool
) -> None:
    cluster = _cluster(node)
    if target == node.node_id:
        cluster.draining.begin(timeout_s, force=force)
    elif target in cluster.members:
        cluster.members.send(target, peer_messages.DRAIN, timeout_s, force)


def _voters(node: Node, process: Process, op: str, target: NodeId | None) -> None:
    voters = _cluster(node).gcs_service.voters
    voters.execute(op, target, partial(node.sender.reply, process))


def _backup(node: Node, process: Process, position: bytes) -> None:
    voters = _cluster(node).gcs_service.voters
    voters.backup(position, partial(node.sender.reply, process))


def _goodbye(node: Node, process: Process, failed: bool, done: bool, exiting: bool) -> None:
    process.sent_goodbye, process.has_failed, process.is_done = True, failed, done
    if process.role == "driver":
        if exiting:
            node.driver_exits.watch(process.process_id, process.control_channel.peer_pid)
        # Send the job's pending output first, because the reply is the last thing that the driver
        # reads.
        node.workers.read_output()
        node.log_forwarder.flush()
        node.log_forwarder.flush_repeats(process.process_id.hex())
        node.sender.reply(process, True)
