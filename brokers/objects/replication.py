"""Objects that are to be at two nodes: what actors with survives="node" make, take and return.

What    An actor's worker names objects before it says anything that depends on them. Of those that
        only this node has, another node is to have the value as well (ENTRUST): the object's home,
        or where that is here, the successor. When all are there, the worker hears so (Copied). The
        home has asked for a copy as long as the object lives: one that is lost is made anew.
Never   decides which objects these are (actors/replay/output_commit.py), or brings a value itself.
Spec    docs/explanation/recovery.md, "When its node is lost".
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
    """What this uses of the directory that the objects are in."""

    entries: dict[ObjectId, Entry]
    commands: list[Command]
    copies_died_outcome: bytes
    homes: Homes

    def is_foreign(self, identity: ObjectId) -> bool: ...
    def entry(self, identity: ObjectId) -> Entry: ...
    def add(self, identity: ObjectId, entry: Entry, holder: bytes, units: int) -> None: ...
    def contain(self, identity: ObjectId, entry: Entry, contained: list[ObjectId]) -> None: ...
    def locate(self, process: ProcessId, identities: list[ObjectId], purpose: int) -> None: ...


class SecondCopies:
    """Both sides of it, for one directory.

    Args:
        directory: where the objects are known.
        resolve: gives one an outcome, for good.
    """

    def __init__(
        self, directory: _Directory, *, resolve: Callable[[ObjectId, Entry, bytes], None]
    ) -> None:
        self._directory, self._resolve = directory, resolve
        self.keeper: Callable[[], NodeId | None] = lambda: None
        """Set by the cluster: returns who is to have copies; b"": not known yet; None: nobody."""
        self.other: dict[ObjectId, NodeId] = {}
        """By object that is to be at two nodes, the other one; b"": none was asked."""
        self._there: set[ObjectId] = set()
        """Those of them that the other node has, or that nobody could have."""
        self._questions: dict[ActorId, deque[tuple[int, list[ObjectId]]]] = {}
        self._kept: set[ObjectId] = set()
        """Second copies that are here for another home."""
        self._awaited: dict[ObjectId, set[NodeId]] = {}
        """Objects on their way here, and who is to hear of their arrival."""

    # -- where the first copy is -------------------------------------------------------------------

    def want(self, actor: ActorId, question: int, named: Iterable[ObjectId]) -> None:
        """An actor here names objects: nothing may leave it before they are at two nodes."""
        self._questions.setdefault(actor, deque()).append((question, self.replicate(named)))
        self._answer()

    def replicate(self, named: Iterable[ObjectId]) -> list[ObjectId]:
        """Have another node keep the objects that only this one has; return those objects."""
        objects = self._only_here(named)
        for identity in objects:
            self.other.setdefault(identity, b"")
        self._ask(objects)
        return objects

    def _only_here(self, named: Iterable[ObjectId]) -> list[ObjectId]:
        """Return those that would be lost with this node, with what they contain."""
        directory = self._directory
        ahead, found = list(named), dict[ObjectId, None]()
        while ahead:
            identity = ahead.pop()
            entry = directory.entries.get(identity)
            if entry is None or entry.is_actor or identity in found:
                continue
            ahead += entry.contained
            if directory.is_foreign(identity):
                is_only = directory.homes.of(identity) in entry.holders
            else:
                is_only = _is_here(entry) or self._is_small(entry)
            if is_only and not any(entry.kept_at.values()):
                found[identity] = None
        return list(found)

    def _is_small(self, entry: Entry) -> bool:
        """Whether all that is known of a value is its outcome."""
        found = entry.outcome
        if found is None or found == self._directory.copies_died_outcome:
            return False
        return found[0] not in (outcome.STORED, outcome.ELSEWHERE)

    def _ask(self, objects: Iterable[ObjectId]) -> None:
        """Have other nodes keep what none was asked to."""
        directory = self._directory
        keeper = self.keeper()
        for identity in objects:
            if self.other[identity]:
                continue
            entry, is_foreign = directory.entries[identity], directory.is_foreign(identity)
            other = directory.homes.of(identity) if is_foreign else keeper
            if other is None:
                self._there.add(identity)
                continue
            self._there.discard(identity)
            if not other:
                continue
            self.other[identity] = other
            if not is_foreign:
                entry.kept_at.setdefault(other, False)  # It hears when the object goes.
            found = entry.outcome if self._is_small(entry) else None
            directory.commands.append(EntrustTo(other, (identity, [*entry.contained], found)))

    def copied(self, node: NodeId, objects: Iterable[ObjectId]) -> None:
        """ENTRUSTED: a node has these."""
        for identity in objects:
            if self.other.get(identity) != node:
                continue
            self._there.add(identity)
            entry = self._directory.entries[identity]
            if not self._directory.is_foreign(identity) and not self._is_small(entry):
                entry.kept_at[node] = True
                entry.places[node] = None
        self._answer()

    def _answer(self) -> None:
        for actor, questions in list(self._questions.items()):
            answered = 0
            while questions and all(
                identity in self._there or identity not in self.other
                for identity in questions[0][1]
            ):
                answered = questions.popleft()[0]
            if answered:
                self._directory.commands.append(Copied(actor, answered))
            if not questions:
                del self._questions[actor]

    # -- where the second one is -------------------------------------------------------------------

    def entrusted(self, node: NodeId, rows: Iterable[Entrusted]) -> None:
        """ENTRUST: a node has what only it has kept here as well."""
        directory = self._directory
        for identity, contained, found in rows:
            if directory.is_foreign(identity):
                entry = directory.entry(identity)
                if node not in entry.holders:
                    directory.add(identity, entry, node, 1)
                self._kept.add(identity)
            elif node not in getattr(directory.entries.get(identity), "kept_at", ()):
                directory.commands.append(TellEntrusted(node, identity))  # It has given it up.
                continue
            else:
                entry = directory.entries[identity]
                if entry.kept_at[node]:
                    self.other[identity] = node
                    self._there.add(identity)
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.contain(identity, entry, missing)
            if found is not None and entry.outcome is None:
                self._resolve(identity, entry, found)
            if self._has(entry, node):
                directory.commands.append(TellEntrusted(node, identity))
            else:
                self._awaited.setdefault(identity, set()).add(node)
                directory.locate(COPIES, [identity], Purpose.GET)

    def _has(self, entry: Entry, node: NodeId) -> bool:
        """Whether nothing of an object would be lost with that node."""
        return _is_here(entry) or self._is_small(entry) or entry.kept_at.get(node) is False

    def arrived(self, identity: ObjectId) -> None:
        """An object that was awaited is here, or could not be had: then sweep() tries again."""
        entry = self._directory.entries.get(identity)
        if entry is not None and _is_here(entry):
            for node in sorted(self._awaited.pop(identity, ())):
                self._directory.commands.append(TellEntrusted(node, identity))

    # -- as time goes ------------------------------------------------------------------------------

    def node_lost(self, node: NodeId) -> None:
        """A node is gone, with all that it has kept or was about to."""
        for identity, other in self.other.items():
            if other == node:
                self.other[identity] = b""
                self._there.discard(identity)

    def dropped(self, identity: ObjectId) -> None:
        """Nobody refers to an object any more."""
        self._kept.discard(identity)
        self._awaited.pop(identity, None)
        if self.other.pop(identity, None) is not None:
            self._there.discard(identity)
            if self._questions:
                self._answer()

    def sweep(self) -> None:
        """A few times a second: other nodes may have gone, or be there to keep something."""
        directory = self._directory
        for identity in [each for each in self._kept if not directory.is_foreign(each)]:
            self._kept.discard(identity)  # Its home is dead, and this is the successor.
            self.other.setdefault(identity, b"")
        for identity, other in self.other.items():
            entry = directory.entries[identity]
            if directory.is_foreign(identity):
                is_kept = other == directory.homes.of(identity)
            else:
                is_kept = other in entry.kept_at
            if not is_kept:
                self.other[identity] = b""
        self._ask([identity for identity, other in self.other.items() if not other])
        for identity in list(self._awaited):
            if COPIES not in directory.entries[identity].waiters:
                directory.locate(COPIES, [identity], Purpose.GET)
        self._answer()

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        entries = self._directory.entries
        assert self._there <= self.other.keys() <= entries.keys()
        assert self._kept <= entries.keys()
        assert self._awaited.keys() <= entries.keys()


def _is_here(entry: Entry) -> bool:
    return entry.offset >= 0 or entry.file is not None
