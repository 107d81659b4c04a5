"""Who keeps the books of an object: this node, another one, or the successor of a dead one.

What    The home of an object counts the nodes that hold it, and knows where its value is. Homes has
        that told and asked. Of a home that is lost nobody knows at first whether it is dead: who
        waits for its objects waits on. When it has a successor, every node says what it holds of
        such objects and which values it has (hand_over()), and the successor has new books of that
        (inherit(), told()). It frees nothing before all have spoken (open()).
Never   decides who the successor is; makes a lost object again (reconstruction.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from zray.protocol import outcome
from zray.protocol.ids import NodeId, ObjectId, ProcessId, node_of
from zray.protocol.purposes import Purpose

from .types import TAKEOVER, Command, CopyGone, Entry, HoldAt, Locate, LocateAt, ReleaseAt

Row = tuple[ObjectId, bool, int, bytes | None]
"""An object, whether a node holds it, the length of the value that it keeps for the home (-1: none)
and a small outcome that it knows."""


Entrusted = tuple[ObjectId, list[ObjectId], bytes | None]
"""An object, what its value contains, and the value's outcome where it is small."""


class _Directory(Protocol):
    """What this uses of the directory that the objects are in."""

    home: NodeId
    entries: dict[ObjectId, Entry]
    held_by: dict[ProcessId, set[ObjectId]]
    alive: set[ProcessId]
    gone: set[NodeId]
    nodes: set[NodeId]
    commands: list[Command]
    home_died_outcome: bytes
    copies_died_outcome: bytes

    def entry(self, identity: ObjectId) -> Entry: ...
    def add(self, identity: ObjectId, entry: Entry, holder: bytes, units: int) -> None: ...
    def contain(self, identity: ObjectId, entry: Entry, contained: list[ObjectId]) -> None: ...
    def awaits(
        self, process: ProcessId, identity: ObjectId, entry: Entry, purpose: int
    ) -> None: ...
    def locate(self, process: ProcessId, identities: list[ObjectId], purpose: int) -> None: ...


class Homes:
    """The homes of the objects of one directory.

    Args:
        directory: their directory.
        resolve: gives an object an outcome, for good.
        settle: drops it where nobody holds it.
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
        """Of dead homes, those that have begun new books; this node among them."""
        self.undecided: set[NodeId] = set()
        """Lost homes that may come back, or have a successor soon."""
        self._silent: dict[NodeId, set[NodeId]] = {}
        """Dead homes whose books this node gathers, and who has not said yet what it has."""

    def of(self, identity: ObjectId) -> NodeId:
        """Return the node that keeps the books of an object; a dead one where nobody does."""
        home = node_of(identity)
        return self.successors.get(home, home)

    def is_foreign(self, identity: ObjectId) -> bool:
        """Return whether another node keeps its books."""
        home, own = node_of(identity), self._directory.home
        return bool(own) and home != own and self.successors.get(home) != own

    def is_inherited(self, identity: ObjectId) -> bool:
        """Return whether this node has its books from a dead one."""
        successor = self.successors.get(node_of(identity))
        return successor is not None and successor == self._directory.home

    def gathers(self, identity: ObjectId) -> bool:
        """Return whether some node may still say that it has the value."""
        return node_of(identity) in self._silent

    # -- what a home is told and asked -------------------------------------------------------------

    def tell(self, identity: ObjectId, entry: Entry) -> None:
        """Have the home of a foreign object count this node while anybody but itself holds it.

        What is kept here for the home alone is no hold of ours: both would wait for each other.
        """
        if not self.is_foreign(identity):
            return
        home, directory = self.of(identity), self._directory
        held = home not in directory.gone and any(holder != home for holder in entry.holders)
        if held != entry.held_at_home:
            entry.held_at_home = held
            if home not in directory.gone:
                directory.commands.append(HoldAt(identity) if held else ReleaseAt(home, identity))

    def ask(self, identity: ObjectId, entry: Entry, process: ProcessId, purpose: int) -> None:
        """A process of ours waits for a foreign object whose value nobody here knows."""
        directory, home = self._directory, self.of(identity)
        if home in directory.gone and home not in self.undecided:
            directory.commands.append(Locate(process, identity, directory.home_died_outcome))
            return
        directory.awaits(process, identity, entry, purpose)
        if home in directory.gone:
            return
        # Who has asked for the place alone is not named to others: now it will have the value.
        if entry.asked is None or purpose < Purpose.PLACE == entry.asked:
            entry.asked = purpose
            directory.commands.append(LocateAt(identity, purpose))

    def _ask_again(self, identity: ObjectId, entry: Entry) -> None:
        if entry.waiters and entry.outcome is None and entry.asked is None:
            entry.asked = min(entry.waiters.values())
            self._directory.commands.append(LocateAt(identity, entry.asked))

    def pull_failed(self, identity: ObjectId, entry: Entry, *, again: bool, no_room: bool) -> bool:
        """The home may know of other nodes that have it by now; returns whether to wait on."""
        home, directory = self.of(identity), self._directory
        if home in directory.gone:
            if no_room:
                return False
            if home in self.undecided:
                _forget_value(entry)
                return True
            self._resolve(identity, entry, directory.home_died_outcome)
            return False
        directory.commands.append(CopyGone(identity))
        if not no_room:
            _forget_value(entry)
            if again:
                self._ask_again(identity, entry)
        return entry.asked is not None

    # -- homes that come and go --------------------------------------------------------------------

    def _at(self, home: NodeId) -> list[tuple[ObjectId, Entry]]:
        entries = self._directory.entries.items()
        return [(identity, entry) for identity, entry in entries if self.of(identity) == home]

    def came_back(self, node: NodeId) -> None:
        """A home that was lost with its connection is there: it has to count us anew."""
        self.undecided.discard(node)
        for identity, entry in self._at(node):
            if entry.outcome == self._directory.home_died_outcome:
                entry.outcome = None
            self.tell(identity, entry)
            self._ask_again(identity, entry)

    def lost(self, identity: ObjectId, entry: Entry) -> None:
        """The home of an object is gone, for a moment or for ever."""
        entry.held_at_home, entry.asked = False, None
        if entry.pulling is None and (entry.outcome is None or entry.is_elsewhere):
            if self.of(identity) in self.undecided:
                _forget_value(entry)
            else:
                self._resolve(identity, entry, self._directory.home_died_outcome)

    def give_up(self, home: NodeId) -> None:
        """A lost home has no successor, and does not come back."""
        self.undecided.discard(home)
        self.stays(home)
        for identity, entry in self._at(home):
            if entry.outcome is None and entry.pulling is None:
                self._resolve(identity, entry, self._directory.home_died_outcome)
            self._settle(identity, entry)

    # -- to the successor of another node ----------------------------------------------------------

    def hand_over(self, homes: Collection[NodeId], successor: NodeId, *, values: bool) -> list[Row]:
        """Return what is here of objects of dead homes, for the node that has their books now.

        Args:
            homes: the dead.
            successor: it has said that it begins new books of them.
            values: keep those that are here for it; else they are this node's alone.
        """
        rows: list[Row] = []
        of_dead = self._of_dead(homes, successor)
        for identity, entry in of_dead:
            self._let_go(identity, entry)
            found, nbytes = None, -1
            if entry.offset >= 0 or entry.file is not None:
                nbytes = entry.nbytes if values else -1
            elif entry.pulling is None and _is_small(entry.outcome) and values:
                found = entry.outcome
            was_held = entry.held_at_home
            entry.held_at_home = any(holder != successor for holder in entry.holders)
            if nbytes >= 0:
                self._directory.add(identity, entry, successor, 1)
            is_news = entry.held_at_home and not was_held
            if is_news or nbytes >= 0 or found is not None:
                rows.append((identity, is_news, nbytes, found))
            self._ask_again(identity, entry)
        for identity, entry in of_dead:  # Now: the end of one may be that of what it contains.
            self._settle(identity, entry)
        return rows

    def _of_dead(
        self, homes: Collection[NodeId], successor: NodeId
    ) -> list[tuple[ObjectId, Entry]]:
        """Return the objects of dead homes; nothing is held for these now, or was said by them.

        What they hold of other homes' objects is another matter.
        """
        directory = self._directory
        here = [each for each in directory.entries.items() if node_of(each[0]) in homes]
        former = {home: self.successors.get(home, home) for home in homes}
        self.undecided.difference_update(homes, former.values())
        self.successors.update(dict.fromkeys(homes, successor))
        for identity, entry in here:
            keeper = former[node_of(identity)]
            if entry.holders.pop(keeper, None) is not None:
                directory.held_by[keeper].discard(identity)
            entry.held_at_home &= keeper == successor  # It is there again, and was told so.
            entry.asked = None
            died = directory.home_died_outcome, directory.copies_died_outcome
            is_unknown = entry.outcome in died or entry.is_elsewhere
            if entry.pulling is None and is_unknown:
                _forget_value(entry)
        return here

    # -- as a successor ----------------------------------------------------------------------------

    def inherit(self, homes: Collection[NodeId], others: Collection[NodeId]) -> None:
        """Begin new books of what had its home at dead nodes.

        Args:
            homes: the dead.
            others: who is to say what it has.
        """
        directory = self._directory
        for identity, entry in self._of_dead(homes, directory.home):
            entry.known = True
            if TAKEOVER not in entry.holders:
                directory.add(identity, entry, TAKEOVER, 1)
        for home in homes:
            self._silent[home] = set(others)

    def told(self, node: NodeId, rows: Iterable[Row]) -> None:
        """HOLDINGS: a node holds these, and has the values of some.

        Of a value one copy counts: another one may be of a second execution, and its bytes others.
        """
        directory = self._directory
        for identity, is_held, nbytes, found in rows:
            entry = directory.entry(identity)
            if self.gathers(identity) and TAKEOVER not in entry.holders:
                directory.add(identity, entry, TAKEOVER, 1)
            if is_held:
                directory.add(identity, entry, node, 1)
            is_wanted = entry.outcome in (None, directory.copies_died_outcome)
            if found is not None and is_wanted:
                self.found(identity, found)
            elif nbytes >= 0 and is_wanted and entry.pulling is None:
                entry.nbytes, entry.kept_at[node], entry.places[node] = nbytes, True, None
                self._resolve(identity, entry, outcome.ELSEWHERE_OUTCOME)
            elif nbytes >= 0:
                directory.commands.append(ReleaseAt(node, identity))
            self._settle(identity, entry)

    def is_lost(self, identity: ObjectId) -> bool:
        """Return whether nobody has said that it has the value of an object."""
        entry = self._directory.entries.get(identity)
        lost = None, self._directory.copies_died_outcome
        return entry is not None and entry.outcome in lost and entry.pulling is None

    def found(self, identity: ObjectId, found: bytes) -> None:
        """The small value of an object of a dead home is known."""
        entry = self._directory.entries[identity]
        if found[0] == outcome.HOLDING:
            self._directory.contain(identity, entry, outcome.held(found)[0])
        self._resolve(identity, entry, found)

    def said_all(self, node: NodeId, homes: Collection[NodeId]) -> None:
        """A node has said all that it has of these homes, or is gone."""
        for home in homes:
            self._silent.get(home, set()).discard(node)

    @property
    def gathered(self) -> list[NodeId]:
        """The dead homes of which everybody has spoken."""
        return [home for home, silent in self._silent.items() if not silent]

    @property
    def gathering(self) -> list[NodeId]:
        """The dead homes whose books this node has begun and not opened."""
        return list(self._silent)

    @property
    def inherited(self) -> list[NodeId]:
        """The dead homes whose books are here."""
        own = self._directory.home
        return [home for home, successor in self.successors.items() if successor == own]

    def objects_of(self, homes: Collection[NodeId]) -> list[tuple[ObjectId, Entry]]:
        """Return the objects of dead homes that are known here."""
        return [row for row in self._directory.entries.items() if node_of(row[0]) in homes]

    def open(self, homes: Collection[NodeId]) -> None:
        """What nobody has by now is lost, and what nobody holds is free."""
        directory = self._directory
        for home in homes:
            self._silent.pop(home, None)
        lost = directory.copies_died_outcome
        for identity, entry in self.objects_of(homes):
            is_lost = entry.outcome is None or entry.outcome is lost
            if is_lost and entry.pulling is None:
                self._resolve(identity, entry, lost)
            self._let_go(identity, entry)
            self._settle(identity, entry)

    def _let_go(self, identity: ObjectId, entry: Entry) -> None:
        if TAKEOVER in entry.holders:
            self._directory.add(identity, entry, TAKEOVER, -1)

    # -- a home that is about to leave -------------------------------------------------------------

    def to_entrust(self) -> list[Entrusted]:
        """Return the objects of this home that would be lost with it, and that others refer to."""
        directory = self._directory
        ahead = [
            identity
            for identity, entry in directory.entries.items()
            if not (entry.is_actor or self.is_foreign(identity))
            and not directory.nodes.isdisjoint(entry.holders)
        ]
        rows: dict[ObjectId, Entrusted] = {}
        while ahead:
            identity = ahead.pop()
            entry = directory.entries.get(identity)
            if entry is None or entry.is_actor or identity in rows or self.is_foreign(identity):
                continue
            is_here = entry.offset >= 0 or entry.file is not None
            is_lost = entry.outcome is None or entry.outcome == directory.copies_died_outcome
            if is_here or not (is_lost or entry.is_elsewhere):
                found = None if is_here else entry.outcome
                rows[identity] = identity, list(entry.contained), found
                ahead += entry.contained
        return list(rows.values())

    def entrusted(self, rows: Iterable[Entrusted]) -> list[ObjectId]:
        """ENTRUST: keep objects whose home is about to leave; returns those that are here."""
        directory = self._directory
        here: list[ObjectId] = []
        for identity, contained, found in rows:
            entry = directory.entry(identity)
            if TAKEOVER not in entry.holders:
                directory.add(identity, entry, TAKEOVER, 1)
            missing = [inner for inner in contained if inner not in entry.contained]
            directory.contain(identity, entry, missing)
            if found is not None and entry.outcome is None:
                self._resolve(identity, entry, found)
            if entry.offset >= 0 or entry.file is not None or _is_small(entry.outcome):
                here.append(identity)
            else:
                directory.locate(TAKEOVER, [identity], Purpose.GET)
        return here

    def stays(self, home: NodeId) -> None:
        """A home does not leave after all, or nobody has its books: nothing is kept for it."""
        for identity, entry in self._at(home):
            self._let_go(identity, entry)
            self._settle(identity, entry)


def _forget_value(entry: Entry) -> None:
    """What a home has said of a value is true no more."""
    entry.outcome = None
    entry.places.clear()


def _is_small(found: bytes | None) -> bool:
    return found is not None and found[0] not in (outcome.STORED, outcome.ELSEWHERE)
