"""The components of a node that the query handlers read.

A value that changes, or that only a higher layer knows, is passed as a callable.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zray._records import define

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.peer_router import LinkInbox
    from zray.protocol.ids import NodeId
    from zray.protocol.roles import Role

    from ..actor_manager.journal_replication import Journals
    from ..actor_manager.manager import Dispatcher
    from ..gcs_client.acl import KeyList
    from ..gcs_client.connection import GcsConnection
    from ..gcs_client.proxy import GcsRelay
    from ..lineage.local_tables import Catalog
    from ..lineage.replicas import LineageCopies
    from ..objects.directory import ObjectDirectory
    from ..objects.remote_objects import ObjectsElsewhere
    from ..objects.store import Store
    from ..peers.acl_sync import RosterSharing
    from ..peers.members import LostNode, Members
    from ..peers.membership import Membership
    from ..peers.rejections import Refusals
    from ..placement_groups.manager import PlacementGroups
    from ..processes.log_forwarding import PrintedLines
    from ..processes.loop import Loop
    from ..processes.registry import Process, Processes
    from ..processes.sender import Post
    from ..processes.worker_pool import Workers
    from ..resources.bundles import Accounts
    from ..scheduling.scheduler import Scheduler
    from .peer_queries import Queries
    from .process_queries import ProcessQuestions


@define
class Others:
    """The components that a node has only in a cluster."""

    members: Members
    lost_nodes: Sequence[LostNode]
    """The most recently lost nodes, oldest first."""
    membership: Membership
    inbox: LinkInbox
    keys: ClusterKeys | None
    roster: RosterSharing
    refusals: Refusals
    objects_elsewhere: ObjectsElsewhere
    lineage: LineageCopies
    journals: Journals
    gcs: Callable[[], GcsConnection | None]
    """Returns None if the cluster has no GCS process, or this node has not found it yet."""
    key_list: Callable[[], KeyList | None]
    """Returns the cluster's list of authorized keys, or None if it uses no keys."""
    gcs_relay: Callable[[], GcsRelay | None]
    """Returns the proxy of the GCS process on this node, if there is one."""
    is_settled: Callable[[], bool]
    """Returns whether joining has ended: the GCS tables are reachable, or all peers refused."""
    refused: Callable[[], int]
    """Returns the number of rejected messages from other nodes."""
    waits_for: Callable[[], list[str] | None]
    """Returns what blocks this node's drain, or None if it is not draining."""
    leaving: Mapping[NodeId, list[str]]
    """The other draining nodes, with what blocks each."""


@define
class Parts:
    """The components of every node."""

    process: NodeId
    directory: str
    role: Role
    settings: dict[str, Any]
    started_at: float
    embedded: bool
    loop: Loop
    post: Post
    processes: Processes
    workers: Workers
    printed: PrintedLines
    scheduler: Scheduler
    dispatcher: Dispatcher
    objects: ObjectDirectory
    store: Store
    catalog: Catalog
    resources: Accounts
    placement_groups: PlacementGroups
    process_questions: ProcessQuestions
    queries: Queries
    job_of: Callable[[Process], str]
    """Returns the job of a process, in hex."""
    malformed: Callable[[], int]
    """Returns the number of rejected messages and connections."""
    others: Others | None = None
    """None if the node is not in a cluster."""
