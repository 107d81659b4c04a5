"""Replicates the journal of each actor with survives="node" to a second node.

The worker reports that a journal has grown, and holds its replies back until the replica has caught
up (output commit). The replica is on the actor's owner node, or on that node's successor if the
actor runs on its owner node.

One part of a journal is in flight at a time, and whatever is appended meanwhile goes with the next
part. A part that the receiver cannot write to disk is sent again.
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
    """The node that has the replica. If it changes, replication starts again from the beginning."""
    file: int = 0
    end: int = 0
    wanted: bool = True
    under_way: bool = False
    progress: tuple[int, int] = (0, 0)
    """(done, begun): the number of finished calls in the replica, and the call that is running."""
    question: int = 0
    """All objects that the worker has named up to this request are on two nodes."""
    refusal: str = ""
    """The reason why the replica node could not write the last part."""


class Journals:
    """Both sides of journal replication on one node.

    Args:
        journal_node_of: returns the node that has the journal of an actor of this node, or b"".
        owner_node_of: returns an actor's current owner node, or None during a failover.
        successor: returns the node that takes over an actor of this node: b"" if that is not known
            yet, and None if no node will.
        is_draining: returns whether another node is draining.
    """

    def __init__(
        self,
        node: NodeId,
        directory: str,
        members: Members,
        sender: Post,
        *,
        host: Callable[[ActorId], NodeId],
        home: Callable[[ActorId], NodeId | None] = node_of,
        successor: Callable[[ActorId], NodeId | None] = lambda _actor: None,
        is_leaving: Callable[[NodeId], bool] = lambda _node: False,
    ) -> None:
        self._node = node
        self._directory = directory
        self._members = members
        self._post = sender
        self._host = host
        self._home = home
        self._successor = successor
        self._is_leaving = is_leaving
        self._copies: dict[ActorId, _Copy] = {}
        self._lacking: dict[ActorId, tuple[int, str]] = {}
        """The actors that are to restart here but whose journal could not be written: the bytes
        that it needs, and the error."""

    # -- on the executing node -------------------------------------------------------------------

    def grown(self, worker: ProcessId, actor: ActorId) -> None:
        """Handle JOURNALED: replicate the new part of a journal."""
        replica = self._copies.setdefault(actor, _Copy(worker))
        replica.worker, replica.wanted = worker, True
        self._next(actor, replica)

    def _keeper(self, actor: ActorId) -> NodeId | None:
        owner_node = self._home(actor)
        return self._successor(actor) if owner_node == self._node else owner_node or b""

    def _next(self, actor: ActorId, replica: _Copy) -> None:
        replica_node = self._keeper(actor)
        if replica_node is not None and replica_node != replica.keeper:
            replica.keeper, replica.file, replica.end = replica_node, 0, 0
            replica.under_way, replica.wanted = False, True
        if replica.under_way or not replica.wanted or replica_node == b"":
            return
        path = journal_path(self._directory, actor)
        try:
            if replica_node is None:
                replica.wanted = False
                self._let_go(actor, replica, *read_progress(path))
                return
            part = read_part(path, replica.file, replica.end, _PART_BYTES)
        except FileNotFoundError:
            del self._copies[actor]  # The actor has ended.
            return
        replica.wanted = not part.page
        replica.under_way = self._send(replica_node, peer_messages.JOURNAL_PART, actor, part)
        # If the node is unreachable, retry later.
        replica.wanted = replica.wanted or not replica.under_way

    def _let_go(self, actor: ActorId, replica: _Copy, done: int, begun: int) -> None:
        replica.progress = done, begun
        self._post.tell(replica.worker, messages.JOURNAL_KEPT, actor, done, begun, replica.question)

    def copied(self, actor: ActorId, request: int) -> None:
        """Release the replies that waited for the objects of this request to be replicated."""
        replica = self._copies.get(actor)
        if replica is not None:
            replica.question = max(replica.question, request)
            self._let_go(actor, replica, *replica.progress)

    def look(self) -> None:
        """Retry stalled replication. Called a few times a second, and when the successor
        changes."""
        for actor, replica in list(self._copies.items()):
            self._next(actor, replica)
        for actor, (nbytes, reason) in list(self._lacking.items()):
            if not is_partial(journal_path(self._directory, actor)):
                del self._lacking[actor]  # The journal is complete, or the actor has ended.
            elif shutil.disk_usage(self._directory).free > nbytes:
                self._refuse(self._home(actor), actor, reason)

    def why_held(self, worker: ProcessId) -> str:
        """Return why the replies of a worker's actors are held back, or "" if they are not."""
        for replica in self._copies.values():
            if replica.worker == worker and (replica.wanted or replica.under_way):
                replica_name = f"node {replica.keeper.hex()}" if replica.keeper else "another node"
                why = f", which can't write it: {replica.refusal}" if replica.refusal else ""
                return f"its replies wait until {replica_name} has a copy of its journal{why}"
        return ""

    def _send(self, node: NodeId, kind: int, actor: ActorId, part: Part, /) -> bool:
        fields = (part.file, part.is_first, part.begin, part.done, part.begun)
        return self._members.send(node, kind, actor, *fields, payloads=(part.data, part.page))

    def kept(self, replica_node: NodeId, actor: ActorId, *at: int) -> None:
        """Handle JOURNAL_PART_ACK: release the replies that the replica covers, and send the next
        part."""
        file, end, done, begun = at
        replica = self._copies.get(actor)
        if replica is None or replica.keeper != replica_node:
            return
        replica.file, replica.end, replica.under_way, replica.refusal = file, end, False, ""
        if done or begun:
            self._let_go(actor, replica, done, begun)
        self._next(actor, replica)

    def refused(self, peer: NodeId, actor: ActorId, reason: str) -> None:
        """Handle JOURNAL_REFUSED.

        tick() resends a refused part of a replica. A journal for a restart is resent here, at once.
        """
        replica = self._copies.get(actor)
        if replica is not None and replica.keeper == peer:
            replica.under_way, replica.wanted, replica.refusal = False, True, reason
        elif self._host(actor) == peer:
            self.give(actor, peer)

    def _refuse(self, node: NodeId | None, actor: ActorId, reason: str) -> None:
        if node:
            self._members.send(node, peer_messages.JOURNAL_REFUSED, actor, reason)

    def node_joined(self, replica_node: NodeId) -> None:
        """Restart replication to a node that has reconnected, because a part may have been lost."""
        for actor, replica in list(self._copies.items()):
            if replica.keeper == replica_node:
                replica.under_way, replica.wanted, replica.file = False, True, 0
                self._next(actor, replica)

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

    def over(self, _owner_node: NodeId, actor: ActorId) -> None:
        """Handle JOURNAL_DELETE: delete the journal of a dead actor."""
        self._copies.pop(actor, None)
        remove_journal(self._directory, actor)

    # -- on the owner node or its successor ------------------------------------------------------

    def objects_of(self, actor: ActorId) -> list[ObjectId]:
        """Return the objects that the local journal of an actor refers to. A restart needs them."""
        path = journal_path(self._directory, actor)
        if not os.path.exists(path):
            return []
        named = [unpackb(data) for _kind, data in read_journal(path, kind=HELD)]
        return list(dict.fromkeys(object_id for each in named for object_id in each))

    def arrived(self, executing_node: NodeId, actor: ActorId, part: Part) -> None:
        """Handle JOURNAL_PART: append to the replica and acknowledge."""
        if self._host(actor) != executing_node and self._home(actor) != executing_node:
            # Either the actor has restarted on another node and this part is stale, or this node
            # does not know of a failover of its owner node yet.
            self._refuse(executing_node, actor, "that node does not know that the actor runs here")
            return
        try:
            write_part(journal_path(self._directory, actor), part)
        except OSError as error:  # The file's length is unchanged, so the part can be resent.
            self._refuse(executing_node, actor, str(error))
            return
        end = part.begin + len(part.data)
        self._members.send(
            executing_node, peer_messages.JOURNAL_HAS, actor, part.file, end, part.done, part.begun
        )

    def is_there(self, node: NodeId) -> bool:
        """Return whether an actor can restart on this node: it is reachable and not draining."""
        return node == self._node or (node in self._members and not self._is_leaving(node))

    def give(self, actor: ActorId, executing_node: NodeId) -> None:
        """Send the replica to the node where the actor restarts, ahead of START_ACTOR.

        If there is no replica, no reply of an earlier incarnation was released, so the actor starts
        fresh.
        """
        file, end, path = 0, 0, journal_path(self._directory, actor)
        if executing_node == self._node:
            drop_partial(path)  # The node that was to complete the copy is dead.
        while executing_node != self._node and os.path.exists(path):
            part = read_part(path, file, end, _PART_BYTES)
            self._send(executing_node, peer_messages.JOURNAL_GIVEN, actor, part)
            file, end = part.file, part.begin + len(part.data)
            if part.page:
                return

    def given(self, _owner_node: NodeId, actor: ActorId, part: Part) -> None:
        """Handle JOURNAL_RESTORE: store a part of the journal of an actor that is to restart
        here."""
        if part.is_first:
            self._lacking.pop(actor, None)
        elif actor in self._lacking:
            return  # An earlier part is missing.
        try:
            write_part(journal_path(self._directory, actor), part)
        except OSError as error:
            self._lacking[actor] = part.begin + len(part.data), str(error)
