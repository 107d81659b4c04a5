"""What the object directory commands, and what it keeps of one shared object.

What    The vocabulary of directory.py. Some commands are for this node's processes and memory,
        the others for other nodes and for the bulk thread.
Never   changes anything but a single entry, or commands.
"""

from __future__ import annotations

from typing import Any

from zray._records import define
from zray.protocol import outcome
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId

LINEAGE: ProcessId = b"lineage\0"
"""Holds, as if it were a process, what lost objects can't be made again without."""
TAKEOVER: ProcessId = b"takeover"
"""Holds in this way the objects of a dead home until all nodes have said what they hold of them."""
ESTATE: ProcessId = b"estate\0\0"
"""Holds in this way what actors whose node is lost need in their next lives."""
COPIES: ProcessId = b"copies\0\0"
"""Waits, as if it were a process, for values that are to be at two nodes."""

_SOURCES_MAX = 8
"""Nodes named to who asks: some to share the work, and one more round trip if all have died."""

# -- on this node ----------------------------------------------------------------------------------


@define
class Locate:
    """Tell a process the outcome of an object."""

    process: ProcessId
    object: ObjectId
    outcome: bytes


@define
class LocateTicket:
    """Stamp the Locate commands for a process from here on with this ticket of its LOCATE."""

    process: ProcessId
    ticket: int


@define
class FreeExtent:
    """Nobody can read this extent any more."""

    offset: int


@define
class DeleteSpilled:
    """Nobody needs this spilled copy."""

    object: ObjectId
    file: Any


@define
class Restore:
    """Somebody waits for a spilled object: bring it back into memory."""

    object: ObjectId


@define
class LeftBehind:
    """Tell a process what was made for it by somebody who has died."""

    owner: ProcessId
    objects: list[ObjectId]


@define
class Unreferenced:
    """No handle of this actor is left."""

    actor: ObjectId


@define
class Reconstruct:
    """Lost objects are asked for, or their origins changed: go on with that."""


@define
class RunAgain:
    """Run tasks [low, high) of a batch once more, for returns below `returns` that were lost."""

    batch: Any
    low: int
    high: int
    returns: int


# -- between nodes ---------------------------------------------------------------------------------


@define
class HoldAt:
    """A foreign object is held here from now on: its home must know."""

    object: ObjectId


@define
class ReleaseAt:
    """Give up this node's hold of an object at another node."""

    node: NodeId
    object: ObjectId


@define
class LocateAt:
    """Somebody waits for a foreign object: ask its home."""

    object: ObjectId
    purpose: int


@define
class StoredHere:
    """An object of another node's process lies here; nbytes -1: only what it contains does."""

    object: ObjectId
    nbytes: int
    holder: ProcessId


@define
class CopyGone:
    """The copy of a foreign object that its home may believe to be here is not: tell it."""

    object: ObjectId


@define
class Found:
    """Answer another node's LOCATE: an outcome, or where the value lies."""

    node: NodeId
    object: ObjectId
    outcome: bytes | None
    nbytes: int
    sources: tuple[NodeId, ...]


@define
class EntrustTo:
    """Have a node keep an object as well."""

    node: NodeId
    row: tuple[ObjectId, list[ObjectId], bytes | None]
    """The object, what its value contains, and that where it is small."""


@define
class TellEntrusted:
    """Tell a node that what it has entrusted to us is here."""

    node: NodeId
    object: ObjectId


@define
class Copied:
    """All that an actor has named up to this question is at two nodes."""

    actor: ActorId
    question: int


@define
class Pull:
    """Bring an object here from nodes that have it, or are about to; again: it is urgent now."""

    object: ObjectId
    nbytes: int
    sources: tuple[NodeId, ...]
    purpose: int


@define
class CancelPull:
    """Nobody waits for an object that is on its way here."""

    object: ObjectId


@define
class Serve:
    """Answer the bulk thread: an object lies here, and may be sent to others."""

    object: ObjectId
    offset: int
    nbytes: int


@define
class Absent:
    """Answer the bulk thread: an object cannot be sent from here."""

    object: ObjectId


Command = (
    Locate
    | LocateTicket
    | FreeExtent
    | DeleteSpilled
    | Restore
    | LeftBehind
    | Unreferenced
    | Reconstruct
    | RunAgain
    | HoldAt
    | ReleaseAt
    | LocateAt
    | StoredHere
    | CopyGone
    | Found
    | EntrustTo
    | TellEntrusted
    | Copied
    | Pull
    | CancelPull
    | Serve
    | Absent
)


class Entry:
    """One shared object."""

    __slots__ = (
        "asked",
        "contained",
        "copies",
        "failures",
        "file",
        "held_at_home",
        "holders",
        "is_actor",
        "kept_at",
        "known",
        "maker",
        "nbytes",
        "offset",
        "outcome",
        "pinned",
        "places",
        "pulling",
        "registered",
        "restoring",
        "unserved",
        "waiters",
    )

    def __init__(self) -> None:
        self.outcome: bytes | None = None
        self.offset = -1
        self.nbytes = 0
        self.file: Any = None
        self.holders: dict[bytes, int] = {}
        """Units by process or node (8 bytes) or containing object (16 bytes); never zero."""
        self.contained: list[ObjectId] = []
        self.pinned: set[ProcessId] = set()
        self.waiters: dict[ProcessId, int] = {}
        """Processes, other nodes, and this node itself where its bulk thread waits; each with the
        most urgent purpose (zray/protocol/purposes.py) that it has asked for."""
        self.is_actor = False
        self.known = False
        """Whether its owner has told of it, or who made it: a hold alone brings nothing back."""
        self.restoring = False
        self.registered: ProcessId | None = None
        """The owner, while it has not given up what was made for it: one hold, however often a
        task was run to make it. A crash may lose word of one execution and not of another."""
        self.maker: ProcessId | NodeId | None = None
        """Who made it for its owner, at last; where that was on another node: that node."""
        self.copies: list[int] = []
        """Extents that second executions wrote: somebody may have been told of one of them."""
        self.held_at_home = False
        """Of a foreign object: its home counts this node as a holder."""
        self.asked: int | None = None
        """Of a foreign object: for which purpose its home was asked and has not answered."""
        self.kept_at: dict[NodeId, bool] = {}
        """Nodes that keep it, or (False) only what it contains, until we give it up."""
        self.places: dict[NodeId, None] = {}
        """Other nodes that have its value or are about to, in the order in which we heard of it:
        all that its home knows of, or what the home has named to us."""
        self.pulling: int | None = None
        """For which purpose it is on its way here."""
        self.failures = 0
        """Pulls in a row that came to nothing."""
        self.unserved = 0
        """Of an object at home here: how often other nodes did not get it, or dropped it, since one
        of them has said that it keeps it."""

    def awaits(self, process: ProcessId, purpose: int) -> None:
        """Have a process told when there is a value, as urgently as it needs it."""
        self.waiters[process] = min(purpose, self.waiters.get(process, purpose))

    def counts_handles(self) -> None:
        """Count the handles of an actor, which is told of the last one's end."""
        self.is_actor, self.known, self.outcome = True, True, b"\0"

    def sources_for(self, node: NodeId, own: NodeId) -> tuple[NodeId, ...]:
        """Return who has the value or is about to: those that are sure to have it come first."""
        is_here = self.offset >= 0 or self.file is not None
        others = [place for place in self.places if place != node]
        sure = [place for place in others if self.kept_at.get(place)]
        late = [place for place in others if not self.kept_at.get(place)]
        first = [own, *sure] if is_here else sure
        return tuple((first + late[-_SOURCES_MAX:])[:_SOURCES_MAX])

    def check(self, name: str) -> None:
        """Raise AssertionError where it contradicts itself."""
        assert self.holders or self.waiters or self.registered, f"{name} is loose"
        assert self.known or not self.waiters, "somebody waits for news of nothing"
        assert 0 not in self.holders.values()
        assert self.pulling is None or self.offset < 0, "what is here is pulled"

    @property
    def is_away(self) -> bool:
        """Whether it has to be brought into memory first, from disk or from another node."""
        return self.offset < 0 and (self.file is not None or bool(self.places))

    @property
    def is_elsewhere(self) -> bool:
        """Whether it has a value that is not here, in memory or on disk."""
        is_here = self.offset >= 0 or self.file is not None
        return self.outcome == outcome.ELSEWHERE_OUTCOME and not is_here

    @property
    def is_lost(self) -> bool:
        """Whether nobody that we know of has its value any more, and it is not on its way here."""
        return self.is_elsewhere and not self.places and self.pulling is None
