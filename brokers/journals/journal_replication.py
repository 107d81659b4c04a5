"""Replicates the journal of each actor with survives="node" to a second node.

The worker reports that a journal has grown, and holds its replies back until the replica has caught
up (output commit). The replica is on the actor's owner node, or on that node's successor if the
actor runs on its owner node. Replication also starts at the owner node's request
(journal_copies.py), and starts over whenever the replica's node changes.

One part of a journal is in flight at a time, and whatever is appended meanwhile goes with the next
part. A part that the receiver cannot write to disk is sent again. The parts of a shard include its
key database (zray/journal/journal_copy.py). For a read, the worker needs only a *probe*: any commit
that is sent after its request, or an empty part. The replica refuses both from an old primary.

The replica of a durable journal is synced before it is acknowledged. The owner node also delays an
acknowledgement until the journal catalog lists the nodes that have the part
(brokers/journals/in_sync_sets.py). Every sync runs in a thread, so a slow disk costs no lease.

A replica that turns out to be damaged is sent again from its beginning. If the primary copy is
damaged, the actor restarts from the replica (journal_repair.py).
"""

import contextlib
import errno
import logging
import os
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec import Struct

from zray.host.fsync import sync_directory
from zray.journal.durable_journal import mark_synced, stage_durable_part, sync_replica
from zray.journal.journal import (
    DATABASE_SUFFIX,
    DURABLE_MAGICS,
    DamagedFileError,
    is_partial,
    journal_path,
    read_journal,
    staged_database_path,
)
from zray.journal.journal_copy import CopyCursor
from zray.journal.journal_files import (
    DatabaseChange,
    JournalPart,
    check_replica,
    drop_partial,
    read_progress,
    sync_database,
    write_part,
)
from zray.journal.journal_reader import PINNED_OBJECTS
from zray.net.peer_router import Payload
from zray.protocol import knobs, messages, outcome, peer_messages
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId
from zray.protocol.packing import unpackb
from zray.serialization.exceptions import encode_exception

from ..actor_manager.death_notices import journal_damaged_error
from ..actor_manager.manager import Actor, ActorManager, Start
from ..actor_manager.spec_replication import SpecReplication
from ..objects.restart_pins import RestartPins
from ..peers.members import LocalNode
from ..peers.successors import Successors
from ..processes.sender import ProcessSender
from .disk_jobs import DiskJobs
from .journal_repair import JournalRepair

_log = logging.getLogger(__name__)

_PART_BYTES = knobs.waits(1 << 20, tiny=4096)
"""The size of one part of a journal on its way to another node. The next part takes the rest."""
_BURST_PARTS = knobs.tunes(4, tiny=1)
"""A transfer lets the event loop run after this many parts."""
_BURST_PAUSE_S = 0.002
_NOT_PLACED_HERE = "that node does not know that the actor runs here"
_SYNC_FAILED = "syncing the copy has failed"
_DAMAGED = "the copy is damaged"
_UNUSABLE = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.EIO)
"""The errors of a file that a new file in its place would not have."""
_READ_ATTEMPTS = 5
"""One failure to read a journal may be a race with a commit of its shard."""
_JOURNAL_NAME = re.compile(r"([0-9a-f]{32})\.journal(?:\.copy)?")


class _Transfer(Struct):
    """A journal on its way to the node where its actor restarts."""

    node: NodeId
    delayed: tuple[int, ProcessId | None] | None = None
    """The incarnation and the worker of the Start command that waits for the last part."""


class _Replica(Struct):
    cursor: CopyCursor
    worker: ProcessId = b""
    """The worker that waits for acknowledgements, or b"" if none has sent JOURNALED."""
    node: NodeId = b""
    """The node that has the replica. If it changes, replication starts again from the beginning."""
    is_dirty: bool = True
    in_flight: JournalPart | None = None
    is_complete: bool = False
    """The node has acknowledged a complete replica, which covers every released reply."""
    progress: tuple[int, int] = (0, 0)
    """(done, begun): the number of finished calls in the replica, and the call that is running."""
    request: int = 0
    """All objects that the worker has named up to this request are on two nodes."""
    error: str = ""
    """The reason why the replica node lacks the last part."""
    failed_reads: int = 0
    """The failures to read the journal since the replica's last commit."""
    probe: int = 0
    sent_probe: int = 0
    confirmed_probe: int = 0
    """The worker's last probe, the last before the latest part, and the last that is answered."""
    is_requested: bool = False
    """Whether the worker has asked for an acknowledgement since the latest part."""
    is_probing: bool = False
    """Whether the latest part is an empty one."""


@dataclass(eq=False)
class JournalReplication:
    """Both sides of journal replication on one node."""

    _local: LocalNode
    _sender: ProcessSender
    _successors: Successors
    _restart_pins: RestartPins
    _manager: ActorManager
    _specs: SpecReplication
    _disk: DiskJobs
    directory: str
    successor_of: Callable[[ActorId], NodeId | None]
    """Returns the node that would take over an actor of this node, b"" if none is confirmed yet, or
    None if the actor ends with this node."""
    replicate_objects: Callable[[list[ObjectId]], object]
    """Gives objects a copy on a second node."""
    when_recorded: Callable[[ActorId, list[NodeId], Callable[[], None]], None]
    """Calls back once the catalog names these nodes as the holders of a journal."""
    remove_journal: Callable[[ActorId], None]
    """Deletes a local journal, unless a revival may need it."""

    def __post_init__(self) -> None:
        self._node_id = self._local.node_id
        self._members = self._local.members
        self._replicas: dict[ActorId, _Replica] = {}
        self._transfers: dict[ActorId, _Transfer] = {}
        self._sync_directory = partial(sync_directory, self.directory)
        self._unacknowledged: dict[ActorId, tuple[NodeId, JournalPart]] = {}
        """The received parts whose acknowledgement waits for the disk or the catalog."""
        self._unwritten: dict[ActorId, tuple[int, str]] = {}
        """The actors that are to restart here but whose journal could not be written: the bytes
        that it needs, and the error."""
        self._restoring: dict[ActorId, JournalPart] = {}
        """The last parts of journals for a restart, while their syncs run."""
        self._installing: set[ActorId] = set()
        """The copies whose new journal is in place, and whose key database has yet to follow."""
        self._repair = JournalRepair(
            self._members, self._successors, self._manager, self._specs, self, self.directory
        )
        self._members.on(peer_messages.ReplicateJournal, self.on_replicate_journal)
        self._members.on(peer_messages.JournalPart, self.on_part)
        self._members.on(peer_messages.JournalPartAck, self.on_ack)
        self._members.on(peer_messages.JournalRefused, self.on_refused)
        self._members.on(peer_messages.JournalRestore, self.on_transferred_part)
        self._members.on(peer_messages.JournalRestored, self.on_journal_restored)
        self._members.on(peer_messages.JournalDelete, self.on_journal_delete)

    # -- on the executing node -------------------------------------------------------------------

    def request(self, actor: ActorId, source: NodeId) -> None:
        """Have the node with the primary copy of a journal replicate it."""
        if source == self._node_id:
            self.start(actor)
        else:
            self._members.send(source, peer_messages.ReplicateJournal(actor))

    def on_replicate_journal(self, _peer: NodeId, message: peer_messages.ReplicateJournal) -> None:
        self.start(message.actor)

    def start(self, actor: ActorId) -> None:
        """Keep a replica of a journal, although no reply waits for it."""
        is_arriving = actor in self._repair.fetches or actor in self._installing
        if actor in self._replicas or is_arriving:
            return
        if not is_partial(journal_path(self.directory, actor)):
            self._replicas[actor] = replica = _Replica(self._new_cursor(actor))
            self._send_next_part(actor, replica)

    def _new_cursor(self, actor: ActorId) -> CopyCursor:
        return CopyCursor(journal_path(self.directory, actor), _PART_BYTES)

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

    def released_calls(self, actor: ActorId) -> int:
        """Return the number of calls that all copies have, or 0 without the primary copy."""
        done, _begun = self._replicas[actor].progress if actor in self._replicas else (0, 0)
        return done

    def on_journaled(
        self, worker: ProcessId, actor: ActorId, probe: int = 0, *, has_grown: bool = True
    ) -> None:
        """Handle JOURNALED: replicate the new part of a journal."""
        if (replica := self._replicas.get(actor)) is None:
            replica = self._replicas[actor] = _Replica(self._new_cursor(actor))
        replica.worker, replica.probe = worker, probe
        # The worker asks again after an older acknowledgement. Another probe would repeat that.
        replica.is_requested |= replica.in_flight is None or replica.sent_probe != probe
        replica.is_dirty |= has_grown
        self._send_next_part(actor, replica)

    async def repair(self, actor: ActorId) -> str:
        """Handle REPAIR_JOURNAL."""
        return await self._repair.fetch(actor, self._replica_node(actor))

    async def fetch_primary(self, node: NodeId, actor: ActorId) -> str:
        """Copy a new actor's journal to this owner node. Return the text of an error, or ""."""
        return await self._repair.copy_from(node, actor, is_primary=True)

    def _replica_node(self, actor: ActorId) -> NodeId | None:
        owner_node = self._successors.owner_node_of(actor)
        return self.successor_of(actor) if owner_node == self._node_id else owner_node or b""

    def _send_next_part(self, actor: ActorId, replica: _Replica) -> None:
        replica_node = self._replica_node(actor)
        if replica_node is not None and replica_node != replica.node:
            replica.node = replica_node
            replica.cursor.rewind()
            replica.in_flight, replica.is_dirty, replica.is_complete = None, True, False
        if (
            replica.in_flight
            or not (replica.is_dirty or replica.is_requested)
            or replica_node == b""
        ):
            return
        replica.sent_probe = replica.probe
        replica.is_probing = replica.is_complete and not replica.is_dirty
        path = journal_path(self.directory, actor)
        try:
            if replica_node is None:
                progress = read_progress(path)
                replica.is_dirty = replica.is_requested = False
                self._commit(actor, replica, [self._node_id], progress)
                self._on_replicated(actor, self._node_id)  # The actor needs no second copy.
                return
            part = replica.cursor.empty_part() if replica.is_probing else replica.cursor.read()
        except (OSError, DamagedFileError) as error:
            self._on_read_failed(actor, replica, error)
            return
        # If the node is unreachable, tick() retries.
        if self._send(replica_node, peer_messages.JournalPart, actor, part):
            # The journal may have grown while a commit has waited for its pages.
            replica.is_dirty = not (part.page or replica.is_probing) or bool(part.change)
            replica.in_flight, replica.is_requested = part, False

    def _on_read_failed(self, actor: ActorId, replica: _Replica, error: Exception) -> None:
        """The replica keeps its last commit. If tick() fails too, the worker must restart."""
        replica.error = str(error)
        replica.failed_reads += _is_damage(error)
        is_missing = isinstance(error, FileNotFoundError)
        if is_missing:
            del self._replicas[actor]
        if replica.worker and (is_missing or replica.failed_reads >= _READ_ATTEMPTS):
            worker, replica.worker = replica.worker, b""
            if not self._has_ended(actor):
                self._sender.notify(worker, messages.JournalAck(actor, 0, 0, 0, str(error)))

    def _has_ended(self, actor: ActorId) -> bool:
        owner_node = self._successors.owner_node_of(actor)
        if owner_node == self._node_id:
            return actor not in self._manager.actors
        return owner_node == b"" or actor in self._restart_pins.remote_ended

    def _on_replicated(self, actor: ActorId, source: NodeId) -> None:
        """Record that the replica of a journal is complete, as its owner node or the successor."""
        if actor in self._manager.actors:
            self._manager.journal_replicated(actor)
        elif source != self._node_id:
            self._specs.journal_replicated(source, actor)

    def _commit(
        self,
        actor: ActorId,
        replica: _Replica,
        nodes: list[NodeId],
        progress: tuple[int, int] | None,
    ) -> None:
        """Release the replies that these nodes have, once the catalog lists no other node."""
        probe = replica.sent_probe

        def release() -> None:
            done, begun = progress or replica.progress
            replica.confirmed_probe = probe
            if self._replicas.get(actor) is replica and (
                done or begun or probe or nodes == [self._node_id]
            ):
                self._release_replies(actor, replica, done, begun)

        self.when_recorded(actor, nodes, release)

    def _release_replies(self, actor: ActorId, replica: _Replica, done: int, begun: int) -> None:
        replica.progress = done, begun
        if replica.worker:
            self._sender.notify(
                replica.worker,
                messages.JournalAck(
                    actor, done, begun, replica.request, "", replica.confirmed_probe
                ),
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
            if not is_partial(journal_path(self.directory, actor)):
                del self._unwritten[actor]  # The journal is complete, or the actor has ended.
            elif shutil.disk_usage(self.directory).free > nbytes:
                self._refuse(self._successors.owner_node_of(actor), actor, reason)

    def why_held(self, worker: ProcessId) -> str:
        """Return why the replies of a worker's actors are held back, or "" if they are not."""
        for replica in self._replicas.values():
            if replica.worker == worker and (
                replica.is_dirty or replica.is_requested or replica.in_flight
            ):
                replica_name = f"node {replica.node.hex()}" if replica.node else "another node"
                why = f", which can't write it: {replica.error}" if replica.error else ""
                return f"its replies wait until {replica_name} has a copy of its journal{why}"
        return ""

    def _send(
        self, node: NodeId, kind: type[peer_messages.JournalData], actor: ActorId, part: JournalPart
    ) -> bool:
        if part.data and not part.page:
            knobs.reached("_PART_BYTES")
        place = (part.file, part.is_first, part.begin)
        message = kind(actor, *place, part.done, part.started, int(part.change), part.numbers)
        return self._members.send(node, message, (part.data, part.page))

    def on_ack(self, replica_node: NodeId, ack: peer_messages.JournalPartAck) -> None:
        """Handle JOURNAL_PART_ACK: release the replies that the replica covers, and send the next
        part."""
        actor = ack.actor
        replica = self._replicas.get(actor)
        if replica is None or replica.node != replica_node:
            return
        part = replica.in_flight
        if part is None or ack != _ack_of(actor, part):
            return  # Replication has started over since that part.
        if replica.is_probing:
            self._commit(actor, replica, [self._node_id, replica_node], None)
        else:
            replica.cursor.advance(part)
        replica.in_flight, replica.error = None, ""
        if part.page and not replica.is_complete:
            replica.is_complete = True
            self._on_replicated(actor, self._node_id)
            if not replica.worker:  # Otherwise the worker names the objects in JOURNALED.
                self.replicate_objects(self.objects_of(actor))
        if part.page:
            replica.failed_reads = 0
            self._commit(actor, replica, [self._node_id, replica_node], (ack.done, ack.started))
        self._send_next_part(actor, replica)

    def on_refused(self, peer: NodeId, message: peer_messages.JournalRefused) -> None:
        """Handle JOURNAL_REFUSED.

        tick() resends a refused part of a replica. A journal for a restart is resent here, at once.
        """
        actor, reason = message.actor, message.reason
        replica = self._replicas.get(actor)
        if replica is not None and replica.node == peer:
            replica.in_flight, replica.is_dirty, replica.error = None, True, reason
            if reason.startswith((_SYNC_FAILED, _DAMAGED)):
                replica.cursor.rewind()  # Earlier parts may be lost.
            if reason.startswith(_DAMAGED):
                replica.is_complete = False
            owner_node = self._successors.owner_node_of(actor)
            is_from_owner = reason == _NOT_PLACED_HERE and peer == owner_node
            if is_from_owner and self._sender.process_of(replica.worker) is None:
                self.stop(actor)  # The actor has moved, or else its owner node will ask again.
        elif self._manager.journal_node_of(actor) == peer:
            self.transfer(actor, peer)

    def _refuse(self, node: NodeId | None, actor: ActorId, reason: str) -> None:
        if node:
            self._members.send(node, peer_messages.JournalRefused(actor, reason))

    def node_joined(self, replica_node: NodeId) -> None:
        """Restart replication to a node that has reconnected, because a part may have been lost."""
        for actor, (source, _part) in list(self._unacknowledged.items()):
            if source == replica_node:
                del self._unacknowledged[actor]
        for actor, replica in list(self._replicas.items()):
            if replica.node == replica_node:
                replica.in_flight, replica.is_dirty, replica.is_complete = None, True, False
                replica.cursor.rewind()
                self._send_next_part(actor, replica)

    def stored(self) -> list[ActorId]:
        """Return the actors that have a journal, or a partial copy of one, on this node."""
        try:
            names = os.listdir(self.directory)
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOENT):
                raise
            return []  # The node is out of descriptors for now, or its directory was removed.
        matches = filter(None, map(_JOURNAL_NAME.fullmatch, names))
        return sorted({bytes.fromhex(match[1]) for match in matches})

    def on_journal_delete(self, _peer: NodeId, message: peer_messages.JournalDelete) -> None:
        self.on_actor_died(message.actor)
        self._specs.journal_deleted(message.actor)
        self._restart_pins.remote_actor_ended(message.actor)

    def on_actor_died(self, actor: ActorId) -> None:
        """Delete the journal of a dead actor."""
        self._replicas.pop(actor, None)
        self._unacknowledged.pop(actor, None)
        self._restoring.pop(actor, None)
        self.remove_journal(actor)

    # -- on the owner node or its successor ------------------------------------------------------

    def objects_of(self, actor: ActorId) -> list[ObjectId]:
        """Return the objects that the local journal of an actor refers to. A restart needs them.

        The list of a damaged journal ends at the damage, which the restart then reports.
        """
        path, named = journal_path(self.directory, actor), dict[ObjectId, None]()
        try:
            for _kind, data in read_journal(path, kind=PINNED_OBJECTS):
                named.update(dict.fromkeys(unpackb(data)))
        except FileNotFoundError:
            return []
        except (OSError, DamagedFileError) as error:
            _log.warning(f"the journal of actor {actor.hex()} cannot be read: {error}")
        return list(named)

    def on_part(
        self, executing_node: NodeId, message: peer_messages.JournalPart, *payloads: Payload
    ) -> None:
        """Handle JOURNAL_PART: append to the replica and acknowledge."""
        actor, part = message.actor, self.part_of(message, *payloads)
        if not self._is_source(executing_node, actor):
            # Either the actor has restarted on another node and this part is stale, or this node
            # does not know of a failover of its owner node yet.
            self._refuse(executing_node, actor, _NOT_PLACED_HERE)
            return
        path = journal_path(self.directory, actor)
        try:
            self._finish_install(actor)
            check_replica(path, part)
        except (OSError, DamagedFileError) as error:
            self._refuse(executing_node, actor, _reason_of(error))
            return
        self._unacknowledged[actor] = executing_node, part
        if part.page.startswith(DURABLE_MAGICS):
            self._local.loop.spawn(self._sync(actor, part))
            return
        try:
            write_part(path, part)
        except OSError as error:  # The file's length is unchanged, so the part can be resent.
            del self._unacknowledged[actor]
            self._refuse(executing_node, actor, _reason_of(error))
            return
        self._on_stored(actor, part)

    def refuse_pending(self, actor: ActorId, owner_node: NodeId) -> None:
        """Refuse a part from before a move, whose late sync would mark a stale copy as current."""
        source, _part = self._unacknowledged.get(actor, (b"", None))
        if source == owner_node:
            del self._unacknowledged[actor]
            self._refuse(source, actor, _NOT_PLACED_HERE)

    def _is_source(self, node: NodeId, actor: ActorId) -> bool:
        return node in (
            self._manager.journal_node_of(actor),
            self._successors.owner_node_of(actor),
        )

    def _source_of(self, actor: ActorId, part: JournalPart) -> NodeId:
        """Return the node that waits for a part's acknowledgement, or b"" if none does any more."""
        source, latest = self._unacknowledged.get(actor, (b"", None))
        if latest is not part:
            return b""
        if not self._is_source(source, actor):
            del self._unacknowledged[actor]
            self._refuse(source, actor, _NOT_PLACED_HERE)
            return b""
        return source

    async def _sync(self, actor: ActorId, part: JournalPart) -> None:
        """Write, sync and acknowledge a commit. A new replica first replaces the old one."""
        path, disk = journal_path(self.directory, actor), self._disk
        failure = f"{_SYNC_FAILED}: "
        try:
            if part.change:
                await disk.run(partial(sync_database, path, part, self._sync_directory))
                if not self._source_of(actor, part):
                    return
            try:
                staged = stage_durable_part(path, part)
            except OSError:
                failure = ""  # The earlier parts are intact, so this one can be resent.
                raise
            await disk.run(partial(sync_replica, staged))
            if not self._source_of(actor, part):
                return
            mark_synced(staged, part.end)
            if staged != path:
                await self._install(actor, staged, part)
                await disk.run(self._sync_directory)
        except OSError as error:
            if source := self._source_of(actor, part):
                del self._unacknowledged[actor]
                self._refuse(source, actor, failure + _reason_of(error))
            return
        if self._source_of(actor, part):
            self._on_stored(actor, part)

    async def _install(self, actor: ActorId, staged: str, commit: JournalPart) -> None:
        """Do as journal_files.install() does, but sync in the thread."""
        os.replace(staged, journal_path(self.directory, actor))
        if commit.change == DatabaseChange.REPLACE:
            self._installing.add(actor)
            try:
                await self._disk.run(self._sync_directory)
            finally:
                self._finish_install(actor, is_synced=True)

    def _finish_install(self, actor: ActorId, *, is_synced: bool = False) -> None:
        """Put a pending key database in place. Whatever else changes the copy calls this first."""
        if actor in self._installing:
            self._installing.remove(actor)
            path = journal_path(self.directory, actor)
            if not is_synced:
                self._sync_directory()
            with contextlib.suppress(FileNotFoundError):  # The actor has ended.
                os.replace(staged_database_path(path), path + DATABASE_SUFFIX)

    def _on_stored(self, actor: ActorId, part: JournalPart) -> None:
        def acknowledge() -> None:
            if self._source_of(actor, part):
                del self._unacknowledged[actor]
                self._members.send(source, _ack_of(actor, part))

        source, _part = self._unacknowledged[actor]
        if part.page:
            self._on_replicated(actor, source)
            self.when_recorded(actor, [source, self._node_id], acknowledge)
        else:
            acknowledge()

    def transfer(self, actor: ActorId, executing_node: NodeId, *, must_exist: bool = False) -> None:
        """Send the replica to the node where the actor restarts, ahead of START_ACTOR.

        If there is no replica, no reply of an earlier incarnation was released, so the actor starts
        fresh. `must_exist` rules that out (Lifecycle.has_journal).
        """
        path, previous = journal_path(self.directory, actor), self._transfers.pop(actor, None)
        self._unacknowledged.pop(actor, None)
        with contextlib.suppress(OSError):  # The restart reports files that do not match.
            self._finish_install(actor)
        if executing_node == self._node_id:
            drop_partial(path)  # The node that was to complete the copy is dead.
        elif must_exist or os.path.exists(path):
            transfer = _Transfer(executing_node)
            if previous is not None and previous.node == executing_node:
                transfer.delayed = previous.delayed
            self._transfers[actor] = transfer
            self._local.loop.spawn(self._run_transfer(actor, transfer))

    def delays_start(self, actor: Actor) -> bool:
        """Return whether a transfer is in progress. It repeats the Start command at its end."""
        transfer = self._transfers.get(actor.actor)
        if transfer is not None:
            transfer.delayed = actor.incarnation, actor.worker
        return transfer is not None

    async def _run_transfer(self, actor_id: ActorId, transfer: _Transfer) -> None:
        manager = self._manager

        def is_current() -> bool:
            return self._transfers.get(actor_id) is transfer and actor_id in manager.actors

        send = partial(
            self.send_copy, transfer.node, peer_messages.JournalRestore, actor_id, is_current
        )
        try:
            try:
                is_sent = await send()
            except (OSError, DamagedFileError) as error:
                if problem := await self._repair.fetch(actor_id):
                    raise DamagedFileError(f"{error}, and {problem}") from None
                is_sent = is_current() and await send()
        except (OSError, DamagedFileError) as error:
            if is_current():
                damage = journal_damaged_error(manager.actors[actor_id], str(error))
                cause = outcome.error(encode_exception(damage, where="node"))
                manager.kill(actor_id, cause, no_restart=True, lost=True)
        else:
            actor = manager.actors.get(actor_id)
            if is_sent and actor and transfer.delayed == (actor.incarnation, actor.worker):
                manager.commands.append(Start(actor_id))
        finally:
            if self._transfers.get(actor_id) is transfer:
                del self._transfers[actor_id]

    async def send_copy(
        self,
        node: NodeId,
        kind: type[peer_messages.JournalData],
        actor: ActorId,
        is_wanted: Callable[[], bool],
    ) -> bool:
        """Send a whole journal. Return False if the node is gone, or it is not wanted any more.

        Raises:
            DamagedFileError, OSError: the local copy is unusable.
        """
        self._unacknowledged.pop(actor, None)
        self._finish_install(actor)
        for count, part in enumerate(self._new_cursor(actor), 1):
            self._send(node, kind, actor, part)
            is_paused = count % _BURST_PARTS == 0 and not part.page
            while is_paused:
                await self._local.loop.sleep(_BURST_PAUSE_S)
                member = self._members.get(node)
                if member is None or not is_wanted():
                    return False
                is_paused = self._members.is_congested(member.link)
        return True

    def on_transferred_part(
        self, owner_node: NodeId, message: peer_messages.JournalRestore, *payloads: Payload
    ) -> None:
        """Handle JOURNAL_RESTORE: store a part of the journal of an actor that is to restart
        here."""
        actor, part = message.actor, self.part_of(message, *payloads)

        async def store() -> None:
            try:
                is_complete = await self.restore_part(actor, part)
            except OSError as error:
                self._unwritten[actor] = part.end, str(error)
            else:
                if is_complete:
                    self._members.send(owner_node, peer_messages.JournalRestored(actor))

        if part.is_first:
            self._unwritten.pop(actor, None)
        elif actor in self._unwritten:
            return  # An earlier part is missing.
        self._local.loop.spawn(store())

    async def restore_part(self, actor: ActorId, part: JournalPart) -> bool:
        """Write a part of a journal for a restart, and return whether the journal is complete.

        The worker waits until the journal is in place, and syncs it when it opens it.
        """
        path, disk = journal_path(self.directory, actor), self._disk
        if part.is_first:
            self._unacknowledged.pop(actor, None)
            self._restoring.pop(actor, None)
            self.stop(actor)  # The progress of an earlier incarnation no longer applies.
            self._finish_install(actor)
        if not part.page.startswith(DURABLE_MAGICS):
            write_part(path, part)
            return bool(part.page)
        staged = stage_durable_part(path, part)
        self._restoring[actor] = part
        try:
            if part.change:
                await disk.run(partial(sync_database, path, part, self._sync_directory))
            if os.path.exists(path):  # The catalog may count on the copy that this one replaces.
                await disk.run(partial(sync_replica, staged))
        except OSError:
            if self._restoring.get(actor) is part:
                del self._restoring[actor]
                raise
        if self._restoring.get(actor) is not part:
            return False  # Another transfer has begun, or the actor has ended.
        del self._restoring[actor]
        mark_synced(staged, part.end)
        await self._install(actor, staged, part)
        return True

    def on_journal_restored(self, peer: NodeId, message: peer_messages.JournalRestored) -> None:
        self._manager.journal_transferred(peer, message.actor)

    @staticmethod
    def part_of(message: peer_messages.JournalData, data: Payload, page: Payload) -> JournalPart:
        place = (message.file, message.is_first, message.start)
        content = (bytes(data), bytes(page), message.done, message.started)
        fields = (*place, *content, message.change, message.numbers)
        return JournalPart(*fields)


def _ack_of(actor: ActorId, part: JournalPart) -> peer_messages.JournalPartAck:
    return peer_messages.JournalPartAck(actor, part.file, part.end, part.done, part.started)


def _is_damage(error: Exception) -> bool:
    return not isinstance(error, OSError) or error.errno in _UNUSABLE


def _reason_of(error: Exception) -> str:
    """Return the reason for refusing a part. That of a damaged copy asks for a new one."""
    return f"{_DAMAGED}: {error}" if _is_damage(error) else str(error)
