"""The protocols through which handlers use Node and Cluster without importing them.

Node and Cluster satisfy these protocols directly. Passing a copy of their components instead would
cost every message another lookup, and some components are replaced at run time. Only the type
checker loads this module.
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
"""The handler of each message kind."""


class NodeParts(Protocol):
    """The members of Node that handlers use."""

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
    """The components that the state API gets."""
    told_rules: Rules
    early: EarlyCalls
    releases: list[tuple[bytes, list[Any], list[bytes]]]

    @property
    def cluster(self) -> ClusterParts | None:
        """None on a standalone node."""

    def job_of(self, process: Process) -> str: ...

    def routing_id(self, process_id: bytes) -> bytes: ...

    def own_calls(self, process: Process, received: list[bytes]) -> Iterable[bytes]: ...

    def handle_call(self, process: Process, packed: bytes) -> None: ...

    def not_yet(self, process: Process, kind: int, *fields: Any) -> bool: ...

    def refuse(self, process: Process, error: Exception) -> None: ...

    def put_off(self, command: Fork, error: OSError) -> None: ...

    def process_gone(self, process_id: bytes, reason: str) -> None: ...


class ClusterGcs(Protocol):
    """The members of gcs_service.GcsService that handlers use."""

    voters: VoterQuestions

    def told(self, sender: Sender, term: int, leader: str, voters: list[str]) -> None: ...

    def keep(self, by: NodeId, is_wanted: bool) -> None: ...

    def head(self) -> NodeId: ...


class InheritedActors(Protocol):
    """The members of ActorFailover (brokers/failover/actors.py) that handlers use."""

    def named(self, successor: NodeId) -> None: ...

    def is_named(self) -> bool: ...

    def changed(self, actor_id: ActorId) -> None: ...

    def look(self) -> None: ...

    def keep(self, owner_node: NodeId, actor: ActorId, *fields: Any) -> None: ...

    def over(self, owner_node: NodeId, actor: ActorId) -> None: ...

    def adopted(self, peer: NodeId, owner_node: NodeId, workers: list[ProcessId]) -> None: ...


class ClusterParts(Protocol):
    """The members of Cluster that handlers use."""

    node: NodeParts
    members: Members
    membership: Membership
    successors: Successors
    roster: RosterSharing
    refusals: Refusals
    early_words: EarlyWords
    refused: int
    """The number of rejected messages from other nodes."""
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
    def cluster_gcs(self) -> ClusterGcs: ...

    @property
    def inherited_actors(self) -> InheritedActors: ...

    def welcome(self, sender: Sender, details: dict[str, Any]) -> None: ...

    def greet(self, peer: bytes, answers: str = "") -> None: ...

    def dial(self, address: str) -> None: ...

    def dial_again(self, address: str) -> None: ...

    def stop_dialling(self, address: str) -> None: ...

    def obey_membership(self) -> None: ...

    def driver_left(self, job: str) -> None: ...

    def process_left(self, process_id: bytes) -> None: ...

    def lost(self, peer: bytes, reason: str) -> None: ...
