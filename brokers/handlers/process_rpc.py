"""The node's handlers for the RPCs that its processes send on their unix streams.

A handler is a method of one component, or a function here if it involves several. It gets the
caller, and the fields in the order of zray/protocol/messages.py.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import messages, peer_messages
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId, node_of
from zray.protocol.specs import ActorSpec, TaskSpec

from ..failover import object_recovery
from ..objects.allocator import Extent
from ..objects.types import LocateTicket
from ..processes.jobs import JOB_VARIABLE, OWNER_VARIABLE, stamped
from ..processes.registry import Process
from .commands import cancel

if TYPE_CHECKING:
    from ..interfaces import ClusterParts, NodeParts, Rules

KILLED = "zray.kill() ended it"


def told_rules(node: NodeParts) -> Rules:
    """Return the handlers for one-way RPCs that need only the caller's process id."""
    scheduler, actor_manager = node.scheduler, node.dispatcher
    return {
        messages.FREE: node.store.freed,
        messages.REGISTER: partial(_register, node),
        messages.LEASED_TASK: partial(object_recovery.made_by_lease, node),
        messages.SHARE: partial(_share, node),
        messages.HOLD_FOR: partial(_hold_for, node),
        messages.RELEASE: lambda *release: node.releases.append(release),
        messages.UNPINNED: node.store.unpinned,
        messages.BLOCKED: scheduler.blocked,
        messages.UNBLOCKED: scheduler.unblocked,
        messages.RECLAIMED: scheduler.reclaimed,
        messages.LEASE: scheduler.lease,
        messages.UNLEASE: scheduler.unlease,
        messages.ACTOR_ARGUMENTS: actor_manager.arguments_arrived,
        messages.ACTOR_EXIT: actor_manager.exited,
        messages.ACTOR_KILLED: actor_manager.silenced,
        messages.JOURNALED: partial(_journaled, node),
    }


def call_rules(node: NodeParts) -> Rules:
    """Return the handlers for RPCs that may reply or be deferred. Each handler gets the Process."""
    return {
        messages.DECLARE_CLASS: partial(_declare_class, node),
        messages.PUT_FUNCTION: partial(_put_function, node),
        messages.GET_FUNCTION: partial(_get_function, node),
        messages.ALLOCATE: partial(_allocate, node),
        messages.SPARES: partial(_spares, node),
        messages.HOLD: partial(_hold, node),
        messages.TRANSFER: partial(_transfer, node),
        messages.LOCATE: partial(_locate, node),
        messages.CREATE_ACTOR: partial(_create_actor, node),
        messages.WATCH_ACTOR: partial(_watch_actor, node),
        messages.KILL_ACTOR: partial(_kill_actor, node),
        messages.NAMED_ACTOR: partial(_named_actor, node),
        messages.LIST_NAMED: partial(_list_named, node),
        messages.CANCEL: partial(cancel, node),
        messages.KV: partial(_kv, node),
        messages.GROUP: node.placement_groups.ask,
        messages.INSPECT: partial(_inspect, node),
        messages.STOP: lambda process, reason: node.loop.stop(f"{process} asked: {reason}"),
        messages.DRAIN_NODE: partial(_drain_node, node),
        messages.VOTERS: partial(_voters, node),
        messages.BACKUP: partial(_backup, node),
        messages.EVENTS: partial(_events, node),
        messages.ORIGINS: partial(_origins, node),
        messages.METRICS: partial(_metrics, node),
        messages.STATE: node.process_questions.answered,
        messages.GOODBYE: partial(_goodbye, node),
    }


def _journaled(
    node: NodeParts, worker: ProcessId, actor: ActorId, request: int, objects: list[ObjectId]
) -> None:
    if node.cluster is not None:  # A standalone node replicates no journals.
        if objects:
            node.objects.copies.want(actor, request, objects)
        node.cluster.journals.grown(worker, actor)


# -- code ------------------------------------------------------------------------------------------


def _declare_class(node: NodeParts, process: Process, class_number: int, row: list[Any]) -> None:
    job, spec = node.job_of(process), TaskSpec(*row)
    spec = spec._replace(env_vars=stamped(spec.env_vars, job, node.owners.of(process)))
    node.catalog.class_declared(job, process.identity, class_number, spec)
    node.scheduler.declare(process.identity, class_number, spec)


def _put_function(node: NodeParts, process: Process, function: bytes, code: bytes) -> None:
    code_arrived(node, function, code)
    if node.cluster is not None:
        node.cluster.code.put(function, code, node.job_of(process))
    node.shared_tables.put_function(function, code)


def _get_function(node: NodeParts, process: Process, function: bytes) -> None:
    code = node.catalog.function(function)
    if code is not None:
        _answer_code(node, process, function, code)
    else:
        _wait_for_code(node, process, function)


def code_arrived(node: NodeParts, function: bytes, code: bytes) -> None:
    """Store a function's code, and reply to the workers that wait for it."""
    node.catalog.keep_function(function, code)
    if node.cluster is not None:
        node.cluster.code.is_here(function, code)
    for waiter in node.processes.waiting_for_function.pop(function, ()):
        _answer_code(node, waiter, function, code)


def _answer_code(node: NodeParts, process: Process, function: bytes, code: bytes) -> None:
    """Reply with code. The first such reply to a worker also carries the details of its job."""
    details = None
    if not process.knows_job:
        job = node.job_of(process)
        details = node.processes.jobs.get(job)
        if details is None and node.cluster is not None and node.cluster.code.is_elsewhere(job):
            _wait_for_code(node, process, function)
            return
        process.knows_job = True
    node.post.answer(process, [code, details])


def _wait_for_code(node: NodeParts, process: Process, function: bytes) -> None:
    node.processes.waiting_for_function.setdefault(function, []).append(process)
    if node.cluster is not None:
        node.cluster.code.fetch(function, node.job_of(process))


# -- objects ---------------------------------------------------------------------------------------


def _allocate(node: NodeParts, process: Process, nbytes: int) -> None:
    def done(extent: Extent | None, error: Exception | None) -> None:
        value = None
        if extent is not None:
            spares = node.store.spares(process.identity, extent.nbytes)
            value = [extent.offset, extent.nbytes, extent.fresh, spares]
        node.post.answer(process, value, error)

    node.store.allocate(process.identity, nbytes, node.loop.now, done)


def _spares(node: NodeParts, process: Process, nbytes: int) -> None:
    node.post.answer(process, node.store.ahead(process.identity, nbytes))


def _register(
    node: NodeParts,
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
    holder = _holder_today(node, holder)
    if holder == node.process and object_recovery.is_spare(node, object_id):
        node.store.free_extent(offset)
        return
    node.objects.register(process, object_id, offset, nbytes, contained, holder)
    object_recovery.made_here(node, process, object_id)
    if contained:
        object_recovery.shared(node, process)


def _share(
    node: NodeParts,
    process: ProcessId,
    object_id: ObjectId,
    outcome: bytes | None,
    contained: list[ObjectId],
    first: bool,
) -> None:
    node.objects.share(process, object_id, outcome, contained, first=first)
    object_recovery.shared(node, process, object_id, outcome)


def _hold_for(
    node: NodeParts,
    process: ProcessId,
    object_id: ObjectId,
    held: list[ObjectId],
    holder: ProcessId,
) -> None:
    node.objects.hold_for(process, object_id, held, _holder_today(node, holder))
    object_recovery.shared(node, process)


def _holder_today(node: NodeParts, holder: ProcessId) -> ProcessId:
    """Return the current holder of a result: a dead owner node is replaced by its successor."""
    return node.objects.homes.of(holder) if holder == node_of(holder) else holder


def _hold(node: NodeParts, process: Process, object_ids: list[ObjectId], certain: bool) -> None:
    objects = node.objects
    if node.cluster is not None:
        node.cluster.relays.fence.met(process.identity)
    if not certain:
        objects.hold(process.identity, object_ids)
        return
    if not objects.knows(object_ids) and node.not_yet(process, messages.HOLD, object_ids, certain):
        return
    node.post.answer(process, objects.hold_certain(process.identity, object_ids))


def _transfer(
    node: NodeParts, process: Process, receiver: ProcessId, object_ids: list[ObjectId]
) -> None:
    # The sender got the result directly from a worker, whose own RPC about it may still be unread.
    objects = node.objects
    if not objects.knows(object_ids) and node.not_yet(
        process, messages.TRANSFER, receiver, object_ids
    ):
        return
    objects.transfer(process.identity, receiver, object_ids)


def _locate(
    node: NodeParts, process: Process, object_ids: list[ObjectId], purpose: int, ticket: int
) -> None:
    objects = node.objects
    if not objects.knows(object_ids) and node.not_yet(
        process, messages.LOCATE, object_ids, purpose, ticket
    ):
        return
    # This is a command, because replies that are already queued must keep the earlier ticket.
    objects.commands.append(LocateTicket(process.identity, ticket))
    objects.locate(process.identity, object_ids, purpose)


# -- actors ----------------------------------------------------------------------------------------


def _create_actor(
    node: NodeParts,
    process: Process,
    actor_id: ActorId,
    class_id: bytes,
    details: ActorSpec,
    arguments: bytes | None,
) -> None:
    if details["isolation"] == "service" and process.role != "driver":
        raise errors.RemoteProtocolError("only a program of its own can serve its objects")
    if details["name"] is not None and node.not_yet(
        process, messages.CREATE_ACTOR, actor_id, class_id, details, arguments
    ):
        return  # First handle other processes' pending RPCs about this name.
    job = node.job_of(process)
    owner = node.owners.of(process, details.pop("creator", b""))
    details["env"] = stamped(details["env"], job, owner)
    node.objects.actor_created(process.identity, actor_id)

    def begin() -> None:
        node.dispatcher.create(process.identity, actor_id, class_id, details, arguments)
        node.estates.pin_arguments(actor_id, details)

    if details["name"] is None:
        node.catalog.actor_created(actor_id, class_id, job, details)
        if details["detached"]:
            node.shared_tables.mark_detached(actor_id)
        begin()
        return

    def registered(is_free: bool, error: Exception | None) -> None:
        if not is_free:
            node.objects.actor_ended(actor_id)
            node.post.answer(process, None, error or _name_taken(details))
        elif not _is_wanted(node, actor_id, details):
            node.objects.actor_ended(actor_id)
            node.catalog.actor_died(actor_id)
            node.shared_tables.actor_died(actor_id, keeps_name=False)
            # An interrupted creator reads this answer before it sends its next request.
            text = f"actor {details['name']!r} was given up by its creator or its job"
            node.post.answer(process, None, errors.ActorDiedError(text, actor_id=actor_id.hex()))
        else:
            begin()
            node.post.answer(process, True)

    node.shared_tables.register_actor(actor_id, class_id, job, details, registered)


def _is_wanted(node: NodeParts, actor_id: ActorId, details: ActorSpec) -> bool:
    """Return whether an actor's creator and job still want it after its name was registered."""
    if actor_id not in node.objects.entries:
        return False  # Its creator was interrupted, or has died.
    driver = bytes.fromhex(details["env"][JOB_VARIABLE])
    is_own = bool(driver) and node_of(driver) == node.process
    outlives_job = bool(details["detached"]) or OWNER_VARIABLE in details["env"]
    return outlives_job or not is_own or driver in node.processes.drivers


def _name_taken(details: ActorSpec) -> errors.NameTakenError:
    return errors.NameTakenError(
        f"an actor named {details['name']!r} lives in namespace {details['namespace']!r}:"
        " choose another name, pass get_if_exists=True, or zray.kill() it first"
    )


def _watch_actor(node: NodeParts, process: Process, actor: ActorId) -> None:
    cluster = node.cluster
    if cluster is not None and cluster.membership.home_of(actor) != node.process:
        cluster.watchers.watch(process.identity, actor)
        return
    if not node.dispatcher.knows(actor) and node.not_yet(process, messages.WATCH_ACTOR, actor):
        return
    node.dispatcher.watch(process.identity, actor)


def _kill_actor(node: NodeParts, process: Process, actor: ActorId, no_restart: bool) -> None:
    """Kill an actor. Reply once the incarnation has stopped and, if it is dead, its name is
    free."""

    def settled(incarnations: int, error: Exception | None) -> None:
        node.post.answer(process, incarnations, error)

    cluster = node.cluster
    if cluster is not None and cluster.membership.home_of(actor) != node.process:

        def reached(error: Exception | None) -> None:
            owner_node = cluster.successors.home(actor)
            if error is not None or not owner_node:
                settled(0, error)
            elif owner_node == node.process:  # This node has taken the actor over meanwhile.
                _kill_actor(node, process, actor, no_restart)
            else:
                cluster.members.send(owner_node, messages.KILL_ACTOR, actor, no_restart)
                cluster.actors_elsewhere.ask(actor, settled)

        cluster.actors_elsewhere.reach(actor, node.loop.now, reached)
        return
    if not node.dispatcher.knows(actor) and node.not_yet(
        process, messages.KILL_ACTOR, actor, no_restart
    ):
        return
    node.dispatcher.kill(actor, KILLED, no_restart=no_restart)
    node.actor_ends.when_told(actor, node.loop.now, settled)


def _named_actor(
    node: NodeParts, process: Process, name: str, namespace: str, reply_object: ObjectId
) -> None:
    if node.not_yet(process, messages.NAMED_ACTOR, name, namespace, reply_object):
        return  # First handle other processes' pending RPCs about this name.
    objects = node.objects
    # The reply is an object of the caller. It references the actor until the caller has its own
    # reference or releases the reply.
    objects.share(process.identity, reply_object, None, [], first=True)

    def hold(actor: ActorId) -> None:
        entry = objects.entries.get(reply_object)
        if entry is not None:
            objects.contain(reply_object, entry, [actor])

    node.shared_tables.find_actor(name, namespace, hold, partial(node.post.answer, process))


def _list_named(node: NodeParts, process: Process, namespace: str | None) -> None:
    if not node.not_yet(process, messages.LIST_NAMED, namespace):
        node.shared_tables.actor_names(namespace, partial(node.post.answer, process))


# -- everything else -------------------------------------------------------------------------------


def _kv(node: NodeParts, process: Process, op: str, arguments: list[Any]) -> None:
    node.shared_tables.kv(op, arguments, partial(node.post.answer, process))


def _inspect(node: NodeParts, process: Process, query: str, arguments: dict[str, Any]) -> None:
    from ..state_api import cluster_queries  # Imported lazily: it is large and rarely used.

    cluster_queries.inspect(node.parts, process, query, arguments)


def _metrics(node: NodeParts, process: Process, rows: list[list[Any]]) -> None:
    node.catalog.metrics.took(process.identity, rows, node.clock())


def _events(
    node: NodeParts, process: Process, packed: bytes, statistics: list[Any], request: int | None
) -> None:
    node.catalog.ran(process.identity, process.pid, packed, statistics)
    _runs, _functions, _errors, _errors_dropped, *usage = statistics
    for name, is_class, *used in usage[0] if usage else ():
        node.scheduler.fitting.uses.saw(name, used, is_class=is_class)
    if request is not None:
        node.process_questions.sent_events(process, request)


def _origins(node: NodeParts, process: Process, records: bytes, dropped: int) -> None:
    node.catalog.origins_told(node.job_of(process), process.identity, records, dropped)


def _cluster(node: NodeParts) -> ClusterParts:
    if node.cluster is None:
        raise errors.RemoteProtocolError(
            "this node is alone, and in no cluster: `zray-node start --head` begins one"
        )
    return node.cluster


def _drain_node(
    node: NodeParts, _process: Process, target: NodeId, timeout_s: float, force: bool
) -> None:
    cluster = _cluster(node)
    if target == node.process:
        cluster.draining.begin(timeout_s, force=force)
    elif target in cluster.members:
        cluster.members.send(target, peer_messages.DRAIN, timeout_s, force)


def _voters(node: NodeParts, process: Process, op: str, target: NodeId | None) -> None:
    voters = _cluster(node).cluster_gcs.voters
    voters.ask(op, target, partial(node.post.answer, process))


def _backup(node: NodeParts, process: Process, position: bytes) -> None:
    voters = _cluster(node).cluster_gcs.voters
    voters.backup(position, partial(node.post.answer, process))


def _goodbye(node: NodeParts, process: Process, failed: bool | None, done: bool) -> None:
    process.said_goodbye, process.has_failed, process.is_done = True, bool(failed), done
    if process.role == "driver":
        if failed is None:
            node.exits.ends(process.identity, process.lifeline.peer_pid)
        # Send the job's pending output first, because the reply is the last thing that the driver
        # reads.
        node.workers.read_output()
        node.printed.send()
        node.printed.count(process.identity.hex())
        node.post.answer(process, True)
