"""Values that go to another node with the answer where they are.

What    To ask where an object lies takes one message to its home and back, and to pull it another
        two, each through the threads of both nodes. Of an object of middle size that costs more
        than its bytes. So a home that has the value itself sends it with FOUND, and the node that
        has asked keeps it instead of a pull. And a home whose object another node keeps, such as
        the result of a call, asks that node for the value before it pulls.
Never   holds up what nodes say to each other: of values a link has no more waiting than it sends
        in some milliseconds. Waits for memory, or keeps a value beside it. The others are pulled.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zray import errors
from zray.net.peer_router import Payload
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId, ObjectId
from zray.protocol.outcome import ON_DISK

from ..peers.members import Members
from .allocator import Extent
from .directory import ObjectDirectory
from .store import Store
from .types import Pull

ALONG_BYTES = (1 << 20) + 4096
"""One MiB of numbers, and what a value has around them."""


class ValuesAlong:
    """Those of one node.

    Args:
        node: this one.
        members: the other nodes.
        directory: of its objects.
        store: their memory.
    """

    def __init__(
        self, node: NodeId, members: Members, *, directory: ObjectDirectory, store: Store
    ) -> None:
        self._node = node
        self._members = members
        self._directory = directory
        self._store = store
        self._come: tuple[ObjectId, Payload] | None = None
        """The value that an answer had with it, while that is obeyed."""
        self._asked: dict[ObjectId, tuple[NodeId, Pull]] = {}
        """Objects of ours that another node was asked for."""
        self.counts = {"received_bytes": 0, "sent_bytes": 0}

    # -- at the home -------------------------------------------------------------------------------

    def to_send(self, node: NodeId, rows: list[Any]) -> tuple[Payload, ...]:
        """Return the value of the first of these rows of a FOUND, or nothing; may change places."""
        member = self._members.get(node)
        if member is None or self._members.is_clogged(member.link):
            return ()
        for place, (identity, found, nbytes, sources) in enumerate(rows):
            entry = self._directory.entries.get(identity)
            if (
                found is None
                and nbytes <= ALONG_BYTES
                and sources[0] == self._node
                and entry is not None
                and 0 <= entry.offset < ON_DISK  # Nobody else waits here for a disk.
                and node in entry.places  # Else it has asked for the place alone.
            ):
                rows[0], rows[place] = rows[place], rows[0]
                return self._copied(entry.offset, nbytes)
        return ()

    def _copied(self, offset: int, nbytes: int) -> tuple[Payload, ...]:
        """Return a copy: the extent may be another object's before the link has sent it."""
        self.counts["sent_bytes"] += nbytes
        return (self._store.segment.copied(offset, nbytes),)

    # -- at a home whose object another node keeps -------------------------------------------------

    def ask(self, pull: Pull, sources: Sequence[NodeId]) -> bool:
        """Ask who keeps an object of ours for its value; False: it is to be pulled.

        Args:
            pull: what the directory wants.
            sources: those of its nodes that may send.
        """
        if pull.object in self._asked:
            return True
        if pull.nbytes > ALONG_BYTES or not sources or self._directory.is_foreign(pull.object):
            return False
        self._asked[pull.object] = sources[0], pull
        self._members.send(sources[0], peer_messages.VALUE, pull.object)
        return True

    def answered(self, node: NodeId, identity: ObjectId) -> Pull | None:
        """Return what that node was asked for; None: it was cancelled, or nobody has asked."""
        asked, pull = self._asked.get(identity, (b"", None))
        if asked != node:
            return None
        del self._asked[identity]
        return pull

    def cancel(self, identity: ObjectId) -> bool:
        """Forget a pull that nobody waits for; False: nobody was asked."""
        return self._asked.pop(identity, None) is not None

    def node_lost(self, node: NodeId) -> list[Pull]:
        """Return what is to be pulled from others now."""
        lost = [pull for asked, pull in self._asked.values() if asked == node]
        for pull in lost:
            del self._asked[pull.object]
        return lost

    def kept(self, node: NodeId, identity: ObjectId) -> tuple[Payload, ...]:
        """Return the value that the home of an object asks for, or nothing: it is to pull it."""
        member, entry = self._members.get(node), self._directory.entries.get(identity)
        if member is None or entry is None or self._members.is_clogged(member.link):
            return ()
        if not 0 <= entry.offset < ON_DISK or entry.nbytes > ALONG_BYTES:
            return ()
        return self._copied(entry.offset, entry.nbytes)

    # -- where it was asked for --------------------------------------------------------------------

    def came(self, identity: ObjectId, value: Payload) -> None:
        """FOUND has this value with it: take() may be asked for it until let_go()."""
        self._come = identity, value

    def let_go(self) -> None:
        """All that follows from the answer is done."""
        self._come = None

    def take(self, pull: Pull) -> bool:
        """Keep the value that has come of an object; False: it has to be pulled."""
        if self._come is None or self._come[0] != pull.object:
            return False
        entry = self._directory.entries.get(pull.object)
        if entry is None or entry.pulling is None:
            return True  # A second one of those who wait was in more of a hurry than the first.
        extent = self._store.lease_now(self._node, pull.nbytes)
        if extent is None or not self._write(extent, pull.nbytes, self._come[1]):
            return False
        self.counts["received_bytes"] += pull.nbytes
        self._store.registered(extent.offset)
        self._directory.pulled(pull.object, extent.offset, pull.nbytes)
        return True

    def _write(self, extent: Extent, nbytes: int, value: Payload) -> bool:
        """Return whether the extent has the value now; else it is free again."""
        segment = self._store.segment
        try:
            if extent.fresh:
                segment.commit(extent.offset, extent.nbytes)
            is_whole = segment.fill(extent.offset, nbytes, value)
        except errors.ObjectStoreFullError:  # The machine has no memory left.
            is_whole = False
        if not is_whole:
            self._store.freed(self._node, [extent.offset])
        return is_whole
