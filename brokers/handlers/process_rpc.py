"""What this node does at the calls of its processes, which come by unix stream.

What    Two tables with who obeys each call: a method of the room whose subject it is, or a function
        here where several rooms have a part in it. A rule gets who calls, and the fields as the
        call's row has them (zray/protocol/messages.py).
Never   holds state.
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
    """Return who obeys what a process tells of itself; a rule gets its id."""
    scheduler, dispatcher = node.scheduler, node.dispatcher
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
        messages.ACTOR_ARGUMENTS: dispatcher.arguments_arrived,
        messages.ACTOR_EXIT: dispatcher.exited,
        messages.ACTOR_KILLED: dispatcher.silenced,
        messages.JOURNALED: partial(_journaled, node),
    }


def call_rules(node: NodeParts) -> Rules:
    """Return who obeys what may be answered, or put off; a rule gets the Process."""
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
    node: NodeParts, worker: ProcessId, actor: ActorId, question: int, objects: list[ObjectId]
) -> None:
    if node.cluster is not None:  # Alone it has no actors of others.
        if objects:
            node.objects.copies.want(actor, question, objects)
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
    """The code of a function is here: workers may wait for it."""
    node.catalog.keep_function(function, code)
    if node.cluster is not None:
        node.cluster.code.is_here(function, code)
    for waiter in node.processes.waiting_for_function.pop(function, ()):
        _answer_code(node, waiter, function, code)


def _answer_code(node: NodeParts, process: Process, function: bytes, code: bytes) -> None:
    """The first code a worker asks for comes with the job it is to be run in."""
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
    identity: ObjectId,
    offset: int,
    nbytes: int,
    contained: list[ObjectId],
    holder: ProcessId,
) -> None:
    if not node.store.owns(process, offset):
        raise errors.RemoteProtocolError("REGISTER of an extent that is not the sender's")
    node.store.registered(offset)
    holder = _holder_today(node, holder)
    if holder == node.process and object_recovery.is_spare(node, identity):
        node.store.free_extent(offset)
        return
    node.objects.register(process, identity, offset, nbytes, contained, holder)
    object_recovery.made_here(node, process, identity)
    if contained:
        object_recovery.shared(node, process)


def _share(
    node: NodeParts,
    process: ProcessId,
    identity: ObjectId,
    found: bytes | None,
    contained: list[ObjectId],
    first: bool,
) -> None:
    node.objects.share(process, identity, found, contained, first=first)
    object_recovery.shared(node, process, identity, found)


def _hold_for(
    node: NodeParts,
    process: ProcessId,
    identity: ObjectId,
    held: list[ObjectId],
    holder: ProcessId,
) -> None:
    node.objects.hold_for(process, identity, held, _holder_today(node, holder))
    object_recovery.shared(node, process)


def _holder_today(node: NodeParts, holder: ProcessId) -> ProcessId:
    """Return for whom a result is kept: for a dead home, its successor."""
    return node.objects.homes.of(holder) if holder == node_of(holder) else holder


def _hold(node: NodeParts, process: Process, identities: list[ObjectId], certain: bool) -> None:
    objects = node.objects
    if node.cluster is not None:
        node.cluster.relays.fence.met(process.identity)
    if not certain:
        objects.hold(process.identity, identities)
        return
    if not objects.knows(identities) and node.not_yet(process, messages.HOLD, identities, certain):
        return
    node.post.answer(process, objects.hold_certain(process.identity, identities))


def _transfer(
    node: NodeParts, process: Process, receiver: ProcessId, identities: list[ObjectId]
) -> None:
    # The giver has a result from its worker, whose own word to us may be unread yet.
    objects = node.objects
    if not objects.knows(identities) and node.not_yet(
        process, messages.TRANSFER, receiver, identities
    ):
        return
    objects.transfer(process.identity, receiver, identities)


def _locate(
    node: NodeParts, process: Process, identities: list[ObjectId], purpose: int, ticket: int
) -> None:
    objects = node.objects
    if not objects.knows(identities) and node.not_yet(
        process, messages.LOCATE, identities, purpose, ticket
    ):
        return
    # A command, because answers that are already queued must keep the earlier ticket.
    objects.commands.append(LocateTicket(process.identity, ticket))
    objects.locate(process.identity, identities, purpose)


# -- actors ----------------------------------------------------------------------------------------


def _create_actor(
    node: NodeParts,
    process: Process,
    identity: ActorId,
    class_id: bytes,
    details: ActorSpec,
    arguments: bytes | None,
) -> None:
    if details["isolation"] == "service" and process.role != "driver":
        raise errors.RemoteProtocolError("only a program of its own can serve its objects")
    if details["name"] is not None and node.not_yet(
        process, messages.CREATE_ACTOR, identity, class_id, details, arguments
    ):
        return  # What others have written of who has that name comes first.
    job = node.job_of(process)
    owner = node.owners.of(process, details.pop("creator", b""))
    details["env"] = stamped(details["env"], job, owner)
    node.objects.actor_created(process.identity, identity)

    def begin() -> None:
        node.dispatcher.create(process.identity, identity, class_id, details, arguments)
        node.estates.pin_arguments(identity, details)

    if details["name"] is None:
        node.catalog.actor_created(identity, class_id, job, details)
        if details["detached"]:
            node.shared_tables.mark_detached(identity)
        begin()
        return

    def registered(is_free: bool, error: Exception | None) -> None:
        if not is_free:
            node.objects.actor_ended(identity)
            node.post.answer(process, None, error or _name_taken(details))
        elif not _is_wanted(node, identity, details):
            node.objects.actor_ended(identity)
            node.catalog.actor_died(identity)
            node.shared_tables.actor_died(identity, keeps_name=False)
            # An interrupted creator reads this answer before it sends its next request.
            text = f"actor {details['name']!r} was given up by its creator or its job"
            node.post.answer(process, None, errors.ActorDiedError(text, actor_id=identity.hex()))
        else:
            begin()
            node.post.answer(process, True)

    node.shared_tables.register_actor(identity, class_id, job, details, registered)


def _is_wanted(node: NodeParts, identity: ActorId, details: ActorSpec) -> bool:
    """Whether its creator and its job still want it, now that its name is registered."""
    if identity not in node.objects.entries:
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
    """End a life of an actor, and answer when it is over, and its name free if it was the last."""

    def settled(lives: int, error: Exception | None) -> None:
        node.post.answer(process, lives, error)

    cluster = node.cluster
    if cluster is not None and cluster.membership.home_of(actor) != node.process:

        def reached(error: Exception | None) -> None:
            home = cluster.successors.home(actor)
            if error is not None or not home:
                settled(0, error)
            elif home == node.process:  # It has taken it on meanwhile.
                _kill_actor(node, process, actor, no_restart)
            else:
                cluster.members.send(home, messages.KILL_ACTOR, actor, no_restart)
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
    node: NodeParts, process: Process, name: str, namespace: str, answer: ObjectId
) -> None:
    if node.not_yet(process, messages.NAMED_ACTOR, name, namespace, answer):
        return  # What others have written of who has that name comes first.
    objects = node.objects
    # The answer is an object of who asks. It holds the actor, until that one does or gives it up.
    objects.share(process.identity, answer, None, [], first=True)

    def hold(actor: ActorId) -> None:
        entry = objects.entries.get(answer)
        if entry is not None:
            objects.contain(answer, entry, [actor])

    node.shared_tables.find_actor(name, namespace, hold, partial(node.post.answer, process))


def _list_named(node: NodeParts, process: Process, namespace: str | None) -> None:
    if not node.not_yet(process, messages.LIST_NAMED, namespace):
        node.shared_tables.actor_names(namespace, partial(node.post.answer, process))


# -- everything else -------------------------------------------------------------------------------


def _kv(node: NodeParts, process: Process, op: str, arguments: list[Any]) -> None:
    node.shared_tables.kv(op, arguments, partial(node.post.answer, process))


def _inspect(node: NodeParts, process: Process, what: str, arguments: dict[str, Any]) -> None:
    from ..state_api import cluster_queries  # Few ask, and it has much to import.

    cluster_queries.inspect(node.parts, process, what, arguments)


def _metrics(node: NodeParts, process: Process, rows: list[list[Any]]) -> None:
    node.catalog.metrics.took(process.identity, rows, node.clock())


def _events(
    node: NodeParts, process: Process, packed: bytes, tally: list[Any], question: int | None
) -> None:
    node.catalog.ran(process.identity, process.pid, packed, tally)
    _runs, _functions, _errors, _errors_dropped, *usage = tally
    for name, is_class, *used in usage[0] if usage else ():
        node.scheduler.fitting.uses.saw(name, used, is_class=is_class)
    if question is not None:
        node.process_questions.sent_events(process, question)


def _origins(node: NodeParts, process: Process, notes: bytes, dropped: int) -> None:
    node.catalog.origins_told(node.job_of(process), process.identity, notes, dropped)


def _cluster(node: NodeParts) -> ClusterParts:
    if node.cluster is None:
        raise errors.RemoteProtocolError(
            "this node is alone, and in no cluster: `zray-node start --head` begins one"
        )
    return node.cluster


def _drain_node(
    node: NodeParts, _process: Process, wanted: NodeId, timeout_s: float, force: bool
) -> None:
    cluster = _cluster(node)
    if wanted == node.process:
        cluster.draining.begin(timeout_s, force=force)
    elif wanted in cluster.members:
        cluster.members.send(wanted, peer_messages.DRAIN, timeout_s, force)


def _voters(node: NodeParts, process: Process, op: str, wanted: NodeId | None) -> None:
    voters = _cluster(node).cluster_gcs.voters
    voters.ask(op, wanted, partial(node.post.answer, process))


def _backup(node: NodeParts, process: Process, place: bytes) -> None:
    voters = _cluster(node).cluster_gcs.voters
    voters.backup(place, partial(node.post.answer, process))


def _goodbye(node: NodeParts, process: Process, failed: bool | None, done: bool) -> None:
    process.said_goodbye, process.has_failed, process.is_done = True, bool(failed), done
    if process.role == "driver":
        if failed is None:
            node.exits.ends(process.identity, process.lifeline.peer_pid)
        # What its tasks have printed goes out before the answer: it is the last it reads.
        node.workers.read_output()
        node.printed.send()
        node.printed.count(process.identity.hex())
        node.post.answer(process, True)
