"""The entries of the object directory, and the commands that it emits."""

from typing import Any

from msgspec import Struct

from zray.protocol import knobs, outcome
from zray.protocol.attempts import AttemptId
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId

LINEAGE: ProcessId = b"lineage\0"
"""The internal holder of the inputs that lineage reconstruction needs."""
FAILOVER_HOLDER: ProcessId = b"takeover"
"""The internal holder of a dead or draining node's objects, until its failover is complete."""
RESTART_HOLDER: ProcessId = b"estate\0\0"
"""The internal holder of the objects that actors need in order to restart."""
KEPT_CALLS_HOLDER: ProcessId = b"handover"
"""The internal holder of the arguments of the calls that a node keeps for exited processes."""
REPLICATION_WAITER: ProcessId = b"copies\0\0"
"""The internal waiter for the replicas that this node is pulling."""

_SOURCES_MAX = knobs.tunes(8)
"""The maximum number of sources in a reply: enough to share the load. If all have died, the
requester pays one more round trip."""

# -- local commands ------------------------------------------------------------------------------


class Locate(Struct):
    """Send a process the outcome of an object."""

    process: ProcessId
    object: ObjectId
    outcome: bytes


class LocateTicket(Struct):
    """Stamp the following Locate commands for a process with the ticket of its latest LOCATE."""

    process: ProcessId
    ticket: int


class FreeExtent(Struct):
    """Free an extent that no process can read any more."""

    offset: int


class DeleteSpilled(Struct):
    """Delete a spill file."""

    object: ObjectId
    file: Any


class Restore(Struct):
    """Read a spilled object back into memory."""

    object: ObjectId


class NotifyOrphaned(Struct):
    """Send an owner the list of results that a dead producer stored for it."""

    owner: ProcessId
    objects: list[ObjectId]


class Unreferenced(Struct):
    """Report that the last handle of an actor was released."""

    actor: ObjectId


class Reconstruct(Struct):
    """Call Reconstruction.advance(), because objects were requested or lineage has changed."""


class Resubmit(Struct):
    """Run tasks [low, high) of a batch again, to recreate their first `returns` results."""

    batch: Any
    low: int
    high: int
    returns: int


class WarnJob(Struct):
    """Show a warning to a job's driver."""

    job: str
    text: str


# -- commands that involve other nodes -----------------------------------------------------------


class AddRemoteRef(Struct):
    """Add this node's reference to a foreign object at its owner node."""

    object: ObjectId


class RemoveRemoteRef(Struct):
    """Release this node's reference to an object at another node."""

    node: NodeId
    object: ObjectId


class LocateRemote(Struct):
    """Ask the owner node for the location of a foreign object."""

    object: ObjectId
    purpose: int


class StoredHere(Struct):
    """Tell an owner node that its object is stored here; nbytes is -1 for nested refs only."""

    object: ObjectId
    nbytes: int
    holder: ProcessId
    contained: tuple[ObjectId, ...] = ()
    """The references in an inline result."""
    attempt: AttemptId = b""
    is_contested: bool = False


class AnnounceAttempt(Struct):
    """Tell a node that stores a result for this one which attempt counts."""

    node: NodeId
    object: ObjectId
    attempt: AttemptId


class CopyDropped(Struct):
    """Tell an owner node that this node has no copy of an object."""

    object: ObjectId


class LocateReply(Struct):
    """Reply to another node's LOCATE_REMOTE with an outcome or with the sources of the value."""

    node: NodeId
    object: ObjectId
    outcome: bytes | None
    nbytes: int
    sources: tuple[NodeId, ...]
    attempt: AttemptId = b""


class Replicate(Struct):
    """Ask a node to keep a replica of an object."""

    node: NodeId
    row: tuple[ObjectId, list[ObjectId], bytes | None]
    """(object, nested references, inline outcome or None)."""


class AckReplicated(Struct):
    """Tell a node that the replica it asked for is here."""

    node: NodeId
    object: ObjectId


class Replicated(Struct):
    """Report that the objects of an actor's requests up to this one are on two nodes."""

    actor: ActorId
    request: int


class Pull(Struct):
    """Pull an object from these sources. A repeated command raises the pull's priority."""

    object: ObjectId
    nbytes: int
    sources: tuple[NodeId, ...]
    purpose: int


class CancelPull(Struct):
    """Cancel the pull of an object that is no longer needed."""

    object: ObjectId


class Serve(Struct):
    """Tell the transfer thread where an object is, so that it can send it."""

    object: ObjectId
    offset: int
    nbytes: int


class Absent(Struct):
    """Tell the transfer thread that this node cannot send an object."""

    object: ObjectId


Command = (
    Locate
    | LocateTicket
    | FreeExtent
    | DeleteSpilled
    | Restore
    | NotifyOrphaned
    | Unreferenced
    | Reconstruct
    | Resubmit
    | WarnJob
    | AddRemoteRef
    | RemoveRemoteRef
    | LocateRemote
    | StoredHere
    | AnnounceAttempt
    | CopyDropped
    | LocateReply
    | Replicate
    | AckReplicated
    | Replicated
    | Pull
    | CancelPull
    | Serve
    | Absent
)


class StoredValue(Struct, eq=False):
    """The value of one attempt: in an extent, in a spill file, or on the nodes that keep it."""

    attempt: AttemptId
    nbytes: int = 0
    offset: int = -1
    file: Any = None
    nodes: list[NodeId] = []
    is_rebuilt: bool = False
    """A reconstruction has stored it, and has not decided about it yet."""

    @property
    def is_local(self) -> bool:
        return self.offset >= 0 or self.file is not None


class ObjectEntry:
    """The directory's entry for one object."""

    __slots__ = (
        "attempt",
        "awaits_owner",
        "contained",
        "counted_by_owner",
        "dropped_copies",
        "file",
        "holders",
        "is_accepted",
        "is_actor",
        "is_contested",
        "known",
        "locating",
        "locations",
        "nbytes",
        "offset",
        "outcome",
        "pinned",
        "primary_nodes",
        "producer",
        "pull_failures",
        "pulling",
        "readers",
        "registered_for",
        "restoring",
        "set_aside",
        "waiters",
        "was_read",
    )

    def __init__(self) -> None:
        self.outcome: bytes | None = None
        self.offset = -1
        self.nbytes = 0
        self.file: Any = None
        self.holders: dict[bytes, int] = {}
        """The nonzero reference count of each process or node (8-byte id) or object (16-byte
        id)."""
        self.readers: tuple[ProcessId, ...] = ()
        """The holders that only read this primary copy as a task's argument."""
        self.contained: list[ObjectId] = []
        self.pinned: set[ProcessId] = set()
        self.waiters: dict[ProcessId, int] = {}
        """The most urgent Purpose of each waiter. A waiter is a process, another node, or this node
        itself on behalf of its transfer thread."""
        self.is_actor = False
        self.known = False
        """Whether the owner or a producer has announced it. A reference alone revives no object."""
        self.restoring = False
        self.registered_for: ProcessId | None = None
        """The owner, until it releases the result that was stored for it. This counts as one
        reference however often the task ran, because a crash may lose the report of any run."""
        self.producer: ProcessId | NodeId | None = None
        """The worker that last produced the value or, if that worker is remote, its node."""
        self.attempt: AttemptId = b""
        """The attempt that has stored the value. It stays if the value is lost (attempts.py)."""
        self.is_accepted = False
        self.awaits_owner = False
        """The reference has left its owner before the outcome arrived there."""
        self.is_contested = False
        """There are several attempts, and this node does not know yet which one counts."""
        self.set_aside: list[StoredValue] = []
        """The values of the other attempts."""
        self.was_read = False
        """For an owned object: whether any process may have seen the value."""
        self.counted_by_owner = False
        """For a foreign object: whether its owner node counts this node as a holder."""
        self.locating: int | None = None
        """For a foreign object: the purpose of the pending LOCATE_REMOTE, if there is one."""
        self.primary_nodes: dict[NodeId, bool] = {}
        """The nodes that keep the value (True) or only its nested references (False) until this
        node releases them."""
        self.locations: dict[NodeId, None] = {}
        """The other nodes that have the value or are pulling it, oldest first. An owner node knows
        all of them, and another node knows those that the owner node has named."""
        self.pulling: int | None = None
        """The purpose of the pull in progress, if there is one."""
        self.pull_failures = 0
        """The number of consecutive failed pulls."""
        self.dropped_copies = 0
        """For an owned object: the number of COPY_DROPPED messages since the last STORED_AT."""

    def add_waiter(self, process: ProcessId, purpose: int) -> None:
        """Add a waiter, or raise the urgency of an existing one."""
        self.waiters[process] = min(purpose, self.waiters.get(process, purpose))

    def needs_remote_ref(self, owner_node: NodeId) -> bool:
        """Return whether the owner node of this foreign object must count this node.

        The owner node's own reference to a primary copy does not count, because it would form a
        cycle. Nor do the readers of that copy: they need no location, and cannot pass it on.
        """
        holders = self.holders
        exempt = (owner_node, *self.readers) if owner_node in holders else ()
        return any(holder not in exempt for holder in holders)

    def mark_as_actor(self) -> None:
        """Make this the entry of an actor, which counts its handles."""
        self.is_actor, self.known, self.outcome = True, True, b"\0"

    def sources_for(self, node: NodeId, local_node: NodeId) -> tuple[NodeId, ...]:
        """Return the sources for a node's pull: primary copies first, then recent pullers."""
        is_local = self.offset >= 0 or self.file is not None
        others = [location for location in self.locations if location != node]
        primaries = [location for location in others if self.primary_nodes.get(location)]
        secondaries = [location for location in others if not self.primary_nodes.get(location)]
        first = [local_node, *primaries] if is_local else primaries
        return tuple((first + secondaries[-_SOURCES_MAX:])[:_SOURCES_MAX])

    def check(self, name: str) -> None:
        """Raise AssertionError if the entry is inconsistent."""
        assert self.holders or self.waiters or self.registered_for, f"{name} is loose"
        assert self.known or not self.waiters, "an unknown object has waiters"
        assert 0 not in self.holders.values()
        assert self.pulling is None or self.offset < 0, "a local object is being pulled"

    @property
    def is_tentative(self) -> bool:
        """Return whether the owner may yet choose the outcome of another attempt."""
        return not self.is_accepted and bool(self.attempt)

    @property
    def duplicate_offsets(self) -> list[int]:
        """Return the extents of the other attempts. A process may have been told of any of them."""
        return [each.offset for each in self.set_aside if each.offset >= 0]

    @property
    def needs_fetch(self) -> bool:
        """Return whether the value must be restored or pulled before it can be read."""
        return self.offset < 0 and (self.file is not None or bool(self.locations))

    @property
    def is_remote(self) -> bool:
        """Return whether the value exists but is neither in local memory nor on the local disk."""
        is_local = self.offset >= 0 or self.file is not None
        return self.outcome == outcome.REMOTE_OUTCOME and not is_local

    @property
    def is_lost(self) -> bool:
        """Return whether the value has no known location and is not being pulled."""
        return self.is_remote and not self.locations and self.pulling is None
