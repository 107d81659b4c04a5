"""The protocols through which handlers use Node and Cluster without importing them.

Node and Cluster satisfy these protocols directly. Passing a copy of their components instead would
cost every message another lookup, and some components are replaced at run time. Only the type
checker loads this module.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.node_sockets import ProcessDealers
    from zray.net.peer_inbox import PeerInbox
    from zray.net.peer_router import Sender
    from zray.protocol.ids import ActorId, NodeId, ProcessId
    from zray.protocol.journal_records import Holder
    from zray.protocol.roles import Role
    from zray.protocol.specs import ActorSpec

    from .actor_manager.journal_copies import JournalCopies
    from .actor_manager.journal_replication import JournalReplication
    from .actor_manager.lease_enforcement import LeaseEnforcement
    from .actor_manager.manager import Actor, ActorManager
    from .actor_manager.remote_actors import RemoteActors
    from .actor_manager.subscriptions import ActorSubscriptions
    from .actor_manager.termination import ActorTerminations
    from .draining import Draining
    from .failover.disk_jobs import DiskJobs
    from .gcs_client.admin import VoterAdmin
    from .gcs_client.connection import GcsConnection
    from .gcs_client.function_table import RemoteFunctions
    from .gcs_client.proxy import GcsProxy
    from .gcs_client.shared_tables import AddRef, Done, LocalNames, SharedTables
    from .handlers.fate_sharing import FateSharing
    from .lineage.local_tables import LocalTables
    from .lineage.replicas import LineageReplicas
    from .objects.directory import ObjectDirectory
    from .objects.remote_objects import RemoteObjects
    from .objects.restart_pins import RestartPins
    from .objects.store import Store
    from .peers.acl_sync import KeyListSharing
    from .peers.deferred_messages import DeferredMessages
    from .peers.members import Members
    from .peers.membership import Membership
    from .peers.rejections import Rejections
    from .peers.relay import Relays
    from .peers.successors import Successors
    from .placement_groups.manager import PlacementGroupManager
    from .processes.deferred_calls import DeferredRpcs
    from .processes.exit_status import DriverExits
    from .processes.log_forwarding import LogForwarder
    from .processes.loop import Loop
    from .processes.registry import Process, Processes
    from .processes.sender import ProcessSender
    from .processes.worker_pool import WorkerPool
    from .resources.bundles import ResourcePools
    from .scheduling.scheduler import Scheduler
    from .scheduling.spillback_handlers import SpillbackHandlers
    from .scheduling.types import Fork
    from .state_api.interfaces import NodeComponents
    from .state_api.peer_queries import PeerQueries
    from .state_api.process_queries import ProcessQueries

Handlers = dict[int, Callable[..., None]]
"""The handler of each message kind."""


class NodeInterface(Protocol):
    """The members of Node that handlers use."""

    node_id: NodeId
    directory: str
    journal_directory: str
    started_at: float
    role: Role
    settings: dict[str, Any]
    embedded: bool
    will_restart: bool
    random_bytes: Callable[[int], bytes]
    clock: Callable[[], float]
    loop: Loop
    sender: ProcessSender
    peers: ProcessDealers
    processes: Processes
    driver_exits: DriverExits
    workers: WorkerPool
    log_forwarder: LogForwarder
    scheduler: Scheduler
    resources: ResourcePools
    actor_manager: ActorManager
    actor_terminations: ActorTerminations
    objects: ObjectDirectory
    restart_pins: RestartPins
    fate_sharing: FateSharing
    replica_syncs: DiskJobs
    store: Store
    local_tables: LocalTables
    local_names: LocalNames
    shared_tables: SharedTables
    placement_groups: PlacementGroupManager
    process_queries: ProcessQueries
    queries: PeerQueries
    parts: NodeComponents
    """The components that the state API gets."""
    notification_handlers: Handlers
    deferred_calls: DeferredRpcs
    releases: list[tuple[bytes, list[Any], list[bytes]]]

    @property
    def cluster(self) -> ClusterInterface | None:
        """None on a standalone node."""

    @property
    def revival(self) -> Revival: ...

    @property
    def journaled_names(self) -> JournaledNames: ...

    def job_of(self, process: Process) -> str: ...

    def routing_id(self, process_id: bytes) -> bytes: ...

    def filter_forwards(self, process: Process, received: list[bytes]) -> Iterable[bytes]: ...

    def handle_rpc(self, process: Process, packed: bytes) -> None: ...

    def defer_rpc(self, process: Process, kind: int, *fields: Any) -> bool: ...

    def refuse(self, process: Process, error: Exception) -> None: ...

    def defer_fork(self, command: Fork, error: OSError) -> None: ...

    def process_died(self, process_id: bytes, reason: str) -> None: ...


class Revival(Protocol):
    """The members of Revival (brokers/failover/revival.py) that handlers use."""

    @property
    def holder(self) -> Holder | None: ...

    @property
    def has_retained_journals(self) -> bool: ...

    def actor_changed(self, actor_id: ActorId) -> None: ...

    def may_start(self, actor: Actor) -> bool: ...

    def when_recorded(
        self, actor: ActorId, nodes: Iterable[NodeId], release: Callable[[], None]
    ) -> None: ...

    def remove_journal(self, actor: ActorId) -> None: ...

    def on_link_request(self, peer: NodeId, *fields: Any) -> None: ...

    def on_linked(self, peer: NodeId, actor: ActorId, problem: str) -> None: ...

    def node_lost(self, node: NodeId) -> None: ...


class JournaledNames(Protocol):
    """The members of JournaledNames (brokers/failover/journaled_names.py) that handlers use."""

    def register(
        self,
        actor: ActorId,
        class_id: bytes,
        job: str,
        details: ActorSpec,
        done: Callable[[bool, Exception | None, NodeId], None],
    ) -> None: ...

    def find(self, name: str, namespace: str, add_ref: AddRef, done: Done) -> None: ...

    def end_if_lost(self, actor: ActorId, done: Callable[[Exception | None], None]) -> None: ...

    def has_state(self, namespace: str, name: str, done: Done) -> None: ...

    def delete_state(self, namespace: str, name: str, done: Done) -> None: ...


class GcsService(Protocol):
    """The members of gcs_service.GcsService that handlers use."""

    voters: VoterAdmin

    def on_leader(self, sender: Sender, term: int, leader: str, voters: list[str]) -> None: ...

    def on_replica_request(self, by: NodeId, is_wanted: bool) -> None: ...

    def head(self) -> NodeId: ...


class ActorFailover(Protocol):
    """The members of ActorFailover (brokers/failover/actors.py) that handlers use."""

    def on_successor_changed(self, successor: NodeId) -> None: ...

    def is_successor_registered(self) -> bool: ...

    def on_actor_changed(self, actor_id: ActorId) -> None: ...

    def refresh_owners(self) -> None: ...

    def handle_actor_spec(self, owner_node: NodeId, actor: ActorId, *fields: Any) -> None: ...

    def handle_actor_ended(self, owner_node: NodeId, actor: ActorId) -> None: ...

    def handle_failover_workers(
        self, peer: NodeId, owner_node: NodeId, workers: list[ProcessId]
    ) -> None: ...


class ClusterInterface(Protocol):
    """The members of Cluster that handlers use."""

    node: NodeInterface
    members: Members
    membership: Membership
    successors: Successors
    key_list_sharing: KeyListSharing
    rejections: Rejections
    deferred_messages: DeferredMessages
    refused: int
    """The number of rejected messages from other nodes."""
    losses: Counter[bytes]
    """The number of times that the link to each node was lost."""
    inbox: PeerInbox
    keys: ClusterKeys | None
    relays: Relays
    gcs: GcsConnection
    gcs_proxy: GcsProxy | None
    remote_objects: RemoteObjects
    remote_actors: RemoteActors
    actor_subscriptions: ActorSubscriptions
    lease_enforcement: LeaseEnforcement
    journals: JournalReplication
    journal_copies: JournalCopies
    spillback_handlers: SpillbackHandlers
    remote_workers: dict[bytes, Process]
    remote_functions: RemoteFunctions
    lineage: LineageReplicas
    draining: Draining
    open_handlers: Handlers
    member_handlers: Handlers

    @property
    def gcs_service(self) -> GcsService: ...

    @property
    def actor_failover(self) -> ActorFailover: ...

    def on_hello(self, sender: Sender, details: dict[str, Any]) -> None: ...

    def send_hello(self, peer: bytes, answers: str = "") -> None: ...

    def dial(self, address: str) -> None: ...

    def ensure_dialling(self, address: str) -> None: ...

    def stop_dialling(self, address: str) -> None: ...

    def perform_membership(self) -> None: ...

    def job_ended(self, job: str) -> None: ...

    def process_died(self, process_id: bytes) -> None: ...

    def node_lost(self, peer: bytes, reason: str) -> None: ...
