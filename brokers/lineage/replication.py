"""Chooses the nodes that replicate this node's lineage, and tracks their progress.

Each backup has only one message in flight, so lineage never crowds out more urgent traffic. A
backup that could not store a message is retried after a delay, or replaced. The design follows the
ledgers of Apache BookKeeper: one writer, f + 1 copies, and fencing by epoch.
"""

from zlib import crc32

from msgspec import Struct

from zray.protocol.ids import NodeId

SETTLE_S = 0.3
"""A new node waits at most this long for the others before it chooses. Otherwise all nodes would
choose the head, which each of them meets first."""

RETRY_S = 1.0
"""The delay before a backup that stored nothing of the last message is tried again."""


class SendLineage(Struct, frozen=True):
    """Send a job's records from a position on to a node, and then call on_sent()."""

    node: NodeId
    job: str
    position: int


class EndLineage(Struct, frozen=True):
    """Tell a node to delete the replica of an ended job."""

    node: NodeId
    job: str


Command = SendLineage | EndLineage


class _Backup(Struct):
    """The replication state of one backup."""

    acked: dict[str, int]
    """By job: the position below which the backup has all available records."""
    sending: str | None = None
    """The job whose records are in flight to the backup."""
    retry_at: float = 0.0


class LineageReplication:
    """The replication state of one node's lineage.

    Args:
        own: this node's id.
        copies: the number of backups to use, if there are enough nodes.
        settle_s: the seconds between meeting the first node and choosing the backups.
    """

    def __init__(self, own: NodeId, copies: int, settle_s: float = 0.0) -> None:
        self.own = own
        self.copies = copies
        self._settle_s = settle_s
        self._chooses_at = float("inf")
        self.nodes: set[NodeId] = set()
        self.full: set[NodeId] = set()
        """The nodes that could not store their last message."""
        self._avoided: set[NodeId] = set()
        self.backups: dict[NodeId, _Backup] = {}
        self.ranges: dict[str, tuple[int, int]] = {}
        """By job: the range [first, end) of records to replicate."""
        self.commands: list[Command] = []

    # -- nodes -----------------------------------------------------------------------------------

    def node_joined(self, node: NodeId, now: float, *, is_avoided: bool = False) -> None:
        """Add a candidate for a backup. An avoided one is chosen only after the others."""
        if is_avoided:
            self._avoided.add(node)
        self._chooses_at = min(self._chooses_at, now + self._settle_s)
        self.nodes.add(node)
        self._choose(now)

    def is_settling(self, now: float) -> bool:
        """Return whether the first choice of backups still waits for more links."""
        return now < self._chooses_at

    def on_all_linked(self, now: float) -> None:
        """Choose the backups now, because all living nodes are linked."""
        if now < self._chooses_at:
            self._chooses_at = now
            self._choose(now)

    def node_lost(self, node: NodeId, now: float) -> None:
        """Remove a node. If it was a backup, its replacement receives all records."""
        self.nodes.discard(node)
        self._avoided.discard(node)
        self.full.discard(node)
        self.backups.pop(node, None)
        self._choose(now)

    def _choose(self, now: float) -> None:
        """Choose the missing backups. Each node has its own ranking, to spread the load."""
        if now < self._chooses_at:
            return
        others = sorted(
            self.nodes - self.backups.keys(),
            key=lambda each: (each in self.full, each in self._avoided, crc32(self.own + each)),
        )
        for node in others[: max(0, self.copies - len(self.backups))]:
            self.backups[node] = _Backup({})
            self._send_next(node, now)

    @property
    def first_backup(self) -> NodeId:
        """The backup that was chosen first and is this node's successor, or b""."""
        return next(iter(self.backups), b"")

    def is_replicated(self, ends: dict[str, int]) -> bool:
        """Return whether the first backup has these jobs' records up to these positions."""
        for backup in self.backups.values():
            return all(
                backup.acked.get(job, 0) >= end for job, end in ends.items() if job in self.ranges
            )
        return False

    @property
    def has_candidates(self) -> bool:
        """Whether replication is enabled and there is another node."""
        return bool(self.nodes and self.copies)

    @property
    def can_replicate(self) -> bool:
        """Whether some node is believed to have space for a replica."""
        return bool(self.nodes - self.full and self.copies)

    # -- this node's logs ------------------------------------------------------------------------

    def on_flushed(self, job: str, first: int, end: int, now: float) -> None:
        """Record that a job's records [first, end) are on this node's disk, and replicate them."""
        if self.ranges.get(job) != (first, end):
            self.ranges[job] = first, end
            for node in self.backups:
                self._send_next(node, now)

    def job_ended(self, job: str) -> None:
        """Stop replicating an ended job, and have its replicas deleted."""
        self.ranges.pop(job, None)
        for node, backup in self.backups.items():
            if backup.acked.pop(job, None) is not None or backup.sending == job:
                self.commands.append(EndLineage(node, job))

    # -- sends and acknowledgements --------------------------------------------------------------

    def on_sent(self, node: NodeId, job: str, nbytes: int) -> None:
        """Record the bytes sent for a SendLineage. 0 means that there was no data or no link."""
        backup = self.backups.get(node)
        if backup is not None and backup.sending == job and not nbytes:
            backup.sending = None

    def on_ack(self, node: NodeId, job: str, position: int, now: float) -> None:
        """Record that a backup has all of a job's records below a position."""
        backup = self.backups.get(node)
        if backup is None:
            return
        if job in self.ranges:
            if position <= backup.acked.get(job, 0):
                backup.retry_at = now + RETRY_S  # Its disk is probably full.
                self.full.add(node)
            else:
                self.full.discard(node)
            backup.acked[job] = position
        if backup.sending == job:
            backup.sending = None
        if node in self.full and self.nodes - self.full - self.backups.keys():
            self._replace(node, now)
        else:
            self._send_next(node, now)

    def _replace(self, node: NodeId, now: float) -> None:
        """Replace a backup that can't write, because a process may be waiting at the barrier."""
        backup = self.backups.pop(node)
        self.commands.extend(EndLineage(node, job) for job in backup.acked)
        self._choose(now)

    def tick(self, now: float) -> None:
        """Retry failed sends. Call this a few times a second."""
        if not self.backups:
            self._choose(now)
        for node in self.backups:
            self._send_next(node, now)

    def _send_next(self, node: NodeId, now: float) -> None:
        backup = self.backups[node]
        if backup.sending is not None or now < backup.retry_at:
            return
        for job, (first, end) in self.ranges.items():
            position = max(first, backup.acked.get(job, 0))
            if position < end:
                # Move the job to the end, so that jobs are served round-robin.
                self.ranges[job] = self.ranges.pop(job)
                backup.sending = job
                self.commands.append(SendLineage(node, job, position))
                return

    # -- inspection ------------------------------------------------------------------------------

    def lag(self) -> int:
        """Return the number of records that the backups lack, summed over all backups."""
        return sum(
            max(0, end - max(first, backup.acked.get(job, 0)))
            for backup in self.backups.values()
            for job, (first, end) in self.ranges.items()
        )

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert self.own not in self.nodes
        assert self.backups.keys() <= self.nodes
        if self.backups or not self._settle_s:
            assert len(self.backups) == min(self.copies, len(self.nodes))
        for backup in self.backups.values():
            assert backup.acked.keys() <= self.ranges.keys(), (
                "a backup position for a job that has ended"
            )
        for first, end in self.ranges.values():
            assert 0 <= first <= end
