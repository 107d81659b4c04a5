"""The part of a node that deals with other nodes.

Cluster assembles the components that exist only in a cluster, owns the peer links, performs the
handshake (LINK_HELLO), and notifies every component when a node joins or is lost. Each component
registers its own message handlers. Those below the top layer get only the lower parts that they
use, and reach the higher ones through the callbacks that are wired here.

A link survives broken connections (zray/net/peer_links.py). If it ends all the same, that is not a
death; only the GCS declares a node dead. But messages may have been lost with the link,
so both sides discard their shared state and start again. Each LINK_HELLO says how often
the sender has lost each node, which lets the receiver notice a loss that it has not seen itself.
"""

import logging
import os
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from zray import errors
from zray.net.peer_dealers import LinkState
from zray.net.peer_links import LINK_TIMEOUT_S_MIN
from zray.protocol import knobs, messages, peer_messages
from zray.protocol.codec import encode, kind_of
from zray.protocol.ids import node_of
from zray.protocol.limits import LINEAGE_COPIES
from zray.protocol.link_packets import outbound_only_address
from zray.protocol.peer_messages import BulkPort, NodeDetails
from zray.protocol.roles import Role

from .actor_manager.lease_enforcement import LeaseEnforcement
from .actor_manager.remote_actors import RemoteActors
from .actor_manager.shard_moves import ShardMoves
from .actor_manager.spec_replication import SpecReplication
from .actor_manager.subscriptions import ActorSubscriptions
from .draining import Draining
from .failover.actors import ActorFailover
from .failover.inheritance import Inheritance
from .failover.lineage import LineageFailover
from .gcs_client.connection import GcsConnection
from .gcs_client.function_table import RemoteFunctions
from .gcs_client.leader_tracker import LeaderTracker
from .gcs_client.successor import SuccessorRegistration
from .gcs_client.tables import GcsTables
from .gcs_service import GcsService
from .handlers import consumer_probes, liveness, process_death
from .handlers.commands import kill_worker, perform_objects
from .handlers.job_cancellation import on_cancel_driver
from .handlers.process_rpc import code_arrived
from .handlers.spillback import SpillbackHandlers
from .journals.journal_copies import JournalCopies
from .journals.journal_gc import JournalCollector
from .journals.journal_replication import JournalReplication
from .lineage.replicas import LineageReplicas
from .objects.ownership_transfer import OwnershipTransfer
from .objects.remote_objects import RemoteObjects
from .peers.acl_sync import KeyListSharing
from .peers.deferred_messages import DeferredMessages
from .peers.direct_links import DirectLinks
from .peers.dispatch import Dispatcher
from .peers.members import TASKS, LocalNode, LostNode, Member, Members
from .peers.membership import (
    Dial,
    DropMember,
    EndIncarnation,
    ForgetNode,
    Membership,
    StopDialling,
    TakeOver,
)
from .peers.rejections import Rejections
from .peers.relay import Relays
from .peers.successors import Successors
from .processes.loop import SWEEP_S

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.peer_router import Sender
    from zray.store.lease_table import LeaseTable

    from .gcs_client.proxy import GcsProxy
    from .io_ports import ClusterIO
    from .node import Node
    from .processes.loop import Loop
    from .processes.registry import Process

_log = logging.getLogger(__name__)

_BATCH_BYTES = knobs.waits(4 << 20, tiny=1)
"""The size of the peer messages that one iteration handles. The next one handles the rest."""
_MESSAGE_BYTES = 4096
"""The fixed share of a batch that each message is charged, for the cost of handling it."""
_ALL_LINKS_S = 3.0
_LAST_MESSAGES_S = 1.0
"""The stream of a dead node stays open this long, because the GCS may overtake its STOPPING."""
_GOODBYE_MS = 250
"""The time that a stopping node gives its peers to read its last messages."""
_NO_DESCRIPTORS = (
    "it has reached its limit of open files; raise the hard limit there (ulimit -Hn, or LimitNOFILE"
    " under systemd) and start that node again"
)
_LOST_NODES_MAX = knobs.counts(16)
"""The lost nodes that `status` lists. The log names the older ones."""
_ENDED_JOBS_MAX = knobs.rebuilds(256, tiny=1)
"""The number of this node's ended jobs that are announced to a joining node. Older ones are
forgotten only while every living node has a link, and so has been told."""
_RUN = bytes((kind_of(messages.Run),))
_PAUSED_POLL_S = 0.002
"""The polling interval while a sender is paused. No event signals that a link has drained."""
_BACKLOG_POLL_S = 0.02  # The polling interval while a local process is behind.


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
        node: Node,
        io: ClusterIO,
        leases: LeaseTable,
        *,
        keys: ClusterKeys | None = None,
        key_role: Role = Role.NODE,
    ) -> None:
        self.node = node
        self.keys = keys
        self.role = node.role
        self.gcs_proxy: GcsProxy | None = None
        """Set if this node runs a GCS process: on the head and on other voters."""
        self._ended_jobs: deque[str] = deque()
        self.lost_nodes: deque[LostNode] = deque(maxlen=_LOST_NODES_MAX)
        """The most recently lost nodes, for diagnostics."""
        self._has_warned = False
        """Whether the log has reported a load report that was too large."""
        self._io = io
        self._unjoined_at = node.loop.now
        """The last tick at which the GCS had not admitted this node."""
        self.context = io.context
        self.inbox, self.links, self.deliveries = io.inbox, io.links, io.deliveries
        self.has_more = True
        """Whether the inbox may have a message, or other work waits for serve()."""
        self._has_handshakes = True
        """Whether the peer port may have a handshake or a closed connection."""

        # Peers. The layers follow from the lowest up, and a lambda calls a part of a later one.
        self.membership = Membership(node.node_id)
        self.members = Members(
            node.loop,
            self.links,
            self.membership,
            flush_refs=lambda: perform_objects(node) if node.objects.commands else None,
            buffer=lambda *message: self.remote_objects.buffer_until_joined(*message),
        )
        local = LocalNode(node.node_id, node.role, node.loop, self.members, self.membership)
        self.local = local
        self.successors = Successors(self.membership, self.members, lambda: self.gcs_service.head())
        self.key_list_sharing = KeyListSharing(local, self.inbox, self.keys, key_role)
        self.relays = Relays(
            *(local, node.processes, node.sender, self.deliveries),
            requester_of=node.scheduler.remote_grants.requester_of,
            admit_from_gateway=lambda peer, sealed: self.rejections.gateways.admit(peer, sealed),
            refuse=node.refuse,
            end=self._end_unread,
            resend_from_links=lambda process: self.direct_links.resend_all(process),
            has_links=lambda process: process in self.direct_links.by_process,
        )
        self.direct_links: DirectLinks = DirectLinks(
            *(local, node.processes, node.sender, node.workers, self.relays, io.link_port),
            random_bytes=node.random_bytes,
            lacks_descriptors=self._lacks_descriptors,
        )
        self.rejections: Rejections = Rejections(
            local, self.inbox, self.relays, lambda: node.version.current, self.node_lost
        )
        self.deferred_messages = DeferredMessages(self.catch_up)
        self.dispatcher = Dispatcher(
            local, self.relays, self.rejections, self.deferred_messages, self.node_lost
        )

        # Lineage and objects.
        perform = partial(perform_objects, node)
        self.lineage = LineageReplicas(
            *(local, node.processes, self.relays, node.local_tables, node.directory),
            copies=node.settings.get("lineage_copies", LINEAGE_COPIES),
            is_successor_registered=lambda: self.actor_failover.is_successor_registered(),
            on_first_backup_changed=lambda: self.successor_registration.tick(),
        )
        transfer = OwnershipTransfer(
            *(local, self.successors, node.objects.ownership, perform),
            successor=lambda: self.actor_failover.successor(),
            leaves_first=lambda other: self.draining.leaves_first(other),
            on_failover_announced=lambda: self.actor_failover.refresh_owners(),
            on_reports_complete=lambda dead: self.lineage_failover.on_reports_complete(dead),
        )
        self.remote_objects: RemoteObjects = RemoteObjects(
            *(local, node.objects, node.store, transfer, io.bulk, perform),
            address=io.bulk_address,
        )

        # Actors.
        manager = node.actor_manager
        self.spec_replication = SpecReplication(
            lambda job: node.processes.jobs.get(job), node.sender.pid_of, node.loop.boot_clock
        )
        self.lease_enforcement = LeaseEnforcement(
            *(local, node.sender, node.workers, manager, leases),
            free_name=lambda actor: self.gcs_tables.free_name(actor),
        )
        self.remote_actors = RemoteActors(
            *(local, self.successors, manager, node.actor_terminations),
            wait_registered=lambda actor: self.gcs_tables.wait_registered(actor),
        )
        self.actor_subscriptions = ActorSubscriptions(
            local, node.processes, node.sender, self.successors, manager, self.catch_up
        )
        self._shard_moves = ShardMoves(
            *(local, node.scheduler.spillback.table, manager, node.planned_stops),
            owned=lambda: self.journal_copies.owned.values(),
            other_copies=lambda: self.journal_copies.other_copies(),
            is_any_draining=lambda: self.draining.is_draining or bool(self.draining.others),
        )

        # The client of the GCS.
        self.gcs = GcsConnection(
            *(local, self.key_list_sharing, LeaderTracker(self.inbox.address)),
            random_bytes=node.random_bytes,
            redial=self._redial,
            request_join=lambda done: self.gcs_service.request_join(done),
            on_joined=lambda incarnation: self.gcs_service.joined(incarnation),
            perform_membership=self.perform_membership,
            on_tick=lambda: self.successor_registration.tick(),
        )
        self.successor_registration: SuccessorRegistration = SuccessorRegistration(
            *(node.node_id, self.gcs.session.request),
            lineage_replica=lambda: self.lineage.replication.first_backup,
            on_changed=lambda successor: self.actor_failover.on_successor_changed(successor),
        )
        self.gcs_tables: GcsTables = GcsTables(
            *(local, node.processes, node.local_tables, manager),
            *(node.actor_terminations, self.remote_actors, self.gcs.session),
            after_replication=lambda done: self.actor_failover.after_replication(done),
        )
        self.remote_functions = RemoteFunctions(
            *(local, node.processes, node.sender, node.local_tables, self.gcs_tables),
            partial(code_arrived, node),
            ended_jobs=node.scheduler.ended_jobs,
            job_of=node.job_of,
        )

        # Journals.
        self.journals = JournalReplication(
            *(local, node.sender, self.successors, node.restart_pins, manager),
            *(self.spec_replication, node.replica_syncs),
            directory=node.journal_directory,
            successor_of=lambda actor: self.actor_failover.successor_of(actor),
            replicate_objects=node.objects.replication.replicate,
            when_recorded=node.revival.when_recorded,
            remove_journal=node.revival.remove_journal,
        )
        self.journal_copies: JournalCopies = JournalCopies(
            local, manager, self.spec_replication, self.journals
        )
        self._journal_collector = JournalCollector(
            local, self.successors, node.restart_pins, manager, self.remote_actors, self.journals
        )

        # The top layer, which knows the whole node.
        self.gcs_service: GcsService = GcsService(self)
        self.spillback_handlers = SpillbackHandlers(self)
        self.remote_workers: dict[bytes, Process] = self.spillback_handlers.remote_workers
        self.gcs.session.watch_loads(self.spillback_handlers.on_loads_published)
        self.lineage_failover: LineageFailover = LineageFailover(self)
        self.inheritance = Inheritance(self)
        self.actor_failover: ActorFailover = ActorFailover(self)
        self.draining: Draining = Draining(self)

        self.members.on_any_peer(peer_messages.LinkHello, self.on_hello)
        self.members.on(peer_messages.ProbeConsumer, partial(consumer_probes.on_peer_probe, self))
        self.members.on_request(peer_messages.FindHeld, partial(liveness.on_peer_request, self))
        self.members.on(peer_messages.CancelDriver, partial(on_cancel_driver, node))
        self.members.on(peer_messages.JobEnded, self._on_job_ended)
        arrivals, control = self.inbox.descriptors
        node.loop.watch(arrivals, self._readable, may_only_relay=True)
        node.loop.watch(control, self._on_handshake)
        node.loop.watch(self.links.descriptor, self._read_links, may_only_relay=True)
        node.loop.watch(self.deliveries.descriptor, self.deliveries.serve, may_only_relay=True)
        for part in (
            *(self.key_list_sharing, self.relays, self.gcs_service, self.remote_functions),
            *(self.remote_objects, self.lineage, self.actor_failover, self.draining),
            *(self._shard_moves, self.direct_links, self),
        ):
            node.loop.call_every(SWEEP_S, part.tick)

    # -- polling ---------------------------------------------------------------------------------

    def _readable(self) -> None:
        self.has_more = True

    def _on_handshake(self) -> None:
        self.has_more = self._has_handshakes = True

    def _read_links(self) -> None:
        """Read the dialled connections, which mostly bring acknowledgements."""
        self.has_more = True
        if self.links.read():
            self.node.loop.is_dirty = True

    @property
    def due_s(self) -> float:
        """The number of seconds until serve() is due, even if nothing becomes readable."""
        if self.has_more or self.members.overflowed or self.membership.commands:
            return 0.0
        due = (
            _PAUSED_POLL_S
            if self.relays.paused
            else min(self.spillback_handlers.due_s, self.lease_enforcement.due_s)
        )
        if self.relays.backpressure.behind:
            due = min(due, _BACKLOG_POLL_S)
        due = min(due, self.lineage.due_s, self.gcs.due_s)
        return due if self.gcs_proxy is None else min(due, self.gcs_proxy.due_s)

    def serve(self) -> None:
        """Handle link events and the messages of other nodes."""
        self.lease_enforcement.serve()
        self.remote_objects.handle_transfer_events()
        for event in self.links.events():
            if event.state is LinkState.DISCONNECTED:
                self._disconnected(event.peer, event.reason)
            elif event.state is LinkState.REFUSED:
                self.rejections.rejected_by_peer(event.peer, event.reason)
            elif event.peer in self.members.joining:
                self.rejections.accepted_by_peer(event.peer)
        if self.relays.backpressure.behind:
            self.relays.backpressure.tick()
        if self.gcs_proxy is not None:
            self.gcs_proxy.serve()
        self.gcs.serve()
        self.key_list_sharing.serve()
        if self.has_more or self.inbox.has_pending:
            self._take_messages()
        if self.deferred_messages.ready:
            self.deferred_messages.replay(self.dispatcher.handle)
        self.relays.flush_deliveries()
        while self.members.overflowed:
            peer = self.members.overflowed.pop()
            if peer in self.members:
                self.node_lost(peer, "it does not read what it is sent")

    def _take_messages(self) -> None:
        nbytes, self.has_more = 0, True
        serves_handshakes = self._has_handshakes or self.inbox.has_departures
        while nbytes < _BATCH_BYTES:
            received = self.inbox.receive(serves_handshakes=serves_handshakes)
            if received is None:
                self._has_handshakes = False
                self.has_more = self.inbox.has_departures and not serves_handshakes
                break
            sender, header, payloads = received
            self.dispatcher.handle(sender, header, payloads)
            if not serves_handshakes and self.inbox.is_drained():
                self.has_more = False
                break
            nbytes += _MESSAGE_BYTES + sum(map(len, payloads))
        else:
            knobs.reached("_BATCH_BYTES")
        while self.inbox.departed:
            self._departed(self.inbox.departed.popleft())

    def relay_only(self) -> None:
        """Handle incoming messages for as long as they only need relaying.

        Any other work marks the loop as dirty, which makes the node run a full iteration.
        """
        node, inbox, nbytes = self.node, self.inbox, 0
        while nbytes < _BATCH_BYTES:
            received = inbox.receive(serves_handshakes=False)
            if received is None:
                self.has_more = inbox.has_pending
                break
            sender, header, payloads = received
            self.dispatcher.handle(sender, header, payloads)
            self.has_more = not inbox.is_drained()
            if node.loop.is_dirty or not self.has_more:
                break
            nbytes += _MESSAGE_BYTES + sum(map(len, payloads))
        else:
            knobs.reached("_BATCH_BYTES")
        if self.has_more:
            node.loop.is_dirty = True  # The full iteration delivers these envelopes with its own.
        else:
            self.relays.flush_deliveries()

    def after_iteration(self) -> None:
        """Run spillback, report the load, and flush the messages that this iteration has queued."""
        load = self.spillback_handlers.after_iteration()
        if load is not None and not self.gcs.session.set_load(load) and not self._has_warned:
            self._has_warned = True
            _log.warning(
                f"this node's load report has {len(load)} bytes, too many to publish, so other"
                " nodes may not send it work: give it fewer or shorter resources and labels"
            )
        self.gcs.flush()
        self.remote_objects.flush_acks()
        self.lineage.serve()

    def tick(self) -> None:
        """Maintain the links."""
        if not self.gcs.is_joined:
            self._unjoined_at = self.node.loop.now
        self.links.timeout_s = max(LINK_TIMEOUT_S_MIN, self.membership.lease_s)
        self._tend_dialling()
        # Remote drivers come and go as nodes, so drop the counts of dead ones, which never
        # reconnect.
        for lost in [each for each in self.members.losses if self.membership.is_dead(each)]:
            del self.members.losses[lost]
            self.node.actor_manager.process_died(lost, "its node is dead")  # It may be a watcher.
            process_death.unsubscribe(self.node, lost)

    # -- membership ------------------------------------------------------------------------------

    def perform_membership(self) -> None:
        """Carry out the commands of the membership state machine."""
        membership = self.membership
        dead_nodes: list[bytes] = []
        while membership.commands:
            command = membership.commands.pop(0)
            if isinstance(command, Dial):
                if not self.rejections.is_banned(command.node):
                    self.ensure_dialling(command.address)
            elif isinstance(command, StopDialling):
                self.stop_dialling(command.address)
            elif isinstance(command, DropMember):
                self.node_lost(command.node, command.reason)
            elif isinstance(command, TakeOver):
                dead_nodes.append(command.node)
            elif isinstance(command, ForgetNode):
                self.inheritance.forget(command.node)
            elif isinstance(command, EndIncarnation):
                is_ending = self.node.embedded or self.draining.is_terminating
                is_ending = is_ending or self.node.planned_stops.is_stop_requested
                is_ephemeral = self.node.is_ephemeral(self.node.node_id)
                will_restart = self.node.will_restart = not (is_ending or is_ephemeral)
                end_incarnation(self.node.loop, command.reason, will_restart=will_restart)
        if (
            self.lineage.replication.is_settling(self.node.loop.now)
            and membership.own in membership.living
            and membership.is_fully_linked
        ):
            self.lineage.on_all_linked()
        if dead_nodes:
            self._take_over(dead_nodes)
        self.remote_objects.ownership_transfer.tick()

    def _take_over(self, dead_nodes: list[bytes]) -> None:
        """Start the failover of dead nodes whose successor this node is."""
        for dead_node in dead_nodes:
            _log.info(f"this node is the successor of node {dead_node.hex()}, which is dead")
            self.actor_failover.take_over(dead_node)
        self.actor_failover.finish_takeover()  # Not earlier, or a query would miss some actors.
        self.remote_objects.ownership_transfer.begin_failover()

    def catch_up(self, done: Callable[[], None]) -> None:
        """Call back once the node table is up to date."""
        self.gcs.session.catch_up("nodes", b"", done)

    def check(self) -> None:
        """Assert the invariants of the state machines that only a cluster has."""
        self.membership.check()
        self.members.barrier.check()
        self.direct_links.check()
        self.lease_enforcement.leases.check()
        self.lease_enforcement.fences.check()
        self.gcs.session.check()

    @property
    def is_settled(self) -> bool:
        """Whether joining has finished, either successfully or with a rejection."""
        if self.rejections.by_address:
            return True
        registration = self.gcs_service.registration
        if registration is not None and registration.is_pending:
            return False  # The operator may rely on this node's vote as soon as it has started.
        # A client runs nothing itself, so it waits for its links, but not for a dying node's lease.
        is_late = self.node.loop.now - self._unjoined_at > _ALL_LINKS_S
        has_links = self.role is Role.NODE or self.membership.is_fully_linked or is_late
        return self.gcs.is_joined and has_links

    def dial(self, address: str) -> None:
        """Connect to the node at an address and start the handshake."""
        link = address.encode()
        if any(member.link == link for member in self.members.values()):
            self.links.probe(link)  # Another node may have taken the member's place.
            return
        self.members.joining[link] = address
        self.links.connect(link, address, self.key_list_sharing.expected_at(address))
        self.send_hello(link)

    def ensure_dialling(self, address: str) -> None:
        """Dial an address unless that is already in progress. A revoked key counts as a
        rejection."""
        link = address.encode()
        if link in self.members.joining and self.links.knows(link):
            return
        if not self._has_room_for(address):
            return
        try:
            self.dial(address)
        except errors.SecurityError as error:
            self.members.joining.pop(link, None)
            self.rejections.rejected_by_peer(link, str(error))

    def stop_dialling(self, address: str) -> None:
        link = address.encode()
        if self.members.joining.pop(link, None) is not None:
            self.links.drop(link)

    def _redial(self, address: str) -> None:
        self.stop_dialling(address)
        self.ensure_dialling(address)

    def _tend_dialling(self) -> None:
        """Close the links that are not needed, and let a driver without a route start over."""
        links = self.links
        for member in self.members.nodes if self.members.joining else ():
            if links.peer_of(member.link) == member.node:  # It knows the link that stays.
                self._drop_second_links(member)
        if self.role is Role.NODE or any(links.is_connected(m.link) for m in self.members.nodes):
            return
        # The address that the driver was given may be a tunnel, and its only way in.
        for address in self.node.settings["cluster"].get("join", ()):
            self.ensure_dialling(address)

    def _drop_second_links(self, member: Member) -> None:
        """Stop dialling the addresses that have turned out to be other names of a member."""
        for link, address in list(self.members.joining.items()):
            if address == member.address or self.links.peer_of(link) == member.node:
                self.stop_dialling(address)
                self.rejections.silent.discard(address)

    def _has_room_for(self, address: str) -> bool:
        """Return whether to link to one more node. The reserve is there for the voters."""
        if address in self.gcs_service.leader_tracker.voters or self._io.has_room_for_peer():
            return True
        self.rejections.no_room_at = self.node.loop.now
        return False

    def _lacks_descriptors(self) -> bool:
        no_room_at = max(self.node.no_room_at, self.rejections.no_room_at)
        return self.node.loop.now < no_room_at + 2 * SWEEP_S

    def send_hello(self, peer: bytes, answers: str = "") -> None:
        """Send LINK_HELLO on a link."""
        node = self.node
        details = NodeDetails(
            node=node.node_id,
            address=self.inbox.address,
            to=peer.decode(),
            answers=answers,
            gcs=self.gcs.leader_tracker.fields if self.gcs.is_located else None,
            role=self.role,
            incarnation=self.membership.incarnation,
            losses=list(self.members.losses.items()),
            bulk=self.remote_objects.bulk_port,
            total=node.resources.total,
            load=node.scheduler.spillback.load_report(node.loop.now).report(),
            directory=node.directory,
            journals=node.revival.holder,
            hostname=os.uname().nodename,
            labels=node.settings.get("labels", {}),
            bootstrap=self.gcs_service.bootstrap.report,
        )
        self.links.send(peer, encode(peer_messages.LinkHello(details=details)))

    def on_hello(self, sender: Sender, hello: peer_messages.LinkHello) -> None:
        """Handle LINK_HELLO: admit the peer as a member, and reply unless this node dialled it."""
        details = hello.details
        peer, address = details.node, details.address
        if peer == self.node.node_id:
            self.stop_dialling(details.to)
            self.rejections.silent.discard(details.to)
            return
        incarnation = details.incarnation
        if peer != sender.peer:
            raise errors.RemoteProtocolError("LINK_HELLO of another node")
        role = self.rejections.check_role(sender, details)
        if not self.membership.admits(peer, incarnation):
            if self.gcs_proxy is not None:
                self.gcs_proxy.add_guest(sender, address, role)
            raise errors.RemoteProtocolError(
                f"LINK_HELLO of incarnation {incarnation} of a node that is dead"
            )
        # This node may have dialled the peer by another address than it advertises.
        dialled = details.answers.encode()
        link = dialled if dialled in self.members.joining else address.encode()
        if Role.NODE not in (role, self.role):  # No driver connects to the ports of another.
            address = outbound_only_address(peer)
            link, details.bulk = address.encode(), BulkPort(address, details.bulk.name)
        is_early = details.gcs is not None and self.gcs_service.awaits_rival(details.gcs)
        if peer not in self.members and (is_early or not self._make_room(sender, link, role)):
            self.inbox.end(sender.stream)  # The peer will try again.
            return
        if details.gcs is not None and role is Role.NODE:
            self.gcs_service.on_hello(address, details.gcs)
        if role is Role.NODE:
            self.gcs_service.bootstrap.on_report(address, details.bootstrap)
        self.gcs.on_peer_connected(peer, address)
        known = self.members.get(peer)
        if known is not None and self._losses_in(details) <= self._losses_in(known.details):
            known.streams = tuple({*known.streams, sender.stream})
            return
        if known is not None:
            known.streams = tuple(set(known.streams) - {sender.stream})
            self.node_lost(peer, "it had lost this node, and is there again")
        if role is not Role.NODE and not self.links.is_connected(link):
            self.stop_dialling(link.decode())  # The link was expecting a full node's key.
        if self.members.joining.pop(link, None) is None:
            self.links.connect(link, address, [sender.key] if sender.key else [])
            self.send_hello(link, details.to)
        self.rejections.silent.discard(link.decode())
        self.membership.linked_to(peer, incarnation, address)
        self.members[peer] = member = Member(
            peer, address, details, link, (sender.stream,), role, sender.key
        )
        self.links.identify(link, peer, address, is_full_node=role is Role.NODE)
        self._on_member_added(member)

    def _make_room(self, sender: Sender, link: bytes, role: Role) -> bool:
        """Return whether a new peer can be admitted now, and drop a former node at its address."""
        for former in [each for each in self.members.values() if each.link == link]:
            if role is not Role.NODE or self.links.is_connected(link):
                # The newcomer may be misconfigured, so the link decides which of the two is there.
                self.links.probe(link)
                return False
            self.node_lost(former.node, "another node has its address")
        if link in self.members.joining or self._has_room_for(link.decode()):
            return True
        self.inbox.reject(sender, _NO_DESCRIPTORS)
        return False

    def _on_member_added(self, member: Member) -> None:
        """Notify every component of a completed handshake."""
        peer, address, role, details = member.node, member.address, member.role, member.details
        self.key_list_sharing.send_to(member)
        if self.gcs_proxy is not None:
            self.gcs_proxy.on_member_added(peer)
            # An election may have ended since this node wrote its LINK_HELLO.
            self.members.send(
                peer, peer_messages.GcsLeader(*self.gcs_service.leader_tracker.fields)
            )
        self.remote_objects.node_joined(peer, details.bulk, member.key, role)
        self.relays.node_joined(peer)
        if role is Role.NODE or self.role is not Role.NODE:
            self.actor_subscriptions.node_joined(peer)
        if role is Role.NODE:
            self.spillback_handlers.node_joined(peer, details.load)
            # The first backup inherits this node's copies of durable journals, so it should last.
            is_lasting = not self.node.is_ephemeral(self.node.node_id)
            self.lineage.node_joined(peer, is_avoided=is_lasting and self.node.is_ephemeral(peer))
            self.journals.node_joined(peer)
            self.actor_failover.node_joined(peer)
            for job in self._ended_jobs:  # A third node may have leased its workers for the job.
                self.members.send(peer, peer_messages.JobEnded(job))
        _log.info(f"{role} {peer.hex()} at {address} is there")

    def _losses_in(self, details: NodeDetails) -> int:
        """Return how often the sender of a LINK_HELLO has lost this node."""
        return dict(details.losses).get(self.node.node_id, 0)

    def is_available(self, other: bytes) -> bool:
        """Return whether an actor can restart on a node: it is reachable and not draining."""
        is_own = other == self.node.node_id
        return is_own or (other in self.members and other not in self.draining.others)

    def _disconnected(self, link: bytes, reason: str) -> None:
        for member in list(self.members.values()):
            if member.link == link:
                self.node_lost(member.node, reason or "its link has ended")
        if link in self.members.joining:
            self.send_hello(link)  # A different node may listen at that address next.

    def _departed(self, sender: Sender) -> None:
        member = self.members.get(sender.peer)
        if member is not None and sender.stream in member.streams:
            member.streams = tuple(set(member.streams) - {sender.stream})
            if not member.streams:
                self.node_lost(sender.peer, "its link has ended")
        elif self.gcs_proxy is not None:
            self.gcs_proxy.on_stream_closed(sender)

    def node_lost(self, peer: bytes, reason: str) -> None:
        """Drop a member, and notify every component that the node and its processes are gone."""
        if peer not in self.members:
            return
        member = self.members.pop(peer)
        self._drop_second_links(member)
        self.links.drop(member.link)
        self.direct_links.node_lost(peer)
        node = self.node
        for stream in member.streams:
            if self.membership.is_dead(peer):
                node.loop.call_at(node.loop.now + _LAST_MESSAGES_S, partial(self.inbox.end, stream))
            else:
                self.inbox.end(stream)
        self.members.losses[peer] += 1
        if member.role is Role.NODE:  # The loss of a remote driver is routine.
            nodes_before = len(self.members.nodes) + 1
            row = LostNode(node.clock(), peer, reason, member.address, member.details, nodes_before)
            if len(self.lost_nodes) == _LOST_NODES_MAX:
                knobs.reached("_LOST_NODES_MAX")
            self.lost_nodes.append(row)
        node.queries.node_lost(peer)
        if self.gcs_proxy is not None:
            self.gcs_proxy.on_link_closed(peer, member.address)
        self.membership.link_lost(peer, node.loop.now)
        _log.info(f"{member.role} {peer.hex()} is gone: {reason}")
        cause = f"its node {peer.hex()} is gone: {reason}"
        for worker in node.scheduler.spillback.node_lost(peer):
            self.spillback_handlers.worker_lost(worker, cause)
            self.lease_enforcement.remote_worker_lost(worker)
        self.actor_failover.worker_failover.on_owner_node_lost(member)
        node.scheduler.schedule()  # Work that only preferred that node may now start here.
        self.remote_objects.node_lost(peer)
        self.lineage.node_lost(peer)
        self.rejections.gateways.forget(peer)
        self.deferred_messages.node_lost(peer)
        self.draining.node_lost(peer)
        self.actor_subscriptions.node_lost(peer, cause)
        self.members.requests.peer_lost(peer, f"it is gone: {reason}")
        self.actor_failover.refresh_owners()
        process_death.end_jobs_of_node(node, peer)

    # -- sending ---------------------------------------------------------------------------------

    def _end_unread(self, process: bytes) -> None:
        """End a local process that does not read while remote processes keep sending to it."""
        kill_worker(self.node, process)
        self.node.process_died(process, "it does not read what others send it")

    def to_process(
        self, peer: bytes, header: bytes, payloads: tuple[bytes, ...], send_by: float = 0.0
    ) -> bool:
        """Send a message to another node, or to one of its processes."""
        destination_node = node_of(peer)
        if peer == destination_node:
            return self.members.send_header(destination_node, header, payloads)
        if peer in self.remote_workers:
            sender = TASKS if header[1:2] == _RUN else b""
            message = peer_messages.ToWorker(peer)
            return self.members.send(
                destination_node, message, (header, *payloads), send_by, sender
            )
        return self.relays.send(peer, (header, *payloads))

    def job_ended(self, job: str) -> None:
        """Announce the end of a local job to the other nodes, whose workers may have served it."""
        self._ended_jobs.append(job)
        for member in self.members.nodes:
            self.members.send(member.node, peer_messages.JobEnded(job))
        if len(self._ended_jobs) > _ENDED_JOBS_MAX and not any(
            row.role is Role.NODE and other != self.node.node_id and other not in self.members
            for other, row in self.membership.living.items()
        ):
            knobs.reached("_ENDED_JOBS_MAX")
            while len(self._ended_jobs) > _ENDED_JOBS_MAX:
                self._ended_jobs.popleft()

    def _on_job_ended(self, _peer: bytes, message: peer_messages.JobEnded) -> None:
        process_death.end_job(self.node, message.job)

    def process_died(self, process_id: bytes) -> None:
        """Clean up after a dead local process."""
        self.deliveries.drop(process_id)
        self.lease_enforcement.remove_worker(process_id)
        self.actor_subscriptions.process_left(process_id)

    def close(self, *, all_ended: bool) -> None:
        """Leave the cluster and stop a local GCS process. `all_ended` means that no worker is
        alive.
        """
        self.direct_links.close()
        self.lease_enforcement.close(all_ended=all_ended and self.role is Role.NODE)
        self.gcs.close()
        self.links.flush()
        if self.gcs_proxy is not None:
            self.gcs_proxy.close()
        self.links.close(_GOODBYE_MS)  # The transfer thread waits for the chunks that links hold.
        self.remote_objects.close()
        self.lineage.close()
        self.deliveries.close()
        self.inbox.close()
        self.context.destroy(0)


def end_incarnation(loop: Loop, reason: str, *, will_restart: bool) -> None:
    """Stop a node that the cluster has given up on, and log whether it will restart."""
    action = "restarts as a new node" if will_restart else "ends"
    _log.warning(
        f"this node {action}, all its actors and workers end: {reason}; to the rest of the"
        " cluster it is dead"
    )
    loop.stop(f"fenced: {reason}")
