"""Replicates the journal of each actor with survives="node" to a second node.

The worker reports that a journal has grown, and holds its replies back until the replica has caught
up (output commit). The replica is on the actor's owner node, or on that node's successor if the
actor runs on its owner node. Replication also starts at the owner node's request
(journal_copies.py), and starts over whenever the replica's node changes.

One part of a journal is in flight at a time, and whatever is appended meanwhile goes with the next
part. A part that the receiver cannot write to disk is sent again.
"""

from __future__ import annotations

import contextlib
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
    DamagedJournalError,
    JournalPart,
    drop_partial,
    is_partial,
    journal_path,
    read_journal,
    read_part,
    read_progress,
    remove_journal,
    write_part,
)
from zray.store.journal_reader import PINNED_OBJECTS

from ..peers.members import Members
from ..processes.sender import ProcessSender

_PART_BYTES = 1 << 20
_NOT_PLACED_HERE = "that node does not know that the actor runs here"
_JOURNAL_NAME = re.compile(r"([0-9a-f]{32})\.journal(?:\.copy)?")


@define
class _Replica:
    worker: ProcessId = b""
    """The worker that waits for acknowledgements, or b"" if none has sent JOURNALED."""
    node: NodeId = b""
    """The node that has the replica. If it changes, replication starts again from the beginning."""
    file: int = 0
    end: int = 0
    is_dirty: bool = True
    in_flight: bool = False
    is_last_part: bool = False
    """The part in flight completes the replica."""
    is_complete: bool = False
    """The node has acknowledged a complete replica, which covers every released reply."""
    progress: tuple[int, int] = (0, 0)
    """(done, begun): the number of finished calls in the replica, and the call that is running."""
    request: int = 0
    """All objects that the worker has named up to this request are on two nodes."""
    error: str = ""
    """The reason why the replica node could not write the last part."""


class JournalReplication:
    """Both sides of journal replication on one node.

    Args:
        journal_node_of: returns the node that has the journal of an actor of this node, or b"".
        owner_node_of: returns an actor's current owner node, or None during a failover.
        successor: returns the node that takes over an actor of this node: b"" if that is not known
            yet, and None if no node will.
        is_draining: returns whether another node is draining.
        on_complete: called on both nodes when a replica is complete, with the sending node.
        replicate_objects: replicates the objects that a journal refers to.
    """

    def __init__(
        self,
        node: NodeId,
        directory: str,
        members: Members,
        sender: ProcessSender,
        *,
        journal_node_of: Callable[[ActorId], NodeId],
        owner_node_of: Callable[[ActorId], NodeId | None] = node_of,
        successor: Callable[[ActorId], NodeId | None] = lambda _actor: None,
        is_draining: Callable[[NodeId], bool] = lambda _node: False,
        on_complete: Callable[[ActorId, NodeId], None] = lambda _actor, _source: None,
        replicate_objects: Callable[[list[ObjectId]], object] = lambda _objects: None,
    ) -> None:
        self._node = node
        self._directory = directory
        self._members = members
        self._sender = sender
        self._journal_node_of = journal_node_of
        self._owner_node_of = owner_node_of
        self._successor = successor
        self._is_draining = is_draining
        self._on_complete = on_complete
        self._replicate_objects = replicate_objects
        self._replicas: dict[ActorId, _Replica] = {}
        self._unwritten: dict[ActorId, tuple[int, str]] = {}
        """The actors that are to restart here but whose journal could not be written: the bytes
        that it needs, and the error."""

    # -- on the executing node -------------------------------------------------------------------

    def request(self, actor: ActorId, source: NodeId) -> None:
        """Have the node with the primary copy of a journal replicate it."""
        if source == self._node:
            self.start(actor)
        else:
            self._members.send(source, peer_messages.REPLICATE_JOURNAL, actor)

    def start(self, actor: ActorId) -> None:
        """Handle REPLICATE_JOURNAL: keep a replica of a journal, although no reply waits for it."""
        if actor not in self._replicas and not is_partial(journal_path(self._directory, actor)):
            self._replicas[actor] = replica = _Replica()
            self._send_next_part(actor, replica)

    def stop(self, actor: ActorId) -> None:
        """Stop replicating a journal whose primary copy is no longer on this node."""
        self._replicas.pop(actor, None)

    def replica_nodes(self) -> dict[ActorId, NodeId | None]:
        """Map each journal to the node with a complete replica: b"" if no node has one, and None if
        the journal needs none."""
        nodes = {}
        for actor, replica in self._replicas.items():
            node = self._replica_node(actor)
            is_current = replica.is_complete and node == replica.node
            nodes[actor] = node if is_current or node is None else b""
        return nodes

    def on_journaled(self, worker: ProcessId, actor: ActorId) -> None:
        """Handle JOURNALED: replicate the new part of a journal."""
        replica = self._replicas.setdefault(actor, _Replica())
        replica.worker, replica.is_dirty = worker, True
        self._send_next_part(actor, replica)

    def _replica_node(self, actor: ActorId) -> NodeId | None:
        owner_node = self._owner_node_of(actor)
        return self._successor(actor) if owner_node == self._node else owner_node or b""

    def _send_next_part(self, actor: ActorId, replica: _Replica) -> None:
        replica_node = self._replica_node(actor)
        if replica_node is not None and replica_node != replica.node:
            replica.node, replica.file, replica.end = replica_node, 0, 0
            replica.in_flight, replica.is_dirty, replica.is_complete = False, True, False
        if replica.in_flight or not replica.is_dirty or replica_node == b"":
            return
        path = journal_path(self._directory, actor)
        try:
            if replica_node is None:
                replica.is_dirty = False
                self._release_replies(actor, replica, *read_progress(path))
                self._on_complete(actor, self._node)  # The actor needs no second copy.
                return
            part = read_part(path, replica.file, replica.end, _PART_BYTES)
        except FileNotFoundError:
            del self._replicas[actor]  # The actor has ended.
            return
        replica.is_dirty, replica.is_last_part = not part.page, bool(part.page)
        replica.in_flight = self._send(replica_node, peer_messages.JOURNAL_PART, actor, part)
        # If the node is unreachable, retry later.
        replica.is_dirty = replica.is_dirty or not replica.in_flight

    def _release_replies(self, actor: ActorId, replica: _Replica, done: int, begun: int) -> None:
        replica.progress = done, begun
        if replica.worker:
            self._sender.notify(
                replica.worker, messages.JOURNAL_ACK, actor, done, begun, replica.request
            )

    def objects_replicated(self, actor: ActorId, request: int) -> None:
        """Release the replies that waited for the objects of this request to be replicated."""
        replica = self._replicas.get(actor)
        if replica is not None:
            replica.request = max(replica.request, request)
            self._release_replies(actor, replica, *replica.progress)

    def tick(self) -> None:
        """Retry stalled replication. Called a few times a second, and when the successor
        changes."""
        for actor, replica in list(self._replicas.items()):
            self._send_next_part(actor, replica)
        for actor, (nbytes, reason) in list(self._unwritten.items()):
            if not is_partial(journal_path(self._directory, actor)):
                del self._unwritten[actor]  # The journal is complete, or the actor has ended.
            elif shutil.disk_usage(self._directory).free > nbytes:
                self._refuse(self._owner_node_of(actor), actor, reason)

    def why_held(self, worker: ProcessId) -> str:
        """Return why the replies of a worker's actors are held back, or "" if they are not."""
        for replica in self._replicas.values():
            if replica.worker == worker and (replica.is_dirty or replica.in_flight):
                replica_name = f"node {replica.node.hex()}" if replica.node else "another node"
                why = f", which can't write it: {replica.error}" if replica.error else ""
                return f"its replies wait until {replica_name} has a copy of its journal{why}"
        return ""

    def _send(self, node: NodeId, kind: int, actor: ActorId, part: JournalPart, /) -> bool:
        fields = (part.file, part.is_first, part.begin, part.done, part.started)
        return self._members.send(node, kind, actor, *fields, payloads=(part.data, part.page))

    def on_ack(self, replica_node: NodeId, actor: ActorId, *at: int) -> None:
        """Handle JOURNAL_PART_ACK: release the replies that the replica covers, and send the next
        part."""
        file, end, done, begun = at
        replica = self._replicas.get(actor)
        if replica is None or replica.node != replica_node:
            return
        replica.file, replica.end, replica.in_flight, replica.error = file, end, False, ""
        if replica.is_last_part and not replica.is_complete:
            replica.is_complete = True
            self._on_complete(actor, self._node)
            if not replica.worker:  # Otherwise the worker names the objects in JOURNALED.
                with contextlib.suppress(OSError, DamagedJournalError):
                    self._replicate_objects(self.objects_of(actor))
        if done or begun:
            self._release_replies(actor, replica, done, begun)
        self._send_next_part(actor, replica)

    def on_refused(self, peer: NodeId, actor: ActorId, reason: str) -> None:
        """Handle JOURNAL_REFUSED.

        tick() resends a refused part of a replica. A journal for a restart is resent here, at once.
        """
        replica = self._replicas.get(actor)
        if replica is not None and replica.node == peer:
            replica.in_flight, replica.is_dirty, replica.error = False, True, reason
            is_from_owner = reason == _NOT_PLACED_HERE and peer == self._owner_node_of(actor)
            if is_from_owner and self._sender.process_of(replica.worker) is None:
                self.stop(actor)  # The actor has moved, or else its owner node will ask again.
        elif self._journal_node_of(actor) == peer:
            self.transfer(actor, peer)

    def _refuse(self, node: NodeId | None, actor: ActorId, reason: str) -> None:
        if node:
            self._members.send(node, peer_messages.JOURNAL_REFUSED, actor, reason)

    def node_joined(self, replica_node: NodeId) -> None:
        """Restart replication to a node that has reconnected, because a part may have been lost."""
        for actor, replica in list(self._replicas.items()):
            if replica.node == replica_node:
                replica.in_flight, replica.is_dirty, replica.file = False, True, 0
                replica.is_complete = False
                self._send_next_part(actor, replica)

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

    def on_actor_died(self, _owner_node: NodeId, actor: ActorId) -> None:
        """Handle JOURNAL_DELETE: delete the journal of a dead actor."""
        self._replicas.pop(actor, None)
        remove_journal(self._directory, actor)

    # -- on the owner node or its successor ------------------------------------------------------

    def objects_of(self, actor: ActorId) -> list[ObjectId]:
        """Return the objects that the local journal of an actor refers to. A restart needs them."""
        path = journal_path(self._directory, actor)
        if not os.path.exists(path):
            return []
        named = [unpackb(data) for _kind, data in read_journal(path, kind=PINNED_OBJECTS)]
        return list(dict.fromkeys(object_id for each in named for object_id in each))

    def on_part(self, executing_node: NodeId, actor: ActorId, part: JournalPart) -> None:
        """Handle JOURNAL_PART: append to the replica and acknowledge."""
        if (
            self._journal_node_of(actor) != executing_node
            and self._owner_node_of(actor) != executing_node
        ):
            # Either the actor has restarted on another node and this part is stale, or this node
            # does not know of a failover of its owner node yet.
            self._refuse(executing_node, actor, _NOT_PLACED_HERE)
            return
        try:
            write_part(journal_path(self._directory, actor), part)
        except OSError as error:  # The file's length is unchanged, so the part can be resent.
            self._refuse(executing_node, actor, str(error))
            return
        if part.page:
            self._on_complete(actor, executing_node)
        end = part.begin + len(part.data)
        self._members.send(
            executing_node,
            peer_messages.JOURNAL_PART_ACK,
            actor,
            part.file,
            end,
            part.done,
            part.started,
        )

    def is_available(self, node: NodeId) -> bool:
        """Return whether an actor can restart on this node: it is reachable and not draining."""
        return node == self._node or (node in self._members and not self._is_draining(node))

    def transfer(self, actor: ActorId, executing_node: NodeId) -> None:
        """Send the replica to the node where the actor restarts, ahead of START_ACTOR.

        If there is no replica, no reply of an earlier incarnation was released, so the actor starts
        fresh. The caller checks that (Actor.has_journal).
        """
        file, end, path = 0, 0, journal_path(self._directory, actor)
        if executing_node == self._node:
            drop_partial(path)  # The node that was to complete the copy is dead.
        while executing_node != self._node and os.path.exists(path):
            part = read_part(path, file, end, _PART_BYTES)
            self._send(executing_node, peer_messages.JOURNAL_RESTORE, actor, part)
            file, end = part.file, part.begin + len(part.data)
            if part.page:
                return

    def on_transferred_part(self, _owner_node: NodeId, actor: ActorId, part: JournalPart) -> None:
        """Handle JOURNAL_RESTORE: store a part of the journal of an actor that is to restart
        here."""
        if part.is_first:
            self._unwritten.pop(actor, None)
            self.stop(actor)  # The progress of an earlier incarnation no longer applies.
        elif actor in self._unwritten:
            return  # An earlier part is missing.
        try:
            write_part(journal_path(self._directory, actor), part)
        except OSError as error:
            self._unwritten[actor] = part.begin + len(part.data), str(error)
