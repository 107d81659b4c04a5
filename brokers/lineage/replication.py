"""Which nodes keep copies of this node's lineage, and what each has still to get.

What    Copying chooses the nodes, follows how far each has kept each job's ledger, and says what
        to send next: one message at a time to each, so that lineage never crowds out what others
        wait for. A node that could not keep what it was sent is tried again after a while.
Never   sees a record, or decides what a copy is good for.
Source  the ledger of Apache BookKeeper: one writer, f + 1 copies, sealed by epoch.
"""

from __future__ import annotations

from zlib import crc32

from zray._records import define, frozen
from zray.protocol.ids import NodeId

SETTLE_S = 0.3
"""A node that has just started waits so long for the others, at most, before it chooses: else all
would choose the head, which each of them meets first."""

RETRY_S = 1.0
"""A node that has kept nothing of what it was sent is left alone for so long."""


@frozen
class SendLineage:
    """Send a node records of a job from a position on, and tell sent()."""

    node: NodeId
    job: str
    position: int


@frozen
class EndLineage:
    """Tell a node that a job has ended: its copy can go."""

    node: NodeId
    job: str


Command = SendLineage | EndLineage


@define
class _Backup:
    """A node that keeps copies."""

    kept: dict[str, int]
    """By job: the position below which it has everything that there is."""
    sending: str | None = None
    """The job whose records are under way to it."""
    left_alone_until: float = 0.0


class Copying:
    """The copies of one node's lineage.

    Args:
        own: this node.
        copies: how many nodes are to keep one; fewer where fewer are there.
        settle_s: seconds from the first other node to the choice.
    """

    def __init__(self, own: NodeId, copies: int, settle_s: float = 0.0) -> None:
        self.own = own
        self.copies = copies
        self._settle_s = settle_s
        self._chooses_at = float("inf")
        self.nodes: set[NodeId] = set()
        self.full: set[NodeId] = set()
        """Those of them that could not write what they were sent last."""
        self.backups: dict[NodeId, _Backup] = {}
        self.ledgers: dict[str, tuple[int, int]] = {}
        """By job: what there is to copy, [first, end)."""
        self.commands: list[Command] = []

    # -- nodes -----------------------------------------------------------------------------------

    def node_joined(self, node: NodeId, now: float) -> None:
        """Another node is there that may keep copies."""
        self._chooses_at = min(self._chooses_at, now + self._settle_s)
        self.nodes.add(node)
        self._choose(now)

    def met_all(self, now: float) -> None:
        """All nodes that live are there."""
        if now < self._chooses_at:
            self._chooses_at = now
            self._choose(now)

    def node_lost(self, node: NodeId, now: float) -> None:
        """A node is gone, and the copies it kept: another one gets all."""
        self.nodes.discard(node)
        self.full.discard(node)
        self.backups.pop(node, None)
        self._choose(now)

    def _choose(self, now: float) -> None:
        """Who was chosen stays. Each node has an order of its own, so that the work is shared."""
        if now < self._chooses_at:
            return
        others = sorted(
            self.nodes - self.backups.keys(),
            key=lambda each: (each in self.full, crc32(self.own + each)),
        )
        for node in others[: max(0, self.copies - len(self.backups))]:
            self.backups[node] = _Backup({})
            self._next(node, now)

    @property
    def keeper(self) -> NodeId:
        """The node that was chosen first, and is to succeed this one; b"": there is none."""
        return next(iter(self.backups), b"")

    def has(self, ends: dict[str, int]) -> bool:
        """Return whether the keeper has these jobs up to these positions."""
        for backup in self.backups.values():
            return all(
                backup.kept.get(job, 0) >= end for job, end in ends.items() if job in self.ledgers
            )
        return False

    @property
    def has_others(self) -> bool:
        """Whether some node can keep a copy."""
        return bool(self.nodes and self.copies)

    @property
    def can_keep(self) -> bool:
        """Whether one of them has room for it, as far as is known."""
        return bool(self.nodes - self.full and self.copies)

    # -- this node's ledgers -----------------------------------------------------------------------

    def written(self, job: str, first: int, end: int, now: float) -> None:
        """Records [first, end) of a job are on this node's disk."""
        if self.ledgers.get(job) != (first, end):
            self.ledgers[job] = first, end
            for node in self.backups:
                self._next(node, now)

    def job_ended(self, job: str) -> None:
        """A job's lineage is needed no more."""
        self.ledgers.pop(job, None)
        for node, backup in self.backups.items():
            if backup.kept.pop(job, None) is not None or backup.sending == job:
                self.commands.append(EndLineage(node, job))

    # -- what was sent and kept --------------------------------------------------------------------

    def sent(self, node: NodeId, job: str, count: int) -> None:
        """So many bytes went out for a SendLineage; 0: there was nothing to send, or no link."""
        backup = self.backups.get(node)
        if backup is not None and backup.sending == job and not count:
            backup.sending = None

    def kept(self, node: NodeId, job: str, position: int, now: float) -> None:
        """A node has everything of a job that lies below a position."""
        backup = self.backups.get(node)
        if backup is None:
            return
        if job in self.ledgers:
            if position <= backup.kept.get(job, 0):
                backup.left_alone_until = now + RETRY_S  # Its disk is full, it may be.
                self.full.add(node)
            else:
                self.full.discard(node)
            backup.kept[job] = position
        if backup.sending == job:
            backup.sending = None
        if node in self.full and self.nodes - self.full - self.backups.keys():
            self._replace(node, now)
        else:
            self._next(node, now)

    def _replace(self, node: NodeId, now: float) -> None:
        """Choose another node for one that can't write: somebody may wait for the copy."""
        backup = self.backups.pop(node)
        self.commands.extend(EndLineage(node, job) for job in backup.kept)
        self._choose(now)

    def tick(self, now: float) -> None:
        """Try again what did not work, a few times a second."""
        if not self.backups:
            self._choose(now)
        for node in self.backups:
            self._next(node, now)

    def _next(self, node: NodeId, now: float) -> None:
        backup = self.backups[node]
        if backup.sending is not None or now < backup.left_alone_until:
            return
        for job, (first, end) in self.ledgers.items():
            position = max(first, backup.kept.get(job, 0))
            if position < end:
                # To the end of the line: of several jobs each gets its turn.
                self.ledgers[job] = self.ledgers.pop(job)
                backup.sending = job
                self.commands.append(SendLineage(node, job, position))
                return

    # -- for people and tests ----------------------------------------------------------------------

    def behind(self) -> int:
        """Return how many records some chosen node has not kept yet."""
        return sum(
            max(0, end - max(first, backup.kept.get(job, 0)))
            for backup in self.backups.values()
            for job, (first, end) in self.ledgers.items()
        )

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        assert self.own not in self.nodes
        assert self.backups.keys() <= self.nodes
        if self.backups or not self._settle_s:
            assert len(self.backups) == min(self.copies, len(self.nodes))
        for backup in self.backups.values():
            assert backup.kept.keys() <= self.ledgers.keys(), "kept for a job that has ended"
        for first, end in self.ledgers.values():
            assert 0 <= first <= end
