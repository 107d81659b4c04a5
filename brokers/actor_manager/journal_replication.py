"""The journals of actors that live here, and the copies that others have.

What    A worker says that a journal has grown, and holds replies back until the actor's home has it
        as well, or, where it lives at home, the successor of this node. One part is under way at a
        time; what grows meanwhile goes with the next. What a disk does not take is sent again.
Never   reads what a journal says, but for the objects that it names.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Callable

from zray._records import define
from zray.protocol import messages, peer_messages
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId, node_of
from zray.protocol.packing import unpackb
from zray.store.journal import (
    Part,
    drop_partial,
    is_partial,
    journal_path,
    read_journal,
    read_part,
    read_progress,
    remove_journal,
    write_part,
)
from zray.store.journal_reader import HELD

from ..peers.members import Members
from ..processes.sender import Post

_PART_BYTES = 1 << 20
_JOURNAL_NAME = re.compile(r"([0-9a-f]{32})\.journal(?:\.copy)?")


@define
class _Copy:
    worker: ProcessId
    keeper: NodeId = b""
    """Who has it; nobody has anything yet of what is said here of another one."""
    file: int = 0
    end: int = 0
    wanted: bool = True
    under_way: bool = False
    progress: tuple[int, int] = (0, 0)
    """Of the calls: how many have ended by what others have, and which one runs."""
    question: int = 0
    """All that the worker has named up to this one is at two nodes."""
    refusal: str = ""
    """Why the keeper could not write the last part."""


class Journals:
    """Those of one node.

    Args:
        node: this one.
        directory: of it.
        members: the other nodes.
        post: to workers.
        host: returns where an actor of ours has its journal; b"": it is none.
        home: returns who has the books of an actor; None: nobody at present.
        successor: returns who takes an actor of ours on when this node is dead; b"": it is not
            known; None: nobody.
        is_leaving: whether another node drains.
    """

    def __init__(
        self,
        node: NodeId,
        directory: str,
        members: Members,
        post: Post,
        *,
        host: Callable[[ActorId], NodeId],
        home: Callable[[ActorId], NodeId | None] = node_of,
        successor: Callable[[ActorId], NodeId | None] = lambda _actor: None,
        is_leaving: Callable[[NodeId], bool] = lambda _node: False,
    ) -> None:
        self._node = node
        self._directory = directory
        self._members = members
        self._post = post
        self._host = host
        self._home = home
        self._successor = successor
        self._is_leaving = is_leaving
        self._copies: dict[ActorId, _Copy] = {}
        self._lacking: dict[ActorId, tuple[int, str]] = {}
        """Actors that are to live here, whose journal had no room: how much it needs, and why."""

    # -- where actors live -------------------------------------------------------------------------

    def grown(self, worker: ProcessId, actor: ActorId) -> None:
        """JOURNALED."""
        copy = self._copies.setdefault(actor, _Copy(worker))
        copy.worker, copy.wanted = worker, True
        self._next(actor, copy)

    def _keeper(self, actor: ActorId) -> NodeId | None:
        home = self._home(actor)
        return self._successor(actor) if home == self._node else home or b""

    def _next(self, actor: ActorId, copy: _Copy) -> None:
        keeper = self._keeper(actor)
        if keeper is not None and keeper != copy.keeper:
            copy.keeper, copy.file, copy.end = keeper, 0, 0
            copy.under_way, copy.wanted = False, True
        if copy.under_way or not copy.wanted or keeper == b"":
            return
        path = journal_path(self._directory, actor)
        try:
            if keeper is None:
                copy.wanted = False
                self._let_go(actor, copy, *read_progress(path))
                return
            part = read_part(path, copy.file, copy.end, _PART_BYTES)
        except FileNotFoundError:
            del self._copies[actor]  # It has ended.
            return
        copy.wanted = not part.page
        copy.under_way = self._send(keeper, peer_messages.JOURNAL_PART, actor, part)
        copy.wanted = copy.wanted or not copy.under_way  # It is out of reach.

    def _let_go(self, actor: ActorId, copy: _Copy, done: int, begun: int) -> None:
        copy.progress = done, begun
        self._post.tell(copy.worker, messages.JOURNAL_KEPT, actor, done, begun, copy.question)

    def copied(self, actor: ActorId, question: int) -> None:
        """What an actor here has named up to this question is at two nodes."""
        copy = self._copies.get(actor)
        if copy is not None:
            copy.question = max(copy.question, question)
            self._let_go(actor, copy, *copy.progress)

    def look(self) -> None:
        """Others may have the copies from now on; a few times a second, and when one is named."""
        for actor, copy in list(self._copies.items()):
            self._next(actor, copy)
        for actor, (nbytes, reason) in list(self._lacking.items()):
            if not is_partial(journal_path(self._directory, actor)):
                del self._lacking[actor]  # It is whole, or the actor has ended.
            elif shutil.disk_usage(self._directory).free > nbytes:
                self._refuse(self._home(actor), actor, reason)

    def why_held(self, worker: ProcessId) -> str:
        """Return what replies of a worker's actors wait for; "": for nothing."""
        for copy in self._copies.values():
            if copy.worker == worker and (copy.wanted or copy.under_way):
                keeper = f"node {copy.keeper.hex()}" if copy.keeper else "another node"
                why = f", which can't write it: {copy.refusal}" if copy.refusal else ""
                return f"its replies wait until {keeper} has a copy of its journal{why}"
        return ""

    def _send(self, node: NodeId, kind: int, actor: ActorId, part: Part, /) -> bool:
        fields = (part.file, part.is_first, part.begin, part.done, part.begun)
        return self._members.send(node, kind, actor, *fields, payloads=(part.data, part.page))

    def kept(self, keeper: NodeId, actor: ActorId, *at: int) -> None:
        """JOURNAL_HAS."""
        file, end, done, begun = at
        copy = self._copies.get(actor)
        if copy is None or copy.keeper != keeper:
            return
        copy.file, copy.end, copy.under_way, copy.refusal = file, end, False, ""
        if done or begun:
            self._let_go(actor, copy, done, begun)
        self._next(actor, copy)

    def refused(self, peer: NodeId, actor: ActorId, reason: str) -> None:
        """JOURNAL_REFUSED: look() sends the part again; what an actor is to begin with, this."""
        copy = self._copies.get(actor)
        if copy is not None and copy.keeper == peer:
            copy.under_way, copy.wanted, copy.refusal = False, True, reason
        elif self._host(actor) == peer:
            self.give(actor, peer)

    def _refuse(self, node: NodeId | None, actor: ActorId, reason: str) -> None:
        if node:
            self._members.send(node, peer_messages.JOURNAL_REFUSED, actor, reason)

    def node_joined(self, keeper: NodeId) -> None:
        """What was under way may be lost."""
        for actor, copy in list(self._copies.items()):
            if copy.keeper == keeper:
                copy.under_way, copy.wanted, copy.file = False, True, 0
                self._next(actor, copy)

    def stored(self) -> list[ActorId]:
        """Return the actors that have a journal, or a partial copy of one, on this node."""
        try:
            names = os.listdir(self._directory)
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOENT):
                raise
            return []  # The node is out of descriptors for now, or its directory was removed.
        matches = filter(None, map(_JOURNAL_NAME.fullmatch, names))
        return sorted({bytes.fromhex(match[1]) for match in matches})

    def over(self, _home: NodeId, actor: ActorId) -> None:
        """JOURNAL_OVER: its actor has ended."""
        self._copies.pop(actor, None)
        remove_journal(self._directory, actor)

    # -- at home, and at its successor -------------------------------------------------------------

    def objects_of(self, actor: ActorId) -> list[ObjectId]:
        """Return what the next life of an actor needs, as far as it is in the journal here."""
        path = journal_path(self._directory, actor)
        if not os.path.exists(path):
            return []
        named = [unpackb(data) for _kind, data in read_journal(path, kind=HELD)]
        return list(dict.fromkeys(identity for each in named for identity in each))

    def arrived(self, host: NodeId, actor: ActorId, part: Part) -> None:
        """JOURNAL_PART."""
        if self._host(actor) != host and self._home(actor) != host:
            # Its next life has begun elsewhere, and what this one says is void. Or we have
            # not heard yet that its home is dead, and who has taken it on.
            self._refuse(host, actor, "it is not known there that the actor lives here")
            return
        try:
            write_part(journal_path(self._directory, actor), part)
        except OSError as error:  # It is as long as before: the same part may follow.
            self._refuse(host, actor, str(error))
            return
        end = part.begin + len(part.data)
        self._members.send(
            host, peer_messages.JOURNAL_HAS, actor, part.file, end, part.done, part.begun
        )

    def is_there(self, node: NodeId) -> bool:
        """Return whether the next life of an actor may begin where the last one was."""
        return node == self._node or (node in self._members and not self._is_leaving(node))

    def give(self, actor: ActorId, host: NodeId) -> None:
        """Send our copy to where the next life begins, ahead of the start.

        Where we have none, that life is the first one that anybody hears of.
        """
        file, end, path = 0, 0, journal_path(self._directory, actor)
        if host == self._node:
            drop_partial(path)  # Who was to complete it is dead.
        while host != self._node and os.path.exists(path):
            part = read_part(path, file, end, _PART_BYTES)
            self._send(host, peer_messages.JOURNAL_GIVEN, actor, part)
            file, end = part.file, part.begin + len(part.data)
            if part.page:
                return

    def given(self, _home: NodeId, actor: ActorId, part: Part) -> None:
        """JOURNAL_GIVEN: a life of this actor is about to begin here, when all of it has come."""
        if part.is_first:
            self._lacking.pop(actor, None)
        elif actor in self._lacking:
            return  # One before it is missing.
        try:
            write_part(journal_path(self._directory, actor), part)
        except OSError as error:
            self._lacking[actor] = part.begin + len(part.data), str(error)
