"""The object directory: shared objects and actors' references, and who holds them.

What    An entry exists from the moment a reference escapes its process until nobody holds it:
        no process (signed units, because a transfer and a release may cross), no object that
        contains it. A process that was told where an object lies has it pinned there.
        Of an object of another node, the *home*, an entry counts this node's own holders; the
        home counts this node as one while there are any, and knows who has a copy.
Never   touches memory or files: it says which extent or file is free.
"""

from __future__ import annotations

from typing import Any

from zray.protocol import outcome
from zray.protocol.ids import NodeId, ObjectId, ProcessId, owner_of
from zray.protocol.purposes import Purpose

from .drain import Evacuation
from .orphaned_results import left_behind
from .ownership import Homes
from .reconstruction import Reconstruction
from .replication import SecondCopies
from .types import (
    ESTATE,
    LINEAGE,
    TAKEOVER,
    Absent,
    CancelPull,
    Command,
    CopyGone,
    DeleteSpilled,
    Entry,
    Found,
    FreeExtent,
    Locate,
    Pull,
    ReleaseAt,
    Restore,
    Serve,
    StoredHere,
    Unreferenced,
)

_PULLS_MAX = 3
"""In a row, before those who wait are told that it cannot be had."""


class ObjectDirectory:
    """All shared objects of one node."""

    def __init__(self, home: NodeId = b"") -> None:
        self.home = home
        """This node; b"" where there are no others."""
        self.entries: dict[ObjectId, Entry] = {}
        self.alive: set[ProcessId] = {LINEAGE, TAKEOVER, ESTATE}
        """Whose holds count: processes of this node, and other nodes."""
        self.nodes: set[NodeId] = set()
        """Other nodes that are there."""
        self.gone: set[NodeId] = set()
        self.held_by: dict[ProcessId, set[ObjectId]] = {}
        self._awaited_by: dict[ProcessId, set[ObjectId]] = {}
        """What each waits for. It may hold far more than that."""
        self.actors: set[ObjectId] = set()
        """Living actors of this node."""
        self.commands: list[Command] = []
        self.homes = Homes(self, resolve=self._resolve, settle=self._settle)
        self.is_foreign = self.homes.is_foreign
        """Whether another node keeps an object's books."""
        self.evacuation = Evacuation(self)
        self.copies = SecondCopies(self, resolve=self._resolve)
        self.reconstruction = Reconstruction(
            self, resolve=self._resolve, refuse=self._refuse, settle=self._settle
        )
        self.owner_died_outcome = b""
        """Set by the node: the outcome of what a dead process never published."""
        self.lost_outcome = b""
        self.home_died_outcome = b""
        """Of what the dead node's processes owned and this node has no copy of."""
        self.copies_died_outcome = b""
        """Of what only dead nodes had."""

    def process_joined(self, process: ProcessId) -> None:
        """Count a process's references from here on."""
        self.alive.add(process)

    def entry(self, identity: ObjectId) -> Entry:
        """Return what is known of an object, from now on if nothing was."""
        entry = self.entries.get(identity)
        if entry is None:
            entry = self.entries[identity] = Entry()
            entry.known = self.is_foreign(identity)  # Its home says whether there is such a one.
            if self.homes.is_inherited(identity):
                entry.known = True
                if not self.homes.gathers(identity):
                    entry.outcome = self.copies_died_outcome
            if identity in self.actors:
                # All had let go of it, and somebody has found it by its name before it ended.
                entry.counts_handles()
        return entry

    def add(self, identity: ObjectId, entry: Entry, holder: bytes, units: int) -> None:
        """Count units of a holder, more or less."""
        if len(holder) == 8 and holder not in self.alive:
            return
        left = entry.holders.get(holder, 0) + units
        if left:
            entry.holders[holder] = left
            if len(holder) == 8:
                self.held_by.setdefault(holder, set()).add(identity)
        else:
            entry.holders.pop(holder, None)
            if len(holder) == 8:
                self.held_by.get(holder, set()).discard(identity)
                if entry.registered != holder:
                    entry.pinned.discard(holder)
        self.homes.tell(identity, entry)

    def _settle(self, identity: ObjectId, entry: Entry) -> None:
        """Drop an entry that nobody holds."""
        if entry.holders or entry.waiters or entry.registered is not None:
            return
        if self.entries.pop(identity, None) is None:
            return
        self.evacuation.dropped(identity)
        self.reconstruction.dropped(identity)
        self.copies.dropped(identity)
        if entry.is_actor:
            self.commands.append(Unreferenced(identity))
        if entry.held_at_home:
            self.commands.append(ReleaseAt(self.homes.of(identity), identity))
        if entry.pulling is not None:
            self.commands.append(CancelPull(identity))
        for node in sorted(entry.kept_at):
            self.commands.append(ReleaseAt(node, identity))
        self._drop_value(identity, entry)

    def _drop_value(self, identity: ObjectId, entry: Entry) -> None:
        if entry.offset >= 0:
            self.commands.append(FreeExtent(entry.offset))
            entry.offset = -1
        copies, entry.copies = entry.copies, []
        self.commands.extend(map(FreeExtent, copies))
        if entry.file is not None:
            self.commands.append(DeleteSpilled(identity, entry.file))
            entry.file = None
        contained, entry.contained = entry.contained, []
        for inner in contained:
            found = self.entries.get(inner)
            if found is not None:
                self.add(inner, found, identity, -1)
                self._settle(inner, found)

    # -- what processes say ----------------------------------------------------------------------

    def share(
        self,
        process: ProcessId,
        identity: ObjectId,
        found: bytes | None,
        contained: list[ObjectId],
        *,
        first: bool,
    ) -> None:
        """SHARE: the owner's reference escapes, or (not ``first``) its outcome has arrived."""
        if first:
            entry = self.entry(identity)
            entry.known = True
            self.add(identity, entry, process, 1)
        else:
            known = self.entries.get(identity)
            if known is None:
                return  # Everybody has let go of it before it had a value.
            entry = known
        if found is not None and entry.outcome is None:
            self.contain(identity, entry, contained)
            self._resolve(identity, entry, found)
        self._settle(identity, entry)

    def contain(self, identity: ObjectId, entry: Entry, contained: list[ObjectId]) -> None:
        """Let an object hold what its value contains."""
        entry.contained.extend(contained)
        for inner in contained:
            self.add(inner, self.entry(inner), identity, 1)

    def register(
        self,
        process: ProcessId,
        identity: ObjectId,
        offset: int,
        nbytes: int,
        contained: list[ObjectId],
        holder: ProcessId,
    ) -> None:
        """REGISTER: an extent holds this sealed object, for ``holder``."""
        entry = self._made(process, identity, contained, holder)
        if entry.outcome is not None and entry.outcome != self.copies_died_outcome:
            # A crashed worker had made it before, and may or may not have told its caller: all
            # copies stay until the object goes.
            entry.copies.append(offset)
        else:
            entry.offset, entry.nbytes = offset, nbytes
            self._resolve(identity, entry, outcome.stored(offset, nbytes))
        if self.homes.of(holder) in entry.holders:
            self.commands.append(StoredHere(identity, nbytes, holder))
        self._settle(identity, entry)

    def hold_for(
        self, process: ProcessId, identity: ObjectId, held: list[ObjectId], holder: ProcessId = b""
    ) -> None:
        """HOLD_FOR: a result on its way to its holder (its owner) by itself holds these."""
        holder = holder or owner_of(identity)
        entry = self._made(process, identity, held, holder)
        if self.homes.of(identity) in entry.holders:
            self.commands.append(StoredHere(identity, -1, holder))
        self._settle(identity, entry)

    def _made(
        self, maker: ProcessId, identity: ObjectId, contained: list[ObjectId], owner: ProcessId
    ) -> Entry:
        entry = self.entry(identity)
        entry.known, entry.maker = True, maker
        self.contain(identity, entry, contained)
        home = self.homes.of(identity)
        if self.is_foreign(identity) and self.homes.of(owner) != self.home:
            if home not in entry.holders and home not in self.gone:
                self.alive.add(home)  # Its link may be on its way to us still.
                self.add(identity, entry, home, 1)
        elif owner in self.alive:
            entry.registered = owner
            entry.pinned.add(owner)
        return entry

    def _resolve(self, identity: ObjectId, entry: Entry, found: bytes) -> None:
        entry.outcome = found
        waiters, entry.waiters = entry.waiters, {}
        for process, purpose in sorted(waiters.items()):
            self._awaited_by[process].discard(identity)
            self._tell(process, identity, entry, purpose)

    def _tell(self, process: ProcessId, identity: ObjectId, entry: Entry, purpose: int) -> None:
        """Tell who waits what is known, or see to it that the value comes here."""
        assert entry.outcome is not None
        if entry.outcome is self.copies_died_outcome and not self.is_foreign(identity):
            self.awaits(process, identity, entry, purpose)
            if not self.homes.gathers(identity):
                self.reconstruction.wanted(identity, entry)
        elif process in self.nodes:
            self._answer_node(process, identity, entry, purpose)
        elif entry.offset >= 0:
            if process == self.home:
                self.commands.append(Serve(identity, entry.offset, entry.nbytes))
                return
            if process in entry.holders or process == entry.registered:
                entry.pinned.add(process)
            self.commands.append(Locate(process, identity, entry.outcome))
        elif purpose == Purpose.PLACE and (entry.file is not None or entry.places):
            self.commands.append(Locate(process, identity, outcome.ELSEWHERE_OUTCOME))
        elif entry.file is not None:
            self.awaits(process, identity, entry, purpose)
            if not entry.restoring:
                entry.restoring = True
                self.commands.append(Restore(identity))
        elif process == self.home:
            self.commands.append(Absent(identity))
        elif entry.places:
            self.awaits(process, identity, entry, purpose)
            self.pull(identity, entry)
        else:
            self.commands.append(Locate(process, identity, entry.outcome))

    def awaits(self, process: ProcessId, identity: ObjectId, entry: Entry, purpose: int) -> None:
        """Have a process told when there is a value."""
        entry.awaits(process, purpose)
        self._awaited_by.setdefault(process, set()).add(identity)

    def _refuse(self, identity: ObjectId, entry: Entry, found: bytes) -> None:
        """Tell those who wait an error that is theirs alone: the next may have better luck."""
        waiters, entry.waiters = entry.waiters, {}
        for process in sorted(waiters):
            self._awaited_by[process].discard(identity)
            if process == self.home:
                self.commands.append(Absent(identity))
            elif process in self.nodes:
                self.commands.append(Found(process, identity, found, -1, ()))
            else:
                self.commands.append(Locate(process, identity, found))

    # -- other nodes -----------------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """Count what another node holds, and what it keeps for this one.

        One that was lost with its connection may come back: then it has dropped all it kept for
        us, and counts us anew.
        """
        self.nodes.add(node)
        self.alive.add(node)
        if node in self.gone:
            self.gone.discard(node)
            self.homes.came_back(node)

    def pull(self, identity: ObjectId, entry: Entry) -> None:
        """Have a value brought here, as urgently as those who wait for it need it."""
        purpose = min(entry.waiters.values(), default=Purpose.GET)
        if entry.pulling is None or purpose < entry.pulling:
            entry.pulling = purpose
            self.commands.append(Pull(identity, entry.nbytes, tuple(entry.places), purpose))

    def _answer_node(self, node: NodeId, identity: ObjectId, entry: Entry, purpose: int) -> None:
        """Name the nodes that have the value, or that were told so a moment ago.

        Who pulls it is named to the next: of an object that many pull, each sends on what it has.
        """
        assert entry.outcome is not None
        sources = entry.sources_for(node, self.home)
        if sources:
            self.commands.append(Found(node, identity, None, entry.nbytes, sources))
            if purpose < Purpose.PLACE:
                entry.places[node] = None
        elif entry.outcome == outcome.ELSEWHERE_OUTCOME and not entry.kept_at.get(node):
            entry.outcome = self.copies_died_outcome  # Only who asks is said to have it.
            self._tell(node, identity, entry, purpose)
        elif entry.outcome == outcome.ELSEWHERE_OUTCOME:  # It has made it since it has asked.
            self.commands.append(Found(node, identity, self.copies_died_outcome, -1, ()))
        else:
            self.commands.append(Found(node, identity, entry.outcome, -1, ()))

    def found(
        self, identity: ObjectId, found: bytes | None, nbytes: int, sources: list[NodeId]
    ) -> None:
        """FOUND: the home's answer to LocateAt."""
        entry = self.entries.get(identity)
        if entry is None or entry.asked is None:
            return
        entry.asked = None
        if entry.outcome is not None:
            return  # It was made here meanwhile.
        if found is None:
            entry.nbytes, entry.places = nbytes, dict.fromkeys(sources)
            found = outcome.ELSEWHERE_OUTCOME if sources else self.copies_died_outcome
        self._resolve(identity, entry, found)
        self._settle(identity, entry)

    def stored_at(self, node: NodeId, identity: ObjectId, nbytes: int, holder: ProcessId) -> None:
        """STORED_AT: another node keeps an object of a process of ours, or what it contains."""
        entry = self.entry(identity)
        entry.known = True
        entry.kept_at.setdefault(node, False)
        if holder in self.alive:
            entry.registered, entry.maker = holder, node
        if nbytes >= 0 and entry.outcome in (None, self.copies_died_outcome):
            entry.nbytes = nbytes
            entry.kept_at[node] = True
            entry.places[node] = None
            entry.unserved = 0
            self._resolve(identity, entry, outcome.ELSEWHERE_OUTCOME)
        elif nbytes >= 0 and not entry.kept_at[node]:
            # Of a second execution: its bytes may be others, and must not mix with the first's.
            self._drop_place(identity, entry, node)
        self._settle(identity, entry)

    def copy_gone(self, node: NodeId, identities: list[ObjectId]) -> None:
        """COPY_GONE: the node dropped its copy of each of these, or did not get it."""
        for identity in identities:
            entry = self.entries.get(identity)
            if entry is not None and not entry.kept_at.get(node):
                entry.unserved += 1
                is_sure = any(map(entry.kept_at.get, entry.places))
                if entry.unserved >= _PULLS_MAX and not is_sure and not self.is_foreign(identity):
                    # They may have parts of it, and wait for each other.
                    is_over = self.reconstruction.can_make(identity)
                    entry.places = {} if is_over else entry.places
                self._drop_place(identity, entry, node)

    def _drop_place(self, identity: ObjectId, entry: Entry, node: NodeId) -> None:
        entry.places.pop(node, None)
        if entry.is_lost and not self.is_foreign(identity):
            self._resolve(identity, entry, self.copies_died_outcome)

    def pulled(self, identity: ObjectId, offset: int, nbytes: int) -> None:
        """A copy is here."""
        entry = self.entries.get(identity)
        if entry is None or entry.pulling is None:
            self.commands.append(FreeExtent(offset))
            return
        entry.pulling = None
        entry.failures = 0
        entry.offset, entry.nbytes = offset, nbytes
        if self.is_foreign(identity):
            entry.places.clear()
        self.evacuation.arrived(identity, entry)
        self._resolve(identity, entry, outcome.stored(offset, nbytes))
        self._settle(identity, entry)

    def pull_failed(self, identity: ObjectId, found: bytes, *, no_room: bool) -> None:
        """A pull came to nothing: for want of memory here, or of a node that could send it."""
        entry = self.entries.get(identity)
        if entry is None or entry.pulling is None:
            return
        entry.pulling = None
        self.evacuation.dropped(identity)
        entry.failures = 0 if no_room else entry.failures + 1
        again = 0 < entry.failures < _PULLS_MAX and bool(entry.waiters)
        waits = False
        if self.is_foreign(identity):
            waits = self.homes.pull_failed(identity, entry, again=again, no_room=no_room)
        elif not no_room:
            entry.places = {node: None for node in entry.places if entry.kept_at.get(node)}
            if not entry.places or (
                entry.waiters and not again and self.reconstruction.can_make(identity)
            ):
                entry.places.clear()  # Who has it can't be reached: it may be made again.
                self._resolve(identity, entry, self.copies_died_outcome)
            elif again:
                self.pull(identity, entry)
        if not waits and entry.pulling is None:
            entry.failures = 0
            if entry.outcome is not self.copies_died_outcome:  # Else they were told, or wait on.
                self._refuse(identity, entry, found)
        self._settle(identity, entry)

    def node_lost(self, node: NodeId) -> None:
        """A node is gone: what only it had is lost. Its holds stay until bury()."""
        self.nodes.discard(node)
        self.gone.add(node)
        self.copies.node_lost(node)
        for identity, entry in list(self.entries.items()):
            entry.waiters.pop(node, None)
            entry.kept_at.pop(node, None)
            entry.places.pop(node, None)
            if self.is_foreign(identity) and self.homes.of(identity) == node:
                self.homes.lost(identity, entry)
            elif entry.is_lost:
                if self.is_foreign(identity):
                    entry.outcome = None  # Who needs it asks its home again.
                else:
                    self._resolve(identity, entry, self.copies_died_outcome)
            self._settle(identity, entry)
        self._awaited_by.pop(node, None)
        self.commands += left_behind(self.entries, node)

    def is_copy(self, identity: ObjectId, entry: Entry) -> bool:
        """Return whether an object in memory is kept by another node that is there."""
        home = self.homes.of(identity)
        if self.is_foreign(identity):
            return home in self.nodes and home not in entry.holders
        return any(kept and node in entry.places for node, kept in entry.kept_at.items())

    def drop_copy(self, identity: ObjectId) -> bool:
        """Free the extent of a copy that nobody has mapped; False where it must stay."""
        entry = self.entries[identity]
        if entry.pinned or entry.copies or entry.offset < 0 or not self.is_copy(identity, entry):
            return False
        if identity in self.copies.other:
            return False  # It is to be at two nodes.
        self.commands.append(FreeExtent(entry.offset))
        entry.offset = -1
        if self.is_foreign(identity):
            entry.outcome = None
            self.commands.append(CopyGone(identity))
        else:
            entry.outcome = outcome.ELSEWHERE_OUTCOME
        return True

    def serve(self, identity: ObjectId) -> None:
        """The bulk thread asks for an object on behalf of another node: Serve or Absent."""
        entry = self.entries.get(identity)
        if entry is None or (entry.offset < 0 and entry.file is None):
            self.commands.append(Absent(identity))
        else:
            self._tell(self.home, identity, entry, Purpose.GET)

    # -- what processes say, continued -----------------------------------------------------------

    def knows(self, identities: list[ObjectId]) -> bool:
        """Return whether somebody has told of every one of these."""
        return all(
            self.is_foreign(identity)
            or ((entry := self.entries.get(identity)) is not None and entry.known)
            for identity in identities
        )

    def hold(self, process: ProcessId, identities: list[ObjectId]) -> None:
        """HOLD: the process has a reference to each of these."""
        for identity in identities:
            self.add(identity, self.entry(identity), process, 1)

    def transfer(self, giver: ProcessId, receiver: ProcessId, identities: list[ObjectId]) -> None:
        """TRANSFER: the giver, a holder of each of these, takes a hold for the receiver."""
        for identity in identities:
            entry = self.entries.get(identity)
            if entry is None or not (giver in entry.holders or giver == entry.registered):
                continue  # It claims what it does not have.
            self.add(identity, entry, receiver, 1)
            if entry.offset >= 0 and receiver in entry.holders:
                entry.pinned.add(receiver)
            self._settle(identity, entry)

    def hold_certain(
        self, process: ProcessId, identities: list[ObjectId]
    ) -> list[tuple[ObjectId, bytes | None]]:
        """HOLD as a request: where each lies now, pinned; None: it is gone or not in memory."""
        answers: list[tuple[ObjectId, bytes | None]] = []
        for identity in identities:
            entry = self.entries.get(identity)
            if entry is None and self.is_foreign(identity):
                entry = self.entry(identity)
            if entry is None or not entry.known:
                answers.append((identity, None))
                continue
            self.add(identity, entry, process, 1)
            if entry.outcome in (None, self.copies_died_outcome) or entry.is_away:
                answers.append((identity, outcome.ELSEWHERE_OUTCOME))
                continue
            if entry.offset >= 0:
                entry.pinned.add(process)
            answers.append((identity, entry.outcome))
        return answers

    def release(
        self, process: ProcessId, deltas: list[tuple[ObjectId, int]], results: list[ObjectId]
    ) -> None:
        """RELEASE: the process gives up units of each, and what was made for it."""
        for identity, units in deltas:
            entry = self.entries.get(identity)
            if entry is None:
                continue
            self.add(identity, entry, process, -units)
            has_copy = process in entry.places and not entry.kept_at.get(process)
            if has_copy and process not in entry.holders:
                self._drop_place(identity, entry, process)
            self._settle(identity, entry)
        for identity in results:
            entry = self.entries.get(identity)
            if entry is not None and entry.registered == process:
                entry.registered = None
                if process not in entry.holders:
                    entry.pinned.discard(process)
                self._settle(identity, entry)

    def locate(
        self, process: ProcessId, identities: list[ObjectId], purpose: int = Purpose.GET
    ) -> None:
        """LOCATE: tell the process each outcome, when it is there; and where, for Purpose.PLACE."""
        for identity in identities:
            entry = self.entries.get(identity)
            if entry is None or not entry.known:
                if process in self.nodes:
                    self.commands.append(Found(process, identity, self.lost_outcome, -1, ()))
                    continue
                alive = owner_of(identity) in self.alive or self.is_foreign(identity)
                found = self.lost_outcome if alive else self.owner_died_outcome
                self.commands.append(Locate(process, identity, found))
            elif entry.outcome is None:
                if self.is_foreign(identity):
                    self.homes.ask(identity, entry, process, purpose)
                elif owner_of(identity) in self.alive or self.homes.gathers(identity):
                    self.awaits(process, identity, entry, purpose)
                elif process in self.nodes:
                    found = self.owner_died_outcome
                    self.commands.append(Found(process, identity, found, -1, ()))
                else:
                    self.commands.append(Locate(process, identity, self.owner_died_outcome))
            else:
                self._tell(process, identity, entry, purpose)

    def is_awaited_by(self, process: ProcessId) -> bool:
        """Return whether a process waits for an object that it holds."""
        held = self.held_by.get(process, ())
        return any(process in self.entries[each].waiters for each in held)

    def is_being_served(self, process: ProcessId) -> bool:
        """Return whether a process waits for values, and all of them are on their way to memory."""
        awaited = [self.entries[each] for each in self._awaited_by.get(process, ())]
        return bool(awaited) and all(
            entry.restoring or entry.pulling is not None for entry in awaited
        )

    def process_died(self, process: ProcessId) -> None:
        """Drop all that a dead process held; what it never published is lost."""
        self.alive.discard(process)
        for identity in sorted(self.held_by.pop(process, ())):
            entry = self.entries.get(identity)
            if entry is not None:
                entry.holders.pop(process, None)
                self.homes.tell(identity, entry)
        for identity, entry in list(self.entries.items()):
            entry.pinned.discard(process)
            entry.waiters.pop(process, None)
            if entry.registered == process:
                entry.registered = None
            is_its_own = owner_of(identity) == process and not self.is_foreign(identity)
            if is_its_own and entry.outcome is None and not entry.is_actor:
                self._resolve(identity, entry, self.owner_died_outcome)
            self._settle(identity, entry)
        self._awaited_by.pop(process, None)
        self.commands += left_behind(self.entries, process)

    # -- actors ----------------------------------------------------------------------------------

    def actor_created(self, process: ProcessId, actor: ObjectId) -> None:
        """Count handles of an actor; its creator has the first."""
        self.actors.add(actor)
        (entry := self.entry(actor)).counts_handles()
        self.add(actor, entry, process, 1)
        self._settle(actor, entry)  # Its creator may have died before we came to this.

    def actor_inherited(self, actor: ObjectId) -> None:
        """Count handles of an actor of a dead home, as others tell of them."""
        self.actors.add(actor)
        self.entry(actor).counts_handles()

    def actor_ended(self, actor: ObjectId) -> None:
        """Who finds its name finds nobody."""
        self.actors.discard(actor)

    # -- spilling --------------------------------------------------------------------------------

    def stored(self) -> list[tuple[ObjectId, Entry]]:
        """Return the objects that lie in memory: what only lineage needs first, then by age."""
        here = [(identity, entry) for identity, entry in self.entries.items() if entry.offset >= 0]
        return sorted(here, key=lambda row: row[1].holders.keys() != {LINEAGE})

    def unpinned(self, process: ProcessId, identities: list[ObjectId]) -> None:
        """UNPINNED: the process has forgotten where these lie."""
        for identity in identities:
            entry = self.entries.get(identity)
            if entry is not None:
                entry.pinned.discard(process)

    def spilled(self, identity: ObjectId, file: Any) -> bool:
        """A copy is on disk: free the extent. False: the object went or was pinned meanwhile."""
        entry = self.entries.get(identity)
        if entry is None or entry.pinned or entry.offset < 0:
            return False
        if entry.copies:
            return False  # Somebody may have been told of a copy: it stays where it is.
        entry.file = file
        self.commands.append(FreeExtent(entry.offset))
        entry.offset = -1
        entry.outcome = outcome.ELSEWHERE_OUTCOME
        return True

    def restored(self, identity: ObjectId, offset: int) -> bool:
        """The object is in memory again; False: nobody wants it any more."""
        entry = self.entries.get(identity)
        if entry is None or not entry.restoring:
            return False
        entry.restoring = False
        entry.offset = offset
        self.commands.append(DeleteSpilled(identity, entry.file))
        entry.file = None
        self._resolve(identity, entry, outcome.stored(offset, entry.nbytes))
        self._settle(identity, entry)  # Who waited may have let go of it meanwhile.
        return True

    def restore_failed(self, identity: ObjectId, found: bytes) -> None:
        """The spilled copy can't be read, or memory can't be had: tell those who wait."""
        entry = self.entries.get(identity)
        if entry is None:
            return
        entry.restoring = False
        self._refuse(identity, entry, found)
        self._settle(identity, entry)

    # -- for people and tests --------------------------------------------------------------------

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        for identity, entry in self.entries.items():
            entry.check(identity.hex())
            assert all(identity in self._awaited_by[each] for each in entry.waiters)
            assert entry.registered is None or entry.registered in self.alive
            for holder in entry.holders:
                assert len(holder) == 16 or holder in self.alive
                assert len(holder) == 8 or holder in self.entries
            for inner in entry.contained:
                assert self.entries[inner].holders.get(identity), "a contained object is not held"
            assert entry.pinned <= self.alive
            if entry.outcome not in (None, self.copies_died_outcome):
                assert Purpose.PLACE not in entry.waiters.values()
            assert self.home not in entry.places
            if not self.is_foreign(identity):  # A foreign one's home may reach whom we don't.
                assert not entry.places.keys() & self.gone
            home = self.homes.of(identity)
            if self.is_foreign(identity) and home not in self.gone:
                held = any(holder != home for holder in entry.holders)
                assert entry.held_at_home == held, f"{identity.hex()} is counted wrong at home"
        self.copies.check()
        offsets = [entry.offset for entry in self.entries.values() if entry.offset >= 0]
        offsets += [offset for entry in self.entries.values() for offset in entry.copies]
        assert len(offsets) == len(set(offsets)), "two objects in one extent"
