"""The part of a node that deals with other nodes.

Cluster assembles the components that exist only in a cluster, owns the peer links, performs the
handshake (LINK_HELLO), and notifies every component when a node joins or is lost. The message
handlers are in brokers/handlers/peer_messages.py.

A lost link is not a death; only the GCS declares a node dead. But messages may have been lost with
the link, so both sides discard their shared state and start again. Each LINK_HELLO says how often
the sender has lost each node, which lets the receiver notice a loss that it has not seen itself.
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
"""The fixed share of a batch that each message is charged, for the cost of handling it."""
_LOST_NODES_MAX = 16
_ENDED_JOBS_MAX = 256
"""The number of this node's ended jobs that are announced to a joining node."""
_PAUSED_S = 0.002
"""The polling interval while a sender is paused. No event signals that a link has drained."""
_BEHIND_S = 0.02  # The polling interval while a local process is behind.


class Cluster:
    """One node's view of the cluster, and its components for working with other nodes.

    Args:
        io: the sockets and threads for talking to other nodes.
        leases: the shared table of lease expiries that the zygote enforces.
        keys: the cluster's keys, or None if the cluster is confined to this host.
        key_role: the role of the key that this node presents.
    """

    def __init__(
        self,
        node: NodeParts,
        io: Ways,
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
        """None if the cluster has no GCS, or this node does not know of it yet."""
        self.gcs_relay: GcsRelay | None = None
        """Set if this node runs a GCS process: on the head and on other voters."""
        self._ended_jobs: deque[str] = deque(maxlen=_ENDED_JOBS_MAX)
        self.losses: Counter[bytes] = Counter()
        """The number of times that the link to each node was lost. It is sent in LINK_HELLO."""
        self.lost_nodes: deque[LostNode] = deque(maxlen=_LOST_NODES_MAX)
        """The most recently lost nodes, for diagnostics."""
        self.context = io.context
        self.inbox, self.links, self.deliveries = io.inbox, io.links, io.deliveries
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
            bulk=io.bulk,
            address=io.bulk_address,
            role=self.role,
        )
        self.members.fence = self.objects_elsewhere
        self.inherited_actors = InheritedActors(self, self.members, self.membership)
        self._set_up_work(leases)
        ownership_transfer = self.objects_elsewhere.takeovers
        self.inherited = InheritedLineage(node, self.lineage, ownership_transfer.open)
        ownership_transfer.on_gathered = self.inherited.gathered
        ownership_transfer.head = self.cluster_gcs.head
        node.objects.copies.keeper = self.inherited_actors.keeper
        ownership_transfer.successor = self.inherited_actors.successor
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
        """Whether the inbox may have a message, or other work waits for serve()."""

    def _set_up_relays(self) -> None:
        """Create the components that authorize and relay messages."""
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
        """Create the components for running work across nodes."""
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
            # The lineage of a remote driver's node is useless once that node is gone.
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
        """Create the components that replicate journals and delete those of dead actors."""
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
        """The number of seconds until serve() is due, even if nothing becomes readable."""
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
        """Handle link events and the messages of other nodes."""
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
            peer = self.members.overflowed.pop()
            if peer in self.members:
                self.lost(peer, "it does not read what it is sent")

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
        """Handle incoming messages for as long as they only need relaying.

        Any other work marks the loop as dirty, which makes the node run a full iteration.
        """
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
        """Run spillback, report the load, and flush the messages that this iteration has queued."""
        load = self.loans.after_wake()
        if self.gcs is not None:
            if load is not None:
                self.gcs.session.set_load(load)
            self.gcs.flush()
        self.objects_elsewhere.after_wake()
        self.lineage.serve()

    def sweep(self) -> None:
        """Do the periodic work. Called twice a second."""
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
        # Remote drivers come and go as nodes, so drop the counts of dead ones, which never
        # reconnect.
        for lost in [each for each in self.losses if self.membership.is_dead(each)]:
            del self.losses[lost]

    # -- membership ------------------------------------------------------------------------------

    def obey_membership(self) -> None:
        """Carry out the commands of the membership state machine."""
        membership = self.membership
        dead_nodes: list[bytes] = []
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
                dead_nodes.append(command.node)
            elif isinstance(command, End):
                # An embedded node just ends.
                will_restart = self.node.begins_anew = not self.node.embedded
                end_life(self.node.loop, command.reason, begins_anew=will_restart)
        if membership.own in membership.living and membership.is_whole:
            self.lineage.met_all()
        if dead_nodes:
            self._inherit(dead_nodes)
        self.objects_elsewhere.takeovers.look()

    def _inherit(self, dead_nodes: list[bytes]) -> None:
        """Start the failover of dead nodes whose successor this node is."""
        for dead_node in dead_nodes:
            print(
                f"this node is the successor of node {dead_node.hex()}, which is dead", flush=True
            )
            self.inherited_actors.inherit(dead_node)
        self.inherited_actors.open()  # Not earlier, or a query would miss some actors.
        self.objects_elsewhere.takeovers.inherit()

    def _catch_up(self, done: Callable[[], None]) -> bool:
        """Call back once the node table is up to date. Return False if there is no GCS."""
        if self.gcs is not None:
            self.gcs.session.catch_up("nodes", b"", done)
        return self.gcs is not None

    @property
    def is_settled(self) -> bool:
        """Whether joining has finished, either successfully or with a rejection."""
        if self.refusals.by_address:
            return True
        registration = self.cluster_gcs.enrolment
        if registration is not None and registration.is_pending:
            return False  # The operator may rely on this node's vote as soon as it has started.
        if self.gcs is not None:
            # A client runs nothing itself, so it waits until it has links to all nodes.
            return self.gcs.is_joined and (self.role is Role.NODE or self.membership.is_whole)
        return not self.members.joining

    def dial(self, address: str) -> None:
        """Connect to the node at an address and start the handshake."""
        link = address.encode()
        self.members.joining[link] = address
        self.links.connect(link, address, self.roster.expected_at(address))
        self.greet(link)

    def dial_again(self, address: str) -> None:
        """Dial an address unless that is already in progress. A revoked key counts as a
        rejection."""
        link = address.encode()
        if link in self.members.joining and self.links.knows(link):
            return
        try:
            self.dial(address)
        except errors.SecurityError as error:
            self.members.joining.pop(link, None)
            self.refusals.refused_us(link, str(error))

    def stop_dialling(self, address: str) -> None:
        link = address.encode()
        if self.members.joining.pop(link, None) is not None:
            self.links.drop(link)

    def greet(self, peer: bytes, answers: str = "") -> None:
        """Send LINK_HELLO on a link."""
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
        """Handle LINK_HELLO: admit the peer as a member, and reply unless this node dialled it.

        Without a GCS, also dial the nodes that the peer knows.
        """
        if "refused" in details:
            self.refusals.heard(details)
            return
        peer, address = details["node"], details["address"]
        if peer == self.node.process:
            self.stop_dialling(details["to"])
            self.refusals.silent.discard(details["to"])
            return
        incarnation = details["incarnation"]
        if peer != sender.peer:
            raise errors.RemoteProtocolError("LINK_HELLO of another node")
        role = self.refusals.check_role(sender, details)
        if not self.membership.admits(peer, incarnation):
            if self.gcs_relay is not None:
                self.gcs_relay.visited(sender, address, role)
            raise errors.RemoteProtocolError(
                f"LINK_HELLO of incarnation {incarnation} of a node that is dead"
            )
        if details["gcs"] is not None and role is Role.NODE:
            self.cluster_gcs.greeted(address, details["gcs"])
        if self.gcs is not None:
            self.gcs.met(peer, address)
        known = self.members.get(peer)
        if known is not None and self._losses_in(details) <= self._losses_in(known.details):
            known.stream = sender.stream
            return
        if known is not None:
            self.lost(peer, "it had lost this node, and is there again")
        # This node may have dialled the peer by another address than it advertises.
        dialled = details["answers"].encode()
        link = dialled if dialled in self.members.joining else address.encode()
        if role is not Role.NODE and not self.links.is_connected(link):
            self.stop_dialling(link.decode())  # The link was expecting a full node's key.
        if self.members.joining.pop(link, None) is None:
            self.links.connect(link, address, [sender.key] if sender.key else [])
            self.greet(link, details["to"])
        self.refusals.silent.discard(link.decode())
        self.membership.linked_to(peer, incarnation, address)
        self.members[peer] = member = Member(
            peer, address, details, link, sender.stream, role, sender.key
        )
        self.roster.joined(member)
        if self.gcs_relay is not None:
            self.gcs_relay.welcomed(peer)
        self.objects_elsewhere.node_joined(peer, details["bulk"], sender.key, role)
        if role is Role.NODE:
            self.watchers.node_joined(peer)
            self.loans.node_joined(peer, details["load"])
            self.lineage.node_joined(peer)
            self.journals.node_joined(peer)
            self.inherited_actors.node_joined(peer)
            for job in self._ended_jobs:  # A third node may have leased its workers for the job.
                self.members.send(peer, peer_messages.JOB_ENDED, job)
        print(f"{role} {peer.hex()} at {address} is there", flush=True)
        for other, other_address in details["members"] if self.gcs is None else ():
            if other != self.node.process and other not in self.members:
                self.dial_again(other_address)

    def _losses_in(self, details: dict[str, Any]) -> int:
        """Return how often the sender of a LINK_HELLO has lost this node."""
        return int(dict(details["losses"]).get(self.node.process, 0))

    def _disconnected(self, link: bytes) -> None:
        for member in list(self.members.values()):
            if member.link == link:
                self.lost(member.node, "its connection ended")
        if link in self.members.joining:
            self.greet(link)  # A different node may listen at that address next.

    def _departed(self, sender: Sender) -> None:
        member = self.members.get(sender.peer)
        if member is not None and member.stream == sender.stream:
            self.lost(sender.peer, "its connection ended")
        elif self.gcs_relay is not None:
            self.gcs_relay.departed(sender)

    def lost(self, peer: bytes, reason: str) -> None:
        """Drop a member, and notify every component that the node and its processes are gone."""
        if peer not in self.members:
            return
        member = self.members.pop(peer)
        self.links.drop(member.link)
        node = self.node
        self.losses[peer] += 1
        if member.role is Role.NODE:  # The loss of a remote driver is routine.
            row = LostNode(node.clock(), peer, reason, member.address, member.details)
            self.lost_nodes.append(row)
        node.queries.node_lost(peer, reason)
        if self.gcs_relay is not None:
            self.gcs_relay.link_ended(peer, member.address)
        self.membership.link_lost(peer, node.loop.now)
        print(f"{member.role} {peer.hex()} is gone: {reason}", flush=True)
        cause = f"its node {peer.hex()} is gone: {reason}"
        for worker in node.scheduler.borrowing.node_lost(peer):
            self.loans.worker_lost(worker, cause)
            self.hosting.borrowed_lost(worker)
        self.inherited_actors.adoptions.home_lost(member)
        node.scheduler.pump()  # Work that only preferred that node may now start here.
        self.objects_elsewhere.node_lost(peer)
        self.lineage.node_lost(peer)
        self.refusals.gateways.forget(peer)
        self.early_words.node_lost(peer)
        self.draining.node_lost(peer)
        self.watchers.node_lost(peer, cause)
        self.actors_elsewhere.node_lost(peer)
        self.inherited_actors.look()
        process_death.jobs_left(node, peer)

    # -- sending ---------------------------------------------------------------------------------

    def _end_unread(self, process: bytes) -> None:
        """End a local process that does not read while remote processes keep sending to it."""
        kill_worker(self.node, process)
        self.node.process_gone(process, "it does not read what others send it")

    def to_process(self, peer: bytes, header: bytes, payloads: tuple[bytes, ...]) -> bool:
        """Send a message to another node, or to one of its processes."""
        destination_node = node_of(peer)
        if peer == destination_node:
            return self.members.send_header(destination_node, header, payloads)
        if peer in self.borrowed:
            return self.members.send(
                destination_node, peer_messages.TO_WORKER, peer, payloads=(header, *payloads)
            )
        return self.relays.say(peer, (header, *payloads))

    def driver_left(self, job: str) -> None:
        """Announce the end of a local job to the other nodes, whose workers may have served it."""
        self._ended_jobs.append(job)
        for member in self.members.nodes:
            self.members.send(member.node, peer_messages.JOB_ENDED, job)

    def process_left(self, process_id: bytes) -> None:
        """Clean up after a dead local process."""
        self.deliveries.drop(process_id)
        self.hosting.worker_gone(process_id)
        self.watchers.process_left(process_id)

    def close(self, *, all_ended: bool) -> None:
        """Leave the cluster and stop a local GCS process. `all_ended` means that no worker is
        alive.
        """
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
