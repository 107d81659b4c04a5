"""The parts of one node, by name: what a function is handed that spans rooms.

What    NodeParts is what such functions use of a node, ClusterParts what they use of it among
        others. Node and Cluster fit them as they are: a copy of their parts would cost each message
        of a task a look-up more, and some parts change.
Never   has what only its owner uses; is loaded while a node runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.node_sockets import Peers
    from zray.net.peer_router import LinkInbox, Sender
    from zray.protocol.ids import ActorId, NodeId, ProcessId
    from zray.protocol.roles import Role

    from .actor_manager.journal_replication import Journals
    from .actor_manager.lease_enforcement import Hosting
    from .actor_manager.manager import Dispatcher
    from .actor_manager.remote_actors import ActorsElsewhere
    from .actor_manager.subscriptions import ActorWatchers
    from .actor_manager.termination import ActorEnds
    from .draining import Draining
    from .gcs_client.admin import VoterQuestions
    from .gcs_client.connection import GcsConnection
    from .gcs_client.function_table import CodeElsewhere
    from .gcs_client.proxy import GcsRelay
    from .gcs_client.shared_tables import OwnTables, SharedTables
    from .handlers.fate_sharing import Owners
    from .lineage.local_tables import Catalog
    from .lineage.replicas import LineageCopies
    from .objects.directory import ObjectDirectory
    from .objects.remote_objects import ObjectsElsewhere
    from .objects.restart_pins import Estates
    from .objects.store import Store
    from .peers.acl_sync import RosterSharing
    from .peers.deferred_messages import EarlyWords
    from .peers.members import Members
    from .peers.membership import Membership
    from .peers.rejections import Refusals
    from .peers.relay import Relays
    from .peers.successors import Successors
    from .placement_groups.manager import PlacementGroups
    from .processes.deferred_calls import EarlyCalls
    from .processes.exit_status import Exits
    from .processes.log_forwarding import PrintedLines
    from .processes.loop import Loop
    from .processes.registry import Process, Processes
    from .processes.sender import Post
    from .processes.worker_pool import Workers
    from .resources.bundles import Accounts
    from .scheduling.scheduler import Scheduler
    from .scheduling.spillback_handlers import Loans
    from .scheduling.types import Fork
    from .state_api.interfaces import Parts
    from .state_api.peer_queries import Queries
    from .state_api.process_queries import ProcessQuestions

Rules = dict[int, Callable[..., None]]
"""Who obeys each kind of message."""


class NodeParts(Protocol):
    """One node."""

    process: NodeId
    directory: str
    role: Role
    settings: dict[str, Any]
    embedded: bool
    begins_anew: bool
    random_bytes: Callable[[int], bytes]
    clock: Callable[[], float]
    loop: Loop
    post: Post
    peers: Peers
    processes: Processes
    exits: Exits
    workers: Workers
    printed: PrintedLines
    scheduler: Scheduler
    resources: Accounts
    dispatcher: Dispatcher
    actor_ends: ActorEnds
    objects: ObjectDirectory
    estates: Estates
    owners: Owners
    store: Store
    catalog: Catalog
    own_tables: OwnTables
    shared_tables: SharedTables
    placement_groups: PlacementGroups
    process_questions: ProcessQuestions
    queries: Queries
    parts: Parts
    """What questions are handed."""
    told_rules: Rules
    early: EarlyCalls
    releases: list[tuple[bytes, list[Any], list[bytes]]]

    @property
    def cluster(self) -> ClusterParts | None:
        """None where the node is alone."""

    def job_of(self, process: Process) -> str:
        """Return the job a process belongs to, in hex."""

    def routing_id(self, identity: bytes) -> bytes:
        """Return what a process's messages show of their sender."""

    def own_calls(self, process: Process, received: list[bytes]) -> Iterable[bytes]:
        """Pass on what a process says to those of other nodes, and return the rest."""

    def handle_call(self, process: Process, packed: bytes) -> None:
        """Obey one message of a process's calls."""

    def not_yet(self, process: Process, kind: int, *fields: Any) -> bool:
        """Put off a call whose object or actor is unknown; False where it was put off before."""

    def refuse(self, process: Process, error: Exception) -> None:
        """Count and show what a process should not have sent."""

    def put_off(self, command: Fork, error: OSError) -> None:
        """A worker could not be forked: try again soon."""

    def process_gone(self, identity: bytes, reason: str) -> None:
        """A driver or worker is dead."""


class ClusterGcs(Protocol):
    """Where the GCS is, and the session with it (gcs_service.py)."""

    voters: VoterQuestions

    def told(self, sender: Sender, term: int, leader: str, voters: list[str]) -> None:
        """GCS_AT: a node says where the GCS is now."""

    def keep(self, by: NodeId, is_wanted: bool) -> None:
        """GCS_KEEP: this node is to have the cluster's tables, or to have them no more."""

    def head(self) -> NodeId:
        """Return the node with which the GCS would end."""


class InheritedActors(Protocol):
    """Actors that outlive their home: this node's, and those of dead ones
    (brokers/failover/actors.py)."""

    def named(self, successor: NodeId) -> None:
        """The GCS has another successor for this node, or none."""

    def is_named(self) -> bool:
        """Return whether the GCS knows it, or can't be told."""

    def changed(self, identity: ActorId) -> None:
        """An actor of this node is in another state, or dead."""

    def look(self) -> None:
        """The table of nodes may have changed, or a successor has its books."""

    def keep(self, home: NodeId, actor: ActorId, *fields: Any) -> None:
        """ACTOR_KEPT: an actor of another home, as it is now."""

    def over(self, home: NodeId, actor: ActorId) -> None:
        """ACTOR_OVER: it is dead, or has no other life."""

    def adopted(self, peer: NodeId, home: NodeId, workers: list[ProcessId]) -> None:
        """ADOPT: a successor takes on actors that live here."""


class ClusterParts(Protocol):
    """One node among others."""

    node: NodeParts
    members: Members
    membership: Membership
    successors: Successors
    roster: RosterSharing
    refusals: Refusals
    early_words: EarlyWords
    refused: int
    """Messages of other nodes."""
    inbox: LinkInbox
    keys: ClusterKeys | None
    relays: Relays
    gcs: GcsConnection | None
    gcs_relay: GcsRelay | None
    objects_elsewhere: ObjectsElsewhere
    actors_elsewhere: ActorsElsewhere
    watchers: ActorWatchers
    hosting: Hosting
    journals: Journals
    loans: Loans
    borrowed: dict[bytes, Process]
    code: CodeElsewhere
    lineage: LineageCopies
    draining: Draining
    open_rules: Rules
    link_rules: Rules

    @property
    def cluster_gcs(self) -> ClusterGcs:
        """What sets ``gcs`` and ``gcs_relay``."""

    @property
    def inherited_actors(self) -> InheritedActors:
        """Those of this node, and of dead ones."""

    def welcome(self, sender: Sender, details: dict[str, Any]) -> None:
        """LINK_HELLO: somebody is there."""

    def greet(self, peer: bytes, answers: str = "") -> None:
        """Say by a link who this node is."""

    def dial(self, address: str) -> None:
        """Join whoever listens at an address."""

    def dial_again(self, address: str) -> None:
        """Reach a node that is alive, unless that is under way, or no key of it counts any more."""

    def stop_dialling(self, address: str) -> None:
        """Whom we have tried to reach there is dead."""

    def obey_membership(self) -> None:
        """Do what follows when the GCS says who is alive."""

    def driver_left(self, job: str) -> None:
        """A driver of this node is gone."""

    def process_left(self, identity: bytes) -> None:
        """A process of this node is gone."""

    def lost(self, identity: bytes, reason: str) -> None:
        """Another node is gone."""
