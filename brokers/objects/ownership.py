"""Tracks the owner node of each object, including failover after that node has died.

An owner node counts the nodes that hold an object and knows the object's locations. This module
keeps the owner nodes of foreign objects up to date, and asks them for locations.

A lost owner node is undecided at first: it may reconnect, or it may get a successor, so requests
for its objects keep waiting. In a failover, every node reports its references and copies of those
objects to the successor (report_to_successor()). The successor rebuilds the entries from the
reports (begin_failover(), on_report()). It frees nothing, and declares nothing lost, before
finish_failover(). The GCS chooses the successor, and ownership_transfer.py exchanges the messages.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from zray.protocol import outcome
from zray.protocol.ids import NodeId, ObjectId, ProcessId, node_of
from zray.protocol.purposes import Purpose

from .types import TAKEOVER, Command, CopyGone, Entry, HoldAt, Locate, LocateAt, ReleaseAt

Row = tuple[ObjectId, bool, int, bytes | None]
"""A row of FAILOVER_REPORT: (object, whether the node holds it, size of the value that it stores
for the successor or -1, inline outcome or None)."""


Entrusted = tuple[ObjectId, list[ObjectId], bytes | None]
"""A row of REPLICATE: (object, nested references, inline outcome or None)."""


class _Directory(Protocol):
    """The part of ObjectDirectory that this module uses."""

    home: NodeId
    entries: dict[ObjectId, Entry]
    held_by: dict[ProcessId, set[ObjectId]]
    alive: set[ProcessId]
    gone: set[NodeId]
    nodes: set[NodeId]
    commands: list[Command]
    home_died_outcome: bytes
    copies_died_outcome: bytes

    def entry(self, object_id: ObjectId) -> Entry: ...
    def add(self, object_id: ObjectId, entry: Entry, holder: bytes, delta: int) -> None: ...
    def contain(self, object_id: ObjectId, entry: Entry, contained: list[ObjectId]) -> None: ...
    def awaits(
        self, process: ProcessId, object_id: ObjectId, entry: Entry, purpose: int
    ) -> None: ...
    def locate(self, process: ProcessId, object_ids: list[ObjectId], purpose: int) -> None: ...


class Homes:
    """The owner nodes of the objects in one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
    """

    def __init__(
        self,
        directory: _Directory,
        *,
        resolve: Callable[[ObjectId, Entry, bytes], None],
        settle: Callable[[ObjectId, Entry], None],
    ) -> None:
        self._directory = directory
        self._resolve, self._settle = resolve, settle
        self.successors: dict[NodeId, NodeId] = {}
        """The successor of each dead node whose failover has begun, which may be this node."""
        self.undecided: set[NodeId] = set()
        """The lost nodes that may still reconnect or get a successor."""
        self._silent: dict[NodeId, set[NodeId]] = {}
        """For each dead node that this node is taking over, the nodes that have yet to report."""

    def of(self, object_id: ObjectId) -> NodeId:
        """Return the current owner node of an object, which may be dead without a successor."""
        owner_node = node_of(object_id)
        return self.successors.get(owner_node, owner_node)

    def is_foreign(self, object_id: ObjectId) -> bool:
        """Return whether another node is the object's owner node."""
        owner_node, local_node = node_of(object_id), self._directory.home
        return (
            bool(local_node)
            and owner_node != local_node
            and self.successors.get(owner_node) != local_node
        )

    def is_inherited(self, object_id: ObjectId) -> bool:
        """Return whether this node has taken the object over from a dead node."""
        successor = self.successors.get(node_of(object_id))
        return successor is not None and successor == self._directory.home

    def gathers(self, object_id: ObjectId) -> bool:
        """Return whether a failover report may still bring a copy of the object."""
        return node_of(object_id) in self._silent

    # -- messages to owner nodes -----------------------------------------------------------------

    def tell(self, object_id: ObjectId, entry: Entry) -> None:
        """Keep one reference at a foreign object's owner node while this node has holders.

        The owner node's own reference to a primary copy does not count. It would form a cycle.
        """
        if not self.is_foreign(object_id):
            return
        owner_node, directory = self.of(object_id), self._directory
        held = owner_node not in directory.gone and any(
            holder != owner_node for holder in entry.holders
        )
        if held != entry.held_at_home:
            entry.held_at_home = held
            if owner_node not in directory.gone:
                directory.commands.append(
                    HoldAt(object_id) if held else ReleaseAt(owner_node, object_id)
                )

    def ask(self, object_id: ObjectId, entry: Entry, process: ProcessId, purpose: int) -> None:
        """Ask the owner node for a foreign object that a local process is waiting for."""
        directory, owner_node = self._directory, self.of(object_id)
        if owner_node in directory.gone and owner_node not in self.undecided:
            directory.commands.append(Locate(process, object_id, directory.home_died_outcome))
            return
        directory.awaits(process, object_id, entry, purpose)
        if owner_node in directory.gone:
            return
        # A PLACE request does not register this node as a location, so an upgrade asks again.
        if entry.asked is None or purpose < Purpose.PLACE == entry.asked:
            entry.asked = purpose
            directory.commands.append(LocateAt(object_id, purpose))

    def _ask_again(self, object_id: ObjectId, entry: Entry) -> None:
        if entry.waiters and entry.outcome is None and entry.asked is None:
            entry.asked = min(entry.waiters.values())
            self._directory.commands.append(LocateAt(object_id, entry.asked))

    def pull_failed(self, object_id: ObjectId, entry: Entry, *, again: bool, no_room: bool) -> bool:
        """Handle a failed pull of a foreign object, and return whether its waiters keep waiting.

        A retry asks the owner node again, because that node may know of new copies.
        """
        owner_node, directory = self.of(object_id), self._directory
        if owner_node in directory.gone:
            if no_room:
                return False
            if owner_node in self.undecided:
                _forget_value(entry)
                return True
            self._resolve(object_id, entry, directory.home_died_outcome)
            return False
        directory.commands.append(CopyGone(object_id))
        if not no_room:
            _forget_value(entry)
            if again:
                self._ask_again(object_id, entry)
        return entry.asked is not None

    # -- lost owner nodes ------------------------------------------------------------------------

    def _at(self, node: NodeId) -> list[tuple[ObjectId, Entry]]:
        entries = self._directory.entries.items()
        return [(object_id, entry) for object_id, entry in entries if self.of(object_id) == node]

    def came_back(self, node: NodeId) -> None:
        """Restore this node's references and requests at an owner node that has reconnected."""
        self.undecided.discard(node)
        for object_id, entry in self._at(node):
            if entry.outcome == self._directory.home_died_outcome:
                entry.outcome = None
            self.tell(object_id, entry)
            self._ask_again(object_id, entry)

    def lost(self, object_id: ObjectId, entry: Entry) -> None:
        """Handle the temporary or permanent loss of an object's owner node."""
        entry.held_at_home, entry.asked = False, None
        if entry.pulling is None and (entry.outcome is None or entry.is_elsewhere):
            if self.of(object_id) in self.undecided:
                _forget_value(entry)
            else:
                self._resolve(object_id, entry, self._directory.home_died_outcome)

    def give_up(self, node: NodeId) -> None:
        """Fail the objects of a lost node that has no successor and will not reconnect."""
        self.undecided.discard(node)
        self.stays(node)
        for object_id, entry in self._at(node):
            if entry.outcome is None and entry.pulling is None:
                self._resolve(object_id, entry, self._directory.home_died_outcome)
            self._settle(object_id, entry)

    # -- failover to another node ----------------------------------------------------------------

    def hand_over(
        self, dead_nodes: Collection[NodeId], successor: NodeId, *, values: bool
    ) -> list[Row]:
        """Switch the objects of dead nodes to their successor, and return the report for it.

        Args:
            values: whether to offer local copies to the successor and keep them for it.
        """
        rows: list[Row] = []
        entries = self._of_dead(dead_nodes, successor)
        for object_id, entry in entries:
            self._let_go(object_id, entry)
            result, nbytes = None, -1
            if entry.offset >= 0 or entry.file is not None:
                nbytes = entry.nbytes if values else -1
            elif entry.pulling is None and _is_small(entry.outcome) and values:
                result = entry.outcome
            was_held = entry.held_at_home
            entry.held_at_home = any(holder != successor for holder in entry.holders)
            if nbytes >= 0:
                self._directory.add(object_id, entry, successor, 1)
            is_new_ref = entry.held_at_home and not was_held
            if is_new_ref or nbytes >= 0 or result is not None:
                rows.append((object_id, is_new_ref, nbytes, result))
            self._ask_again(object_id, entry)
        for object_id, entry in entries:  # Last: dropping an entry can drop nested ones.
            self._settle(object_id, entry)
        return rows

    def _of_dead(
        self, dead_nodes: Collection[NodeId], successor: NodeId
    ) -> list[tuple[ObjectId, Entry]]:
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
            previous_owner = previous_owners[node_of(object_id)]
            if entry.holders.pop(previous_owner, None) is not None:
                directory.held_by[previous_owner].discard(object_id)
            entry.held_at_home &= previous_owner == successor  # A repeated report keeps it.
            entry.asked = None
            died = directory.home_died_outcome, directory.copies_died_outcome
            is_unknown = entry.outcome in died or entry.is_elsewhere
            if entry.pulling is None and is_unknown:
                _forget_value(entry)
        return entries

    # -- failover to this node -------------------------------------------------------------------

    def inherit(self, dead_nodes: Collection[NodeId], others: Collection[NodeId]) -> None:
        """Take over the objects of dead nodes, and keep them until finish_failover().

        Args:
            others: the nodes that must send a report.
        """
        directory = self._directory
        for object_id, entry in self._of_dead(dead_nodes, directory.home):
            entry.known = True
            if TAKEOVER not in entry.holders:
                directory.add(object_id, entry, TAKEOVER, 1)
        for dead_node in dead_nodes:
            self._silent[dead_node] = set(others)

    def told(self, node: NodeId, rows: Iterable[Row]) -> None:
        """Handle the rows of a FAILOVER_REPORT.

        Only the first reported copy of a value is used. Another may come from a second execution
        and have different bytes.
        """
        directory = self._directory
        for object_id, is_held, nbytes, result in rows:
            entry = directory.entry(object_id)
            if self.gathers(object_id) and TAKEOVER not in entry.holders:
                directory.add(object_id, entry, TAKEOVER, 1)
            if is_held:
                directory.add(object_id, entry, node, 1)
            needs_value = entry.outcome in (None, directory.copies_died_outcome)
            if result is not None and needs_value:
                self.found(object_id, result)
            elif nbytes >= 0 and needs_value and entry.pulling is None:
                entry.nbytes, entry.kept_at[node], entry.places[node] = nbytes, True, None
                self._resolve(object_id, entry, outcome.ELSEWHERE_OUTCOME)
            elif nbytes >= 0:
                directory.commands.append(ReleaseAt(node, object_id))
            self._settle(object_id, entry)

    def is_lost(self, object_id: ObjectId) -> bool:
        """Return whether no node has reported a copy of an object."""
        entry = self._directory.entries.get(object_id)
        lost = None, self._directory.copies_died_outcome
        return entry is not None and entry.outcome in lost and entry.pulling is None

    def found(self, object_id: ObjectId, result: bytes) -> None:
        """Set the recovered inline value of an object that this node has taken over."""
        entry = self._directory.entries[object_id]
        if result[0] == outcome.HOLDING:
            self._directory.contain(object_id, entry, outcome.held(result)[0])
        self._resolve(object_id, entry, result)

    def said_all(self, node: NodeId, dead_nodes: Collection[NodeId]) -> None:
        """Stop waiting for a node's report, because it is complete or the node is lost."""
        for dead_node in dead_nodes:
            self._silent.get(dead_node, set()).discard(node)

    @property
    def gathered(self) -> list[NodeId]:
        """Return the dead nodes for which all reports have arrived."""
        return [dead_node for dead_node, unreported in self._silent.items() if not unreported]

    @property
    def gathering(self) -> list[NodeId]:
        """Return the dead nodes whose failover to this node has begun but not finished."""
        return list(self._silent)

    @property
    def inherited(self) -> list[NodeId]:
        """Return the dead nodes whose objects this node owns now."""
        local_node = self._directory.home
        return [
            dead_node for dead_node, successor in self.successors.items() if successor == local_node
        ]

    def objects_of(self, dead_nodes: Collection[NodeId]) -> list[tuple[ObjectId, Entry]]:
        """Return the local entries of the objects that were created on these nodes."""
        return [row for row in self._directory.entries.items() if node_of(row[0]) in dead_nodes]

    def open(self, dead_nodes: Collection[NodeId]) -> None:
        """Mark the objects without a reported copy as lost, and drop the unreferenced ones."""
        directory = self._directory
        for dead_node in dead_nodes:
            self._silent.pop(dead_node, None)
        lost = directory.copies_died_outcome
        for object_id, entry in self.objects_of(dead_nodes):
            is_lost = entry.outcome is None or entry.outcome is lost
            if is_lost and entry.pulling is None:
                self._resolve(object_id, entry, lost)
            self._let_go(object_id, entry)
            self._settle(object_id, entry)

    def _let_go(self, object_id: ObjectId, entry: Entry) -> None:
        if TAKEOVER in entry.holders:
            self._directory.add(object_id, entry, TAKEOVER, -1)

    # -- draining owner nodes --------------------------------------------------------------------

    def to_entrust(self) -> list[Entrusted]:
        """Return the owned objects that other nodes reference and would lose with this node."""
        directory = self._directory
        to_visit = [
            object_id
            for object_id, entry in directory.entries.items()
            if not (entry.is_actor or self.is_foreign(object_id))
            and not directory.nodes.isdisjoint(entry.holders)
        ]
        rows: dict[ObjectId, Entrusted] = {}
        while to_visit:
            object_id = to_visit.pop()
            entry = directory.entries.get(object_id)
            if entry is None or entry.is_actor or object_id in rows or self.is_foreign(object_id):
                continue
            is_local = entry.offset >= 0 or entry.file is not None
            is_lost = entry.outcome is None or entry.outcome == directory.copies_died_outcome
            if is_local or not (is_lost or entry.is_elsewhere):
                result = None if is_local else entry.outcome
                rows[object_id] = object_id, list(entry.contained), result
                to_visit += entry.contained
        return list(rows.values())

    def entrusted(self, rows: Iterable[Entrusted]) -> list[ObjectId]:
        """Handle REPLICATE from a draining node, and return the objects that are local already."""
        directory = self._directory
        local: list[ObjectId] = []
        for object_id, contained, result in rows:
            entry = directory.entry(object_id)
            if TAKEOVER not in entry.holders:
                directory.add(object_id, entry, TAKEOVER, 1)
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.contain(object_id, entry, missing)
            if result is not None and entry.outcome is None:
                self._resolve(object_id, entry, result)
            if entry.offset >= 0 or entry.file is not None or _is_small(entry.outcome):
                local.append(object_id)
            else:
                directory.locate(TAKEOVER, [object_id], Purpose.GET)
        return local

    def stays(self, node: NodeId) -> None:
        """Release the replicas for a node that is no longer draining or has no successor."""
        for object_id, entry in self._at(node):
            self._let_go(object_id, entry)
            self._settle(object_id, entry)


def _forget_value(entry: Entry) -> None:
    """Forget the outcome and the locations that an owner node has supplied."""
    entry.outcome = None
    entry.places.clear()


def _is_small(result: bytes | None) -> bool:
    return result is not None and result[0] not in (outcome.STORED, outcome.ELSEWHERE)
