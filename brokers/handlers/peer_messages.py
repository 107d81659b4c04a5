"""What this node does at the word of other nodes.

What    A table with who obeys each message: mostly a method of the room whose subject it is. A rule
        gets who speaks, the fields as the message's row has them (zray/protocol/peer_messages.py),
        and the payloads.
Never   believes a node that is not a member in anything but who it is; opens what processes say to
        each other, or what the GCS and its sessions do.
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
"""What passes through this node and changes nothing in it."""
_LIFELINE = frozenset(
    (
        *(messages.RECLAIM, messages.INTERRUPT, messages.SUPERSEDED),
        *(messages.END_ACTOR, messages.EXIT),
    )
)
"""What a borrower may tell a worker."""
_NOT_FOR_GATEWAYS = frozenset(("log", "find"))
"""What workers print and nodes say may be anything; who only calls actors is to see none of it."""


def handle(cluster: ClusterParts, sender: Sender, header: bytes, payloads: list[Payload]) -> None:
    """Obey one message; what is malformed ends its link and is counted, never fatal.

    A message left out would make all that come after it wrong.
    """
    try:
        if cluster.early_words.waiting and _follows(cluster, (sender, header, payloads)):
            return
        # Known by its bytes, because most messages are these.
        if header == RELAY_ONE and len(payloads) == 1:
            member = cluster.members.get(sender.peer)
            if member is not None and member.role is sender.role is Role.NODE:
                _relay(cluster, member, payloads)
                return
        message = _unpacked(cluster, sender, header)
        if message is None:
            return
        own, homes_of = cluster.node.process, cluster.membership.homes_of
        row = check_link_message(message, len(payloads), sender.peer, own, homes_of=homes_of)
        if row.kind not in _CARRIED:
            cluster.node.loop.stirred = True
        if row is not _RELAY:
            rule = cluster.open_rules.get(row.kind)
            if rule is not None:
                check_role(row, sender.role, message, sender.peer)
                rule(sender, *message[frames.FIELDS], *payloads)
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
    except Exception as error:  # A broken node must not end this one.
        cluster.refused += 1
        if cluster.refused < 100:
            print(f"refused a message of node {sender.peer.hex()}: {error!r}", flush=True)
            if not isinstance(error, errors.ZrayError):
                traceback.print_exception(error)


def _is_early(cluster: ClusterParts, message: LinkMessage) -> bool:
    """Whether a message may be that of a successor, and waits until that is known.

    That of one that was lost is void, like all it says until it hears of that.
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
    """Whether a message waits behind such a one.

    What the GCS says does not, and comes from the head: it is what the others wait for.
    """
    sender, header, _payloads = message
    early, peer = cluster.early_words, sender.peer
    if peer not in early.waiting or frames.unpack(header)[frames.KIND] in cluster.open_rules:
        return False
    follows = early.follows(message)
    if follows and early.overflows(peer):
        cluster.lost(peer, "it has said too much in the name of a dead node")
    return follows


def _unpacked(cluster: ClusterParts, sender: Sender, header: bytes) -> list[Any] | None:
    """Return a header's fields, None of a greeting in another version: that was answered."""
    try:
        return frames.unpack(header)
    except errors.RemoteProtocolError as error:
        if cluster.refusals.read_other_version(sender, header):
            return None
        raise BreachError(str(error)) from None


# -- of anybody with a key -------------------------------------------------------------------------


def open_rules(cluster: ClusterParts) -> Rules:
    """Return who obeys what is heard of who is no member; a rule gets the Sender.

    The GCS says who is a member, so it speaks with all; of the list of keys it is the key that
    counts.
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
        raise errors.RemoteProtocolError("GCS_CALL to a node without a GCS process")
    cluster.gcs_relay.call(sender, offset, nbytes, bytes(piece))


def _gcs_voter(
    cluster: ClusterParts, sender: Sender, address: str, offset: int, nbytes: int, piece: Payload
) -> None:
    if cluster.gcs_relay is None:
        raise errors.RemoteProtocolError("GCS_VOTER to a node without a GCS process")
    cluster.gcs_relay.voters.take(sender, address, offset, nbytes, bytes(piece))


def _gcs_answer(
    cluster: ClusterParts, sender: Sender, offset: int, nbytes: int, piece: Payload
) -> None:
    if cluster.gcs is None:
        raise errors.RemoteProtocolError("GCS_ANSWER to a node that knows of no GCS")
    cluster.gcs.take(sender.peer, offset, nbytes, bytes(piece))


# -- of members ------------------------------------------------------------------------------------


def link_rules(cluster: ClusterParts) -> Rules:
    """Return who obeys what a member says; a rule gets its id."""
    node = cluster.node
    groups, lineage, queries = node.placement_groups, cluster.lineage, node.queries
    return {
        **object_rules(cluster),
        **actor_rules(cluster),
        **work_rules(cluster),
        link.INHERITS: partial(_inherits, cluster),  # Of objects, and of actors as well.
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


def _inherits(cluster: ClusterParts, successor: NodeId, homes: list[NodeId]) -> None:
    """INHERITS: who needs what was at home at dead nodes asks their successor."""
    cluster.successors.said(successor, homes)
    cluster.objects_elsewhere.takeovers.offered(successor, homes)
    cluster.inherited_actors.look()


def _relay(cluster: ClusterParts, member: Member, envelopes: list[Payload]) -> None:
    """RELAY: hand over what a member's processes say to those of this node."""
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
    where = f", node {peer.hex()[:8]}"
    node.printed.show(job, [(f"{who}{where}", *rest) for who, *rest in lines])


def _query(
    cluster: ClusterParts, peer: bytes, request: int, what: str, about: dict[str, Any]
) -> None:
    if what in _NOT_FOR_GATEWAYS and cluster.members[peer].role is Role.GATEWAY:
        raise errors.RemoteProtocolError(f"a gateway asks for {what!r}")
    cluster.node.queries.asked(peer, request, what, about)


def _group_ask(
    node: NodeParts, peer: bytes, what: str, group: bytes, attempt: int, wanted: list[list[Any]]
) -> None:
    bundles = {index: read_request(units) for index, units in wanted}
    node.placement_groups.asked(peer, what, group, attempt, bundles)


# -- objects ---------------------------------------------------------------------------------------


def object_rules(cluster: ClusterParts) -> Rules:
    """Return who obeys what members say of objects."""
    directory, elsewhere = cluster.node.objects, cluster.objects_elsewhere
    return {
        messages.HOLD: lambda peer, objects, _certain: elsewhere.hold(peer, objects),
        messages.RELEASE: directory.release,
        link.HOLDS_COUNTED: elsewhere.counted,
        link.STORED_AT: partial(_stored_at, cluster.node),
        link.LOCATE_FOREIGN: directory.locate,
        link.FOUND: elsewhere.found,
        link.VALUE: elsewhere.value,
        link.COPY_GONE: directory.copy_gone,
        link.TAKE_OVER: directory.evacuation.take_over,
        link.INHERITS: elsewhere.takeovers.offered,
        link.HOLDINGS: elsewhere.takeovers.told,
        link.ENTRUST: partial(_entrust, elsewhere),
        link.ENTRUSTED: partial(_entrusted, elsewhere),
        link.INHERITED: elsewhere.takeovers.opened,
    }


def _stored_at(node: NodeParts, peer: bytes, identity: bytes, nbytes: int, holder: bytes) -> None:
    if holder == node.process and object_recovery.is_spare(node, identity, peer):
        node.objects.commands.append(ReleaseAt(peer, identity))
        return
    node.objects.stored_at(peer, identity, nbytes, holder)
    if nbytes >= 0:
        object_recovery.made_there(node, peer, identity)


def _entrust(
    elsewhere: ObjectsElsewhere, peer: NodeId, rows: list[Entrusted], is_leaving: bool
) -> None:
    if is_leaving:
        elsewhere.takeovers.entrusted(peer, rows)
    else:
        elsewhere.copies.entrusted(peer, rows)


def _entrusted(elsewhere: ObjectsElsewhere, peer: NodeId, objects: list[ObjectId]) -> None:
    elsewhere.takeovers.kept(peer, objects)
    elsewhere.copies.copied(peer, objects)


# -- actors ----------------------------------------------------------------------------------------


def actor_rules(cluster: ClusterParts) -> Rules:
    """Return who obeys what members say of actors, and of the processes that these live in."""
    node, hosting, watchers = cluster.node, cluster.hosting, cluster.watchers
    return {
        messages.WATCH_ACTOR: partial(_watch_actor, node),
        messages.KILL_ACTOR: partial(_kill_actor, node),
        messages.ACTOR_STATE: lambda _peer, states: watchers.heard(states),
        messages.PROCESS_DIED: watchers.worker_died,
        link.ACTOR_ASKED: partial(_actor_asked, cluster),
        link.ACTOR_SAID: cluster.actors_elsewhere.said,
        link.HOST_RENEW: hosting.renew,
        link.HOST_RENEWED: hosting.renewed,
        link.HOSTS_ENDED: hosting.hosts_ended,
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


def _journal_over(cluster: ClusterParts, home: NodeId, actor: ActorId) -> None:
    cluster.journals.over(home, actor)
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


def _actor_asked(cluster: ClusterParts, peer: bytes, question: int, actor: bytes) -> None:
    node = cluster.node

    def settled(lives: int, error: Exception | None) -> None:
        refusal = "" if error is None else str(error)
        cluster.members.send(peer, link.ACTOR_SAID, question, lives, refusal)

    node.shared_tables.after_registration(
        actor, lambda: node.actor_ends.when_settled(actor, node.loop.now, settled)
    )


# -- work for each other ---------------------------------------------------------------------------


def work_rules(cluster: ClusterParts) -> Rules:
    """Return who obeys what members say of workers that one has lent the other."""
    node, loans = cluster.node, cluster.loans
    scheduler = node.scheduler
    return {
        link.OFFER: loans.offered,
        link.BORROW: loans.asked,
        link.LENT: loans.answered,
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
    lending = cluster.node.scheduler.lending
    if lending.is_lent_to(peer, worker):
        cluster.hosting.given_back(worker)
        lending.given_back(peer, worker, spent=spent)


def _to_worker(cluster: ClusterParts, peer: bytes, worker: bytes, *payloads: Payload) -> None:
    if cluster.node.scheduler.lending.is_lent_to(peer, worker):
        header, *rest = map(bytes, payloads)
        if not cluster.hosting.take_mail(worker, header, rest):
            cluster.node.peers.send(worker, header, rest)


def _tell_worker(node: NodeParts, peer: bytes, worker: bytes, packed: bytes) -> None:
    if node.scheduler.lending.is_lent_to(peer, worker):
        told = _inside(packed)
        if told[frames.KIND] not in _LIFELINE:
            raise BreachError("TELL_WORKER of something else than its work")
        node.post.tell(worker, told[frames.KIND], *told[frames.FIELDS])


def _from_worker(cluster: ClusterParts, _peer: bytes, worker: bytes, packed: bytes) -> None:
    process = cluster.borrowed.get(worker)
    if process is None:
        return  # It was given back, or its death was told of, while this was on its way.
    _version, kind, _payload_count, *fields = _inside(packed)
    if kind in WORK_MAIL:
        MAIL_RULES[kind](cluster.node, process, [], *fields)
    elif kind in WORK_CALLS:
        cluster.node.told_rules[kind](worker, *fields)
    else:
        raise BreachError("FROM_WORKER of something else than its work")


def _inside(packed: bytes) -> list[Any]:
    """Return the message of a worker's stream that another node has passed on."""
    try:
        told = frames.unpack(packed)
        check_fields(told)
    except errors.RemoteProtocolError as error:
        raise BreachError(f"a malformed message is passed on: {error}") from None
    return told


def _worker_died(
    cluster: ClusterParts,
    _peer: bytes,
    worker: bytes,
    reason: str,
    begun: Any,
    lacks_memory: bool,
) -> None:
    may_run = not cluster.hosting.is_settled(worker)
    cluster.loans.worker_died(worker, reason, begun, lacks_memory=lacks_memory, may_run=may_run)
    cluster.hosting.borrowed_died(worker)


def _suspected(cluster: ClusterParts, peer: bytes, worker: bytes) -> None:
    node = cluster.node
    if node.scheduler.lending.is_lent_to(peer, worker) and node.workers.is_stopped(worker):
        cluster.members.send(peer, link.STOPPED, worker)
