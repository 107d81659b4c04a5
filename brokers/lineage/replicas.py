"""Copies of lineage between nodes: this node's, sent to others, and those it keeps for them.

What    What Lineage has written is sent to the nodes that Copying chooses, as the blobs lie on
        disk. A copy is a ledger with the writer's numbers, under the writer's incarnation. When
        the GCS has declared that incarnation dead, its copies are sealed: they stay as they are
        for who has to make lost objects again, and nothing that is still under way is added.
Never   looks into a record; keeps the node's loop waiting for another node.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zray import errors
from zray._records import define
from zray.net.peer_router import LINK_FRAME_BYTES_MAX, Payload
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId, ProcessId
from zray.protocol.limits import LINEAGE_MESSAGE_BYTES_MAX

from ..peers.members import Members
from ..peers.membership import Membership
from ..peers.relay import Relays
from ..processes.loop import Loop
from ..storage.lineage_log import Ledger, record_count, unpack_blob
from .inherited_index import SealedLineage
from .local_tables import Catalog
from .replication import SETTLE_S, Copying, EndLineage, SendLineage

_UNREAD_S = 0.002
_LOOK_S = 0.05
"""Between two looks at who has waited too long for a copy."""
SEALED_MAX = 16
"""Dead nodes whose lineage is kept; of more, that of the one that died first goes."""


@define
class _Copy:
    """One job's lineage, of one life of another node."""

    ledger: Ledger
    sealed: bool = False
    index: SealedLineage | None = None
    """What is in it, where this node makes lost objects again from it."""


class LineageCopies:
    """Both sides of copying, for one node.

    Args:
        node: this one.
        members: the other nodes.
        membership: which of their lives are over.
        catalog: what this node has written down.
        relays: carry what processes of two nodes say to each other.
        loop: of this node.
        path: folder for the copies that are kept here; emptied.
        copies: nodes that are to keep a copy of this node's lineage.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        membership: Membership,
        catalog: Catalog,
        *,
        relays: Relays,
        loop: Loop,
        path: str,
        copies: int,
    ) -> None:
        self._members = members
        self._membership = membership
        self._catalog = catalog
        self._loop = loop
        self._path = Path(path)
        self.copying = Copying(node, copies, SETTLE_S)
        self.kept: dict[tuple[NodeId, int], dict[str, _Copy]] = {}
        """By node and incarnation, then by job."""
        self.failures = 0
        """How often a copy could not be written."""
        self._relays = relays
        self._is_urgent = False
        self._unread: dict[ProcessId, tuple[int, float]] = {}
        """Tasks that processes have submitted by another way than that of their references, and
        until when they are waited for: it may be a call of an actor, which never comes."""
        self._round: dict[str, int] = {}
        """By job, up to where its lineage was written for those who wait."""
        self._keeper: NodeId = b""
        self.on_keeper: Callable[[], None] = lambda: None
        """Called when another node keeps the lineage; set where the GCS is to know."""
        self.is_named: Callable[[], bool] = lambda: True
        """Returns whether the GCS knows who that is, or can't be told."""
        if self._path.exists():
            shutil.rmtree(self._path)

    # -- this node's lineage -----------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """Another node is there."""
        self.copying.node_joined(node, self._loop.now)
        self._perform()

    def node_lost(self, node: NodeId) -> None:
        """A node is gone; whether for ever, the GCS says."""
        self.copying.node_lost(node, self._loop.now)
        self._perform()

    def job_ended(self, job: str) -> None:
        """A job has ended, and its lineage is gone here."""
        self.copying.job_ended(job)
        self._perform()
        for (node, incarnation), copies in list(self.kept.items()):
            if job in copies and incarnation <= self._membership.ended.get(node, 0):
                self.ended(node, incarnation, job)  # Its own node can't say so any more.

    def met_all(self) -> None:
        """All nodes that live are there: one of them is chosen, if none was."""
        self.copying.met_all(self._loop.now)
        self._perform()

    def shared(self, process: ProcessId, number: int = 0) -> None:
        """A process has shared a reference: it leaves when what it is of is at another node.

        Args:
            process: whose words wait.
            number: of the task behind the reference, where nothing has come of that yet.
        """
        if self.copying.has_others:
            self._is_urgent = True
            self._relays.fence.shared(process)
            if number > self._catalog.last_tasks.get(process, 0):
                self._unread[process] = number, self._loop.now + _UNREAD_S

    def _unread_s(self) -> float:
        """Return how long to wait for tasks whose references were read of before them."""
        if self._unread:
            now, last = self._loop.now, self._catalog.last_tasks
            self._unread = {
                process: (number, until)
                for process, (number, until) in self._unread.items()
                if number > last.get(process, 0) and until > now
            }
            return max((until - now for _number, until in self._unread.values()), default=0.0)
        return 0.0

    @property
    def due_s(self) -> float:
        """In how many seconds serve() has something to do."""
        fence = self._relays.fence
        if self._is_urgent and not fence.is_copying:
            return self._unread_s()
        return float("inf") if fence.is_open else _LOOK_S

    def serve(self) -> None:
        """Have copied what somebody waits for, and let go what has waited."""
        fence = self._relays.fence
        if not (self._is_urgent or fence.is_copying):
            return
        if fence.is_copying and self._has_round():
            fence.ends()
        if self._is_urgent and not fence.is_copying and not self._unread_s():
            self._is_urgent = False
            self._catalog.flush_lineage()
            self._round = {each.job: each.end for each in self._catalog.lineage_written}
            fence.begins()
            self._written()
            if self._has_round():
                fence.ends()
        for said in fence.ready():
            self._relays.pass_on(said)

    def _has_round(self) -> bool:
        """Whether another node has what was written, and would be asked for it; or nobody can."""
        copying = self.copying
        return not copying.can_keep or (self.is_named() and copying.has(self._round))

    def _written(self) -> None:
        now = self._loop.now
        for each in self._catalog.lineage_written:
            self.copying.written(each.job, each.first, each.end, now)
        self._perform()

    def sweep(self) -> None:
        """A few times a second, after the ledgers were flushed."""
        self.copying.tick(self._loop.now)
        self._written()
        self._seal()

    def _perform(self) -> None:
        while self.copying.commands:
            commands, self.copying.commands = self.copying.commands, []
            for command in commands:
                if isinstance(command, SendLineage):
                    self._send(command)
                elif isinstance(command, EndLineage):
                    incarnation = self._membership.incarnation
                    self._tell(command.node, peer_messages.LINEAGE_ENDED, incarnation, command.job)
        if self.copying.keeper != self._keeper:
            self._keeper = self.copying.keeper
            self.on_keeper()

    def _send(self, command: SendLineage) -> None:
        positions: list[int] = []
        blobs: list[bytes] = []
        size = 0
        end = command.position
        for position, blob in self._catalog.lineage.read(command.job, command.position):
            if size and size + len(blob) > LINEAGE_MESSAGE_BYTES_MAX:
                break
            size += len(blob)
            end = position + record_count(blob)
            if len(blob) <= LINK_FRAME_BYTES_MAX:  # Else there is a gap in the copy.
                positions.append(position)
                blobs.append(blob)
        incarnation = self._membership.incarnation
        if size and not self._tell(
            command.node,
            peer_messages.LINEAGE,
            incarnation,
            command.job,
            [*positions, end],
            payloads=tuple(blobs),
        ):
            size = 0
        self.copying.sent(command.node, command.job, size)

    def _tell(
        self, node: NodeId, kind: int, *fields: Any, payloads: tuple[bytes, ...] = ()
    ) -> bool:
        return self._members.send(node, kind, *fields, payloads=payloads)

    def acknowledged(self, node: NodeId, job: str, position: int) -> None:
        """LINEAGE_KEPT: a node has written what it was sent."""
        self.copying.kept(node, job, position, self._loop.now)
        self._perform()

    # -- copies of others' -------------------------------------------------------------------------

    def received(
        self, node: NodeId, incarnation: int, job: str, positions: list[int], *blobs: Payload
    ) -> None:
        """LINEAGE: keep blobs that begin at these positions; the last one is where they end.

        Raises:
            RemoteProtocolError: they are damaged, or of a life that is over.
        """
        if len(positions) != len(blobs) + 1 or positions != sorted(positions):
            raise errors.RemoteProtocolError("LINEAGE with blobs and positions that do not match")
        if not self._membership.admits(node, incarnation):
            raise errors.RemoteProtocolError(f"LINEAGE of incarnation {incarnation}, which is dead")
        records = [unpack_blob(bytes(blob)) for blob in blobs]
        if any(each is None for each in records):
            raise errors.RemoteProtocolError("LINEAGE that is damaged")
        try:
            ledger = self._copy_of(node, incarnation, job).ledger
            for position, each in zip(positions, records, strict=False):
                assert each is not None
                if position > ledger.next_position:
                    ledger.skip_to(position)
                ledger.append(each[ledger.next_position - position :])
            if positions[-1] > ledger.next_position:
                ledger.skip_to(positions[-1])
            kept = ledger.flush()
        except errors.GcsError as error:
            self.failures += 1
            print(f"lineage of node {node.hex()} can't be kept: {error}", flush=True)
            kept = positions[0]
        self._tell(node, peer_messages.LINEAGE_KEPT, job, kept)

    def _copy_of(self, node: NodeId, incarnation: int, job: str) -> _Copy:
        copies = self.kept.setdefault((node, incarnation), {})
        copy = copies.get(job)
        if copy is None:
            path = self._path / f"{node.hex()}-{incarnation}" / (job or "none")
            copy = copies[job] = _Copy(self._catalog.new_ledger(path))
        return copy

    def ended(self, node: NodeId, incarnation: int, job: str) -> None:
        """LINEAGE_ENDED: a job of another node has ended, and its copy can go."""
        copies = self.kept.get((node, incarnation), {})
        copy = copies.pop(job, None)
        if copy is not None:
            copy.ledger.discard()
        if not copies:
            self.kept.pop((node, incarnation), None)

    def of_dead(self, node: NodeId) -> dict[str, SealedLineage]:
        """Return what the jobs of a dead node had submitted there, as far as it came here."""
        found: dict[str, SealedLineage] = {}
        for (writer, _incarnation), copies in self.kept.items():
            for job, copy in copies.items() if writer == node else ():
                copy.index = copy.index or SealedLineage(copy.ledger)
                found[job] = copy.index
        return found

    def _seal(self) -> None:
        """Close the copies of lives that the GCS has declared dead."""
        ended = self._membership.ended
        for (node, incarnation), copies in self.kept.items():
            if incarnation <= ended.get(node, 0) and not all(
                each.sealed for each in copies.values()
            ):
                for job, copy in copies.items():
                    copy.sealed = True
                    print(
                        f"the lineage of job {job or 'none'} on node {node.hex()}, incarnation"
                        f" {incarnation}, ends at {copy.ledger.next_position}: its node is dead",
                        flush=True,
                    )
        sealed = [
            key for key, copies in self.kept.items() if any(c.sealed for c in copies.values())
        ]
        for key in sealed[: max(0, len(sealed) - SEALED_MAX)]:
            for copy in self.kept.pop(key).values():
                copy.ledger.discard()

    # -- for people and tests ----------------------------------------------------------------------

    def rows(self) -> list[dict[str, Any]]:
        """Return a row for each copy that is kept here."""
        return [
            {
                "node": node.hex(),
                "incarnation": incarnation,
                "job": job,
                "records": copy.ledger.next_position,
                "bytes": copy.ledger.statistics().stored_bytes,
                "sealed": copy.sealed,
            }
            for (node, incarnation), copies in self.kept.items()
            for job, copy in copies.items()
        ]

    def statistics(self) -> dict[str, Any]:
        """Return what others keep for this node, and what it keeps for them."""
        return {
            "kept_by": sorted(each.hex() for each in self.copying.backups),
            "not_kept_yet": self.copying.behind(),
            "failures": self.failures,
            "copies": self.rows(),
        }

    def close(self) -> None:
        """This node ends, and with it the copies it kept."""
        for copies in self.kept.values():
            for copy in copies.values():
                copy.ledger.discard()
        self.kept.clear()
