"""The parts of one node, by name: what questions are handed, since they may be about any of them.

What    Parts has what every node is made of, Others what it has where there are other nodes. What
        changes later, or is known above the rooms only, is a callable: it is asked each time.
Never   does anything, or has what no question reads.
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
    """The other nodes, as one node sees them."""

    members: Members
    lost_nodes: Sequence[LostNode]
    """The last few, the newest last."""
    membership: Membership
    inbox: LinkInbox
    keys: ClusterKeys | None
    roster: RosterSharing
    refusals: Refusals
    objects_elsewhere: ObjectsElsewhere
    lineage: LineageCopies
    journals: Journals
    gcs: Callable[[], GcsConnection | None]
    """None where the cluster has no GCS process, or this node does not know it yet."""
    key_list: Callable[[], KeyList | None]
    """What the cluster has of its keys; None where it has none."""
    gcs_relay: Callable[[], GcsRelay | None]
    """Where a GCS process is beside this node."""
    is_settled: Callable[[], bool]
    """Whether what is shared is found from here, or nobody lets us in."""
    refused: Callable[[], int]
    """How many messages of other nodes were refused."""
    waits_for: Callable[[], list[str] | None]
    """What this node waits for before it leaves; None: it is not leaving."""
    leaving: Mapping[NodeId, list[str]]
    """Those that are leaving, and what each waits for."""


@define
class Parts:
    """One node."""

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
    """The job a process belongs to, in hex."""
    malformed: Callable[[], int]
    """How many messages and connections were refused."""
    others: Others | None = None
    """None where this node is alone."""
