"""The object directory: the locations of a node's objects, and distributed reference counting.

An object must stay available while any process in the cluster can still use it, and its memory must
be freed soon afterwards, even if processes or nodes die. An object is private to its owner, and
costs no message, until its reference is pickled or a worker stores it as a result. From then on it
has an entry here, until its last holder is gone.

Reference counting. A holder is a process, another node, an object that contains the reference, or
one of the internal holders in types.py. Counts are kept per holder, so the death of a process or
node releases exactly its references. They are signed, because a release may arrive before the
matching transfer; an entry is dropped only when every count is zero, no process waits for it, and
its owner has released the result that was registered for it. Dropping an entry releases the
references nested in its value. Actor handles are counted in the same way.

Across nodes, counting has two levels. The owner node of an object is the node in its id. Any other
node treats the object as foreign: it counts its own holders, and the owner node counts that node
once while it has any (ownership.py). peers/borrow_barrier.py keeps a release from overtaking the
reference that replaces it.

Locations. An entry starts without an outcome, and LOCATE requests wait on it. Its value is then
inline, in an extent, in a spill file, or only on other nodes. A request restores or pulls the value
as needed, with the priority of the most urgent waiter. The owner node tracks all copies. It names
nodes that are still pulling as sources too, so a broadcast forms a pipeline. A node that stores a
result for another node has the primary copy, and keeps it until the owner node releases it. Other
copies may be evicted.

A process that has been told an object's offset has it pinned. The object is not spilled or evicted
until the process has sent UNPINNED, has released the object, or has died. If a task runs twice,
only the value that the owner has accepted is served (attempts.py).

Failures. If a process dies, its pending objects fail with OwnerDiedError. A failed pull is retried
with the remaining sources, up to three times. If no copy is left, the outcome becomes
all_copies_lost_outcome, and the next request starts lineage reconstruction (reconstruction.py). If
the owner node dies, its successor rebuilds the entries (ownership.py).

The directory is a pure state machine. It appends to ``commands``, and the node performs them.
"""

from collections.abc import Callable
from typing import Any

from zray.protocol import knobs, outcome
from zray.protocol.attempts import AttemptId
from zray.protocol.ids import NodeId, ObjectId, ProcessId, node_of, owner_of
from zray.protocol.purposes import Purpose

from .attempts import Attempts
from .drain import Evacuation
from .orphaned_results import orphaned_results
from .ownership import Ownership
from .reconstruction import Reconstruction
from .replication import ObjectReplication
from .types import (
    FAILOVER_HOLDER,
    KEPT_CALLS_HOLDER,
    LINEAGE,
    RESTART_HOLDER,
    Absent,
    CancelPull,
    Command,
    CopyDropped,
    DeleteSpilled,
    FreeExtent,
    Locate,
    LocateReply,
    ObjectEntry,
    Pull,
    RemoveRemoteRef,
    Restore,
    Serve,
    StoredHere,
    StoredValue,
    Unreferenced,
)

_PULLS_MAX = knobs.raises(3)
"""After this many failed transfers of an object in a row, it is reconstructed, or get() raises."""


class ObjectDirectory:
    """The entries of all shared objects that one node knows."""

    def __init__(
        self,
        node_id: NodeId = b"",
        *,
        replica_node: Callable[[], NodeId | None] = lambda: None,
        lost_error: Callable[[str], bytes] | None = None,
    ) -> None:
        self.node_id = node_id
        """This node's id, or b"" if the node is not in a cluster."""
        self.entries: dict[ObjectId, ObjectEntry] = {}
        self.alive: set[ProcessId] = {LINEAGE, FAILOVER_HOLDER, RESTART_HOLDER, KEPT_CALLS_HOLDER}
        """The holders whose references count: local processes, other nodes and internal holders."""
        self.nodes: set[NodeId] = set()
        """The other nodes that are connected."""
        self.lost_nodes: set[NodeId] = set()
        self.held_by: dict[ProcessId, set[ObjectId]] = {}
        self._awaited_by: dict[ProcessId, set[ObjectId]] = {}
        """The objects that each process waits for, usually far fewer than it holds."""
        self.actors: set[ObjectId] = set()
        """The live actors that this node owns."""
        self.commands: list[Command] = []
        self.ownership = Ownership(
            self, resolve=self._resolve, drop_if_unreferenced=self._drop_if_unreferenced
        )
        self.is_foreign = self.ownership.is_foreign
        """Returns whether another node is an object's owner node."""
        self.attempts = Attempts(self, resolve=self._resolve)
        self.evacuation = Evacuation(self, self.ownership.owner_node)
        self.replication = ObjectReplication(self, resolve=self._resolve, successor=replica_node)
        self.reconstruction = Reconstruction(
            self,
            resolve=self._resolve,
            fail_waiters=self._fail_waiters,
            lost_error=lost_error or (lambda _reason: self.all_copies_lost_outcome),
            drop_if_unreferenced=self._drop_if_unreferenced,
        )
        self.owner_died_outcome = b""
        """The error for an object whose owner died before it had a value. The node sets these
        four."""
        self.lost_outcome = b""
        self.owner_node_died_outcome = b""
        """The error for an object whose owner node has died, if there is no local copy."""
        self.all_copies_lost_outcome = b""
        """The error for an object whose copies were all on dead nodes."""

    def process_joined(self, process: ProcessId) -> None:
        """Start counting the references of a process."""
        self.alive.add(process)

    def entry(self, object_id: ObjectId) -> ObjectEntry:
        """Return the entry of an object, creating it if necessary."""
        entry = self.entries.get(object_id)
        if entry is None:
            entry = self.entries[object_id] = ObjectEntry()
            entry.known = self.is_foreign(object_id)  # Only its owner node knows whether it exists.
            if self.ownership.is_taken_over(object_id):
                entry.known = True
                if not self.ownership.awaits_reports(object_id):
                    entry.outcome = self.all_copies_lost_outcome
            if object_id in self.actors:
                # All handles were released, but a process found the actor by name before it ended.
                entry.mark_as_actor()
        return entry

    def adjust_refs(
        self,
        object_id: ObjectId,
        entry: ObjectEntry,
        holder: bytes,
        delta: int,
        *,
        is_reader: bool = False,
    ) -> None:
        """Change a holder's reference count by ``delta``. Dead holders are ignored."""
        if len(holder) == 8 and holder not in self.alive:
            return
        count = entry.holders.get(holder, 0) + delta
        if holder in entry.readers:
            if not count or (delta > 0 and not is_reader):
                entry.readers = tuple(each for each in entry.readers if each != holder)
        elif is_reader and holder not in entry.holders:
            entry.readers += (holder,)
        if count:
            entry.holders[holder] = count
            if len(holder) == 8:
                self.held_by.setdefault(holder, set()).add(object_id)
        else:
            entry.holders.pop(holder, None)
            if len(holder) == 8:
                self.held_by.get(holder, set()).discard(object_id)
                if entry.registered_for != holder:
                    entry.pinned.discard(holder)
        self.ownership.sync_remote_ref(object_id, entry)

    def _drop_if_unreferenced(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Drop an entry if nothing references it or waits for it."""
        if entry.holders or entry.waiters or entry.registered_for is not None:
            return
        if self.entries.pop(object_id, None) is None:
            return
        self.evacuation.dropped(object_id)
        self.reconstruction.dropped(object_id, entry)
        self.replication.dropped(object_id)
        if entry.is_actor:
            self.commands.append(Unreferenced(object_id))
        if entry.counted_by_owner:
            self.commands.append(RemoveRemoteRef(self.ownership.owner_node(object_id), object_id))
        if entry.pulling is not None:
            self.commands.append(CancelPull(object_id))
        for node in sorted(entry.primary_nodes):
            self.commands.append(RemoveRemoteRef(node, object_id))
        self._drop_value(object_id, entry)

    def _drop_value(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        if entry.offset >= 0:
            self.commands.append(FreeExtent(entry.offset))
            entry.offset = -1
        others, entry.set_aside = entry.set_aside, []
        for other in others:
            if other.offset >= 0:
                self.commands.append(FreeExtent(other.offset))
            elif other.file is not None:
                self.commands.append(DeleteSpilled(object_id, other.file))
        if entry.file is not None:
            self.commands.append(DeleteSpilled(object_id, entry.file))
            entry.file = None
        contained, entry.contained = entry.contained, []
        for inner in contained:
            inner_entry = self.entries.get(inner)
            if inner_entry is not None:
                self.adjust_refs(inner, inner_entry, object_id, -1)
                self._drop_if_unreferenced(inner, inner_entry)

    # -- messages from processes -----------------------------------------------------------------

    def share(
        self,
        process: ProcessId,
        object_id: ObjectId,
        result: bytes | None,
        contained: list[ObjectId],
        *,
        first: bool,
    ) -> None:
        """Handle SHARE: a reference leaves its owner (``first``), or its outcome arrives."""
        if first:
            entry = self.entry(object_id)
            entry.known, entry.awaits_owner = True, result is None
            self.adjust_refs(object_id, entry, process, 1)
        else:
            existing = self.entries.get(object_id)
            if existing is None:
                return  # All references were released before the value existed.
            entry = existing
        if result is not None and (entry.outcome is None or entry.is_tentative):
            self.attempts.choose(object_id, entry, b"")
            if result != outcome.AT_NODE:  # Otherwise value_shared() follows.
                self.add_nested_refs(object_id, entry, contained)
                self._resolve(object_id, entry, result)
        self._drop_if_unreferenced(object_id, entry)

    def value_shared(self, object_id: ObjectId, value: bytes, offset: int) -> None:
        """Set the medium value of a SHARE, which is in an extent unless ``offset`` is -1."""
        entry = self.entries.get(object_id)
        missing = None, self.all_copies_lost_outcome, self.owner_died_outcome
        if entry is None or entry.outcome not in missing:
            if offset >= 0:
                self.commands.append(FreeExtent(offset))
            return
        if offset >= 0:
            entry.offset, entry.nbytes = offset, len(value)
            value = outcome.stored(offset, len(value))
        self._resolve(object_id, entry, value)
        self._drop_if_unreferenced(object_id, entry)

    def add_nested_refs(
        self, object_id: ObjectId, entry: ObjectEntry, contained: list[ObjectId]
    ) -> None:
        """Make an object a holder of the references nested in its value."""
        entry.contained.extend(contained)
        for inner in contained:
            self.adjust_refs(inner, self.entry(inner), object_id, 1)

    def register(
        self,
        process: ProcessId,
        object_id: ObjectId,
        offset: int,
        nbytes: int,
        contained: list[ObjectId],
        holder: ProcessId,
        attempt: AttemptId = b"",
    ) -> None:
        """Handle REGISTER: an extent contains this sealed object, which is for ``holder``."""
        entry = self._register_result(process, object_id, contained, holder)
        value = StoredValue(attempt, nbytes, offset)
        self.attempts.on_stored(object_id, entry, value, is_rebuilt=holder == self.node_id)
        if self.ownership.owner_node(holder) in entry.holders:
            stored = StoredHere(object_id, nbytes, holder, (), attempt, entry.is_contested)
            self.commands.append(stored)
        self._drop_if_unreferenced(object_id, entry)

    def register_inline_result(
        self,
        process: ProcessId,
        object_id: ObjectId,
        contained: list[ObjectId],
        holder: ProcessId = b"",
    ) -> None:
        """Handle ADD_NESTED_REFS: an inline result for ``holder`` contains these references."""
        holder = holder or owner_of(object_id)
        entry = self._register_result(process, object_id, contained, holder)
        if self.ownership.owner_node(object_id) in entry.holders:
            self.commands.append(StoredHere(object_id, -1, holder, tuple(contained)))
        self._drop_if_unreferenced(object_id, entry)

    def _register_result(
        self, producer: ProcessId, object_id: ObjectId, contained: list[ObjectId], owner: ProcessId
    ) -> ObjectEntry:
        entry = self.entry(object_id)
        entry.known, entry.producer = True, producer
        self.add_nested_refs(object_id, entry, contained)
        owner_node = self.ownership.owner_node(object_id)
        if self.is_foreign(object_id) and self.ownership.owner_node(owner) != self.node_id:
            if owner_node not in entry.holders and owner_node not in self.lost_nodes:
                self.alive.add(owner_node)  # Its link to this node may not be established yet.
                self.adjust_refs(object_id, entry, owner_node, 1)
        elif owner in self.alive:
            entry.registered_for = owner
            entry.pinned.add(owner)
        return entry

    def _resolve(self, object_id: ObjectId, entry: ObjectEntry, result: bytes) -> None:
        entry.outcome = result
        waiters, entry.waiters = entry.waiters, {}
        for process, purpose in sorted(waiters.items()):
            self._awaited_by[process].discard(object_id)
            self._notify(process, object_id, entry, purpose)

    def _notify(
        self, process: ProcessId, object_id: ObjectId, entry: ObjectEntry, purpose: int
    ) -> None:
        """Send a waiter the outcome, or start to make the value available on this node."""
        assert entry.outcome is not None
        if entry.is_tentative and self.attempts.is_withheld(object_id, entry, process):
            if self.is_foreign(object_id):
                self.ownership.locate_remote(object_id, entry, process, purpose)
            else:
                self.add_waiter(process, object_id, entry, purpose)
        elif entry.outcome is self.all_copies_lost_outcome and not self.is_foreign(object_id):
            self.add_waiter(process, object_id, entry, purpose)
            if not self.ownership.awaits_reports(object_id):
                self.reconstruction.request(object_id, entry)
        elif process in self.nodes:
            self._reply_to_node(process, object_id, entry, purpose)
        elif entry.offset >= 0:
            if process == self.node_id:
                self.commands.append(Serve(object_id, entry.offset, entry.nbytes))
                return
            if process in entry.holders or process == entry.registered_for:
                entry.pinned.add(process)
            entry.was_read = True
            self.commands.append(Locate(process, object_id, entry.outcome))
        elif purpose == Purpose.PLACE and (entry.file is not None or entry.locations):
            self.commands.append(Locate(process, object_id, outcome.REMOTE_OUTCOME))
        elif entry.file is not None:
            self.add_waiter(process, object_id, entry, purpose)
            if not entry.restoring:
                entry.restoring = True
                self.commands.append(Restore(object_id))
        elif process == self.node_id:
            self.commands.append(Absent(object_id))
        elif entry.locations:
            self.add_waiter(process, object_id, entry, purpose)
            self.pull(object_id, entry)
        else:
            self.commands.append(Locate(process, object_id, entry.outcome))

    def add_waiter(
        self, process: ProcessId, object_id: ObjectId, entry: ObjectEntry, purpose: int
    ) -> None:
        """Notify a process when the object has a value."""
        entry.add_waiter(process, purpose)
        self._awaited_by.setdefault(process, set()).add(object_id)

    def _fail_waiters(self, object_id: ObjectId, entry: ObjectEntry, result: bytes) -> None:
        """Send an error to the current waiters without storing it: a later request may succeed."""
        waiters, entry.waiters = entry.waiters, {}
        for process in sorted(waiters):
            self._awaited_by[process].discard(object_id)
            if process == self.node_id:
                self.commands.append(Absent(object_id))
            elif process in self.nodes:
                self.commands.append(LocateReply(process, object_id, result, -1, ()))
            else:
                self.commands.append(Locate(process, object_id, result))

    # -- other nodes -----------------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """Start counting the references of another node.

        A node may return after its link was lost. It has then dropped everything that it stored for
        this node, and this node's references must be added there again.
        """
        self.nodes.add(node)
        self.alive.add(node)
        if node in self.lost_nodes:
            self.lost_nodes.discard(node)
            self.ownership.owner_reconnected(node)

    def pull(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Pull a value with the priority of its most urgent waiter, or raise that priority."""
        purpose = min(entry.waiters.values(), default=Purpose.GET)
        if entry.pulling is None or purpose < entry.pulling:
            entry.pulling = purpose
            self.commands.append(Pull(object_id, entry.nbytes, tuple(entry.locations), purpose))

    def _reply_to_node(
        self, node: NodeId, object_id: ObjectId, entry: ObjectEntry, purpose: int
    ) -> None:
        """Reply to another node with the nodes that have the value or are pulling it.

        The requester becomes a source for later requesters, so pullers forward what they have.
        """
        assert entry.outcome is not None
        sources = entry.sources_for(node, self.node_id)
        # A node that stores the value itself only needs to know that its attempt counts.
        if sources or (entry.outcome == outcome.REMOTE_OUTCOME and entry.primary_nodes.get(node)):
            reply = LocateReply(node, object_id, None, entry.nbytes, sources, entry.attempt)
            self.commands.append(reply)
            if purpose < Purpose.PLACE:
                entry.locations[node], entry.was_read = None, True
        elif entry.outcome == outcome.REMOTE_OUTCOME:
            # The requester was the only known location.
            entry.outcome = self.all_copies_lost_outcome
            self._notify(node, object_id, entry, purpose)
        else:
            self.commands.append(LocateReply(node, object_id, entry.outcome, -1, ()))

    def on_locate_reply(
        self,
        object_id: ObjectId,
        result: bytes | None,
        nbytes: int,
        sources: list[NodeId],
        attempt: AttemptId = b"",
    ) -> None:
        """Handle LOCATE_REPLY from the owner node."""
        entry = self.entries.get(object_id)
        if entry is None or entry.locating is None:
            return
        entry.locating = None
        if entry.outcome is None or entry.is_tentative:
            self.attempts.choose(object_id, entry, attempt)
        if entry.outcome is None:  # Otherwise the value was produced here.
            if result is None:
                entry.nbytes, entry.locations = nbytes, dict.fromkeys(sources)
                result = outcome.REMOTE_OUTCOME if sources else self.all_copies_lost_outcome
            self._resolve(object_id, entry, result)
        self._drop_if_unreferenced(object_id, entry)

    def on_stored_at(
        self,
        node: NodeId,
        object_id: ObjectId,
        nbytes: int,
        holder: ProcessId,
        contained: tuple[ObjectId, ...] = (),
        attempt: AttemptId = b"",
        *,
        is_contested: bool = False,
    ) -> None:
        """Handle STORED_AT: another node has the primary copy, or holds the nested references."""
        entry = self.entry(object_id)
        entry.known = True
        entry.primary_nodes.setdefault(node, False)
        self.add_nested_refs(object_id, entry, list(contained))
        if holder in self.alive:
            entry.registered_for, entry.producer = holder, node
        if nbytes >= 0:
            entry.is_contested |= is_contested and not entry.is_accepted
            value = StoredValue(attempt, nbytes, nodes=[node])
            self.attempts.on_stored(object_id, entry, value, is_rebuilt=holder == self.node_id)
        self._drop_if_unreferenced(object_id, entry)

    def on_copy_dropped(self, node: NodeId, object_ids: list[ObjectId]) -> None:
        """Handle COPY_DROPPED: a node has evicted these objects or failed to pull them."""
        for object_id in object_ids:
            entry = self.entries.get(object_id)
            if entry is not None and not entry.primary_nodes.get(node):
                entry.dropped_copies += 1
                has_primary = any(map(entry.primary_nodes.get, entry.locations))
                if (
                    entry.dropped_copies >= _PULLS_MAX
                    and not has_primary
                    and not self.is_foreign(object_id)
                ):
                    # The remaining nodes may all have partial copies and be waiting for each other.
                    can_reconstruct = self.reconstruction.can_reconstruct(object_id)
                    entry.locations = {} if can_reconstruct else entry.locations
                self._drop_location(object_id, entry, node)

    def _drop_location(self, object_id: ObjectId, entry: ObjectEntry, node: NodeId) -> None:
        entry.locations.pop(node, None)
        if entry.is_lost and not self.is_foreign(object_id):
            self._resolve(object_id, entry, self.all_copies_lost_outcome)

    def pulled(self, object_id: ObjectId, offset: int, nbytes: int) -> None:
        """Record that a pull has completed."""
        entry = self.entries.get(object_id)
        if entry is None or entry.pulling is None:
            self.commands.append(FreeExtent(offset))
            return
        entry.pulling = None
        entry.pull_failures = 0
        entry.offset, entry.nbytes = offset, nbytes
        if self.is_foreign(object_id):
            entry.locations.clear()
        self.evacuation.arrived(object_id, entry)
        self._resolve(object_id, entry, outcome.stored(offset, nbytes))
        self._drop_if_unreferenced(object_id, entry)

    def pull_failed(self, object_id: ObjectId, result: bytes, *, store_full: bool) -> None:
        """Handle a pull that failed for lack of local memory or of a working source."""
        entry = self.entries.get(object_id)
        if entry is None or entry.pulling is None:
            return
        entry.pulling = None
        self.evacuation.dropped(object_id)
        entry.pull_failures = 0 if store_full else entry.pull_failures + 1
        retry = 0 < entry.pull_failures < _PULLS_MAX and bool(entry.waiters)
        if entry.pull_failures >= _PULLS_MAX:
            knobs.reached("_PULLS_MAX")
        keep_waiting = False
        if self.is_foreign(object_id):
            keep_waiting = self.ownership.pull_failed(
                object_id, entry, retry=retry, store_full=store_full
            )
        elif not store_full:
            entry.locations = {
                node: None for node in entry.locations if entry.primary_nodes.get(node)
            }
            if not entry.locations or (
                entry.waiters and not retry and self.reconstruction.can_reconstruct(object_id)
            ):
                # The sources are unreachable, so the object counts as lost.
                entry.locations.clear()
                self._resolve(object_id, entry, self.all_copies_lost_outcome)
            elif retry:
                self.pull(object_id, entry)
        if not keep_waiting and entry.pulling is None:
            entry.pull_failures = 0
            # Otherwise _resolve() handled them.
            if entry.outcome is not self.all_copies_lost_outcome:
                self._fail_waiters(object_id, entry, result)
        self._drop_if_unreferenced(object_id, entry)

    def node_lost(self, node: NodeId) -> None:
        """Mark the objects that only a lost node had as lost.

        The node's references still count until process_died() is called for it.
        """
        self.nodes.discard(node)
        self.lost_nodes.add(node)
        self.replication.node_lost(node)
        for object_id, entry in list(self.entries.items()):
            entry.waiters.pop(node, None)
            entry.primary_nodes.pop(node, None)
            entry.locations.pop(node, None)
            if self.is_foreign(object_id) and self.ownership.owner_node(object_id) == node:
                self.ownership.owner_lost(object_id, entry)
            elif entry.is_lost:
                if self.is_foreign(object_id):
                    entry.outcome = None  # The next request asks the owner node again.
                else:
                    self._resolve(object_id, entry, self.all_copies_lost_outcome)
            self._drop_if_unreferenced(object_id, entry)
        self._awaited_by.pop(node, None)
        self.commands += orphaned_results(self.entries, node)

    def is_copy(self, object_id: ObjectId, entry: ObjectEntry) -> bool:
        """Return whether the local value is a secondary copy of one on a connected node."""
        owner_node = self.ownership.owner_node(object_id)
        if self.is_foreign(object_id):
            # The owner node of a kept call's argument may be about to leave.
            is_needed = owner_node in entry.holders or KEPT_CALLS_HOLDER in entry.holders
            return owner_node in self.nodes and not is_needed
        return any(
            has_value and node in entry.locations for node, has_value in entry.primary_nodes.items()
        )

    def drop_copy(self, object_id: ObjectId) -> bool:
        """Evict an unpinned secondary copy. Return False if it must stay."""
        entry = self.entries[object_id]
        if (
            entry.pinned
            or entry.duplicate_offsets
            or entry.offset < 0
            or not self.is_copy(object_id, entry)
        ):
            return False
        if object_id in self.replication.replica_nodes:
            return False  # It is a required replica.
        self.commands.append(FreeExtent(entry.offset))
        entry.offset = -1
        if self.is_foreign(object_id):
            entry.outcome = None
            self.commands.append(CopyDropped(object_id))
        else:
            entry.outcome = outcome.REMOTE_OUTCOME
        return True

    def serve(self, object_id: ObjectId) -> None:
        """Answer the transfer thread, which wants to send an object, with Serve or Absent."""
        entry = self.entries.get(object_id)
        if entry is None or (entry.offset < 0 and entry.file is None):
            self.commands.append(Absent(object_id))
        else:
            self._notify(self.node_id, object_id, entry, Purpose.GET)

    # -- more messages from processes ------------------------------------------------------------

    def knows(self, object_ids: list[ObjectId]) -> bool:
        """Return whether all of these objects have been announced or are foreign."""
        return all(
            self.is_foreign(object_id)
            or ((entry := self.entries.get(object_id)) is not None and entry.known)
            for object_id in object_ids
        )

    def can_locate(self, object_ids: list[ObjectId]) -> bool:
        """Return whether no unread message of a local process can change these objects' values."""
        entries = (self.entries.get(each) for each in object_ids if not self.is_foreign(each))
        return all(
            entry is not None and entry.known and not entry.is_tentative for entry in entries
        )

    def add_refs(self, process: ProcessId, object_ids: list[ObjectId]) -> None:
        """Handle ADD_REF: add one reference of a process to each object."""
        for object_id in object_ids:
            self.adjust_refs(object_id, self.entry(object_id), process, 1)

    def transfer_refs(
        self, sender: ProcessId, receiver: ProcessId, object_ids: list[ObjectId]
    ) -> None:
        """Handle TRANSFER_REFS: a holder adds a reference to each object for the receiver."""
        for object_id in object_ids:
            entry = self.entries.get(object_id)
            if entry is None or not (sender in entry.holders or sender == entry.registered_for):
                continue  # The sender does not hold this object.
            self.adjust_refs(object_id, entry, receiver, 1)
            if entry.offset >= 0 and receiver in entry.holders:
                entry.pinned.add(receiver)
            self._drop_if_unreferenced(object_id, entry)

    def add_refs_and_locate(
        self, process: ProcessId, object_ids: list[ObjectId], *, for_task: bool = False
    ) -> list[tuple[ObjectId, bytes | None]]:
        """Handle ADD_REF as a request: return each outcome, and pin the values in memory.

        The outcome is None if the object does not exist, and REMOTE_OUTCOME if it must be located.
        """
        replies: list[tuple[ObjectId, bytes | None]] = []
        for object_id in object_ids:
            entry = self.entries.get(object_id)
            if entry is None and self.is_foreign(object_id):
                entry = self.entry(object_id)
            if entry is None or not entry.known:
                replies.append((object_id, None))
                continue
            must_locate = (
                entry.outcome in (None, self.all_copies_lost_outcome)
                or entry.needs_fetch
                or (entry.is_tentative and self.attempts.is_withheld(object_id, entry, process))
            )
            is_reader = for_task and entry.offset >= 0 and node_of(object_id) in entry.holders
            self.adjust_refs(object_id, entry, process, 1, is_reader=is_reader and not must_locate)
            if must_locate:
                replies.append((object_id, outcome.REMOTE_OUTCOME))
                continue
            if entry.offset >= 0:
                entry.pinned.add(process)
            replies.append((object_id, entry.outcome))
        return replies

    def release(
        self, process: ProcessId, deltas: list[tuple[ObjectId, int]], results: list[ObjectId]
    ) -> None:
        """Handle REMOVE_REF: release references, and results that were stored for the process."""
        for object_id, count in deltas:
            entry = self.entries.get(object_id)
            if entry is None:
                continue
            self.adjust_refs(object_id, entry, process, -count)
            has_copy = process in entry.locations and not entry.primary_nodes.get(process)
            if has_copy and process not in entry.holders:
                self._drop_location(object_id, entry, process)
            self._drop_if_unreferenced(object_id, entry)
        for object_id in results:
            entry = self.entries.get(object_id)
            if entry is not None and entry.registered_for == process:
                entry.registered_for = None
                if process not in entry.holders:
                    entry.pinned.discard(process)
                self._drop_if_unreferenced(object_id, entry)

    def locate(
        self, process: ProcessId, object_ids: list[ObjectId], purpose: int = Purpose.GET
    ) -> None:
        """Handle LOCATE: send each outcome to the process as soon as it is available."""
        for object_id in object_ids:
            entry = self.entries.get(object_id)
            if entry is None or not entry.known:
                if process in self.nodes:
                    self.commands.append(LocateReply(process, object_id, self.lost_outcome, -1, ()))
                    continue
                alive = owner_of(object_id) in self.alive or self.is_foreign(object_id)
                result = self.lost_outcome if alive else self.owner_died_outcome
                self.commands.append(Locate(process, object_id, result))
            elif entry.outcome is None:
                if self.is_foreign(object_id):
                    self.ownership.locate_remote(object_id, entry, process, purpose)
                elif owner_of(object_id) in self.alive or self.ownership.awaits_reports(object_id):
                    self.add_waiter(process, object_id, entry, purpose)
                elif process in self.nodes:
                    result = self.owner_died_outcome
                    self.commands.append(LocateReply(process, object_id, result, -1, ()))
                else:
                    self.commands.append(Locate(process, object_id, self.owner_died_outcome))
            else:
                self._notify(process, object_id, entry, purpose)

    def is_waiting(self, process: ProcessId) -> bool:
        """Return whether a process is waiting for an object that it holds."""
        held = self.held_by.get(process, ())
        return any(process in self.entries[each].waiters for each in held)

    def is_waiting_for_transfers(self, process: ProcessId) -> bool:
        """Return whether a process waits only for values that are being restored or pulled."""
        awaited = [self.entries[each] for each in self._awaited_by.get(process, ())]
        return bool(awaited) and all(
            entry.restoring or entry.pulling is not None for entry in awaited
        )

    def process_died(self, process: ProcessId) -> None:
        """Release a dead process's references, and fail its objects that have no value yet."""
        self.alive.discard(process)
        for object_id in sorted(self.held_by.pop(process, ())):
            entry = self.entries.get(object_id)
            if entry is not None:
                entry.holders.pop(process, None)
                self.ownership.sync_remote_ref(object_id, entry)
        for object_id, entry in list(self.entries.items()):
            entry.pinned.discard(process)
            entry.waiters.pop(process, None)
            if entry.registered_for == process:
                entry.registered_for = None
            is_owned = owner_of(object_id) == process and not self.is_foreign(object_id)
            if is_owned and entry.outcome is None and not entry.is_actor:
                self._resolve(object_id, entry, self.owner_died_outcome)
            elif is_owned:
                self.attempts.settle(object_id, entry)
            self._drop_if_unreferenced(object_id, entry)
        self._awaited_by.pop(process, None)
        self.commands += orphaned_results(self.entries, process)

    # -- actors ----------------------------------------------------------------------------------

    def actor_created(self, process: ProcessId, actor: ObjectId) -> None:
        """Start counting the handles of an actor. Its creator has the first."""
        self.actors.add(actor)
        (entry := self.entry(actor)).mark_as_actor()
        self.adjust_refs(actor, entry, process, 1)
        self._drop_if_unreferenced(actor, entry)  # The creator may already have died.

    def actor_taken_over(self, actor: ObjectId) -> None:
        """Start counting the handles of an actor that this node has taken over."""
        self.actors.add(actor)
        self.entry(actor).mark_as_actor()

    def actor_revived(self, actor: ObjectId) -> None:
        """Record a revived actor. It has no entry until a process gets its handle."""
        self.actors.add(actor)
        if actor in self.entries:
            self.entries[actor].mark_as_actor()

    def actor_ended(self, actor: ObjectId) -> None:
        """Record that an actor is dead, so that a lookup by name no longer revives its entry."""
        self.actors.discard(actor)

    # -- spilling --------------------------------------------------------------------------------

    def objects_in_memory(self) -> list[tuple[ObjectId, ObjectEntry]]:
        """Return the objects in memory in eviction order: lineage-only first, then oldest first."""
        here = [
            (object_id, entry) for object_id, entry in self.entries.items() if entry.offset >= 0
        ]
        return sorted(here, key=lambda row: row[1].holders.keys() != {LINEAGE})

    def unpinned(self, process: ProcessId, object_ids: list[ObjectId]) -> None:
        """Handle UNPINNED: the process has forgotten the locations of these objects."""
        for object_id in object_ids:
            entry = self.entries.get(object_id)
            if entry is not None:
                entry.pinned.discard(process)

    def spilled(self, object_id: ObjectId, file: Any) -> bool:
        """Free a spilled object's extent. Return False if it was dropped or pinned meanwhile."""
        entry = self.entries.get(object_id)
        if entry is None or entry.pinned or entry.offset < 0:
            return False
        if entry.duplicate_offsets:
            return False  # A process may have been told of a duplicate extent.
        entry.file = file
        self.commands.append(FreeExtent(entry.offset))
        entry.offset = -1
        entry.outcome = outcome.REMOTE_OUTCOME
        return True

    def restored(self, object_id: ObjectId, offset: int) -> bool:
        """Record that an object is back in memory. Return False if it is no longer needed."""
        entry = self.entries.get(object_id)
        if entry is None or not entry.restoring:
            return False
        entry.restoring = False
        entry.offset = offset
        self.commands.append(DeleteSpilled(object_id, entry.file))
        entry.file = None
        self._resolve(object_id, entry, outcome.stored(offset, entry.nbytes))
        # The waiters may have released it in the meantime.
        self._drop_if_unreferenced(object_id, entry)
        return True

    def restore_failed(self, object_id: ObjectId, result: bytes) -> None:
        """Fail the waiters of a spilled object that cannot be read or does not fit in memory."""
        entry = self.entries.get(object_id)
        if entry is None:
            return
        entry.restoring = False
        self._fail_waiters(object_id, entry, result)
        self._drop_if_unreferenced(object_id, entry)

    # -- invariants ------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for object_id, entry in self.entries.items():
            entry.check(object_id.hex())
            assert all(object_id in self._awaited_by[each] for each in entry.waiters)
            assert entry.registered_for is None or entry.registered_for in self.alive
            for holder in entry.holders:
                assert len(holder) == 16 or holder in self.alive
                assert len(holder) == 8 or holder in self.entries
            for inner in entry.contained:
                assert self.entries[inner].holders.get(object_id), "a contained object is not held"
            assert entry.pinned <= self.alive
            if entry.outcome not in (None, self.all_copies_lost_outcome) and not entry.is_tentative:
                assert Purpose.PLACE not in entry.waiters.values()
            assert self.node_id not in entry.locations
            # The owner node may reach nodes that this one cannot.
            if not self.is_foreign(object_id):
                assert not entry.locations.keys() & self.lost_nodes
            owner_node = self.ownership.owner_node(object_id)
            if self.is_foreign(object_id) and owner_node not in self.lost_nodes:
                held = entry.needs_remote_ref(owner_node)
                assert entry.counted_by_owner == held, (
                    f"the owner node's count of {object_id.hex()} is wrong"
                )
        self.replication.check()
        offsets = [entry.offset for entry in self.entries.values() if entry.offset >= 0]
        offsets += [offset for entry in self.entries.values() for offset in entry.duplicate_offsets]
        assert len(offsets) == len(set(offsets)), "two objects in one extent"
