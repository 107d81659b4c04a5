"""The node's handlers for the messages of other nodes.

Each message is validated and authorized first (brokers/peers/validation.py). Its handler then gets
the sender, the fields in the order of zray/protocol/peer_messages.py, and the payloads. A peer that
is not a member may send only the messages in open_handlers(). Relayed envelopes and GCS frames are
passed on unopened.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.net.peer_router import LinkMessage, Payload, Sender
from zray.protocol import frames, messages
from zray.protocol import peer_messages as link
from zray.protocol.ids import ActorId, NodeId, ObjectId
from zray.protocol.roles import Role, may_claim
from zray.store.journal import Part

from ..failover import object_recovery
from ..objects.ownership import Entrusted
from ..objects.remote_objects import ObjectsElsewhere
from ..objects.types import ReleaseAt
from ..peers import authorization
from ..peers.members import Member
from ..peers.relay import RELAY_ONE
from ..peers.validation import BreachError, ForeignError, RoleError, check_link_message, check_role
from ..processes.validation import check_fields
from ..resources.node_resources import read_request
from ..scheduling.spillback_handlers import WORK_CALLS, WORK_MAIL
from .process_death import job_left
from .process_messages import MAIL_RULES
from .process_rpc import KILLED

if TYPE_CHECKING:
    from ..interfaces import ClusterParts, NodeParts, Rules

_RELAY = link.LINK_ROWS[link.RELAY]
_CARRIED = frozenset((link.RELAY, link.GCS_VOTER))
"""The messages that only pass through this node and change none of its state."""
_LIFELINE = frozenset(
    (
        *(messages.RECLAIM, messages.INTERRUPT, messages.SUPERSEDED),
        *(messages.END_ACTOR, messages.EXIT),
    )
)
"""The control messages that a requester may send to a granted worker."""
_NOT_FOR_GATEWAYS = frozenset(("log", "find"))
"""The queries that a gateway may not make. Logs may contain anything, and a gateway is only meant
to call actors."""


def handle(cluster: ClusterParts, sender: Sender, header: bytes, payloads: list[Payload]) -> None:
    """Validate and dispatch one message. An invalid message is counted and is never fatal.

    A protocol breach ends the sender's link, because skipping one message would invalidate those
    after it.
    """
    try:
        if cluster.early_words.waiting and _follows(cluster, (sender, header, payloads)):
            return
        # The fast path: most messages are a single RELAY, which its header bytes identify.
        if header == RELAY_ONE and len(payloads) == 1:
            member = cluster.members.get(sender.peer)
            if member is not None and member.role is sender.role is Role.NODE:
                _relay(cluster, member, payloads)
                return
        message = _unpacked(cluster, sender, header)
        if message is None:
            return
        own, represented_by = cluster.node.process, cluster.membership.homes_of
        row = check_link_message(message, len(payloads), sender.peer, own, homes_of=represented_by)
        if row.kind not in _CARRIED:
            cluster.node.loop.stirred = True
        if row is not _RELAY:
            handler = cluster.open_rules.get(row.kind)
            if handler is not None:
                check_role(row, sender.role, message, sender.peer)
                handler(sender, *message[frames.FIELDS], *payloads)
                return
        member = cluster.members.get(sender.peer)
        if member is None:
            raise errors.RemoteProtocolError("a message of a node that is not a member")
        if member.role is not Role.NODE or sender.role is not Role.NODE:
            if not may_claim(sender.role, member.role):
                raise RoleError(f"the key of a {sender.role} speaks for a {member.role}")
            check_role(row, member.role, message, sender.peer)
        if row is _RELAY:
            _relay(cluster, member, payloads)
        else:
            cluster.link_rules[row.kind](sender.peer, *message[frames.FIELDS], *payloads)
    except (RoleError, BreachError) as error:
        if isinstance(error, ForeignError) and _is_early(cluster, (sender, header, payloads)):
            return
        cluster.refused += 1
        cluster.node.loop.stirred = True
        cluster.refusals.shut_out(sender, str(error))
    except Exception as error:  # A broken peer must not take this node down.
        cluster.refused += 1
        if cluster.refused < 100:
            print(f"refused a message of node {sender.peer.hex()}: {error!r}", flush=True)
            if not isinstance(error, errors.ZrayError):
                traceback.print_exception(error)


def _is_early(cluster: ClusterParts, message: LinkMessage) -> bool:
    """Defer a message that may come from a successor. Return whether the caller must skip it.

    A message from a lost node is dropped instead, like everything that it sends until it notices
    the loss.
    """
    sender, header, _payloads = message
    member = cluster.members.get(sender.peer)
    if member is None:
        is_void = (
            sender.role is Role.NODE
            and frames.unpack(header)[frames.KIND] not in cluster.open_rules
        )
        cluster.refused += is_void
        return is_void
    return member.role is Role.NODE and cluster.early_words.begins(message)


def _follows(cluster: ClusterParts, message: LinkMessage) -> bool:
    """Defer a message if earlier ones of its sender are deferred. Return whether it was.

    GCS messages are never deferred: they may come from the same node, and the deferred messages
    wait for them.
    """
    sender, header, _payloads = message
    deferred, peer = cluster.early_words, sender.peer
    if peer not in deferred.waiting or frames.unpack(header)[frames.KIND] in cluster.open_rules:
        return False
    is_deferred = deferred.follows(message)
    if is_deferred and deferred.overflows(peer):
        cluster.lost(peer, "it has sent too much in the name of a dead node")
    return is_deferred


def _unpacked(cluster: ClusterParts, sender: Sender, header: bytes) -> list[Any] | None:
    """Unpack a header. Return None for a LINK_HELLO of another version, which is rejected here."""
    try:
        return frames.unpack(header)
    except errors.RemoteProtocolError as error:
        if cluster.refusals.read_other_version(sender, header):
            return None
        raise BreachError(str(error)) from None


# -- from any peer with a valid key --------------------------------------------------------------


def open_rules(cluster: ClusterParts) -> Rules:
    """Return the handlers for messages that need no membership. Each handler gets the Sender.

    The GCS decides membership, so its traffic must be possible before that. An update of the key
    list is authorized by the sender's key alone.
    """
    return {
        link.LINK_HELLO: cluster.welcome,
        link.ROSTER: cluster.roster.heard,
        link.GCS_CALL: partial(_gcs_call, cluster),
        link.GCS_ANSWER: partial(_gcs_answer, cluster),
        link.GCS_AT: cluster.cluster_gcs.told,
        link.GCS_VOTER: partial(_gcs_voter, cluster),
    }


def _gcs_call(
    cluster: ClusterParts, sender: Sender, offset: int, nbytes: int, piece: Payload
) -> None:
    if cluster.gcs_relay is None:
        raise errors.RemoteProtocolError("GCS_REQUEST to a node without a GCS process")
    cluster.gcs_relay.call(sender, offset, nbytes, bytes(piece))


def _gcs_voter(
    cluster: ClusterParts, sender: Sender, address: str, offset: int, nbytes: int, piece: Payload
) -> None:
    if cluster.gcs_relay is None:
        raise errors.RemoteProtocolError("GCS_RAFT to a node without a GCS process")
    cluster.gcs_relay.voters.take(sender, address, offset, nbytes, bytes(piece))


def _gcs_answer(
    cluster: ClusterParts, sender: Sender, offset: int, nbytes: int, piece: Payload
) -> None:
    if cluster.gcs is None:
        raise errors.RemoteProtocolError("GCS_REPLY to a node that knows of no GCS")
    cluster.gcs.take(sender.peer, offset, nbytes, bytes(piece))


# -- from members --------------------------------------------------------------------------------


def link_rules(cluster: ClusterParts) -> Rules:
    """Return the handlers for the messages of members. Each handler gets the sender's node id."""
    node = cluster.node
    groups, lineage, queries = node.placement_groups, cluster.lineage, node.queries
    return {
        **object_rules(cluster),
        **actor_rules(cluster),
        **work_rules(cluster),
        link.INHERITS: partial(_inherits, cluster),  # For both objects and actors.
        link.JOB_ENDED: lambda _peer, job: job_left(node, job),
        link.OWNED_JOB: partial(_owned_job, node),
        link.OUTPUT: partial(_output, node),
        link.CODE_WANTED: cluster.code.wanted_by,
        link.CODE: lambda _peer, function, code, job: cluster.code.came(function, code, job),
        link.LINEAGE: lineage.received,
        link.LINEAGE_KEPT: lineage.acknowledged,
        link.LINEAGE_ENDED: lineage.ended,
        link.GCS_KEEP: cluster.cluster_gcs.keep,
        link.DRAIN: lambda _peer, timeout_s, force: cluster.draining.begin(timeout_s, force=force),
        link.LEAVING: cluster.draining.told,
        link.QUERY: partial(_query, cluster),
        link.QUERY_ROWS: queries.page_came,
        link.QUERY_NEXT: queries.more_wanted,
        link.GROUP_ASK: partial(_group_ask, node),
        link.GROUP_SAID: groups.coordination.said,
        link.GROUP_GONE: lambda _peer, group, reason: groups.gone_elsewhere(group, reason),
    }


def _inherits(cluster: ClusterParts, successor: NodeId, dead_nodes: list[NodeId]) -> None:
    """Handle FAILOVER_BEGIN: direct requests for the dead nodes' objects and actors to the
    successor.
    """
    cluster.successors.said(successor, dead_nodes)
    cluster.objects_elsewhere.takeovers.offered(successor, dead_nodes)
    cluster.inherited_actors.look()


def _relay(cluster: ClusterParts, member: Member, envelopes: list[Payload]) -> None:
    """Handle RELAY: deliver a member's envelopes to local processes."""
    if member.role is not Role.NODE:
        authorization.check_sources(member.role, member.node, envelopes)
    if member.role is Role.GATEWAY:
        envelopes = [*cluster.refusals.gateways.admitted(member.node, envelopes)]
    if envelopes:
        try:
            cluster.relays.hand_over(member.node, envelopes)
        except errors.RemoteProtocolError as error:
            raise BreachError(str(error)) from None


def _owned_job(node: NodeParts, _peer: bytes, owner: bytes | None, job: dict[str, Any]) -> None:
    node.processes.jobs.setdefault(job["job"], job)
    if owner is not None:
        node.owners.watch(owner.hex())


def _output(node: NodeParts, peer: bytes, job: str, lines: list[list[Any]]) -> None:
    suffix = f", node {peer.hex()[:8]}"
    node.printed.show(job, [(f"{label}{suffix}", *rest) for label, *rest in lines])


def _query(
    cluster: ClusterParts, peer: bytes, request: int, query: str, arguments: dict[str, Any]
) -> None:
    if query in _NOT_FOR_GATEWAYS and cluster.members[peer].role is Role.GATEWAY:
        raise errors.RemoteProtocolError(f"a gateway asks for {query!r}")
    cluster.node.queries.asked(peer, request, query, arguments)


def _group_ask(
    node: NodeParts, peer: bytes, op: str, group: bytes, attempt: int, requested: list[list[Any]]
) -> None:
    bundles = {index: read_request(units) for index, units in requested}
    node.placement_groups.asked(peer, op, group, attempt, bundles)


# -- objects ---------------------------------------------------------------------------------------


def object_rules(cluster: ClusterParts) -> Rules:
    directory, remote_objects = cluster.node.objects, cluster.objects_elsewhere
    return {
        messages.HOLD: lambda peer, objects, _certain: remote_objects.hold(peer, objects),
        messages.RELEASE: directory.release,
        link.HOLDS_COUNTED: remote_objects.counted,
        link.STORED_AT: partial(_stored_at, cluster.node),
        link.LOCATE_FOREIGN: directory.locate,
        link.FOUND: remote_objects.found,
        link.VALUE: remote_objects.value,
        link.COPY_GONE: directory.copy_gone,
        link.TAKE_OVER: directory.evacuation.take_over,
        link.INHERITS: remote_objects.takeovers.offered,
        link.HOLDINGS: remote_objects.takeovers.told,
        link.ENTRUST: partial(_entrust, remote_objects),
        link.ENTRUSTED: partial(_entrusted, remote_objects),
        link.INHERITED: remote_objects.takeovers.opened,
    }


def _stored_at(node: NodeParts, peer: bytes, object_id: bytes, nbytes: int, holder: bytes) -> None:
    if holder == node.process and object_recovery.is_spare(node, object_id, peer):
        node.objects.commands.append(ReleaseAt(peer, object_id))
        return
    node.objects.stored_at(peer, object_id, nbytes, holder)
    if nbytes >= 0:
        object_recovery.made_there(node, peer, object_id)


def _entrust(
    remote_objects: ObjectsElsewhere, peer: NodeId, rows: list[Entrusted], is_leaving: bool
) -> None:
    if is_leaving:
        remote_objects.takeovers.entrusted(peer, rows)
    else:
        remote_objects.copies.entrusted(peer, rows)


def _entrusted(remote_objects: ObjectsElsewhere, peer: NodeId, objects: list[ObjectId]) -> None:
    remote_objects.takeovers.kept(peer, objects)
    remote_objects.copies.copied(peer, objects)


# -- actors ----------------------------------------------------------------------------------------


def actor_rules(cluster: ClusterParts) -> Rules:
    node, leases, subscriptions = cluster.node, cluster.hosting, cluster.watchers
    return {
        messages.WATCH_ACTOR: partial(_watch_actor, node),
        messages.KILL_ACTOR: partial(_kill_actor, node),
        messages.ACTOR_STATE: lambda _peer, states: subscriptions.heard(states),
        messages.PROCESS_DIED: subscriptions.worker_died,
        link.ACTOR_ASKED: partial(_actor_asked, cluster),
        link.ACTOR_SAID: cluster.actors_elsewhere.said,
        link.HOST_RENEW: leases.renew,
        link.HOST_RENEWED: leases.renewed,
        link.HOSTS_ENDED: leases.hosts_ended,
        link.ACTOR_KEPT: cluster.inherited_actors.keep,
        link.ACTOR_OVER: cluster.inherited_actors.over,
        link.ADOPT: cluster.inherited_actors.adopted,
        link.JOURNAL_OVER: partial(_journal_over, cluster),
        link.JOURNAL_PART: partial(_journal_part, cluster.journals.arrived),
        link.JOURNAL_GIVEN: partial(_journal_part, cluster.journals.given),
        link.JOURNAL_HAS: cluster.journals.kept,
        link.JOURNAL_REFUSED: cluster.journals.refused,
    }


def _watch_actor(node: NodeParts, peer: bytes, actor: bytes) -> None:
    node.shared_tables.after_registration(actor, lambda: node.dispatcher.watch(peer, actor))


def _kill_actor(node: NodeParts, _peer: bytes, actor: bytes, no_restart: bool) -> None:
    node.shared_tables.after_registration(
        actor, lambda: node.dispatcher.kill(actor, KILLED, no_restart=no_restart)
    )


def _journal_over(cluster: ClusterParts, owner_node: NodeId, actor: ActorId) -> None:
    cluster.journals.over(owner_node, actor)
    cluster.node.estates.settled(actor)


def _journal_part(
    take: Callable[[bytes, bytes, Part], None],
    peer: bytes,
    actor: bytes,
    *fields: Any,
) -> None:
    file, is_first, begin, done, begun, data, page = fields
    part = Part(file, is_first, begin, bytes(data), bytes(page), done, begun)
    take(peer, actor, part)


def _actor_asked(cluster: ClusterParts, peer: bytes, request: int, actor: bytes) -> None:
    node = cluster.node

    def settled(incarnations: int, error: Exception | None) -> None:
        error_text = "" if error is None else str(error)
        cluster.members.send(peer, link.ACTOR_SAID, request, incarnations, error_text)

    node.shared_tables.after_registration(
        actor, lambda: node.actor_ends.when_settled(actor, node.loop.now, settled)
    )


# -- spillback -----------------------------------------------------------------------------------


def work_rules(cluster: ClusterParts) -> Rules:
    node, spillback = cluster.node, cluster.loans
    scheduler = node.scheduler
    return {
        link.OFFER: spillback.offered,
        link.BORROW: spillback.asked,
        link.LENT: spillback.answered,
        link.GIVE_BACK: partial(_give_back, cluster),
        link.WANTED_BACK: lambda _peer, worker, if_idle: scheduler.borrowing.want_back(
            worker, if_idle=if_idle
        ),
        link.TO_WORKER: partial(_to_worker, cluster),
        link.TELL_WORKER: partial(_tell_worker, node),
        link.END_WORKER: scheduler.lending.end,
        link.FROM_WORKER: partial(_from_worker, cluster),
        link.WORKER_DIED: partial(_worker_died, cluster),
        link.SUSPECTED: partial(_suspected, cluster),
        link.STOPPED: lambda _peer, worker: scheduler.seize(worker),
    }


def _give_back(cluster: ClusterParts, peer: bytes, worker: bytes, spent: bool) -> None:
    grants = cluster.node.scheduler.lending
    if grants.is_lent_to(peer, worker):
        cluster.hosting.given_back(worker)
        grants.given_back(peer, worker, spent=spent)


def _to_worker(cluster: ClusterParts, peer: bytes, worker: bytes, *payloads: Payload) -> None:
    if cluster.node.scheduler.lending.is_lent_to(peer, worker):
        header, *rest = map(bytes, payloads)
        if not cluster.hosting.take_mail(worker, header, rest):
            cluster.node.peers.send(worker, header, rest)


def _tell_worker(node: NodeParts, peer: bytes, worker: bytes, packed: bytes) -> None:
    if node.scheduler.lending.is_lent_to(peer, worker):
        message = _inside(packed)
        if message[frames.KIND] not in _LIFELINE:
            raise BreachError("CONTROL_WORKER with a message that is not about its work")
        node.post.tell(worker, message[frames.KIND], *message[frames.FIELDS])


def _from_worker(cluster: ClusterParts, _peer: bytes, worker: bytes, packed: bytes) -> None:
    process = cluster.borrowed.get(worker)
    if process is None:
        return  # The worker was returned or reported dead while this was in transit.
    _version, kind, _payload_count, *fields = _inside(packed)
    if kind in WORK_MAIL:
        MAIL_RULES[kind](cluster.node, process, [], *fields)
    elif kind in WORK_CALLS:
        cluster.node.told_rules[kind](worker, *fields)
    else:
        raise BreachError("FROM_WORKER with a message that is not about its work")


def _inside(packed: bytes) -> list[Any]:
    """Unpack and validate a message for or from a worker that another node has forwarded."""
    try:
        message = frames.unpack(packed)
        check_fields(message)
    except errors.RemoteProtocolError as error:
        raise BreachError(f"a malformed message is passed on: {error}") from None
    return message


def _worker_died(
    cluster: ClusterParts,
    _peer: bytes,
    worker: bytes,
    reason: str,
    started_calls: Any,
    out_of_memory: bool,
) -> None:
    may_run = not cluster.hosting.is_settled(worker)
    cluster.loans.worker_died(
        worker, reason, started_calls, lacks_memory=out_of_memory, may_run=may_run
    )
    cluster.hosting.borrowed_died(worker)


def _suspected(cluster: ClusterParts, peer: bytes, worker: bytes) -> None:
    node = cluster.node
    if node.scheduler.lending.is_lent_to(peer, worker) and node.workers.is_stopped(worker):
        cluster.members.send(peer, link.STOPPED, worker)
