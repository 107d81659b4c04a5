"""Replicates the objects that actors with survives="node" produce, take or return.

This is the object side of output commit (actors/recovery/output_commit.py). An actor's worker names
its objects before it sends anything that depends on them. Each object that only this node has is
replicated to its owner node or, if this node is the owner node, to the successor (REPLICATE). Once
all replicas are acknowledged, the Replicated command informs the worker. An object stays replicated
until its last reference is released, so a lost replica is replaced.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from zray.protocol import outcome
from zray.protocol.ids import ActorId, NodeId, ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.sweep import Sweep

from .ownership import ReplicaRow
from .types import REPLICATION_WAITER, AckReplicated, ObjectEntry, Replicate, Replicated

if TYPE_CHECKING:
    from .directory import ObjectDirectory


class ObjectReplication:
    """Both sides of object replication, for one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
    """

    def __init__(
        self,
        directory: ObjectDirectory,
        *,
        resolve: Callable[[ObjectId, ObjectEntry, bytes], None],
        successor: Callable[[], NodeId | None],
    ) -> None:
        self._directory, self._resolve = directory, resolve
        self.successor = successor
        """Returns the successor, None if there is none, or b"" if unknown."""
        self.replica_nodes: dict[ObjectId, NodeId] = {}
        """The other node of each replicated object, or b"" if no node has been asked yet."""
        self._acknowledged: set[ObjectId] = set()
        """The objects whose replica is acknowledged, or for which no other node exists."""
        self._requests: dict[ActorId, deque[tuple[int, list[ObjectId]]]] = {}
        self._local_replicas: set[ObjectId] = set()
        """The replicas that this node stores for other owner nodes."""
        self._incoming: dict[ObjectId, set[NodeId]] = {}
        """The replicas that this node is pulling, with the nodes that await an acknowledgement."""
        self._sweep = Sweep()
        self._scanned_nodes: object = None
        """The successors at the last scan for missing replicas. A change makes the next one due."""

    # -- the node with the original --------------------------------------------------------------

    def request(self, actor: ActorId, request: int, object_ids: Iterable[ObjectId]) -> None:
        """Replicate an actor's objects, and emit Replicated for the request once they are safe."""
        self._requests.setdefault(actor, deque()).append((request, self.replicate(object_ids)))
        self._complete_requests()

    def replicate(self, object_ids: Iterable[ObjectId]) -> list[ObjectId]:
        """Replicate those of the objects that only this node has, and return them."""
        objects = self._without_other_copy(object_ids)
        directory = self._directory
        for object_id in objects:
            self.replica_nodes.setdefault(object_id, b"")
            # An actor has committed its latest attempt, and replies only after the replication.
            entry = directory.entries[object_id]
            if directory.is_foreign(object_id):
                entry.is_contested = False
            else:
                directory.attempts.settle(object_id, entry)
        self._send_replicate(objects)
        return objects

    def _without_other_copy(self, object_ids: Iterable[ObjectId]) -> list[ObjectId]:
        """Return the objects, including nested ones, that would be lost with this node."""
        directory = self._directory
        to_visit, objects = list(object_ids), dict[ObjectId, None]()
        while to_visit:
            object_id = to_visit.pop()
            entry = directory.entries.get(object_id)
            if entry is None or entry.is_actor or object_id in objects:
                continue
            to_visit += entry.contained
            if directory.is_foreign(object_id):
                is_only_copy = directory.ownership.owner_node(object_id) in entry.holders
            else:
                is_only_copy = _is_local(entry) or self._is_inline(entry)
            if is_only_copy and not any(entry.primary_nodes.values()):
                objects[object_id] = None
        return list(objects)

    def _is_inline(self, entry: ObjectEntry) -> bool:
        """Return whether the entry's outcome is the value itself."""
        result = entry.outcome
        if result is None or result == self._directory.all_copies_lost_outcome:
            return False
        return result[0] not in (outcome.STORED, outcome.REMOTE)

    def _send_replicate(self, objects: Iterable[ObjectId]) -> None:
        """Send REPLICATE for the objects for which no node has been asked yet."""
        directory = self._directory
        successor = self.successor()
        for object_id in objects:
            if self.replica_nodes[object_id]:
                continue
            entry, is_foreign = directory.entries[object_id], directory.is_foreign(object_id)
            other = directory.ownership.owner_node(object_id) if is_foreign else successor
            if other is None:
                self._acknowledged.add(object_id)
                continue
            self._acknowledged.discard(object_id)
            if not other:
                continue
            self.replica_nodes[object_id] = other
            if not is_foreign:
                entry.primary_nodes.setdefault(other, False)  # It gets a REMOVE_REF at the end.
            result = entry.outcome if self._is_inline(entry) else None
            directory.commands.append(Replicate(other, (object_id, [*entry.contained], result)))

    def on_replicate_ack(self, node: NodeId, objects: Iterable[ObjectId]) -> None:
        """Handle REPLICATE_ACK."""
        for object_id in objects:
            if self.replica_nodes.get(object_id) != node:
                continue
            self._acknowledged.add(object_id)
            entry = self._directory.entries[object_id]
            if not self._directory.is_foreign(object_id) and not self._is_inline(entry):
                entry.primary_nodes[node] = True
                entry.locations[node] = None
        self._complete_requests()

    def _complete_requests(self) -> None:
        for actor, requests in list(self._requests.items()):
            completed = 0
            while requests and all(
                object_id in self._acknowledged or object_id not in self.replica_nodes
                for object_id in requests[0][1]
            ):
                completed = requests.popleft()[0]
            if completed:
                self._directory.commands.append(Replicated(actor, completed))
            if not requests:
                del self._requests[actor]

    # -- the node with the replica ---------------------------------------------------------------

    def on_replicate(self, node: NodeId, rows: Iterable[ReplicaRow]) -> None:
        """Handle REPLICATE: keep a replica of objects that only the sender has."""
        directory, entries = self._directory, self._directory.entries
        for object_id, contained, result in rows:
            if directory.is_foreign(object_id):
                entry = directory.entry(object_id)
                if node not in entry.holders:
                    directory.adjust_refs(object_id, entry, node, 1)
                self._local_replicas.add(object_id)
            elif object_id not in entries or node not in entries[object_id].primary_nodes:
                directory.commands.append(AckReplicated(node, object_id))  # Already released.
                continue
            else:
                entry = directory.entries[object_id]
                if entry.primary_nodes[node]:
                    self.replica_nodes[object_id] = node
                    self._acknowledged.add(object_id)
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.add_nested_refs(object_id, entry, missing)
            if result is not None and entry.outcome is None:
                self._resolve(object_id, entry, result)
            if self._survives_loss_of(entry, node):
                directory.commands.append(AckReplicated(node, object_id))
            else:
                self._incoming.setdefault(object_id, set()).add(node)
                directory.locate(REPLICATION_WAITER, [object_id], Purpose.GET)

    def _survives_loss_of(self, entry: ObjectEntry, node: NodeId) -> bool:
        """Return whether the object would survive the loss of that node."""
        return _is_local(entry) or self._is_inline(entry) or entry.primary_nodes.get(node) is False

    def arrived(self, object_id: ObjectId) -> None:
        """Acknowledge a replica that has arrived. If its pull failed, tick() retries."""
        entry = self._directory.entries.get(object_id)
        if entry is not None and _is_local(entry):
            for node in sorted(self._incoming.pop(object_id, ())):
                self._directory.commands.append(AckReplicated(node, object_id))

    # -- failures and retries --------------------------------------------------------------------

    def node_lost(self, node: NodeId) -> None:
        """Mark the replicas on a lost node as missing."""
        self._scanned_nodes = None
        for object_id, other in self.replica_nodes.items():
            if other == node:
                self.replica_nodes[object_id] = b""
                self._acknowledged.discard(object_id)

    def superseded(self, object_id: ObjectId) -> None:
        """End the replication of a value whose place another attempt takes."""
        for node in sorted(self._incoming.get(object_id, ())):
            self._directory.commands.append(AckReplicated(node, object_id))
        self.dropped(object_id)

    def dropped(self, object_id: ObjectId) -> None:
        """Forget an object whose last reference was released."""
        self._local_replicas.discard(object_id)
        self._incoming.pop(object_id, None)
        if self.replica_nodes.pop(object_id, None) is not None:
            self._acknowledged.discard(object_id)
            if self._requests:
                self._complete_requests()

    def tick(self) -> None:
        """Replace missing replicas and retry failed pulls. Called a few times a second."""
        directory = self._directory
        nodes = self.successor(), {**directory.ownership.successors}
        count = len(self.replica_nodes) + len(self._local_replicas)
        if nodes != self._scanned_nodes or self._sweep.is_due(count):
            self._scanned_nodes = nodes
            self._replace_missing()
        for object_id in list(self._incoming):
            if REPLICATION_WAITER not in directory.entries[object_id].waiters:
                directory.locate(REPLICATION_WAITER, [object_id], Purpose.GET)
        self._complete_requests()

    def _replace_missing(self) -> None:
        directory = self._directory
        for object_id in [each for each in self._local_replicas if not directory.is_foreign(each)]:
            self._local_replicas.discard(object_id)  # This node has taken over its dead owner node.
            self.replica_nodes.setdefault(object_id, b"")
        for object_id, other in self.replica_nodes.items():
            entry = directory.entries[object_id]
            if directory.is_foreign(object_id):
                is_current = other == directory.ownership.owner_node(object_id)
            else:
                is_current = other in entry.primary_nodes
            if not is_current:
                self.replica_nodes[object_id] = b""
        self._send_replicate(
            [object_id for object_id, other in self.replica_nodes.items() if not other]
        )

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        entries = self._directory.entries
        assert self._acknowledged <= self.replica_nodes.keys() <= entries.keys()
        assert self._local_replicas <= entries.keys()
        assert self._incoming.keys() <= entries.keys()


def _is_local(entry: ObjectEntry) -> bool:
    return entry.offset >= 0 or entry.file is not None
