"""The lineage logs of a node's jobs: one per job, each with its own size limit.

A log is opened with the job's first record and deleted when the job ends. A busy job therefore
can't evict another job's lineage, and ended jobs cost nothing. Each record is a msgpack list:

    ["class", client, number, spec]      a task class, before the first batch that uses it
    ["tasks", client, row, payload]      a batch of tasks as it was submitted
    ["took", client, row, refs]          only the refs of a large batch, on a standalone node
    ["origins", client, notes, dropped]  the refs that calls took, and their parent tasks
    ["value", object, outcome]           a shared object's small value, or REMOTE and its attempt id
"""

import contextlib
import shutil
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from zray.errors import GcsError
from zray.host.disk_reserve import disk_space
from zray.protocol import knobs

from ..storage.lineage_log import LineageLog, unpack_blob

_CHECK_BYTES = knobs.tunes(1 << 20)
"""The lineage that a job appends between two checks of the free space."""


class FlushedRange(Struct, frozen=True):
    """The range [first, end) of a job's records that is on disk."""

    job: str
    first: int
    end: int


class JobLogs:
    """The lineage logs of one node's jobs.

    Args:
        path: the directory of the logs. Any earlier content is deleted, because its jobs have
            ended.
        job_bytes_max: the size limit per job; 0 disables lineage.
    """

    def __init__(self, path: str | Path, *, job_bytes_max: int) -> None:
        self._path = Path(path)
        self.job_bytes_max = job_bytes_max
        self._logs: dict[str, LineageLog] = {}
        self._base = 0
        """The first position of a new log. Positions of ended logs are not reused, so that stale
        ones match nothing."""
        self._unchecked_bytes: dict[str, int] = {}
        self.records = 0
        """The number of records of all jobs, including ended ones."""
        self.dropped_records = 0
        """The number of records that ended jobs lost to their size limits."""
        if self._path.exists():
            shutil.rmtree(self._path)

    def append(self, job: str, records: Sequence[bytes]) -> int:
        """Queue records of a job (in hex) for the next flush().

        Return the position of the first one, or -1 if lineage is disabled.

        Raises:
            GcsError: a record is too large, or both the disk and the queue are full.
        """
        if not self.job_bytes_max:
            return -1
        log = self._logs.get(job)
        if log is None:
            log = LineageLog(self._path / (job or "none"), max_bytes=self.job_bytes_max)
            log.skip_to(self._base)
            self._logs[job] = log
        self.records += len(records)
        return log.append(records)

    def check_space(self, job: str, nbytes: int) -> None:
        """Count a job's new records, and raise GcsError if they would use up the disk's reserve.

        Lineage may take half of the reserve, so that it outlasts another job's spilling.
        """
        unchecked = self._unchecked_bytes[job] = self._unchecked_bytes.get(job, 0) + nbytes
        if unchecked > _CHECK_BYTES and job in self._logs:
            queued_bytes = self._logs[job].statistics().pending_bytes + nbytes
            with contextlib.suppress(OSError):  # The next flush reports a broken disk.
                free_bytes, reserve_bytes = disk_space(str(self._path))
                if reserve_bytes and free_bytes - queued_bytes < reserve_bytes // 2:
                    raise GcsError("the disk is full, except for a reserve for journals")
            self._unchecked_bytes[job] = 0

    def flush(self) -> list[FlushedRange]:
        """Write the queued records, and return the range that each job has on disk.

        Raises:
            GcsError: the disk is full or broken. The failed job's records stay queued, and the logs
                of the other jobs were written.
        """
        written: list[FlushedRange] = []
        failure: GcsError | None = None
        for job, log in self._logs.items():
            try:
                end = log.flush()
                written.append(FlushedRange(job, log.first_position, end))
            except GcsError as error:
                failure = error
        if failure is not None:
            raise failure
        return written

    def read(self, job: str, position: int) -> list[tuple[int, bytes]]:
        """Return some of a job's blobs from a position on, as (first position, blob) pairs.

        The list is empty if there are none. The first blob starts after the position if the records
        between were dropped.
        """
        log = self._logs.get(job)
        return [] if log is None else log.read_blobs(position)

    def eviction_positions(self) -> dict[str, int]:
        """Return, by job near its size limit, the position below which records will be lost."""
        cuts = {job: log.eviction_position for job, log in self._logs.items()}
        return {job: position for job, position in cuts.items() if position}

    def records_from(self, job: str, position: int) -> dict[int, bytes]:
        """Return some of a job's records by position, starting at or just before this one."""
        records: dict[int, bytes] = {}
        for first, blob in self.read(job, position):
            records.update(enumerate(unpack_blob(blob) or (), start=first))
        return records

    def logs(self) -> list[tuple[str, LineageLog]]:
        """Return (job, log) for each job."""
        return list(self._logs.items())

    def record(self, job: str, position: int) -> bytes | None:
        """Return one record of a job, or None if it is no longer stored.

        Raises:
            GcsError: the disk is full or broken.
        """
        log = self._logs.get(job)
        return None if log is None else log.read(position)

    def drop(self, job: str) -> None:
        """Delete the log of an ended job."""
        self._unchecked_bytes.pop(job, None)
        log = self._logs.pop(job, None)
        if log is not None:
            self.dropped_records += log.statistics().dropped_records
            self._base = max(self._base, log.next_position)
            log.discard()

    def statistics(self) -> dict[str, int]:
        """Return counts over all jobs, for status and metrics."""
        per_log = [log.statistics() for log in self._logs.values()]
        return {
            "ledgers": len(per_log),
            "ledger_records": self.records,
            "ledger_bytes": sum(counts.stored_bytes for counts in per_log),
            "ledger_dropped_records": self.dropped_records
            + sum(counts.dropped_records for counts in per_log),
        }

    def close(self) -> None:
        """Delete all logs, because their jobs end with this node."""
        for job in list(self._logs):
            self.drop(job)
