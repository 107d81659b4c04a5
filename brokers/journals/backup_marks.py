"""One node's part in backups: it holds its output, and marks and serves its journals.

This is the I/O layer of backup_cut.py. The methods raise ClusterError, OSError or DamagedFileError.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec import Struct

from zray import errors
from zray.journal.journal_files import JournalPart
from zray.journal.journal_mark import JournalMark
from zray.journal.journal_store import JournalStore
from zray.journal.output_hold import HOLD_S, OutputHold
from zray.protocol import knobs
from zray.protocol.ids import ActorId
from zray.protocol.limits import QUERY_REPLY_S

from ..processes.loop import Loop
from .backup_cut import HeldNode, Holds
from .disk_jobs import DiskJobs

_PART_BYTES = knobs.waits(256 << 10, tiny=4096)
"""The size of one part of a journal in a backup. The client asks for the next."""
_ABANDONED_S = 60.0
"""The node deletes the marks of a backup that has not renewed them for this long."""
_SPARE_BYTES = 64 << 20
"""The copies of key databases leave this much space, because a full disk ends durable actors."""
_RETRY_S, _POLL_S = 0.001, 0.01


class _Backup(Struct):
    expires_at: float
    marks: dict[ActorId, JournalMark] = {}
    is_released: bool = False
    copy_error: OSError | None = None


@dataclass(eq=False)
class BackupMarks:
    """The backups in progress on one node, by their random tokens."""

    _loop: Loop
    _directory: str
    _store: JournalStore | None
    replicated: Callable[[], Iterable[ActorId]]
    """Returns the actors whose journal this node sends to a replica."""

    def __post_init__(self) -> None:
        self._disk = DiskJobs(self._loop)
        self._holds = Holds(HOLD_S)
        self._output = OutputHold(self._directory)
        self._backups: dict[bytes, _Backup] = {}

    # -- The cut -----------------------------------------------------------------------------------

    def hold(self, token: bytes) -> HeldNode:
        if token in self._backups:
            raise errors.ClusterError("the backup has held its output before")
        self._backups[token] = _Backup(self._loop.now + _ABANDONED_S)
        # The workers read the real clock, and the loop's time may lag.
        self._holds.hold(token, time.monotonic())
        self._loop.spawn(self._keep(token))
        self._publish_hold()
        directory_id = self._store.holder.directory_id if self._store else ""
        return HeldNode(directory_id, [*self.replicated()])

    def _publish_hold(self) -> None:
        if (deadline := self._holds.deadline) is None:
            self._output.clear()
        else:
            self._output.set(deadline)

    async def mark(self, token: bytes, actors: list[ActorId]) -> list[ActorId]:
        """Mark journals, and return the actors that have one."""
        store, marks = self._store, self._backup(token).marks
        while actors and store is not None:
            self._holds.confirm(token, time.monotonic())
            if actors := [each for each in actors if not self._try_mark(store, token, each)]:
                await self._loop.sleep(_RETRY_S)
        nbytes, directory = sum(each.uncopied_bytes for each in marks.values()), self._directory
        if nbytes and shutil.disk_usage(directory).free < nbytes + _SPARE_BYTES:
            raise errors.ClusterError(
                f"{directory} needs {(nbytes + _SPARE_BYTES) / 1e6:.0f} MB of free space for a"
                " temporary copy of its shards"
            )
        return [*marks]

    def _try_mark(self, store: JournalStore, token: bytes, actor: ActorId) -> bool:
        link = os.path.join(store.directory, f"{actor.hex()}.{token.hex()}.journal.mark")
        try:
            with contextlib.suppress(FileNotFoundError):  # The coordinator judges that.
                self._backups[token].marks[actor] = JournalMark(
                    store.path(actor), link, _PART_BYTES
                )
        except BlockingIOError:
            return False
        return True

    def release(self, token: bytes) -> None:
        self._holds.confirm(token, time.monotonic())
        self._backup(token).is_released = True
        self._end_hold(token)

    def _end_hold(self, token: bytes) -> None:
        self._holds.release(token)
        with contextlib.suppress(OSError):  # A later deadline stays, which only delays the workers.
            self._publish_hold()

    # -- After the cut -----------------------------------------------------------------------------

    async def _keep(self, token: bytes) -> None:
        """Copy the key databases after the cut, and delete the marks when the backup has ended."""
        backup, loop = self._backups[token], self._loop
        lease_ends_at = loop.now + HOLD_S
        while not backup.is_released and loop.now < min(lease_ends_at, backup.expires_at):
            await loop.sleep(_POLL_S)
        self._end_hold(token)
        if backup.is_released:
            await self._copy_databases(backup)
            while loop.now < backup.expires_at:
                await loop.sleep(_POLL_S)
        for mark in self._backups.pop(token).marks.values():
            mark.close()

    async def _copy_databases(self, backup: _Backup) -> None:
        shards = [each for each in backup.marks.values() if not each.is_readable]
        try:
            for mark in sorted(shards, key=lambda each: each.uncopied_bytes):
                if self._loop.now < backup.expires_at:
                    await self._disk.run(mark.copy_database)
        except OSError as error:
            backup.copy_error = error
            for mark in shards:  # This unlocks them, and frees the disk.
                mark.close()

    def _backup(self, token: bytes) -> _Backup:
        backup = self._backups.get(token)
        if backup is None or self._loop.now >= backup.expires_at:
            raise errors.ClusterError("the marks of the backup have expired")
        if backup.copy_error is not None:
            raise errors.ClusterError(f"it can't copy its shards: {backup.copy_error}")
        return backup

    async def read(self, token: bytes, actor: ActorId) -> JournalPart | None:
        """Return the next part of a marked journal, or None if the client must ask again."""
        reply_by = self._loop.now + QUERY_REPLY_S / 4
        while (mark := self._backup(token).marks.get(actor)) and not mark.is_readable:
            if self._loop.now >= reply_by:
                return None
            await self._loop.sleep(_POLL_S)
        if mark is None:
            raise errors.ClusterError(f"the backup has no mark of actor {actor.hex()}")
        part = mark.read()
        if part.page:
            self._backups[token].marks.pop(actor).close()
        else:
            knobs.reached("_PART_BYTES")
        return part

    def renew(self, token: bytes) -> None:
        self._backup(token).expires_at = self._loop.now + _ABANDONED_S

    def discard(self, token: bytes) -> None:
        if token in self._backups:
            self._backups[token].expires_at = self._loop.now
            self._end_hold(token)

    def close(self) -> None:
        self._disk.close()
