"""The node's handlers for the messages of other nodes.

Each message is validated and authorized first (brokers/peers/validation.py). Its handler then gets
the sender, the fields in the order of zray/protocol/peer_messages.py, and the payloads. A peer that
is not a member may send only the messages in open_handlers(). Relayed envelopes and GCS frames are
passed on unopened.
"""

from __future__ import annotations

import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from zray import errors
from zray.net.peer_router import LinkMessage, Payload, Sender
from zray.protocol import frames, messages
from zray.protocol import peer_messages as link
from zray.protocol.codec import Decoder, Message, convert, kind_of
from zray.protocol.ids import ActorId, NodeId, ObjectId
from zray.protocol.roles import Role, may_claim
from zray.protocol.rows import ActorStatus
from zray.store.journal_files import JournalPart

from ..failover import object_recovery
from ..objects.ownership import ReplicaRow
from ..objects.remote_objects import RemoteObjects
from ..objects.types import RemoveRemoteRef
from ..peers import authorization
from ..peers.members import Member
from ..peers.relay import RELAY_ONE
from ..peers.validation import BreachError, ForeignError, RoleError, check_link_message, check_role
from ..resources.node_resources import read_request
from ..scheduling.spillback_handlers import WORK_MESSAGES, WORK_RPCS
from .process_death import end_job
from .process_messages import MESSAGE_HANDLERS
from .process_rpc import KILLED, RPC_HANDLERS

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_RELAY = link.PEER_ROWS[link.RELAY]
_RELAYED = frozenset((link.RELAY, link.GCS_RAFT))
"""The messages that only pass through this node and change none of its state."""
M = TypeVar("M", bound=Message)
_FROM_WORKER = Decoder([*WORK_MESSAGES, *WORK_RPCS])
_CONTROL_MESSAGES = Decoder(
    (
        *(messages.StealRequest, messages.Superseded),
        *(messages.EndActor, messages.ReleaseActor, messages.Exit),
    )
)
"""The control messages that a requester may send to a granted worker."""
_NOT_FOR_GATEWAYS = frozenset(("log", "actor_activity", "find", "journal_part", "demand"))
"""The queries that a gateway may not make. Logs may contain anything, and a gateway is only meant
to call actors."""


def handle(cluster: Cluster, sender: Sender, header: bytes, payloads: list[Payload]) -> None:
    """Validate and dispatch one message. An invalid message is counted and is never fatal.

    A protocol breach ends the sender's link, because skipping one message would invalidate those
    after it.
    """
    try:
        if cluster.deferred_messages.waiting and _defer_in_order(
            cluster, (sender, header, payloads)
        ):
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
        own, represented_by = cluster.node.node_id, cluster.membership.nodes_represented_by
        row = check_link_message(
            message, len(payloads), sender.peer, own, nodes_represented_by=represented_by
        )
        if row.kind not in _RELAYED:
            cluster.node.loop.is_dirty = True
        if row is not _RELAY:
            handler = cluster.open_handlers.get(row.kind)
            if handler is not None:
                check_role(row, sender.role, message, sender.peer)
                handler(sender, *message[frames.FIELDS], *payloads)
                return
        member = cluster.members.get(sender.peer)
        if member is None:
            if _has_left(cluster, sender):
                return
            raise errors.RemoteProtocolError("a message of a node that is not a member")
        if member.role is not Role.NODE or sender.role is not Role.NODE:
            if not may_claim(sender.role, member.role):
                raise RoleError(f"the key of a {sender.role} speaks for a {member.role}")
            check_role(row, member.role, message, sender.peer)
        if row is _RELAY:
            _relay(cluster, member, payloads)
        else:
            cluster.member_handlers[row.kind](sender.peer, *message[frames.FIELDS], *payloads)
    except (RoleError, BreachError) as error:
        if isinstance(error, ForeignError) and _defer_if_early(cluster, (sender, header, payloads)):
            return
        cluster.refused += 1
        cluster.node.loop.is_dirty = True
        cluster.rejections.ban(sender, str(error))
    except Exception as error:  # A broken peer must not take this node down.
        cluster.refused += 1
        if cluster.refused < 100:
            print(f"refused a message of node {sender.peer.hex()}: {error!r}", flush=True)
            if not isinstance(error, errors.ZrayError):
                traceback.print_exception(error)


def _has_left(cluster: Cluster, sender: Sender) -> bool:
    """Return whether the sender was a member. The end of a link may overtake its last messages."""
    peer = sender.peer
    was_member = peer in cluster.losses or cluster.membership.is_dead(peer)
    return was_member and peer not in cluster.members


def _defer_if_early(cluster: Cluster, message: LinkMessage) -> bool:
    """Defer a message that may come from a successor. Return whether the caller must skip it.

    A message from a lost node is dropped instead, like everything that it sends until it notices
    the loss.
    """
    sender, header, _payloads = message
    member = cluster.members.get(sender.peer)
    if member is None:
        is_void = (
            sender.role is Role.NODE
            and frames.unpack(header)[frames.KIND] not in cluster.open_handlers
        )
        cluster.refused += is_void and not _has_left(cluster, sender)
        return is_void
    return member.role is Role.NODE and cluster.deferred_messages.defer(message)


def _defer_in_order(cluster: Cluster, message: LinkMessage) -> bool:
    """Defer a message if earlier ones of its sender are deferred. Return whether it was.

    GCS messages are never deferred: they may come from the same node, and the deferred messages
    wait for them.
    """
    sender, header, _payloads = message
    deferred, peer = cluster.deferred_messages, sender.peer
    if peer not in deferred.waiting or frames.unpack(header)[frames.KIND] in cluster.open_handlers:
        return False
    is_deferred = deferred.append_if_deferring(message)
    if is_deferred and deferred.overflows(peer):
        cluster.node_lost(peer, "it has sent too much in the name of a dead node")
    return is_deferred


def _unpacked(cluster: Cluster, sender: Sender, header: bytes) -> list[Any] | None:
    """Unpack a header. Return None for a LINK_HELLO of another version, which is rejected here."""
    try:
        return frames.unpack(header)
    except errors.RemoteProtocolError as error:
        if cluster.rejections.read_other_version(sender, header):
            return None
        raise BreachError(str(error)) from None


# -- from any peer with a valid key --------------------------------------------------------------


def open_handlers(cluster: Cluster) -> dict[int, Callable[..., None]]:
    """Return the handlers for messages that need no membership. Each handler gets the Sender.

    The GCS decides membership, so its traffic must be possible before that. An update of the key
    list is authorized by the sender's key alone.
    """
    return {
        link.LINK_HELLO: cluster.on_hello,
        # The GCS's notice of the departure may overtake this message.
        link.STOPPING: lambda sender: cluster.draining.stopped.append(sender.peer),
        link.ACL_UPDATE: cluster.key_list_sharing.on_key_list,
        link.GCS_REQUEST: partial(_gcs_request, cluster),
        link.GCS_REPLY: partial(_gcs_reply, cluster),
        link.GCS_LEADER: cluster.gcs_service.on_leader,
        link.GCS_RAFT: partial(_gcs_raft, cluster),
    }


def _gcs_request(
    cluster: Cluster, sender: Sender, offset: int, nbytes: int, piece: Payload
) -> None:
    if cluster.gcs_proxy is None:
        raise errors.RemoteProtocolError("GCS_REQUEST to a node without a GCS process")
    try:
        cluster.gcs_proxy.handle_call(sender, offset, nbytes, bytes(piece))
    except errors.RemoteProtocolError:
        if not _has_left(cluster, sender):
            raise


def _gcs_raft(
    cluster: Cluster,
    sender: Sender,
    address: str,
    offset: int,
    nbytes: int,
    piece: Payload,
) -> None:
    if cluster.gcs_proxy is None:
        raise errors.RemoteProtocolError("GCS_RAFT to a node without a GCS process")
    cluster.gcs_proxy.raft_transport.on_fragment(sender, address, offset, nbytes, bytes(piece))


def _gcs_reply(cluster: Cluster, sender: Sender, offset: int, nbytes: int, piece: Payload) -> None:
    if not cluster.gcs.is_located:
        raise errors.RemoteProtocolError("GCS_REPLY to a node that knows of no GCS")
    cluster.gcs.on_fragment(sender.peer, offset, nbytes, bytes(piece))


# -- from members --------------------------------------------------------------------------------


def member_handlers(cluster: Cluster) -> dict[int, Callable[..., None]]:
    """Return the handlers for the messages of members. Each handler gets the sender's node id."""
    node = cluster.node
    groups, lineage, queries = node.placement_groups, cluster.lineage, node.queries
    return {
        **object_handlers(cluster),
        **actor_handlers(cluster),
        **spillback_handlers(cluster),
        link.FAILOVER_BEGIN: partial(_failover_begin, cluster),  # For both objects and actors.
        link.JOB_ENDED: lambda _peer, job: end_job(node, job),
        link.OWNED_JOB: partial(_owned_job, node),
        link.OUTPUT: partial(_output, node),
        link.CODE_REQUEST: cluster.remote_functions.handle_code_request,
        link.CODE: lambda _peer, function, code, job: cluster.remote_functions.handle_code(
            function, code, job
        ),
        link.LINEAGE: lineage.handle_lineage,
        link.LINEAGE_ACK: lineage.handle_ack,
        link.LINEAGE_ENDED: lineage.handle_lineage_ended,
        link.GCS_REPLICA: cluster.gcs_service.on_replica_request,
        link.DRAIN: lambda _peer, timeout_s, force: cluster.draining.begin(timeout_s, force=force),
        link.LEAVING: cluster.draining.on_leaving,
        link.QUERY: partial(_query, cluster),
        link.QUERY_ROWS: cluster.members.on_reply,
        link.QUERY_NEXT: lambda peer, request, cursor: node.loop.spawn(
            _send_page(cluster, peer, request, queries.on_query_next(peer, cursor))
        ),
        link.GROUP_REQUEST: partial(_group_request, node),
        link.GROUP_REPLY: groups.election.on_reply,
        link.GROUP_REMOVED: lambda _peer, group, reason: groups.on_group_gone(group, reason),
    }


def _failover_begin(cluster: Cluster, successor: NodeId, dead_nodes: list[NodeId]) -> None:
    """Handle FAILOVER_BEGIN: direct requests for the dead nodes' objects and actors to the
    successor.
    """
    cluster.successors.announced(successor, dead_nodes)
    cluster.remote_objects.ownership_transfer.on_failover_begin(successor, dead_nodes)
    cluster.actor_failover.refresh_owners()


def _relay(cluster: Cluster, member: Member, envelopes: list[Payload]) -> None:
    """Handle RELAY: deliver a member's envelopes to local processes."""
    if member.role is not Role.NODE:
        authorization.check_sources(member.role, member.node, envelopes)
    if member.role is Role.GATEWAY:
        envelopes = [*cluster.rejections.gateways.admit(member.node, envelopes)]
    if envelopes:
        try:
            cluster.relays.deliver(member.node, envelopes)
        except errors.RemoteProtocolError as error:
            raise BreachError(str(error)) from None


def _owned_job(node: Node, _peer: bytes, owner: bytes | None, job: dict[str, Any]) -> None:
    node.processes.jobs.setdefault(job["job"], job)
    if owner is not None:
        node.fate_sharing.watch(owner.hex())


def _output(node: Node, peer: bytes, job: str, lines: list[list[Any]]) -> None:
    suffix = f", node {peer.hex()[:8]}"
    node.log_forwarder.show(job, [(f"{label}{suffix}", *rest) for label, *rest in lines])


def _query(
    cluster: Cluster, peer: bytes, request: int, query: str, arguments: dict[str, Any]
) -> None:
    if query in _NOT_FOR_GATEWAYS and cluster.members[peer].role is Role.GATEWAY:
        raise errors.RemoteProtocolError(f"a gateway asks for {query!r}")
    cluster.node.loop.spawn(
        _send_page(cluster, peer, request, cluster.node.queries.on_query(peer, query, arguments))
    )


async def _send_page(cluster: Cluster, peer: bytes, request: int, page: Awaitable[Any]) -> None:
    cluster.members.send(peer, link.QUERY_ROWS, request, *await page)


def _group_request(
    node: Node,
    peer: bytes,
    op: str,
    group: bytes,
    attempt: int,
    requested: list[list[Any]],
) -> None:
    bundles = {index: read_request(units) for index, units in requested}
    node.placement_groups.on_coordinator_request(peer, op, group, attempt, bundles)


# -- objects ---------------------------------------------------------------------------------------


def object_handlers(cluster: Cluster) -> dict[int, Callable[..., None]]:
    directory, remote_objects = cluster.node.objects, cluster.remote_objects
    return {
        kind_of(messages.AddRef): lambda peer, objects, _certain: remote_objects.on_add_ref(
            peer, objects
        ),
        kind_of(messages.RemoveRef): directory.release,
        link.ADD_REF_ACK: remote_objects.on_add_ref_ack,
        link.STORED_AT: partial(_stored_at, cluster.node),
        link.LOCATE_REMOTE: directory.locate,
        link.LOCATE_REPLY: remote_objects.on_locate_reply,
        link.TRANSFER: remote_objects.on_transfer,
        link.VALUE: remote_objects.on_value,
        link.COPY_DROPPED: directory.on_copy_dropped,
        link.EVACUATE: directory.evacuation.on_evacuate,
        link.FAILOVER_BEGIN: remote_objects.ownership_transfer.on_failover_begin,
        link.FAILOVER_REPORT: remote_objects.ownership_transfer.on_failover_report,
        link.REPLICATE: partial(_replicate, remote_objects),
        link.REPLICATE_ACK: partial(_replicate_ack, remote_objects),
        link.FAILOVER_DONE: remote_objects.ownership_transfer.on_failover_done,
    }


def _stored_at(node: Node, peer: bytes, object_id: bytes, nbytes: int, holder: bytes) -> None:
    if holder == node.node_id and object_recovery.is_redundant_result(node, object_id, peer):
        node.objects.commands.append(RemoveRemoteRef(peer, object_id))
        return
    node.objects.on_stored_at(peer, object_id, nbytes, holder)
    if nbytes >= 0:
        object_recovery.on_remote_object_created(node, peer, object_id)


def _replicate(
    remote_objects: RemoteObjects, peer: NodeId, rows: list[ReplicaRow], is_leaving: bool
) -> None:
    if is_leaving:
        remote_objects.ownership_transfer.on_replicate(peer, rows)
    else:
        remote_objects.replication.on_replicate(peer, rows)


def _replicate_ack(remote_objects: RemoteObjects, peer: NodeId, objects: list[ObjectId]) -> None:
    remote_objects.ownership_transfer.on_replicate_ack(peer, objects)
    remote_objects.replication.on_replicate_ack(peer, objects)


# -- actors ----------------------------------------------------------------------------------------


def actor_handlers(cluster: Cluster) -> dict[int, Callable[..., None]]:
    node, leases, subscriptions = (
        cluster.node,
        cluster.lease_enforcement,
        cluster.actor_subscriptions,
    )
    return {
        kind_of(messages.WatchActor): lambda *fields: node.loop.spawn(
            _watch_actor(cluster, *fields)
        ),
        kind_of(messages.KillActor): lambda *fields: node.loop.spawn(_kill_actor(cluster, *fields)),
        kind_of(messages.ActorState): lambda _peer, states: subscriptions.on_actor_state(
            convert(states, list[ActorStatus])
        ),
        kind_of(messages.ProcessDied): subscriptions.worker_died,
        link.ACTOR_REQUEST: lambda *fields: node.loop.spawn(_actor_request(cluster, *fields)),
        link.ACTOR_REPLY: cluster.members.on_reply,
        link.RENEW_ACTOR_LEASE: leases.on_renew,
        link.ACTOR_LEASE_RENEWED: leases.on_renewed,
        link.WORKERS_EXITED: leases.on_workers_ended,
        link.REPLICATE_ACTOR: cluster.actor_failover.handle_actor_spec,
        link.FORGET_ACTOR: cluster.actor_failover.handle_actor_ended,
        link.FAILOVER_WORKERS: cluster.actor_failover.handle_failover_workers,
        link.JOURNAL_DELETE: partial(_journal_delete, cluster),
        link.REPLICATE_JOURNAL: lambda _owner_node, actor: cluster.journals.start(actor),
        link.JOURNAL_PART: partial(_journal_part, cluster.journals.on_part),
        link.JOURNAL_RESTORE: partial(_journal_part, cluster.journals.on_transferred_part),
        link.JOURNAL_RESTORED: node.actor_manager.journal_transferred,
        link.JOURNAL_PART_ACK: cluster.journals.on_ack,
        link.JOURNAL_REFUSED: cluster.journals.on_refused,
        link.LINK_JOURNAL: node.revival.on_link_request,
        link.JOURNAL_LINKED: cluster.members.on_reply,
    }


async def _watch_actor(cluster: Cluster, peer: bytes, actor: bytes) -> None:
    await cluster.gcs.tables.wait_registered(actor)
    cluster.node.actor_manager.watch(peer, actor)


async def _kill_actor(cluster: Cluster, _peer: bytes, actor: bytes, no_restart: bool) -> None:
    await cluster.gcs.tables.wait_registered(actor)
    cluster.node.actor_manager.kill(actor, KILLED, no_restart=no_restart)


def _journal_delete(cluster: Cluster, owner_node: NodeId, actor: ActorId) -> None:
    cluster.journals.on_actor_died(owner_node, actor)
    cluster.node.restart_pins.release(actor)


def _journal_part(
    take: Callable[[bytes, bytes, JournalPart], None],
    peer: bytes,
    actor: bytes,
    *fields: Any,
) -> None:
    file, is_first, begin, done, begun, data, page = fields
    part = JournalPart(file, is_first, begin, bytes(data), bytes(page), done, begun)
    take(peer, actor, part)


async def _actor_request(cluster: Cluster, peer: bytes, request: int, actor: bytes) -> None:
    try:
        reply = await cluster.remote_actors.incarnations(cluster.node.node_id, actor), ""
    except errors.ActorUnavailableError as error:
        reply = 0, str(error)
    cluster.members.send(peer, link.ACTOR_REPLY, request, *reply)


# -- spillback -----------------------------------------------------------------------------------


def spillback_handlers(cluster: Cluster) -> dict[int, Callable[..., None]]:
    node, spillback = cluster.node, cluster.spillback_handlers
    scheduler = node.scheduler
    return {
        link.OFFER: spillback.on_offer,
        link.REQUEST_WORKER: spillback.on_request,
        link.WORKER_GRANTED: spillback.on_grant,
        link.RETURN_WORKER: partial(_return_worker, cluster),
        link.REVOKE_WORKER: lambda _peer, worker, if_idle: scheduler.spillback.on_revoke(
            worker, if_idle=if_idle
        ),
        link.TO_WORKER: partial(_to_worker, cluster),
        link.CONTROL_WORKER: partial(_control_worker, node),
        link.CANCEL_AT_WORKER: lambda _peer, worker, *call: node.sender.notify(
            worker, messages.Interrupt(*call)
        ),
        link.KILL_WORKER: scheduler.remote_grants.on_end_worker,
        link.FROM_WORKER: partial(_from_worker, cluster),
        link.WORKER_DIED: partial(_worker_died, cluster),
        link.PROBE_WORKER: partial(_probe_worker, cluster),
        link.STOPPED: lambda _peer, worker: scheduler.steal_from_stopped(worker),
    }


def _return_worker(cluster: Cluster, peer: bytes, worker: bytes, spent: bool) -> None:
    grants = cluster.node.scheduler.remote_grants
    if grants.is_granted_to(peer, worker):
        cluster.lease_enforcement.worker_returned(worker)
        grants.worker_returned(peer, worker, spent=spent)


def _to_worker(cluster: Cluster, peer: bytes, worker: bytes, *payloads: Payload) -> None:
    if cluster.node.scheduler.remote_grants.is_granted_to(peer, worker):
        header, *rest = map(bytes, payloads)
        if not cluster.lease_enforcement.buffer_message(worker, header, rest):
            cluster.node.peers.send(worker, header, rest)


def _control_worker(node: Node, peer: bytes, worker: bytes, packed: bytes) -> None:
    if node.scheduler.remote_grants.is_granted_to(peer, worker):
        node.sender.notify(worker, _decode_forwarded(_CONTROL_MESSAGES, packed))


def _from_worker(cluster: Cluster, _peer: bytes, worker: bytes, packed: bytes) -> None:
    process = cluster.remote_workers.get(worker)
    if process is None:
        return  # The worker was returned or reported dead while this was in transit.
    message = _decode_forwarded(_FROM_WORKER, packed)
    if isinstance(message, messages.ToNode):
        MESSAGE_HANDLERS[type(message)](cluster.node, process, [], message)
    else:
        RPC_HANDLERS[type(message)](cluster.node, process, message)


def _decode_forwarded(decoder: Decoder[M], packed: bytes) -> M:
    """Decode a message for or from a worker that another node has forwarded."""
    try:
        return decoder.decode(packed)
    except errors.RemoteProtocolError as error:
        raise BreachError(f"a malformed message is passed on: {error}") from None


def _worker_died(
    cluster: Cluster,
    _peer: bytes,
    worker: bytes,
    reason: str,
    started_calls: Any,
    out_of_memory: bool,
) -> None:
    may_run = not cluster.lease_enforcement.is_settled(worker)
    cluster.spillback_handlers.worker_died(
        worker, reason, started_calls, out_of_memory=out_of_memory, may_run=may_run
    )
    cluster.lease_enforcement.remote_worker_died(worker)


def _probe_worker(cluster: Cluster, peer: bytes, worker: bytes) -> None:
    node = cluster.node
    if node.scheduler.remote_grants.is_granted_to(peer, worker) and node.workers.is_stopped(worker):
        cluster.members.send(peer, link.STOPPED, worker)
