"""Connects a node to the cluster's GCS.

The node opens its session as soon as it learns where the GCS leader is, and uses the cluster's
tables from then on. After a leader election it redirects the session. If the node runs a GCS
process itself, it also proxies for that process and announces each new leader to the other nodes.
"""

from __future__ import annotations

import contextlib
import os
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from zray import errors
from zray.host import seed_addresses
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.roles import Role

from .gcs.commands import Command, VoterStatus
from .gcs_client.acl import KeyList
from .gcs_client.add_member import Enrolment
from .gcs_client.admin import VoterQuestions
from .gcs_client.connection import GcsConnection
from .gcs_client.leader_tracker import Whereabouts
from .gcs_client.leadership_transfer import Departure
from .gcs_client.proxy import GcsRelay
from .gcs_client.session import ASK_TIMEOUT_S, Done, GcsSession
from .gcs_client.tables import GcsTables

if TYPE_CHECKING:
    from zray.net.gcs_stream import GcsPeer
    from zray.net.peer_dealers import Links
    from zray.net.peer_router import Sender
    from zray.net.tcp_probe import Prober

    from .gcs_client.process import GcsProcess
    from .interfaces import ClusterParts


_LIST_S = 2.0
_PEOPLE_S = 8.0
"""The timeout for an operator's request to the GCS. It must be below the 10 s after which
zray/launch/admin_client.py considers this node dead."""


class TablesKeeper(Protocol):
    """Controls whether this node runs a replica of the GCS (local_replica.py)."""

    def remember(self, *, is_wanted: bool) -> None:
        """Save the setting for the next start of this node."""

    def start(self) -> None:
        """Start a GCS process without waiting for it. This calls process_started()."""


class ClusterGcs:
    """Creates and maintains a node's GCS session and GCS proxy.

    Args:
        cluster: the cluster, whose ``gcs`` and ``gcs_proxy`` this class sets.
    """

    def __init__(self, cluster: ClusterParts) -> None:
        self._cluster = cluster
        self.whereabouts = Whereabouts(cluster.inbox.address)
        self.enrolment: Enrolment | None = None
        """Set if this node runs a GCS process."""
        self._departure: Departure | None = None
        self.key_list: KeyList | None = None
        """Set on a full node of a cluster with keys."""
        self._remembered: list[str] = []
        self._followers: list[str] = []
        """The addresses of the learners, which replicate the tables without voting."""
        self._lists_at = 0.0
        self._awaited = ""
        """The last log line about the voters that this node waits for."""
        self.voters = VoterQuestions(
            partial(self._ask, timeout_s=_PEOPLE_S), self._address_of, self._tell
        )
        """Handles operators' requests about the voters."""
        self.keeper: TablesKeeper | None = None
        """None if this node cannot run a GCS process."""

    def process_started(
        self, process: GcsProcess, peer: GcsPeer, prober: Prober, *, links: Links, begins: bool
    ) -> None:
        """Set up the proxy for a local GCS process, through which other nodes reach it.

        Args:
            peer: the connection to the process.
            prober: checks whether other nodes are dead.
            links: the links to the other GCS processes.
            bootstraps: assume that the process is the leader until it reports otherwise.
        """
        cluster = self._cluster
        cluster.gcs_relay = GcsRelay(
            cluster.members,
            cluster.node.loop,
            process=process,
            peer=peer,
            prober=prober,
            whereabouts=self.whereabouts,
            links=links,
            expected_at=cluster.roster.expected_at,
            is_authority=cluster.roster.is_authority,
            leads=self._leads,
            received=self._received,
            hears=self._hears,
        )
        self.enrolment = Enrolment(
            self._ask,
            voter=lambda: process.voter,
            address=self.whereabouts.own,
            is_wanted=not begins,
        )
        self._departure = Departure(
            self._ask,
            voter=lambda: process.voter,
            whereabouts=self.whereabouts,
            is_linked=lambda address: any(
                each.address == address for each in cluster.members.values()
            ),
        )
        if cluster.gcs is not None:
            cluster.gcs.process_started(cluster.gcs_relay.send)
        if begins:
            self._leads(0, self.whereabouts.own, [self.whereabouts.own])

    # -- leader discovery ------------------------------------------------------------------------

    def greeted(self, address: str, location: list[Any]) -> None:
        """Apply the GCS location that a node has sent in its LINK_HELLO."""
        self._heard(*location, of=address)

    def told(self, sender: Sender, term: int, leader: str, voters: list[str]) -> None:
        """Handle GCS_LEADER: another node reports the current leader."""
        member = self._cluster.members.get(sender.peer)
        self._heard(term, leader, voters, of="" if member is None else member.address)

    def _leads(self, term: int, leader: str, voters: list[str]) -> None:
        """Apply the leader that the local GCS process reports."""
        self._heard(term, leader, voters, of=self.whereabouts.own)

    def _heard(self, term: int, leader: str, voters: list[str], *, of: str) -> None:
        cluster, before = self._cluster, self.whereabouts.leader
        is_new = self.whereabouts.heard(term, leader, voters, of=of)
        if cluster.gcs is None:
            self._use()
            return
        if not is_new:
            return
        if leader != before:
            print(
                f"the cluster's GCS is at {leader or 'no known node'} now, term {term}", flush=True
            )
            cluster.gcs.moved()
        if of == self.whereabouts.own:
            for member in list(cluster.members.values()):
                cluster.members.send(member.node, peer_messages.GCS_AT, *self.whereabouts.fields)

    def _use(self) -> None:
        """Open the GCS session, switch to the cluster's tables, and tell the linked nodes."""
        cluster = self._cluster
        print(f"the cluster's GCS is at {self.whereabouts.leader or 'no known node'}", flush=True)
        node, proxy = cluster.node, cluster.gcs_relay
        cluster.gcs = GcsConnection(
            node.process,
            cluster.members,
            cluster.membership,
            loop=node.loop,
            roster=cluster.roster,
            whereabouts=self.whereabouts,
            new_id=partial(node.random_bytes, 16),
            send=None if proxy is None else proxy.send,
            new_tables=self._new_tables,
            ask_to_join=self._ask_to_join,
            on_joined=self._joined,
            keeper=lambda: cluster.lineage.copying.keeper,
            on_successor=cluster.inherited_actors.named,
            perform=cluster.obey_membership,
            dial=cluster.dial_again,
            stop_dialling=cluster.stop_dialling,
        )
        if cluster.keys is not None and node.role is Role.NODE:
            self.key_list = KeyList(
                cluster.gcs.session,
                cluster.keys,
                leads=lambda: self.whereabouts.is_here,
                voters=lambda: cluster.roster.members_at(self.whereabouts.voters),
            )
        cluster.lineage.on_keeper = cluster.gcs.succession.look
        cluster.lineage.is_named = cluster.inherited_actors.is_named
        cluster.gcs.session.watch_loads(cluster.loans.published)
        node.shared_tables = cluster.gcs.tables
        node.placement_groups.use_gcs(cluster.gcs.session)
        for member in cluster.members.values():
            cluster.greet(member.link)

    def _ask(self, command: Command, done: Done, *, timeout_s: float = ASK_TIMEOUT_S) -> None:
        if self._cluster.gcs is None:
            raise errors.GcsUnavailableError("this node knows of no GCS yet")
        self._cluster.gcs.session.ask(command, done, timeout_s=timeout_s)

    def _address_of(self, node: NodeId) -> str:
        row = self._cluster.membership.living.get(node)
        return "" if row is None else row.address

    def _tell(self, node: NodeId, is_wanted: bool) -> None:
        if node == self._cluster.node.process:
            self.keep(node, is_wanted)
        else:
            self._cluster.members.send(node, peer_messages.GCS_KEEP, is_wanted)

    def keep(self, by: NodeId, is_wanted: bool) -> None:
        """Handle GCS_REPLICA: start or stop keeping a replica of the GCS on this node."""
        if self.keeper is None:
            return
        change = "now keeps" if is_wanted else "no longer keeps"
        print(f"this node {change} a replica of the GCS, as {by.hex()} asked", flush=True)
        self.keeper.remember(is_wanted=is_wanted)
        if self.enrolment is not None:
            self.enrolment.want(is_wanted=is_wanted)
        elif is_wanted:
            self.keeper.start()

    def sweep(self) -> None:
        """Do the periodic work. Called twice a second."""
        gcs = self._cluster.gcs
        if gcs is not None:
            linked = {each.address for each in self._cluster.members.values()}
            can_write = self.whereabouts.spare(linked) >= 0
            gcs.session.trouble = "" if can_write else self.whereabouts.missing(linked)
            awaited = "" if gcs.is_joined else self.whereabouts.awaited(linked)
            if awaited not in ("", self._awaited):
                print(awaited, flush=True)
            self._awaited = awaited
        if self._cluster.gcs_relay is not None:
            self._cluster.gcs_relay.process.has_others = len(self.whereabouts.voters) > 1
        self._list_followers()
        if self.key_list is not None:
            self.key_list.look()
        if self.enrolment is not None and gcs is not None and gcs.is_joined:
            before = self.enrolment.refusal
            self.enrolment.look(self._cluster.node.loop.now)
            self.enrolment.confirm()
            if self.enrolment.refusal not in ("", before):
                print(f"the GCS process here waits: {self.enrolment.refusal}", flush=True)
        known = [*self.whereabouts.voters, *self._followers]
        if known != self._remembered:
            self._remembered = known
            self._remember(known)

    def _list_followers(self) -> None:
        """On the leader's node, refresh the list of learners: their tables can replace lost
        ones."""
        now = self._cluster.node.loop.now
        if self._cluster.keys is None or not self.whereabouts.is_here or now < self._lists_at:
            return
        self._lists_at = now + _LIST_S

        def listed(rows: Any, error: errors.GcsError | None) -> None:
            if error is None:
                members = map(VoterStatus._make, rows)
                self._followers = [each.address for each in members if each.role == "learner"]

        with contextlib.suppress(errors.GcsUnavailableError):  # Retry with a later tick.
            self._ask(Command("VOTERS"), listed)

    def _remember(self, voters: list[str]) -> None:
        """Save the addresses of the GCS replicas as seeds for later starts. One address needs no
        list.
        """
        keys = self._cluster.keys
        if keys is None or (len(voters) < 2 and not seed_addresses.recall(keys.directory)):
            return
        try:
            seed_addresses.remember(keys.directory, voters)
        except OSError as error:
            print(f"{keys.directory} can't have the voters' addresses: {error}", flush=True)

    def hands_over(self, *, for_good: bool) -> bool:
        """Return whether a stopping node must keep running to transfer its GCS leadership or vote.

        Args:
            permanently: the node is leaving the cluster rather than just restarting.
        """
        now, handover = self._cluster.node.loop.now, self._departure
        is_joined = self._cluster.gcs is not None and self._cluster.gcs.is_joined
        return handover is not None and is_joined and handover.goes_on(now, for_good=for_good)

    # -- the session -----------------------------------------------------------------------------

    def _new_tables(self, session: GcsSession) -> GcsTables:
        """Create this node's view of the cluster's tables."""
        cluster, node = self._cluster, self._cluster.node
        return GcsTables(
            node.process,
            session,
            role=node.role,
            members=cluster.members,
            membership=cluster.membership,
            loop=node.loop,
            catalog=node.catalog,
            processes=node.processes,
            actors=node.dispatcher.actors,
            when_settled=node.actor_ends.when_settled,
            ask=cluster.actors_elsewhere.ask,
            home=cluster.successors.home,
            own=node.own_tables,
            name_is_free=node.actor_ends.name_is_free,
        )

    def _ask_to_join(self, session: GcsSession, done: Done) -> None:
        """Join, once the GCS has accepted the lease settings that this node was started with."""
        node = self._cluster.node
        settings = node.settings["cluster"]

        def checked(_has_changed: Any, error: errors.GcsError | None) -> None:
            if error is None:
                self._join(session, done)
            elif type(error) is errors.GcsError:  # After a lost session the node asks again.
                node.loop.stop(f"the GCS does not take this node in: {error}")

        if settings.get("leases"):
            fields = (settings["leases"], bool(settings.get("head")))
            session.ask(Command("LEASE_SETTINGS", fields), checked, timeout_s=float("inf"))
        else:
            self._join(session, done)

    def _join(self, session: GcsSession, done: Done) -> None:
        """Send JOIN with this node's addresses, resources and labels."""
        inbox, node, proxy = self._cluster.inbox, self._cluster.node, self._cluster.gcs_relay
        addresses = {
            "links": inbox.address,
            "directory": node.directory,
            "key": inbox.server_key.decode(),
        }
        if proxy is not None and proxy.process.cluster:
            addresses["cluster"] = proxy.process.cluster

        def answered(incarnation: Any, error: errors.GcsError | None) -> None:
            done(incarnation, error)
            if type(error) is errors.GcsError and "cluster" in addresses:
                # The local replica belongs to another cluster. Only the operator can resolve that.
                node.loop.stop(f"the GCS does not take this node in: {error}")

        session.join(
            node.process,
            answered,
            addresses=addresses,
            resources=dict(node.resources.total),
            labels=dict(node.settings.get("labels") or {}),
            host=os.uname().nodename,
            pid=os.getpid(),
            role=node.role,
        )

    def _joined(self, incarnation: int) -> None:
        """Record the incarnation with which this node has joined."""
        self._cluster.node.scheduler.borrowing.incarnation = incarnation
        if self.enrolment is not None:
            self.enrolment.look(self._cluster.node.loop.now)  # `zray-node start` waits for it.

    def _received(self, frame: bytes) -> None:
        """Pass a frame from the local GCS process to this node's own session."""
        if self._cluster.gcs is not None:
            self._cluster.gcs.received(frame)

    def _hears(self, now: float) -> None:
        """Tell the session that the local GCS process is alive and in the middle of a large
        frame."""
        if self._cluster.gcs is not None:
            self._cluster.gcs.session.hears(now)

    def head(self) -> bytes:
        """Return the node that runs the only voter, or b"" if there are several or none is
        known."""
        gcs = self._cluster.gcs
        return b"" if gcs is None or len(self.whereabouts.voters) > 1 else gcs.head

    @property
    def known_addresses(self) -> list[str]:
        """The addresses for a restarted node to dial, with those of the GCS first."""
        cluster = self._cluster
        known = [each for each in (self.whereabouts.leader, *self.whereabouts.voters) if each]
        known += [member.address for member in cluster.members.nodes]
        rows = cluster.membership.living.values()
        return [*known, *(row.address for row in rows if row.role is Role.NODE)]
