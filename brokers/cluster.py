"""This node among others: its links, and what it does there for its own processes.

What    Cluster holds the link inbox and the links, knows who is there, and carries: what processes
        of two nodes say to each other, work for borrowed workers, holds of foreign objects.
        The rules per message are in brokers/handlers/peer_messages.py.
Never   decides where work goes (brokers/scheduling/spillback.py) or who holds what
        (brokers/objects/directory.py).
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.net.peer_dealers import LinkState
from zray.protocol import frames, peer_messages
from zray.protocol.ids import node_of
from zray.protocol.limits import LINEAGE_COPIES
from zray.protocol.roles import Role

from .actor_manager.journal_gc import JournalCollector
from .actor_manager.journal_replication import Journals
from .actor_manager.lease_enforcement import Hosting
from .actor_manager.remote_actors import ActorsElsewhere
from .actor_manager.subscriptions import ActorWatchers
from .draining import Draining
from .failover.actors import InheritedActors
from .failover.lineage import InheritedLineage
from .gcs_client.function_table import CodeElsewhere
from .gcs_service import ClusterGcs
from .handlers import process_death
from .handlers.commands import kill_worker, perform_objects
from .handlers.peer_messages import handle, link_rules, open_rules
from .handlers.process_rpc import code_arrived
from .lineage.replicas import LineageCopies
from .objects.remote_objects import ObjectsElsewhere
from .peers.acl_sync import RosterSharing
from .peers.deferred_messages import EarlyWords
from .peers.members import LostNode, Member, Members
from .peers.membership import Dial, End, Forget, Inherit, Lost, Membership
from .peers.rejections import Refusals
from .peers.relay import Relays
from .peers.successors import Successors
from .processes.loop import Loop
from .restart import end_life
from .scheduling.spillback_handlers import Loans

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.peer_router import Sender
    from zray.store.lease_table import LeaseTable

    from .gcs_client.connection import GcsConnection
    from .gcs_client.proxy import GcsRelay
    from .interfaces import NodeParts
    from .io_ports import Ways

_BATCH_BYTES = 4 << 20
_MESSAGE_BYTES = 4096
"""Of the batch that a message takes at least: what it costs to handle one."""
_LOST_NODES_MAX = 16
_ENDED_JOBS_MAX = 256
"""Jobs of this node whose end a node is told of that joins."""
_PAUSED_S = 0.002
"""Nothing tells that a link has room again for who waits for it."""
_BEHIND_S = 0.02  # Between two looks at processes that do not keep up.


class Cluster:
    """The other nodes, seen from this one.

    Args:
        node: whose loop this is a part of.
        ways: to the others.
        leases: until when actors may run here, for the zygote.
        keys: of the cluster's members; None: on this machine only.
        key_role: of the key that this node shows.
    """

    def __init__(
        self,
        node: NodeParts,
        ways: Ways,
        leases: LeaseTable,
        *,
        keys: ClusterKeys | None = None,
        key_role: Role = Role.NODE,
    ) -> None:
        self.node = node
        self.keys = keys
        self.role = node.role
        self.membership = Membership(node.process)
        node.scheduler.borrowing.is_cut_off = self.membership.is_on_its_way
        self.gcs: GcsConnection | None = None
        """None where the cluster has no GCS process, or this node does not know it yet."""
        self.gcs_relay: GcsRelay | None = None
        """Where a GCS process is beside this node: in the head, and in other voters."""
        self._ended_jobs: deque[str] = deque(maxlen=_ENDED_JOBS_MAX)
        self.losses: Counter[bytes] = Counter()
        """How often each node was lost: one that we greet after that has to begin anew with us."""
        self.lost_nodes: deque[LostNode] = deque(maxlen=_LOST_NODES_MAX)
        """The last few, for who asks what is wrong."""
        self.context = ways.context
        self.inbox, self.links, self.deliveries = ways.inbox, ways.links, ways.deliveries
        self.members = Members(self.links, node.loop)
        self.cluster_gcs = ClusterGcs(self)
        self.successors = Successors(self.membership, self.members, self.cluster_gcs.head)
        self._watch_all(node.loop)
        self._set_up_relays()
        self.roster = RosterSharing(
            self.members, self.inbox, keys, role=self.role, key_role=key_role
        )
        self.objects_elsewhere = ObjectsElsewhere(
            node.process,
            self.members,
            self.membership,
            loop=node.loop,
            directory=node.objects,
            store=node.store,
            perform=partial(perform_objects, node),
            bulk=ways.bulk,
            address=ways.bulk_address,
            role=self.role,
        )
        self.members.fence = self.objects_elsewhere
        self.inherited_actors = InheritedActors(self, self.members, self.membership)
        self._set_up_work(leases)
        takeovers = self.objects_elsewhere.takeovers
        self.inherited = InheritedLineage(node, self.lineage, takeovers.open)
        takeovers.on_gathered = self.inherited.gathered
        takeovers.head = self.cluster_gcs.head
        node.objects.copies.keeper = self.inherited_actors.keeper
        takeovers.successor = self.inherited_actors.successor
        self.draining = Draining(
            node.process,
            self.members,
            self.objects_elsewhere,
            loop=node.loop,
            scheduler=node.scheduler,
            dispatcher=node.dispatcher,
            processes=node.processes,
            lives_on=self.inherited_actors.lives_on,
        )
        self.open_rules = open_rules(self)
        self.link_rules = link_rules(self)
        self.refused = 0
        node.post.elsewhere = self
        self.has_more = True
        """Whether the inbox may have a message, or something here waits for serve()."""

    def _set_up_relays(self) -> None:
        """Make what says who may speak to whom, and passes it on."""
        node = self.node
        self.relays = Relays(
            node.process,
            self.members,
            self.deliveries,
            processes=node.processes,
            loop=node.loop,
            refuse=node.refuse,
            end=self._end_unread,
        )
        self.early_words = EarlyWords(self._catch_up)
        self.refusals = Refusals(
            self.members, self.inbox, node.loop, role=self.role, lost=self.lost, say=self.relays.say
        )

    def _set_up_work(self, leases: LeaseTable) -> None:
        """Make what this node does for others, and they for it."""
        node, is_node = self.node, self.role is Role.NODE
        self.hosting = Hosting(
            node.process,
            self.members,
            self.membership,
            loop=node.loop,
            dispatcher=node.dispatcher,
            workers=node.workers,
            peers=node.peers,
            table=leases,
            free_name=lambda actor: node.shared_tables.free_name(actor),
        )
        self.loans = Loans(
            node.process,
            self.members,
            self.membership,
            loop=node.loop,
            scheduler=node.scheduler,
            processes=node.processes,
            report=self.relays.report,
            on_host=self.hosting.lent,
            on_death=partial(process_death.tell_of_death, node),
        )
        self.borrowed = self.loans.borrowed
        self.lineage: LineageCopies = LineageCopies(
            node.process,
            self.members,
            self.membership,
            node.catalog,
            relays=self.relays,
            loop=node.loop,
            path=os.path.join(node.directory, "copies"),
            # What a driver's node has submitted is of no use to anybody when it is gone.
            copies=node.settings.get("lineage_copies", LINEAGE_COPIES) if is_node else 0,
        )
        self.code = CodeElsewhere(
            node.process,
            self.members,
            self.membership,
            loop=node.loop,
            post=node.post,
            processes=node.processes,
            catalog=node.catalog,
            job_of=node.job_of,
            has_ended=lambda job: job in node.scheduler.ended_jobs,
            has_gcs=lambda: self.gcs is not None,
            find=lambda function, job, done: node.shared_tables.get_function(function, job, done),
            arrived=partial(code_arrived, node),
        )
        self.actors_elsewhere = ActorsElsewhere(self.members, self.successors.home)
        self.watchers = ActorWatchers(
            self.members,
            node.post,
            node.processes,
            home=self.successors.home,
            watch_here=node.dispatcher.watch,
        )
        self._set_up_journals()

    def _set_up_journals(self) -> None:
        """Make what copies the journals of actors, and removes those of dead ones."""
        node = self.node
        self.journals = Journals(
            node.process,
            node.directory,
            self.members,
            node.post,
            host=node.dispatcher.journal_of,
            home=self.successors.home,
            successor=self.inherited_actors.successor_of,
            is_leaving=lambda member: member in self.draining.others,
        )
        node.dispatcher.is_there = self.journals.is_there
        self._journal_collector = JournalCollector(
            self.membership,
            stored=self.journals.stored,
            home=self.successors.home,
            is_own=lambda actor: actor in node.dispatcher.actors,
            ask=self.actors_elsewhere.ask,
            remove=partial(self.journals.over, node.process),
        )

    # -- polling ---------------------------------------------------------------------------------

    def _watch_all(self, loop: Loop) -> None:
        arrivals, control = self.inbox.descriptors
        loop.watch(arrivals, self._readable, carries=True)
        for descriptor in (control, self.links.descriptor):
            loop.watch(descriptor, self._readable)
        loop.watch(self.deliveries.descriptor, self.deliveries.serve, carries=True)

    def _readable(self) -> None:
        self.has_more = True

    @property
    def due_s(self) -> float:
        """In how many seconds serve() wants to be called, whatever is readable."""
        if self.has_more or self.members.overflowed or self.inherited.has_more:
            return 0.0
        due = _PAUSED_S if self.relays.paused else min(self.loans.due_s, self.hosting.due_s)
        if self.relays.backlogs.behind:
            due = min(due, _BEHIND_S)
        due = min(due, self.lineage.due_s)
        if self.gcs is not None:
            due = min(due, self.gcs.due_s)
        return due if self.gcs_relay is None else min(due, self.gcs_relay.due_s)

    def serve(self) -> None:
        """Handle what other nodes have sent."""
        self.hosting.serve()
        self.objects_elsewhere.serve()
        self.inherited.serve()
        for event in self.links.events():
            if event.state is LinkState.DISCONNECTED:
                self._disconnected(event.peer)
            elif event.state is LinkState.REFUSED:
                self.refusals.refused_us(event.peer, event.reason)
            elif event.peer in self.members.joining:
                self.refusals.let_us_in(event.peer)
        if self.relays.paused:
            self.relays.resume()
        if self.relays.backlogs.behind:
            self.relays.backlogs.look()
        if self.gcs_relay is not None:
            self.gcs_relay.serve()
        if self.gcs is not None:
            self.gcs.serve()
        self.roster.serve()
        if self.has_more:
            self._take_messages()
        if self.early_words.ready:
            self.early_words.hear(partial(handle, self))
        while self.members.overflowed:
            identity = self.members.overflowed.pop()
            if identity in self.members:
                self.lost(identity, "it does not read what it is sent")

    def _take_messages(self) -> None:
        nbytes = 0
        while nbytes < _BATCH_BYTES:
            received = self.inbox.receive()
            if received is None:
                self.has_more = False
                break
            sender, header, payloads = received
            handle(self, sender, header, payloads)
            nbytes += _MESSAGE_BYTES + sum(map(len, payloads))
        while self.inbox.departed:
            self._departed(self.inbox.departed.popleft())

    def carry(self) -> None:
        """Hand over what has come for processes; anything else stirs the node."""
        node, inbox, nbytes = self.node, self.inbox, 0
        while self.has_more and nbytes < _BATCH_BYTES:
            received = inbox.arrived()
            if received is None:
                self.has_more = False
                break
            sender, header, payloads = received
            handle(self, sender, header, payloads)
            if node.loop.stirred:
                return
            nbytes += _MESSAGE_BYTES + sum(map(len, payloads))
        if self.has_more or inbox.has_ended:
            self.has_more = node.loop.stirred = True

    def after_wake(self) -> None:
        """What waits here may run elsewhere; what is free here others may use."""
        load = self.loans.after_wake()
        if self.gcs is not None:
            if load is not None:
                self.gcs.session.set_load(load)
            self.gcs.flush()
        self.objects_elsewhere.after_wake()
        self.lineage.serve()

    def sweep(self) -> None:
        """A few times a second."""
        self.roster.sweep()
        self.cluster_gcs.sweep()
        self.deliveries.retry()
        self.code.sweep()
        self.objects_elsewhere.sweep()
        self.lineage.sweep()
        self.inherited_actors.sweep()
        self.refusals.sweep()
        self.draining.sweep()
        self._journal_collector.sweep(self.node.loop.now)
        # Each remote driver is a node that comes and goes, and a dead one never greets again.
        for lost in [each for each in self.losses if self.membership.is_dead(each)]:
            del self.losses[lost]

    # -- who is there ----------------------------------------------------------------------------

    def obey_membership(self) -> None:
        """Do what follows when the GCS says who is alive, or does not answer for too long."""
        membership = self.membership
        inherited: list[bytes] = []
        while membership.commands:
            command = membership.commands.pop(0)
            if isinstance(command, Dial):
                if not self.refusals.is_shut_out(command.node):
                    self.dial_again(command.address)
            elif isinstance(command, Forget):
                self.stop_dialling(command.address)
            elif isinstance(command, Lost):
                self.lost(command.node, command.reason)
            elif isinstance(command, Inherit):
                inherited.append(command.node)
            elif isinstance(command, End):
                anew = self.node.begins_anew = not self.node.embedded  # That is a driver's part.
                end_life(self.node.loop, command.reason, begins_anew=anew)
        if membership.own in membership.living and membership.is_whole:
            self.lineage.met_all()
        if inherited:
            self._inherit(inherited)
        self.objects_elsewhere.takeovers.look()

    def _inherit(self, homes: list[bytes]) -> None:
        """The GCS has named this node the successor of dead ones, whose lineage it keeps."""
        for home in homes:
            print(f"this node is the successor of node {home.hex()}, which is dead", flush=True)
            self.inherited_actors.inherit(home)
        self.inherited_actors.open()  # Who asks before all are here hears that there are none.
        self.objects_elsewhere.takeovers.inherit()

    def _catch_up(self, done: Callable[[], None]) -> bool:
        """Call back when the table of nodes is here as it is now; False: there is no GCS."""
        if self.gcs is not None:
            self.gcs.session.catch_up("nodes", b"", done)
        return self.gcs is not None

    @property
    def is_settled(self) -> bool:
        """Whether what is shared is found from here, or nobody lets us in."""
        if self.refusals.by_address:
            return True
        enrolment = self.cluster_gcs.enrolment
        if enrolment is not None and enrolment.is_pending:
            return False  # The operator may rely on this node's vote as soon as it has started.
        if self.gcs is not None:
            # A client has nobody but the others: it waits until it sees all of them.
            return self.gcs.is_joined and (self.role is Role.NODE or self.membership.is_whole)
        return not self.members.joining

    def dial(self, address: str) -> None:
        """Join whoever listens at an address."""
        link = address.encode()
        self.members.joining[link] = address
        self.links.connect(link, address, self.roster.expected_at(address))
        self.greet(link)

    def dial_again(self, address: str) -> None:
        """Reach a node that is alive, unless that is under way, or no key of it counts any more."""
        link = address.encode()
        if link in self.members.joining and self.links.knows(link):
            return
        try:
            self.dial(address)
        except errors.SecurityError as error:
            self.members.joining.pop(link, None)
            self.refusals.refused_us(link, str(error))

    def stop_dialling(self, address: str) -> None:
        """Whom we have tried to reach there is dead."""
        link = address.encode()
        if self.members.joining.pop(link, None) is not None:
            self.links.drop(link)

    def greet(self, peer: bytes, answers: str = "") -> None:
        """Say who we are."""
        node = self.node
        details = {
            "node": node.process,
            "address": self.inbox.address,
            "to": peer.decode(),
            "answers": answers,
            "gcs": None if self.gcs is None else self.gcs.whereabouts.fields,
            "role": self.role,
            "incarnation": self.membership.incarnation,
            "losses": [list(each) for each in self.losses.items()],
            "bulk": self.objects_elsewhere.greeting,
            "total": node.resources.total,
            "load": node.scheduler.borrowing.report(node.loop.now).fields(),
            "directory": node.directory,
            "hostname": os.uname().nodename,
            "labels": node.settings.get("labels", {}),
            "members": [[each.node, each.address] for each in self.members.nodes],
        }
        self.links.send(peer, frames.pack(peer_messages.LINK_HELLO, details))

    def welcome(self, sender: Sender, details: dict[str, Any]) -> None:
        """LINK_HELLO: somebody is there; we greet it back, and whom it knows."""
        if "refused" in details:
            self.refusals.heard(details)
            return
        identity, address = details["node"], details["address"]
        if identity == self.node.process:
            self.stop_dialling(details["to"])
            self.refusals.silent.discard(details["to"])
            return
        incarnation = details["incarnation"]
        if identity != sender.peer:
            raise errors.RemoteProtocolError("LINK_HELLO of another node")
        role = self.refusals.check_role(sender, details)
        if not self.membership.admits(identity, incarnation):
            if self.gcs_relay is not None:
                self.gcs_relay.visited(sender, address, role)
            raise errors.RemoteProtocolError(
                f"LINK_HELLO of incarnation {incarnation} of a node that is dead"
            )
        if details["gcs"] is not None and role is Role.NODE:
            self.cluster_gcs.greeted(address, details["gcs"])
        if self.gcs is not None:
            self.gcs.met(identity, address)
        known = self.members.get(identity)
        if known is not None and self._losses_in(details) <= self._losses_in(known.details):
            known.stream = sender.stream
            return
        if known is not None:
            self.lost(identity, "it had lost this node, and is there again")
        # We may have dialled it by another name than it is known by.
        dialled = details["answers"].encode()
        link = dialled if dialled in self.members.joining else address.encode()
        if role is not Role.NODE and not self.links.is_connected(link):
            self.stop_dialling(link.decode())  # Whom we wanted there would have a node's key.
        if self.members.joining.pop(link, None) is None:
            self.links.connect(link, address, [sender.key] if sender.key else [])
            self.greet(link, details["to"])
        self.refusals.silent.discard(link.decode())
        self.membership.linked_to(identity, incarnation, address)
        self.members[identity] = member = Member(
            identity, address, details, link, sender.stream, role, sender.key
        )
        self.roster.joined(member)
        if self.gcs_relay is not None:
            self.gcs_relay.welcomed(identity)
        self.objects_elsewhere.node_joined(identity, details["bulk"], sender.key, role)
        if role is Role.NODE:
            self.watchers.node_joined(identity)
            self.loans.node_joined(identity, details["load"])
            self.lineage.node_joined(identity)
            self.journals.node_joined(identity)
            self.inherited_actors.node_joined(identity)
            for job in self._ended_jobs:  # A third node may have lent its workers for it before.
                self.members.send(identity, peer_messages.JOB_ENDED, job)
        print(f"{role} {identity.hex()} at {address} is there", flush=True)
        for other, where in details["members"] if self.gcs is None else ():
            if other != self.node.process and other not in self.members:
                self.dial_again(where)

    def _losses_in(self, details: dict[str, Any]) -> int:
        """Return how often who says this in LINK_HELLO had lost this node."""
        return int(dict(details["losses"]).get(self.node.process, 0))

    def _disconnected(self, link: bytes) -> None:
        for member in list(self.members.values()):
            if member.link == link:
                self.lost(member.node, "its connection ended")
        if link in self.members.joining:
            self.greet(link)  # Who listens there from now on may be another one.

    def _departed(self, sender: Sender) -> None:
        member = self.members.get(sender.peer)
        if member is not None and member.stream == sender.stream:
            self.lost(sender.peer, "its connection ended")
        elif self.gcs_relay is not None:
            self.gcs_relay.departed(sender)

    def lost(self, identity: bytes, reason: str) -> None:
        """A node is gone, and all its processes."""
        if identity not in self.members:
            return
        member = self.members.pop(identity)
        self.links.drop(member.link)
        node = self.node
        self.losses[identity] += 1
        if member.role is Role.NODE:  # Drivers come and go.
            row = LostNode(node.clock(), identity, reason, member.address, member.details)
            self.lost_nodes.append(row)
        node.queries.node_lost(identity, reason)
        if self.gcs_relay is not None:
            self.gcs_relay.link_ended(identity, member.address)
        self.membership.link_lost(identity, node.loop.now)
        print(f"{member.role} {identity.hex()} is gone: {reason}", flush=True)
        cause = f"its node {identity.hex()} is gone: {reason}"
        for worker in node.scheduler.borrowing.node_lost(identity):
            self.loans.worker_lost(worker, cause)
            self.hosting.borrowed_lost(worker)
        self.inherited_actors.adoptions.home_lost(member)
        node.scheduler.pump()  # What had only preferred that node may begin here.
        self.objects_elsewhere.node_lost(identity)
        self.lineage.node_lost(identity)
        self.refusals.gateways.forget(identity)
        self.early_words.node_lost(identity)
        self.draining.node_lost(identity)
        self.watchers.node_lost(identity, cause)
        self.actors_elsewhere.node_lost(identity)
        self.inherited_actors.look()
        process_death.jobs_left(node, identity)

    # -- sending ---------------------------------------------------------------------------------

    def _end_unread(self, process: bytes) -> None:
        """A process of ours does not read, and others' processes go on without end."""
        kill_worker(self.node, process)
        self.node.process_gone(process, "it does not read what others send it")

    def to_process(self, peer: bytes, header: bytes, payloads: tuple[bytes, ...]) -> bool:
        """What this node says to a process (or a node) that is not of it."""
        home = node_of(peer)
        if peer == home:
            return self.members.send_header(home, header, payloads)
        if peer in self.borrowed:
            return self.members.send(
                home, peer_messages.TO_WORKER, peer, payloads=(header, *payloads)
            )
        return self.relays.say(peer, (header, *payloads))

    def driver_left(self, job: str) -> None:
        """A driver of ours is gone: workers elsewhere may have served it."""
        self._ended_jobs.append(job)
        for member in self.members.nodes:
            self.members.send(member.node, peer_messages.JOB_ENDED, job)

    def process_left(self, identity: bytes) -> None:
        """A process of ours is gone."""
        self.deliveries.drop(identity)
        self.hosting.worker_gone(identity)
        self.watchers.process_left(identity)

    def close(self, *, all_ended: bool) -> None:
        """Leave; the head takes the GCS with it. all_ended: no worker of this node lives."""
        self.hosting.close(all_ended=all_ended and self.role is Role.NODE)
        if self.gcs is not None:
            self.gcs.close()
        if self.gcs_relay is not None:
            self.gcs_relay.close()
        self.objects_elsewhere.close()
        self.lineage.close()
        self.deliveries.close()
        self.links.close(50)
        self.inbox.close()
        self.context.destroy(0)
