"""Sends this node's lineage to its backups, and stores the replicas of other nodes' lineage.

replication.py chooses the backups, and the blobs are sent as they are on disk. A replica is a
lineage log with the writer's positions, stored under the writer's incarnation. When the GCS
declares that incarnation dead, the replica is sealed (fencing): it is kept for lineage
reconstruction, and blobs that are still in flight are refused.

This module also drives the lineage barrier (brokers/peers/lineage_barrier.py), which holds back a
process's messages until the lineage of the references in them is replicated.
"""

import contextlib
import logging
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec import Struct

from zray import errors
from zray.net.peer_router import LINK_FRAME_BYTES_MAX, Payload
from zray.protocol import knobs, peer_messages
from zray.protocol.ids import NodeId, ProcessId
from zray.protocol.limits import LINEAGE_MESSAGE_BYTES_MAX
from zray.protocol.roles import Role

from ..peers.members import TASKS, LocalNode
from ..peers.relay import Relays
from ..processes.registry import Processes
from ..storage.lineage_log import LineageLog, record_count, unpack_blob
from .inherited_index import LineageIndex
from .local_tables import LocalTables
from .replication import SETTLE_S, EndLineage, LineageReplication, SendLineage

_log = logging.getLogger(__name__)


_SUBMISSION_WAIT_S = 1.0
"""The longest time for which a stalled process delays the messages of the others."""
_BARRIER_POLL_S = 0.05
"""The polling interval while messages wait at the barrier."""
SEALED_MAX = knobs.raises(16)
"""The dead nodes whose lineage a node keeps. Beyond it the oldest is deleted, and a lost result
that needs it raises ObjectLostError."""


class _Replica(Struct):
    """The replica of one job's lineage, from one incarnation of another node."""

    log: LineageLog
    sealed: bool = False
    index: LineageIndex | None = None
    """The replica's index, once this node uses it for reconstruction."""


@dataclass(eq=False)
class LineageReplicas:
    """The sending and the receiving side of lineage replication on one node."""

    _local: LocalNode
    _processes: Processes
    _relays: Relays
    _local_tables: LocalTables
    _directory: str
    copies: int
    """The number of backups that a full node keeps."""
    is_successor_registered: Callable[[], bool]
    """Returns whether the GCS has confirmed the successor, or this node's lease has expired."""
    on_first_backup_changed: Callable[[], None]

    def __post_init__(self) -> None:
        self._loop = self._local.loop
        # The lineage of a remote driver's node is useless once that node is gone.
        count = self.copies if self._local.role is Role.NODE else 0
        self._path = Path(self._directory, "copies")
        self.replication = LineageReplication(self._local.node_id, count, SETTLE_S)
        self.replicas: dict[tuple[NodeId, int], dict[str, _Replica]] = {}
        """The replicas by (node, incarnation), and then by job."""
        self.failures = 0
        """The number of failed writes to replicas."""
        self._is_urgent = False
        self._awaited_submissions: dict[ProcessId, float] = {}
        """The processes that have shared a reference, and the deadline for their SUBMIT_BARRIER."""
        self._barrier_positions: dict[str, int] = {}
        """By job, the position that must be replicated before the barrier opens."""
        self._first_backup: NodeId = b""
        if self._path.exists():
            shutil.rmtree(self._path)
        self._local.members.on(peer_messages.Lineage, self.handle_lineage)
        self._local.members.on(peer_messages.LineageAck, self.handle_ack)
        self._local.members.on(peer_messages.LineageEnded, self.handle_lineage_ended)

    # -- this node's lineage -----------------------------------------------------------------------

    def node_joined(self, node: NodeId, *, is_avoided: bool = False) -> None:
        """Consider a newly linked node as a backup."""
        self.replication.node_joined(node, self._loop.now, is_avoided=is_avoided)
        self._perform()

    def node_lost(self, node: NodeId) -> None:
        """Replace a backup whose link has closed. Only the GCS decides whether it is dead."""
        self.replication.node_lost(node, self._loop.now)
        self._perform()

    def job_ended(self, job: str) -> None:
        """Delete the replicas of an ended job's lineage."""
        self.replication.job_ended(job)
        self._perform()
        dead_incarnations = self._local.membership.dead_incarnations
        for (node, incarnation), replicas in list(self.replicas.items()):
            if job in replicas and incarnation <= dead_incarnations.get(node, 0):
                # The dead writer can't send LINEAGE_ENDED.
                self.handle_lineage_ended(node, peer_messages.LineageEnded(incarnation, job))

    def on_all_linked(self) -> None:
        """Choose the backups now, because all living nodes are linked."""
        self.replication.on_all_linked(self._loop.now)
        self._perform()

    def on_ref_shared(self, process: ProcessId) -> None:
        """Hold back a process's messages until the lineage of its shared ref is replicated."""
        if self.replication.has_candidates:
            self._is_urgent = True
            self._relays.lineage_barrier.reference_shared(process)
            self._awaited_submissions[process] = self._loop.now + _SUBMISSION_WAIT_S

    def _submission_wait_s(self) -> float:
        """Return how long to wait for submissions whose references arrived first."""
        now, alive = self._loop.now, self._processes.by_id
        self._awaited_submissions = {
            process: until
            for process, until in self._awaited_submissions.items()
            if until > now and process in alive and alive[process].shares_without_lineage > 0
        }
        return max(self._awaited_submissions.values(), default=now) - now

    @property
    def due_s(self) -> float:
        """The seconds until serve() has work to do."""
        barrier = self._relays.lineage_barrier
        if self._is_urgent and not barrier.is_replicating:
            return self._submission_wait_s()
        return float("inf") if barrier.is_open else _BARRIER_POLL_S

    def serve(self) -> None:
        """Replicate the lineage that the barrier awaits, and release the unblocked messages."""
        barrier = self._relays.lineage_barrier
        if not (self._is_urgent or barrier.is_replicating):
            return
        if barrier.is_replicating and self._is_barrier_satisfied():
            barrier.finish_round()
        if self._is_urgent and not barrier.is_replicating and not self._submission_wait_s():
            self._is_urgent = False
            self._local_tables.flush_lineage()
            self._barrier_positions = {
                each.job: each.end for each in self._local_tables.flushed_lineage
            }
            barrier.start_round()
            self._replicate_flushed()
            if self._is_barrier_satisfied():
                barrier.finish_round()
        for message in barrier.pop_ready():
            self._relays.send_now(message)

    def _is_barrier_satisfied(self) -> bool:
        """Return whether the successor has the awaited lineage, or no node can store it."""
        replication = self.replication
        return not replication.can_replicate or (
            self.is_successor_registered() and replication.is_replicated(self._barrier_positions)
        )

    def _replicate_flushed(self) -> None:
        now = self._loop.now
        for each in self._local_tables.flushed_lineage:
            self.replication.on_flushed(each.job, each.first, each.end, now)
        self._perform()

    def tick(self) -> None:
        """Send new lineage and seal replicas. The node's sweep has just flushed the lineage."""
        self.replication.tick(self._loop.now)
        self._replicate_flushed()
        self._seal()

    def _perform(self) -> None:
        while self.replication.commands:
            commands, self.replication.commands = self.replication.commands, []
            for command in commands:
                if isinstance(command, SendLineage):
                    self._send(command)
                elif isinstance(command, EndLineage):
                    incarnation = self._local.membership.incarnation
                    self._local.members.send(
                        command.node,
                        peer_messages.LineageEnded(incarnation, command.job),
                        sender=TASKS,
                    )
        if self.replication.first_backup != self._first_backup:
            self._first_backup = self.replication.first_backup
            self.on_first_backup_changed()

    def _send(self, command: SendLineage) -> None:
        positions: list[int] = []
        blobs: list[bytes] = []
        size = 0
        end = command.position
        for position, blob in self._local_tables.lineage.read(command.job, command.position):
            if size and size + len(blob) > LINEAGE_MESSAGE_BYTES_MAX:
                knobs.reached("LINEAGE_MESSAGE_BYTES_MAX")
                break
            size += len(blob)
            end = position + record_count(blob)
            if len(blob) <= LINK_FRAME_BYTES_MAX:  # A larger blob is skipped and leaves a gap.
                positions.append(position)
                blobs.append(blob)
        incarnation = self._local.membership.incarnation
        bytes_max = self._local_tables.lineage_bytes_max
        if size and not self._local.members.send(
            command.node,
            peer_messages.Lineage(incarnation, command.job, [*positions, end], bytes_max),
            payloads=tuple(blobs),
            sender=TASKS,
        ):
            size = 0
        self.replication.on_sent(command.node, command.job, size)

    def handle_ack(self, node: NodeId, message: peer_messages.LineageAck) -> None:
        """Handle LINEAGE_ACK: a backup has written the lineage below this position."""
        self.replication.on_ack(node, message.job, message.position, self._loop.now)
        self._perform()

    # -- replicas of other nodes' lineage --------------------------------------------------------

    def handle_lineage(self, node: NodeId, message: peer_messages.Lineage, *blobs: Payload) -> None:
        """Handle LINEAGE: store blobs at these positions. The extra last position is their end.

        Raises:
            RemoteProtocolError: the blobs are damaged, or come from a dead incarnation.
        """
        incarnation, positions = message.incarnation, message.positions
        if len(positions) != len(blobs) + 1 or positions != sorted(positions):
            raise errors.RemoteProtocolError("LINEAGE with blobs and positions that do not match")
        if not self._local.membership.admits(node, incarnation):
            raise errors.RemoteProtocolError(f"LINEAGE of incarnation {incarnation}, which is dead")
        records = [unpack_blob(bytes(blob)) for blob in blobs]
        if any(each is None for each in records):
            raise errors.RemoteProtocolError("LINEAGE that is damaged")
        try:
            log = self._replica_of(node, message).log
            for position, each in zip(positions, records, strict=False):
                assert each is not None
                if position > log.next_position:
                    log.skip_to(position)
                log.append(each[log.next_position - position :])
            if positions[-1] > log.next_position:
                log.skip_to(positions[-1])
            stored_end = log.flush()
        except errors.GcsError as error:
            self.failures += 1
            _log.warning(f"lineage of node {node.hex()} can't be kept: {error}")
            stored_end = positions[0]
        self._local.members.send(node, peer_messages.LineageAck(message.job, stored_end))

    def _replica_of(self, node: NodeId, message: peer_messages.Lineage) -> _Replica:
        incarnation, job = message.incarnation, message.job
        replicas = self.replicas.setdefault((node, incarnation), {})
        replica = replicas.get(job)
        if replica is None:
            path = self._directory_of(node, incarnation) / (job or "none")
            log = self._local_tables.open_replica_log(path, message.bytes_max)
            replica = replicas[job] = _Replica(log)
        return replica

    def _directory_of(self, node: NodeId, incarnation: int) -> Path:
        return self._path / f"{node.hex()}-{incarnation}"

    def _discard_all(self, node: NodeId, incarnation: int) -> None:
        for replica in self.replicas.pop((node, incarnation), {}).values():
            replica.log.discard()
        with contextlib.suppress(OSError):  # It may never have been created.
            self._directory_of(node, incarnation).rmdir()

    def handle_lineage_ended(self, node: NodeId, message: peer_messages.LineageEnded) -> None:
        """Handle LINEAGE_ENDED: delete the replica of another node's ended job."""
        replicas = self.replicas.get((node, message.incarnation), {})
        replica = replicas.pop(message.job, None)
        if replica is not None:
            replica.log.discard()
        if not replicas:
            self._discard_all(node, message.incarnation)

    def indexes_of(self, node: NodeId) -> dict[str, LineageIndex]:
        """Return an index of each job's replica of a dead node's lineage."""
        indexes: dict[str, LineageIndex] = {}
        for (writer, _incarnation), replicas in self.replicas.items():
            for job, replica in replicas.items() if writer == node else ():
                replica.index = replica.index or LineageIndex(replica.log)
                indexes[job] = replica.index
        return indexes

    def _seal(self) -> None:
        """Seal the replicas of the incarnations that the GCS has declared dead."""
        ended = self._local.membership.dead_incarnations
        for (node, incarnation), replicas in self.replicas.items():
            if incarnation <= ended.get(node, 0) and not all(
                each.sealed for each in replicas.values()
            ):
                for job, replica in replicas.items():
                    replica.sealed = True
                    _log.info(
                        f"the lineage of job {job or 'none'} on node {node.hex()}, incarnation"
                        f" {incarnation}, ends at {replica.log.next_position}: its node is dead"
                    )
        sealed = [
            key
            for key, replicas in self.replicas.items()
            if any(c.sealed for c in replicas.values())
        ]
        for key in sealed[: max(0, len(sealed) - SEALED_MAX)]:
            knobs.reached("SEALED_MAX")
            self._discard_all(*key)

    # -- inspection ------------------------------------------------------------------------------

    def rows(self) -> list[dict[str, Any]]:
        """Return one row for each replica on this node."""
        return [
            {
                "node": node.hex(),
                "incarnation": incarnation,
                "job": job,
                "records": replica.log.next_position,
                "bytes": replica.log.statistics().stored_bytes,
                "sealed": replica.sealed,
            }
            for (node, incarnation), replicas in self.replicas.items()
            for job, replica in replicas.items()
        ]

    def statistics(self) -> dict[str, Any]:
        """Return the state of this node's backups and of the replicas that it stores."""
        return {
            "kept_by": sorted(each.hex() for each in self.replication.backups),
            "not_kept_yet": self.replication.lag(),
            "failures": self.failures,
            "copies": self.rows(),
        }

    def close(self) -> None:
        """Delete all replicas."""
        for replicas in self.replicas.values():
            for replica in replicas.values():
                replica.log.discard()
        self.replicas.clear()
