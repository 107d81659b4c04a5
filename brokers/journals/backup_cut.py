"""Decides the steps that make a backup a consistent cut of all durable actors.

A cut is consistent if no actor's copy depends on an output that its sender's copy lacks. The
protocol is blocking coordinated checkpointing, and the node of the backup command coordinates it:

1. Hold. Each node holds the output of its durable actors (zray/journal/output_hold.py).
2. Mark. The coordinator reads the journal catalog linearizably. For each actor, one node of the
   in-sync set marks the position of its copy (zray/journal/journal_mark.py).
3. Release. Each node confirms that its hold has lasted until now, and ends it.

An actor journals the cause of an output before that output passes the hold. If the output has
passed before step 1, the sender's mark therefore has its cause. If it passes after step 3, no
receiver's mark has it. The outboxes in the journals have the calls that were in flight.

A hold is a lease, so it ends without the coordinator. The cut fails if a lease has expired before
step 3, or if a node that was never held has joined. No step compares the clocks of two nodes.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from zray import errors
from zray.protocol.ids import ActorId, NodeId
from zray.protocol.journal_records import JournalRecord

from .revival_policy import may_lack_journal

# -- on each node ----------------------------------------------------------------------------------


class Holds:
    """The leases of one node, by the tokens of their backups. Several backups may overlap."""

    def __init__(self, lease_s: float) -> None:
        self._lease_s = lease_s
        self._deadlines: dict[bytes, float] = {}

    @property
    def deadline(self) -> float | None:
        """The time until which the workers must hold their output."""
        return max(self._deadlines.values(), default=None)

    def hold(self, token: bytes, now: float) -> None:
        self._deadlines[token] = now + self._lease_s

    def confirm(self, token: bytes, now: float) -> None:
        """Raise ClusterError unless the output has been held ever since hold()."""
        if now >= self._deadlines.get(token, now):
            raise errors.ClusterError(
                f"it has resumed its durable actors after {self._lease_s:g} s, before all nodes"
                " had marked their journals"
            )

    def release(self, token: bytes) -> None:
        self._deadlines.pop(token, None)


# -- on the coordinator ----------------------------------------------------------------------------


class HeldNode(NamedTuple):
    """A node's reply to step 1."""

    directory_id: str
    primaries: Collection[ActorId]
    """The replicated actors whose primary copy the node has."""


class CutPlan:
    """Selects the copy of each journal that the backup takes."""

    def __init__(self, records: Iterable[JournalRecord], held: Mapping[NodeId, HeldNode]) -> None:
        self._held = held
        self._candidates = [(each, self._nodes_for(each)) for each in records if each.is_durable]

    def _nodes_for(self, record: JournalRecord) -> list[NodeId]:
        """Prefer the primary: a locked replica of a shard would delay the shard's replies."""
        held = self._held
        nodes = sorted(held, key=lambda node: record.actor not in held[node].primaries)
        if not record.holders:
            return nodes  # A replicated actor may call others before its first copy is recorded.
        in_sync = {holder.directory_id for holder in record.holders}
        return [node for node in nodes if held[node].directory_id in in_sync][:1]

    def to_mark(self) -> dict[NodeId, list[ActorId]]:
        actors: dict[NodeId, list[ActorId]] = {node: [] for node in self._held}
        for record, nodes in self._candidates:
            for node in nodes:
                actors[node].append(record.actor)
        return actors

    def sources(
        self, marked: Mapping[NodeId, Collection[ActorId]], living: Iterable[NodeId]
    ) -> list[tuple[JournalRecord, NodeId]]:
        """Return each actor of the cut with the node of its mark, or b"" if no holder runs.

        An actor that has not started its journal has had no output, and is not in the cut.

        Args:
            living: the nodes that the GCS has listed after step 2.

        Raises:
            ClusterError: the marks may be inconsistent or incomplete.
        """
        for node in set(living).difference(self._held):
            raise errors.ClusterError(f"node {node.hex()} has joined during the backup")
        sources = []
        for record, nodes in self._candidates:
            source = next((node for node in nodes if record.actor in marked[node]), b"")
            if source or (record.holders and not nodes):
                sources.append((record, source))
            elif record.holders and not may_lack_journal(record):
                raise errors.ClusterError(f"node {nodes[0].hex()} has no journal of {record.label}")
        return sources
