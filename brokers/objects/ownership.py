"""Tracks the owner node of each object, including failover after that node has died.

An owner node counts the nodes that hold an object and knows the object's locations. This module
keeps the owner nodes of foreign objects up to date, and asks them for locations.

A lost owner node is undecided at first: it may reconnect, or it may get a successor, so requests
for its objects keep waiting. In a failover, every node reports its references and copies of those
objects to the successor (report_to_successor()). The successor rebuilds the entries from the
reports (begin_failover(), on_report()). It frees nothing, and declares nothing lost, before
finish_failover(). The GCS chooses the successor, and ownership_transfer.py exchanges the messages.
"""

from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING

from zray.protocol import outcome
from zray.protocol.attempts import AttemptId
from zray.protocol.ids import NodeId, ObjectId, ProcessId, node_of
from zray.protocol.purposes import Purpose

from .types import (
    FAILOVER_HOLDER,
    AddRemoteRef,
    CopyDropped,
    Locate,
    LocateRemote,
    ObjectEntry,
    RemoveRemoteRef,
)

if TYPE_CHECKING:
    from .directory import ObjectDirectory

ReportRow = tuple[ObjectId, bool, int, bytes | None, AttemptId]
"""A row of FAILOVER_REPORT: (object, whether the node holds it, size of the value that it stores
for the successor or -1, inline outcome or None, the attempt of the stored value)."""


ReplicaRow = tuple[ObjectId, list[ObjectId], bytes | None]
"""A row of REPLICATE: (object, nested references, inline outcome or None)."""


class Ownership:
    """The owner nodes of the objects in one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
    """

    def __init__(
        self,
        directory: ObjectDirectory,
        *,
        resolve: Callable[[ObjectId, ObjectEntry, bytes], None],
        drop_if_unreferenced: Callable[[ObjectId, ObjectEntry], None],
    ) -> None:
        self._directory = directory
        self._resolve, self._drop_if_unreferenced = resolve, drop_if_unreferenced
        self.successors: dict[NodeId, NodeId] = {}
        """The successor of each dead node whose failover has begun, which may be this node."""
        self.undecided: set[NodeId] = set()
        """The lost nodes that may still reconnect or get a successor."""
        self._unreported: dict[NodeId, set[NodeId]] = {}
        """For each dead node that this node is taking over, the nodes that have yet to report."""

    def owner_node(self, object_id: ObjectId) -> NodeId:
        """Return the current owner node of an object, which may be dead without a successor."""
        owner_node = node_of(object_id)
        return self.successors.get(owner_node, owner_node)

    def is_foreign(self, object_id: ObjectId) -> bool:
        """Return whether another node is the object's owner node."""
        owner_node, local_node = node_of(object_id), self._directory.node_id
        return (
            bool(local_node)
            and owner_node != local_node
            and self.successors.get(owner_node) != local_node
        )

    def is_taken_over(self, object_id: ObjectId) -> bool:
        """Return whether this node has taken the object over from a dead node."""
        successor = self.successors.get(node_of(object_id))
        return successor is not None and successor == self._directory.node_id

    def awaits_reports(self, object_id: ObjectId) -> bool:
        """Return whether a failover report may still bring a copy of the object."""
        return node_of(object_id) in self._unreported

    # -- messages to owner nodes -----------------------------------------------------------------

    def sync_remote_ref(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Keep one reference at a foreign object's owner node while this node has holders."""
        if not self.is_foreign(object_id):
            return
        owner_node, directory = self.owner_node(object_id), self._directory
        held = owner_node not in directory.lost_nodes and entry.needs_remote_ref(owner_node)
        if held != entry.counted_by_owner:
            entry.counted_by_owner = held
            if owner_node not in directory.lost_nodes:
                directory.commands.append(
                    AddRemoteRef(object_id) if held else RemoveRemoteRef(owner_node, object_id)
                )

    def locate_remote(
        self, object_id: ObjectId, entry: ObjectEntry, process: ProcessId, purpose: int
    ) -> None:
        """Ask the owner node for a foreign object that a local process is waiting for."""
        directory, owner_node = self._directory, self.owner_node(object_id)
        if owner_node in directory.lost_nodes and owner_node not in self.undecided:
            directory.commands.append(Locate(process, object_id, directory.owner_node_died_outcome))
            return
        directory.add_waiter(process, object_id, entry, purpose)
        if owner_node in directory.lost_nodes:
            return
        # A PLACE request does not register this node as a location, so an upgrade asks again.
        if entry.locating is None or purpose < Purpose.PLACE == entry.locating:
            entry.locating = purpose
            directory.commands.append(LocateRemote(object_id, purpose))

    def locate_again(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Ask the owner node for an object whose waiters no reply or value will reach."""
        is_unknown = entry.outcome is None or entry.is_tentative
        if entry.waiters and is_unknown and entry.locating is None:
            entry.locating = min(entry.waiters.values())
            self._directory.commands.append(LocateRemote(object_id, entry.locating))

    def pull_failed(
        self, object_id: ObjectId, entry: ObjectEntry, *, retry: bool, store_full: bool
    ) -> bool:
        """Handle a failed pull of a foreign object, and return whether its waiters keep waiting.

        A retry asks the owner node again, because that node may know of new copies.
        """
        owner_node, directory = self.owner_node(object_id), self._directory
        if owner_node in directory.lost_nodes:
            if store_full:
                return False
            if owner_node in self.undecided:
                _forget_value(entry)
                return True
            self._resolve(object_id, entry, self._directory.owner_node_died_outcome)
            return False
        directory.commands.append(CopyDropped(object_id))
        if not store_full:
            _forget_value(entry)
            if retry:
                self.locate_again(object_id, entry)
        return entry.locating is not None

    # -- lost owner nodes ------------------------------------------------------------------------

    def _owned_by(self, node: NodeId) -> list[tuple[ObjectId, ObjectEntry]]:
        entries = self._directory.entries.items()
        return [
            (object_id, entry) for object_id, entry in entries if self.owner_node(object_id) == node
        ]

    def owner_reconnected(self, node: NodeId) -> None:
        """Restore this node's references and requests at an owner node that has reconnected."""
        self.undecided.discard(node)
        for object_id, entry in self._owned_by(node):
            if entry.outcome == self._directory.owner_node_died_outcome:
                entry.outcome = None
            self.sync_remote_ref(object_id, entry)
            self.locate_again(object_id, entry)

    def owner_lost(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        """Handle the temporary or permanent loss of an object's owner node."""
        entry.counted_by_owner, entry.locating, entry.is_contested = False, None, False
        if self.owner_node(object_id) not in self.undecided:
            self._directory.attempts.settle(object_id, entry)
        if entry.pulling is None and (entry.outcome is None or entry.is_remote):
            if self.owner_node(object_id) in self.undecided:
                _forget_value(entry)
            else:
                self._resolve(object_id, entry, self._directory.owner_node_died_outcome)

    def abandon(self, node: NodeId) -> None:
        """Fail the objects of a lost node that has no successor and will not reconnect."""
        self.undecided.discard(node)
        self.release_replicas(node)
        for object_id, entry in self._owned_by(node):
            self._directory.attempts.settle(object_id, entry)
            if entry.outcome is None and entry.pulling is None:
                self._resolve(object_id, entry, self._directory.owner_node_died_outcome)
            self._drop_if_unreferenced(object_id, entry)

    # -- failover to another node ----------------------------------------------------------------

    def report_to_successor(
        self, dead_nodes: Collection[NodeId], successor: NodeId, *, values: bool
    ) -> list[ReportRow]:
        """Switch the objects of dead nodes to their successor, and return the report for it.

        Args:
            values: whether to offer local copies to the successor and keep them for it.
        """
        rows: list[ReportRow] = []
        entries = self._reassign(dead_nodes, successor)
        for object_id, entry in entries:
            self._drop_failover_ref(object_id, entry)
            result, nbytes = None, -1
            if entry.offset >= 0 or entry.file is not None:
                nbytes = entry.nbytes if values else -1
            elif entry.pulling is None and _is_inline(entry.outcome) and values:
                result = entry.outcome
            was_held = entry.counted_by_owner
            entry.counted_by_owner = any(holder != successor for holder in entry.holders)
            if nbytes >= 0:
                self._directory.adjust_refs(object_id, entry, successor, 1)
            is_new_ref = entry.counted_by_owner and not was_held
            if is_new_ref or nbytes >= 0 or result is not None:
                rows.append((object_id, is_new_ref, nbytes, result, entry.attempt))
            self.locate_again(object_id, entry)
        for object_id, entry in entries:  # Last: dropping an entry can drop nested ones.
            self._drop_if_unreferenced(object_id, entry)
        return rows

    def _reassign(
        self, dead_nodes: Collection[NodeId], successor: NodeId
    ) -> list[tuple[ObjectId, ObjectEntry]]:
        """Assign the objects of dead nodes to their successor, and return their entries.

        The previous owner node's references to them are dropped, and the locations that it supplied
        are forgotten. Its references to the objects of other nodes are not affected.
        """
        directory = self._directory
        entries = [each for each in directory.entries.items() if node_of(each[0]) in dead_nodes]
        previous_owners = {
            dead_node: self.successors.get(dead_node, dead_node) for dead_node in dead_nodes
        }
        self.undecided.difference_update(dead_nodes, previous_owners.values())
        self.successors.update(dict.fromkeys(dead_nodes, successor))
        for object_id, entry in entries:
            entry.readers = ()
            previous_owner = previous_owners[node_of(object_id)]
            if entry.holders.pop(previous_owner, None) is not None:
                directory.held_by[previous_owner].discard(object_id)
            entry.counted_by_owner &= previous_owner == successor  # A repeated report keeps it.
            entry.locating = None
            died = directory.owner_node_died_outcome, directory.all_copies_lost_outcome
            is_unknown = entry.outcome in died or entry.is_remote
            if entry.pulling is None and is_unknown:
                _forget_value(entry)
        return entries

    # -- failover to this node -------------------------------------------------------------------

    def begin_failover(self, dead_nodes: Collection[NodeId], others: Collection[NodeId]) -> None:
        """Take over the objects of dead nodes, and keep them until finish_failover().

        Args:
            others: the nodes that must send a report.
        """
        directory = self._directory
        for object_id, entry in self._reassign(dead_nodes, directory.node_id):
            entry.known = True
            if FAILOVER_HOLDER not in entry.holders:
                directory.adjust_refs(object_id, entry, FAILOVER_HOLDER, 1)
            entry.was_read = bool(entry.attempt)
            directory.attempts.settle(object_id, entry)
        for dead_node in dead_nodes:
            self._unreported[dead_node] = set(others)

    def on_report(self, node: NodeId, rows: Iterable[ReportRow]) -> None:
        """Handle the rows of a FAILOVER_REPORT.

        Only the first reported copy of a value is used. Another may come from a second execution
        and have different bytes.
        """
        directory = self._directory
        for object_id, is_held, nbytes, result, attempt in rows:
            entry = directory.entry(object_id)
            if self.awaits_reports(object_id) and FAILOVER_HOLDER not in entry.holders:
                directory.adjust_refs(object_id, entry, FAILOVER_HOLDER, 1)
            if is_held:
                directory.adjust_refs(object_id, entry, node, 1)
            needs_value = entry.outcome in (None, directory.all_copies_lost_outcome)
            if result is not None and needs_value:
                self.set_inline_value(object_id, result)
            elif nbytes >= 0 and needs_value and entry.pulling is None:
                entry.nbytes, entry.primary_nodes[node], entry.locations[node] = nbytes, True, None
                entry.attempt, entry.is_accepted, entry.was_read = attempt, True, True
                self._resolve(object_id, entry, outcome.REMOTE_OUTCOME)
            elif nbytes >= 0:
                directory.commands.append(RemoveRemoteRef(node, object_id))
            self._drop_if_unreferenced(object_id, entry)

    def is_lost(self, object_id: ObjectId) -> bool:
        """Return whether no node has reported a copy of an object."""
        entry = self._directory.entries.get(object_id)
        lost = None, self._directory.all_copies_lost_outcome
        return entry is not None and entry.outcome in lost and entry.pulling is None

    def set_inline_value(self, object_id: ObjectId, result: bytes) -> None:
        """Set the recovered inline value of an object that this node has taken over."""
        entry = self._directory.entries[object_id]
        if result[0] == outcome.WITH_REFS:
            self._directory.add_nested_refs(object_id, entry, outcome.split_refs(result)[0])
        self._resolve(object_id, entry, result)

    def report_complete(self, node: NodeId, dead_nodes: Collection[NodeId]) -> None:
        """Stop waiting for a node's report, because it is complete or the node is lost."""
        for dead_node in dead_nodes:
            self._unreported.get(dead_node, set()).discard(node)

    @property
    def fully_reported(self) -> list[NodeId]:
        """Return the dead nodes for which all reports have arrived."""
        return [dead_node for dead_node, unreported in self._unreported.items() if not unreported]

    @property
    def in_failover(self) -> list[NodeId]:
        """Return the dead nodes whose failover to this node has begun but not finished."""
        return list(self._unreported)

    @property
    def taken_over(self) -> list[NodeId]:
        """Return the dead nodes whose objects this node owns now."""
        local_node = self._directory.node_id
        return [
            dead_node for dead_node, successor in self.successors.items() if successor == local_node
        ]

    def objects_of(self, dead_nodes: Collection[NodeId]) -> list[tuple[ObjectId, ObjectEntry]]:
        """Return the local entries of the objects that were created on these nodes."""
        return [row for row in self._directory.entries.items() if node_of(row[0]) in dead_nodes]

    def finish_failover(self, dead_nodes: Collection[NodeId]) -> None:
        """Mark the objects without a reported copy as lost, and drop the unreferenced ones."""
        directory = self._directory
        for dead_node in dead_nodes:
            self._unreported.pop(dead_node, None)
        lost = directory.all_copies_lost_outcome
        for object_id, entry in self.objects_of(dead_nodes):
            is_lost = entry.outcome is None or entry.outcome is lost
            if is_lost and entry.pulling is None:
                self._resolve(object_id, entry, lost)
            self._drop_failover_ref(object_id, entry)
            self._drop_if_unreferenced(object_id, entry)

    def _drop_failover_ref(self, object_id: ObjectId, entry: ObjectEntry) -> None:
        if FAILOVER_HOLDER in entry.holders:
            self._directory.adjust_refs(object_id, entry, FAILOVER_HOLDER, -1)

    # -- draining owner nodes --------------------------------------------------------------------

    def objects_at_risk(self) -> list[ReplicaRow]:
        """Return the owned objects that other nodes reference and would lose with this node."""
        directory = self._directory
        to_visit = [
            object_id
            for object_id, entry in directory.entries.items()
            if not (entry.is_actor or self.is_foreign(object_id))
            and not directory.nodes.isdisjoint(entry.holders)
        ]
        rows: dict[ObjectId, ReplicaRow] = {}
        while to_visit:
            object_id = to_visit.pop()
            entry = directory.entries.get(object_id)
            if entry is None or entry.is_actor or object_id in rows or self.is_foreign(object_id):
                continue
            is_local = entry.offset >= 0 or entry.file is not None
            is_lost = entry.outcome is None or entry.outcome == directory.all_copies_lost_outcome
            if is_local or not (is_lost or entry.is_remote):
                result = None if is_local else entry.outcome
                rows[object_id] = object_id, list(entry.contained), result
                to_visit += entry.contained
        return list(rows.values())

    def changing_owner(self, except_of: Collection[NodeId]) -> int:
        """Return the number of objects for whose failover this node is needed.

        These are the objects that it is taking over, and the copies that it has yet to report.
        """
        return sum(
            FAILOVER_HOLDER in entry.holders
            or (
                (entry.offset >= 0 or entry.file is not None)
                and self.owner_node(object_id) in self.undecided
            )
            for object_id, entry in self._directory.entries.items()
            if self.owner_node(object_id) not in except_of
        )

    def keep_replicas(self, rows: Iterable[ReplicaRow]) -> list[ObjectId]:
        """Handle REPLICATE from a draining node, and return the objects that are local already."""
        directory = self._directory
        local: list[ObjectId] = []
        for object_id, contained, result in rows:
            entry = directory.entry(object_id)
            if FAILOVER_HOLDER not in entry.holders:
                directory.adjust_refs(object_id, entry, FAILOVER_HOLDER, 1)
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.add_nested_refs(object_id, entry, missing)
            if result is not None and entry.outcome is None:
                self._resolve(object_id, entry, result)
            if entry.offset >= 0 or entry.file is not None or _is_inline(entry.outcome):
                local.append(object_id)
            else:
                directory.locate(FAILOVER_HOLDER, [object_id], Purpose.GET)
        return local

    def release_replicas(self, node: NodeId) -> None:
        """Release the replicas for a node that is no longer draining or has no successor."""
        for object_id, entry in self._owned_by(node):
            self._drop_failover_ref(object_id, entry)
            self._drop_if_unreferenced(object_id, entry)


def _forget_value(entry: ObjectEntry) -> None:
    """Forget the outcome and the locations that an owner node has supplied."""
    entry.outcome = None
    entry.locations.clear()


def _is_inline(result: bytes | None) -> bool:
    return result is not None and result[0] not in (outcome.STORED, outcome.REMOTE)
