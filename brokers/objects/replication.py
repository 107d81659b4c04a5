"""Replicates the objects that actors with survives="node" produce, take or return.

This is the object side of output commit (actors/replay/output_commit.py). An actor's worker names
its objects before it sends anything that depends on them. Each object that only this node has is
replicated to its owner node or, if this node is the owner node, to the successor (REPLICATE). Once
all replicas are acknowledged, the Replicated command informs the worker. An object stays replicated
until its last reference is released, so a lost replica is replaced.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol

from zray.protocol import outcome
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId
from zray.protocol.purposes import Purpose

from .ownership import Entrusted, Homes
from .types import COPIES, Command, Copied, EntrustTo, Entry, TellEntrusted


class _Directory(Protocol):
    """The part of ObjectDirectory that this module uses."""

    entries: dict[ObjectId, Entry]
    commands: list[Command]
    copies_died_outcome: bytes
    homes: Homes

    def is_foreign(self, object_id: ObjectId) -> bool: ...
    def entry(self, object_id: ObjectId) -> Entry: ...
    def add(self, object_id: ObjectId, entry: Entry, holder: bytes, delta: int) -> None: ...
    def contain(self, object_id: ObjectId, entry: Entry, contained: list[ObjectId]) -> None: ...
    def locate(self, process: ProcessId, object_ids: list[ObjectId], purpose: int) -> None: ...


class SecondCopies:
    """Both sides of object replication, for one directory.

    Args:
        resolve: sets an object's outcome and notifies its waiters.
    """

    def __init__(
        self, directory: _Directory, *, resolve: Callable[[ObjectId, Entry, bytes], None]
    ) -> None:
        self._directory, self._resolve = directory, resolve
        self.keeper: Callable[[], NodeId | None] = lambda: None
        """Set by the cluster. Returns the successor, None if there is none, or b"" if unknown."""
        self.other: dict[ObjectId, NodeId] = {}
        """The other node of each replicated object, or b"" if no node has been asked yet."""
        self._there: set[ObjectId] = set()
        """The objects whose replica is acknowledged, or for which no other node exists."""
        self._questions: dict[ActorId, deque[tuple[int, list[ObjectId]]]] = {}
        self._kept: set[ObjectId] = set()
        """The replicas that this node stores for other owner nodes."""
        self._awaited: dict[ObjectId, set[NodeId]] = {}
        """The replicas that this node is pulling, with the nodes that await an acknowledgement."""

    # -- the node with the original --------------------------------------------------------------

    def want(self, actor: ActorId, request: int, object_ids: Iterable[ObjectId]) -> None:
        """Replicate an actor's objects, and emit Replicated for the request once they are safe."""
        self._questions.setdefault(actor, deque()).append((request, self.replicate(object_ids)))
        self._answer()

    def replicate(self, object_ids: Iterable[ObjectId]) -> list[ObjectId]:
        """Replicate those of the objects that only this node has, and return them."""
        objects = self._only_here(object_ids)
        for object_id in objects:
            self.other.setdefault(object_id, b"")
        self._ask(objects)
        return objects

    def _only_here(self, object_ids: Iterable[ObjectId]) -> list[ObjectId]:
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
                is_only_copy = directory.homes.of(object_id) in entry.holders
            else:
                is_only_copy = _is_here(entry) or self._is_small(entry)
            if is_only_copy and not any(entry.kept_at.values()):
                objects[object_id] = None
        return list(objects)

    def _is_small(self, entry: Entry) -> bool:
        """Return whether the entry's outcome is the value itself."""
        result = entry.outcome
        if result is None or result == self._directory.copies_died_outcome:
            return False
        return result[0] not in (outcome.STORED, outcome.ELSEWHERE)

    def _ask(self, objects: Iterable[ObjectId]) -> None:
        """Send REPLICATE for the objects for which no node has been asked yet."""
        directory = self._directory
        successor = self.keeper()
        for object_id in objects:
            if self.other[object_id]:
                continue
            entry, is_foreign = directory.entries[object_id], directory.is_foreign(object_id)
            other = directory.homes.of(object_id) if is_foreign else successor
            if other is None:
                self._there.add(object_id)
                continue
            self._there.discard(object_id)
            if not other:
                continue
            self.other[object_id] = other
            if not is_foreign:
                entry.kept_at.setdefault(other, False)  # It gets a REMOVE_REF at the end.
            result = entry.outcome if self._is_small(entry) else None
            directory.commands.append(EntrustTo(other, (object_id, [*entry.contained], result)))

    def copied(self, node: NodeId, objects: Iterable[ObjectId]) -> None:
        """Handle REPLICATE_ACK."""
        for object_id in objects:
            if self.other.get(object_id) != node:
                continue
            self._there.add(object_id)
            entry = self._directory.entries[object_id]
            if not self._directory.is_foreign(object_id) and not self._is_small(entry):
                entry.kept_at[node] = True
                entry.places[node] = None
        self._answer()

    def _answer(self) -> None:
        for actor, requests in list(self._questions.items()):
            completed = 0
            while requests and all(
                object_id in self._there or object_id not in self.other
                for object_id in requests[0][1]
            ):
                completed = requests.popleft()[0]
            if completed:
                self._directory.commands.append(Copied(actor, completed))
            if not requests:
                del self._questions[actor]

    # -- the node with the replica ---------------------------------------------------------------

    def entrusted(self, node: NodeId, rows: Iterable[Entrusted]) -> None:
        """Handle REPLICATE: keep a replica of objects that only the sender has."""
        directory, entries = self._directory, self._directory.entries
        for object_id, contained, result in rows:
            if directory.is_foreign(object_id):
                entry = directory.entry(object_id)
                if node not in entry.holders:
                    directory.add(object_id, entry, node, 1)
                self._kept.add(object_id)
            elif object_id not in entries or node not in entries[object_id].kept_at:
                directory.commands.append(TellEntrusted(node, object_id))  # Already released.
                continue
            else:
                entry = directory.entries[object_id]
                if entry.kept_at[node]:
                    self.other[object_id] = node
                    self._there.add(object_id)
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.contain(object_id, entry, missing)
            if result is not None and entry.outcome is None:
                self._resolve(object_id, entry, result)
            if self._has(entry, node):
                directory.commands.append(TellEntrusted(node, object_id))
            else:
                self._awaited.setdefault(object_id, set()).add(node)
                directory.locate(COPIES, [object_id], Purpose.GET)

    def _has(self, entry: Entry, node: NodeId) -> bool:
        """Return whether the object would survive the loss of that node."""
        return _is_here(entry) or self._is_small(entry) or entry.kept_at.get(node) is False

    def arrived(self, object_id: ObjectId) -> None:
        """Acknowledge a replica that has arrived. If its pull failed, tick() retries."""
        entry = self._directory.entries.get(object_id)
        if entry is not None and _is_here(entry):
            for node in sorted(self._awaited.pop(object_id, ())):
                self._directory.commands.append(TellEntrusted(node, object_id))

    # -- failures and retries --------------------------------------------------------------------

    def node_lost(self, node: NodeId) -> None:
        """Mark the replicas on a lost node as missing."""
        for object_id, other in self.other.items():
            if other == node:
                self.other[object_id] = b""
                self._there.discard(object_id)

    def dropped(self, object_id: ObjectId) -> None:
        """Forget an object whose last reference was released."""
        self._kept.discard(object_id)
        self._awaited.pop(object_id, None)
        if self.other.pop(object_id, None) is not None:
            self._there.discard(object_id)
            if self._questions:
                self._answer()

    def sweep(self) -> None:
        """Replace missing replicas and retry failed pulls. Called a few times a second."""
        directory = self._directory
        for object_id in [each for each in self._kept if not directory.is_foreign(each)]:
            self._kept.discard(object_id)  # This node has taken over its dead owner node.
            self.other.setdefault(object_id, b"")
        for object_id, other in self.other.items():
            entry = directory.entries[object_id]
            if directory.is_foreign(object_id):
                is_current = other == directory.homes.of(object_id)
            else:
                is_current = other in entry.kept_at
            if not is_current:
                self.other[object_id] = b""
        self._ask([object_id for object_id, other in self.other.items() if not other])
        for object_id in list(self._awaited):
            if COPIES not in directory.entries[object_id].waiters:
                directory.locate(COPIES, [object_id], Purpose.GET)
        self._answer()

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        entries = self._directory.entries
        assert self._there <= self.other.keys() <= entries.keys()
        assert self._kept <= entries.keys()
        assert self._awaited.keys() <= entries.keys()


def _is_here(entry: Entry) -> bool:
    return entry.offset >= 0 or entry.file is not None
