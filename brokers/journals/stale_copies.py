"""Detects a copy of a journal that a disk snapshot has taken back in time (a rollback).

The in-sync set names directories, and a snapshot has the id of its directory. So the evidence must
come from elsewhere, and a claim consults two witnesses:

- The catalog has a *watermark*: a number of calls that every holder has on its disk. The node with
  the primary copy raises it in the background, and before a planned stop. No reply waits for that.
  The watermark may lag but never leads, so a power cut raises no alarm.
- The other nodes compare their copies with the claimant's, and the longest intact copy wins.

A snapshot of the GCS takes the catalog back too. The manifests of the other nodes then show that
(revival_policy.is_ahead).
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from zray import errors
from zray.journal.durable_directory import salvage_advice
from zray.journal.journal import DamagedFileError
from zray.journal.journal_store import JournalStore
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.journal_records import LIVE, Holder, JournalRecord

from ..peers.members import LocalNode
from . import revival_policy as policy
from .disk_jobs import DiskJobs
from .journal_catalog import Catalog
from .revival_texts import why_stale

if TYPE_CHECKING:
    from .journal_replication import JournalReplication

_ROUND_S = 1.0
_WRITE_PAUSE_S = 0.05
"""Many busy actors make a round longer, and do not load the GCS."""
_JOIN_S = 5.0
"""The time after a node's start for which it waits for the other holders to join."""


@dataclass(eq=False)
class StaleCopies:
    """One node's watermarks, and its part in the comparison of copies."""

    _local: LocalNode
    _store: JournalStore
    _disk: DiskJobs
    _catalog: Catalog
    _replication: JournalReplication
    present: Callable[[], dict[NodeId, Holder]]
    """Returns the directories of this node and of the linked nodes."""
    is_away: Callable[[JournalRecord], bool]
    """Returns whether a record's actor is known to be lost."""

    def __post_init__(self) -> None:
        self._started_at = self._local.loop.now
        self._local.members.on_request(peer_messages.CompareJournal, self._on_compare)
        self._local.loop.spawn(self._run())

    # -- watermarks ------------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            await self._local.loop.sleep(_ROUND_S)
            await self.raise_watermarks(_WRITE_PAUSE_S)

    async def raise_watermarks(self, pause_s: float = 0.0) -> None:
        """Record the progress of the journals whose primary copy is on this node."""
        for record in [copy.record for copy in self._store.manifests.values()]:
            if record.state != LIVE or self.is_away(record):
                continue  # A write would conflict with a claim.
            with contextlib.suppress(OSError, DamagedFileError, errors.GcsError):  # It stays low.
                if (calls := self._safe_calls(record)) > record.watermark:
                    if record.is_durable:  # A compaction may just have renamed the journal.
                        await self._disk.run(partial(self._store.sync, record.actor))
                    await self._catalog.update(record.key, record.actor, {"watermark": calls})
                    await self._local.loop.sleep(pause_s)

    def _safe_calls(self, record: JournalRecord) -> int:
        """Return a number of calls that no holder can lose."""
        if not policy.is_usable(record, self._store.holder):
            return 0
        calls = self._store.synced_calls(record.actor)
        if record.spec.survives_node:
            return min(calls, self._replication.released_calls(record.actor))
        return calls

    # -- claims ----------------------------------------------------------------------------------

    async def calls_in(self, record: JournalRecord) -> int:
        """Return the number of calls in the local copy, or 0 if that is damaged or missing."""
        counts: list[int] = []
        with contextlib.suppress(OSError, DamagedFileError):  # A claim reports that.
            await self._disk.run(lambda: counts.append(self._store.intact_calls(record.actor)))
        return sum(counts)

    def awaits_holders(self, record: JournalRecord) -> bool:
        """Return whether another copy may be about to appear, because the cluster is starting."""
        is_starting = self._local.loop.now < self._started_at + _JOIN_S
        return is_starting and bool(policy.absent_holders(record, self.present()))

    async def has_longer_copy(self, record: JournalRecord) -> bool:
        """Return whether another holder has more of a journal than this node.

        Raises:
            ClusterError: a holder has not answered.
        """
        others = {*policy.usable_nodes(record, self.present())} - {self._local.node_id}
        if not others:
            return False
        calls = await self.calls_in(record)
        for other in sorted(others):
            request = peer_messages.CompareJournal(record=record.pack())
            reply = await self._local.members.request(other, request, peer_messages.JournalCompared)
            if reply.is_ahead or reply.calls > calls:
                return True
        return False

    async def _on_compare(
        self, _peer: bytes, message: peer_messages.CompareJournal
    ) -> peer_messages.JournalCompared:
        try:
            record = JournalRecord.unpack(message.record)
        except (ValueError, TypeError) as error:
            raise errors.RemoteProtocolError(f"a bad record in COMPARE_JOURNAL: {error}") from None
        is_ahead = any(
            policy.is_ahead(copy, record) and copy.record.generation > record.generation
            for copy in self._store.manifests.values()
            if copy.catalog_id == self._catalog.catalog_id or not self._catalog.is_loaded
        )
        calls = await self.calls_in(record)
        return peer_messages.JournalCompared(calls=calls, is_ahead=is_ahead)

    async def why_refused(self, record: JournalRecord) -> str:
        """Return why the repaired local copy of a record's journal must not be used, or ""."""
        calls = self._store.synced_calls(record.actor) if record.watermark else 0
        if calls < record.watermark and not self._store.is_salvaged(record.actor):
            advice = salvage_advice(self._store.directory, is_on_node=True)
            return why_stale(record, calls, advice, self._store.holder)
        return "another node has a later copy" if await self.has_longer_copy(record) else ""
