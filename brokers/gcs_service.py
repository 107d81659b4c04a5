"""Connects a node to the cluster's GCS.

A cluster node has a session from its start, and no tables but the GCS's. The session holds all
requests until the node has found the GCS and joined. After a leader election the node redirects the
session. If the node runs a GCS process itself, it also proxies for that process and announces each
new leader to the other nodes.
"""

import contextlib
import logging
import os
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.host import seed_addresses
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.roles import Role

from .gcs import commands as gcs_commands
from .gcs.commands import Command, VoterStatus
from .gcs_client.acl import AclSync
from .gcs_client.add_member import MemberRegistration
from .gcs_client.admin import VoterAdmin
from .gcs_client.bootstrap import Bootstrap
from .gcs_client.leadership_transfer import VoterHandover
from .gcs_client.proxy import GcsProxy
from .gcs_client.session import REQUEST_TIMEOUT_S, Done, GcsSession

if TYPE_CHECKING:
    from zray.net.gcs_stream import GcsPeer
    from zray.net.peer_dealers import PeerDealers
    from zray.net.peer_router import Payload, Sender
    from zray.net.tcp_probe import Prober

    from .cluster import Cluster
    from .gcs_client.process import GcsProcess
    from .local_replica import LocalReplica

_log = logging.getLogger(__name__)


_RIVAL_WAIT_S = 10.0
"""The time that the other voters of a head's former cluster get to show that they have a leader."""
_LIST_LEARNERS_S = 2.0


class GcsService:
    """Maintains a node's GCS session, and creates its GCS proxy.

    Args:
        cluster: the cluster, whose ``gcs_proxy`` this class sets.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.leader_tracker = cluster.gcs.leader_tracker
        initial_voters = cluster.node.settings["cluster"].get("initial_voters", ())
        self.bootstrap = Bootstrap(cluster.inbox.address, initial_voters)
        self.registration: MemberRegistration | None = None
        """Set if this node runs a GCS process."""
        self._handover: VoterHandover | None = None
        self.key_list: AclSync | None = None
        """Set on a full node of a cluster with keys."""
        if cluster.keys is not None and cluster.role is Role.NODE:
            self.key_list = AclSync(
                cluster.gcs.session,
                cluster.keys,
                is_leader=lambda: self.leader_tracker.is_leader_local,
                voters=lambda: cluster.key_list_sharing.members_at(self.leader_tracker.voters),
            )
        self._saved_seeds: list[str] = []
        self._learners: list[str] = []
        """The addresses of the learners, which replicate the tables without voting."""
        self._list_learners_at = 0.0
        self._rival_deadline: float | None = None
        self._awaited = ""
        """The last log line about the voters that this node waits for."""
        self.voters = VoterAdmin(cluster.membership, cluster.gcs.session, self.request_replica)
        """Handles operators' requests about the voters."""
        self.local_replica: LocalReplica | None = None
        """None if this node cannot run a GCS process."""
        cluster.members.on(peer_messages.GcsReplica, self.on_replica_request)
        cluster.members.on(peer_messages.ElectionDelayed, self._on_election_delayed)
        # The GCS decides membership, so its traffic must be possible before that.
        cluster.members.on_any_peer(peer_messages.GcsLeader, self.on_leader)
        cluster.members.on_any_peer(peer_messages.GcsRequest, self._on_request)
        cluster.members.on_any_peer(peer_messages.GcsRaft, self._on_raft)

    def process_started(
        self,
        process: GcsProcess,
        peer: GcsPeer,
        prober: Prober,
        *,
        links: PeerDealers,
        bootstraps: bool,
    ) -> None:
        """Set up the proxy for a local GCS process, through which other nodes reach it.

        Args:
            peer: the connection to the process.
            prober: checks whether other nodes are dead.
            links: the links to the other GCS processes.
            bootstraps: assume that the process is the leader until it reports otherwise.
        """
        cluster = self._cluster
        parts = cluster.local, cluster.key_list_sharing, cluster.gcs
        cluster.gcs_proxy = GcsProxy(*parts, process, peer, prober, links, self.on_local_leader)
        cluster.gcs.send_local = cluster.gcs_proxy.send
        if process.voter and not process.cluster:  # The process has reported on its directory.
            self.bootstrap.on_empty_directory()
        self.registration = MemberRegistration(
            self._request,
            voter=lambda: process.voter,
            address=self.leader_tracker.own,
            should_join=not bootstraps,
        )
        self._handover = VoterHandover(
            self._request,
            voter=lambda: process.voter,
            leader_tracker=self.leader_tracker,
            is_linked=lambda address: any(
                each.address == address for each in cluster.members.values()
            ),
        )
        if bootstraps:
            self.on_local_leader(0, self.leader_tracker.own, [self.leader_tracker.own])

    def _on_request(
        self, sender: Sender, message: peer_messages.GcsRequest, piece: Payload
    ) -> None:
        proxy = self._cluster.gcs_proxy
        if proxy is None:
            raise errors.RemoteProtocolError("GCS_REQUEST to a node without a GCS process")
        try:
            proxy.handle_call(sender, message.offset, message.nbytes, bytes(piece))
        except errors.RemoteProtocolError:
            if not self._cluster.members.has_left(sender.peer):
                raise

    def _on_raft(self, sender: Sender, message: peer_messages.GcsRaft, piece: Payload) -> None:
        proxy = self._cluster.gcs_proxy
        if proxy is None:
            raise errors.RemoteProtocolError("GCS_RAFT to a node without a GCS process")
        proxy.raft_transport.on_fragment(
            sender, message.address, message.offset, message.nbytes, bytes(piece)
        )

    # -- leader discovery ------------------------------------------------------------------------

    def awaits_rival(self, location: tuple[int, str, list[str]]) -> bool:
        """Return whether a sole voter must not yet answer a node that counts it among three voters.

        A head that has lost its disk has the higher term, and would draw that node away from a live
        cluster. That cluster's leader stops this head meanwhile (RaftNode.rival_leader).
        """
        tracker, proxy, now = (
            self.leader_tracker,
            self._cluster.gcs_proxy,
            self._cluster.node.loop.now,
        )
        _term, _leader, voters = location
        if proxy is None or not proxy.process.cluster or proxy.is_recovered:
            return False
        if tracker.voters != [tracker.own] or len(voters) < 3 or tracker.own not in voters:
            return False
        self._rival_deadline = self._rival_deadline or now + _RIVAL_WAIT_S
        return now < self._rival_deadline

    def on_hello(self, address: str, location: tuple[int, str, list[str]]) -> None:
        """Apply the GCS location that a node has sent in its LINK_HELLO."""
        self._update_leader(*location, source=address)

    def on_leader(self, sender: Sender, message: peer_messages.GcsLeader) -> None:
        """Handle GCS_LEADER: another node reports the current leader."""
        member = self._cluster.members.get(sender.peer)
        self._update_leader(
            message.term,
            message.leader,
            message.voters,
            source="" if member is None else member.address,
        )

    def on_local_leader(self, term: int, leader: str, voters: list[str]) -> None:
        """Apply the leader that the local GCS process reports."""
        self._update_leader(term, leader, voters, source=self.leader_tracker.own)

    def _update_leader(self, term: int, leader: str, voters: list[str], *, source: str) -> None:
        cluster, before = self._cluster, self.leader_tracker.leader
        is_new = self.leader_tracker.update(term, leader, voters, source=source)
        if voters:
            self.bootstrap.on_cluster_known()
        if not cluster.gcs.is_located:
            self._on_located()
            return
        if not is_new:
            return
        if leader != before:
            _log.info(f"the cluster's GCS is at {leader or 'no known node'} now, term {term}")
            cluster.gcs.on_leader_changed()
        if source == self.leader_tracker.own:
            for member in list(cluster.members.values()):
                cluster.members.send(
                    member.node, peer_messages.GcsLeader(*self.leader_tracker.fields)
                )

    def _on_located(self) -> None:
        """Join the cluster, and tell the linked nodes where its GCS is."""
        cluster = self._cluster
        _log.info(f"the cluster's GCS is at {self.leader_tracker.leader or 'no known node'}")
        cluster.gcs.on_located()
        for member in cluster.members.values():
            cluster.send_hello(member.link)

    def _request(
        self, command: Command, done: Done, *, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> None:
        self._cluster.gcs.session.request(command, done, timeout_s=timeout_s)

    def request_replica(self, node: NodeId, is_wanted: bool) -> None:
        if node == self._cluster.node.node_id:
            self.on_replica_request(node, peer_messages.GcsReplica(is_wanted))
        else:
            self._cluster.members.send(node, peer_messages.GcsReplica(is_wanted))

    def on_replica_request(self, by: NodeId, message: peer_messages.GcsReplica) -> None:
        """Handle GCS_REPLICA: start or stop keeping a replica of the GCS on this node."""
        is_wanted = message.is_wanted
        if self.local_replica is None:
            return
        change = "now keeps" if is_wanted else "no longer keeps"
        _log.info(f"this node {change} a replica of the GCS, as {by.hex()} asked")
        self.local_replica.remember(is_wanted=is_wanted)
        if self.registration is not None:
            self.registration.set_should_join(should_join=is_wanted)
        elif is_wanted:
            self.local_replica.start()

    def tick(self) -> None:
        """Do the periodic work. Called twice a second."""
        gcs = self._cluster.gcs
        linked = {each.address for each in self._cluster.members.values()}
        can_write = self.leader_tracker.failure_tolerance(linked) >= 0
        gcs.session.outage_reason = (
            "" if can_write else self.leader_tracker.describe_missing_voters(linked)
        )
        if not gcs.is_joined:
            self._advance_bootstrap(linked)
        awaited = self.describe_wait()
        if awaited not in ("", self._awaited):
            _log.warning(awaited)
        self._awaited = awaited
        if self._cluster.gcs_proxy is not None:
            self._cluster.gcs_proxy.process.has_other_voters = len(self.leader_tracker.voters) > 1
        self._announce_slow_disk()
        self._list_learners()
        if self.key_list is not None and gcs.is_located:
            self.key_list.tick()
        if self.registration is not None and gcs.is_joined:
            before = self.registration.error
            self.registration.tick(self._cluster.node.loop.now)
            self.registration.confirm()
            if self.registration.error not in ("", before):
                _log.warning(f"the GCS process here waits: {self.registration.error}")
        known = [*self.leader_tracker.voters, *self._learners]
        if known != self._saved_seeds:
            self._saved_seeds = known
            self._save_seeds(known)

    def _advance_bootstrap(self, linked: set[str]) -> None:
        """Keep dialling the initial voters, and create the cluster if none of them has tables."""
        cluster = self._cluster
        for address in self.bootstrap.others:
            if address not in linked:
                cluster.ensure_dialling(address)
        if self.bootstrap.should_create and cluster.gcs_proxy is not None:
            _log.info("no initial voter has tables, so this node creates a new cluster")
            self.bootstrap.on_created()
            cluster.gcs_proxy.process.bootstrap()

    def _announce_slow_disk(self) -> None:
        """Tell all nodes if this voter gets no lease either, and its disk delays the election."""
        cluster, proxy = self._cluster, self._cluster.gcs_proxy
        if proxy and proxy.slow_sync_s and cluster.node.loop.now >= cluster.membership.lease_until:
            cluster.membership.on_election_delayed()
            for member in list(cluster.members.values()):
                cluster.members.send(member.node, peer_messages.ElectionDelayed())

    def _on_election_delayed(self, _voter: NodeId, _message: peer_messages.ElectionDelayed) -> None:
        self._cluster.membership.on_election_delayed()

    def _list_learners(self) -> None:
        """On the leader's node, refresh the list of learners: their tables can replace lost
        ones."""
        now = self._cluster.node.loop.now
        if (
            self._cluster.keys is None
            or not self.leader_tracker.is_leader_local
            or now < self._list_learners_at
        ):
            return
        self._list_learners_at = now + _LIST_LEARNERS_S

        def listed(rows: Any, error: errors.GcsError | None) -> None:
            if error is None:
                members = map(VoterStatus._make, rows)
                self._learners = [each.address for each in members if each.role == "learner"]

        with contextlib.suppress(errors.GcsUnavailableError):  # Retry with a later tick.
            self._request(gcs_commands.Voters(), listed)

    def _save_seeds(self, voters: list[str]) -> None:
        """Save the addresses of the GCS replicas as seeds for later starts. One address needs no
        list.
        """
        keys = self._cluster.keys
        if keys is None or (len(voters) < 2 and not seed_addresses.load(keys.directory)):
            return
        try:
            seed_addresses.save(keys.directory, voters)
        except OSError as error:
            _log.warning(f"{keys.directory} can't have the voters' addresses: {error}")

    @property
    def is_indispensable(self) -> bool:
        """Whether the GCS would have no quorum without this node."""
        if self._cluster.gcs_proxy is None:
            return False
        tracker = self.leader_tracker
        linked = {each.address for each in self._cluster.members.values()}
        return tracker.failure_tolerance(linked) < (tracker.own in tracker.voters)

    def describe_wait(self) -> str:
        """Return why a node that has not joined has no quorum of voters, or ""."""
        cluster = self._cluster
        linked = {each.address for each in cluster.members.values()}
        if cluster.gcs.is_joined:
            return ""
        text = self.leader_tracker.describe_missing_quorum(linked) or self.bootstrap.describe_wait()
        return ". ".join((text, *cluster.rejections.describe())) if text else ""

    def is_handing_over(self, *, permanently: bool) -> bool:
        """Return whether a stopping node must keep running to transfer its GCS leadership or vote.

        Args:
            permanently: the node is leaving the cluster rather than just restarting.
        """
        now, handover = self._cluster.node.loop.now, self._handover
        is_joined = self._cluster.gcs.is_joined
        return (
            handover is not None and is_joined and handover.advance(now, is_permanent=permanently)
        )

    # -- the session -----------------------------------------------------------------------------

    def request_join(self, done: Done) -> None:
        """Join, once the GCS has accepted the lease settings that this node was started with."""
        node, session = self._cluster.node, self._cluster.gcs.session
        settings = node.settings["cluster"]

        def checked(_has_changed: Any, error: errors.GcsError | None) -> None:
            if error is None:
                self._join(session, done)
            elif type(error) is errors.GcsError:  # After a lost session the node asks again.
                node.loop.stop(f"the GCS does not take this node in: {error}")

        if settings.get("leases"):
            # Nodes with --bootstrap share one command, and any of them may be the first to join.
            may_change = bool(settings.get("head") or settings.get("initial_voters"))
            fields = (settings["leases"], may_change)
            session.request(gcs_commands.LeaseSettings(*fields), checked, timeout_s=float("inf"))
        else:
            self._join(session, done)

    def _join(self, session: GcsSession, done: Done) -> None:
        """Send JOIN with this node's addresses, resources and labels."""
        inbox, node, proxy = self._cluster.inbox, self._cluster.node, self._cluster.gcs_proxy
        addresses = {
            "links": inbox.address,
            "directory": node.directory,
            "key": inbox.server_key.decode(),
        }
        if proxy is not None and proxy.process.cluster:
            addresses["cluster"] = proxy.process.cluster

        def answered(incarnation: Any, error: errors.GcsError | None) -> None:
            done(incarnation, error)
            if type(error) is errors.GcsError:
                # Only the operator can resolve a wrong release, or a replica of another cluster.
                node.loop.stop(f"the GCS does not take this node in: {error}")

        session.join(
            node.node_id,
            answered,
            addresses=addresses,
            resources=dict(node.resources.total),
            labels=dict(node.settings.get("labels") or {}),
            host=os.uname().nodename,
            pid=os.getpid(),
            role=node.role,
        )

    def joined(self, incarnation: int) -> None:
        """Record the incarnation with which this node has joined."""
        self._cluster.node.scheduler.spillback.incarnation = incarnation
        if self.registration is not None:
            self.registration.tick(self._cluster.node.loop.now)  # `zray-node start` waits for it.
        self._cluster.successor_registration.on_joined(incarnation)
        self._cluster.gcs_tables.on_joined(self._cluster.node.loop.now)

    def head(self) -> bytes:
        """Return the node that runs the only voter, or b"" if there are several or none is
        known."""
        return b"" if len(self.leader_tracker.voters) > 1 else self._cluster.gcs.head

    @property
    def known_addresses(self) -> list[str]:
        """The addresses for a restarted node to dial, with those of the GCS first."""
        cluster = self._cluster
        known = [each for each in (self.leader_tracker.leader, *self.leader_tracker.voters) if each]
        known += [member.address for member in cluster.members.nodes]
        rows = cluster.membership.living.values()
        return [*known, *(row.address for row in rows if row.role is Role.NODE)]
