"""In-memory lineage logs for simulated nodes.

The real replication and failover code runs on top of them. Unlike the real logs, they have no size
limit and never drop a record.
"""

from types import SimpleNamespace
from typing import Any

from zray.brokers.lineage.job_logs import FlushedRange
from zray.brokers.storage.lineage_log import pack_blob


class SimLineageLog:
    """One lineage log: records by position, possibly with gaps."""

    def __init__(self, first_position: int = 0) -> None:
        self.records: dict[int, bytes] = {}
        self.first_position = self.next_position = first_position
        self._blobs: list[tuple[int, int]] = []
        """The (start, end) positions of each flushed blob."""
        self._unflushed = first_position

    def append(self, records: list[bytes]) -> int:
        first = self.next_position
        self.records.update(enumerate(records, start=first))
        self.next_position += len(records)
        return first

    def flush(self) -> int:
        if self._unflushed < self.next_position:
            self._blobs.append((self._unflushed, self.next_position))
            self._unflushed = self.next_position
        return self.next_position

    def skip_to(self, position: int) -> None:
        self.flush()
        assert position >= self.next_position
        self.next_position = self._unflushed = position

    def read_blobs(self, position: int) -> list[tuple[int, bytes]]:
        """Return up to two blobs, starting with the one that contains a position."""
        result = [(begin, end) for begin, end in self._blobs if end > position][:2]
        return [
            (begin, bytes(pack_blob([self.records[at] for at in range(begin, end)])))
            for begin, end in result
        ]

    def blobs_from(self, position: int) -> list[tuple[int, bytes]]:
        """Return up to two blobs that start at or after a position."""
        return [row for row in self.read_blobs(position) if row[0] >= position]

    def discard(self) -> None:
        self.records.clear()
        self._blobs.clear()

    def statistics(self) -> Any:
        return SimpleNamespace(stored_bytes=sum(map(len, self.records.values())))


class SimLineage:
    """The lineage logs of one node, by job."""

    def __init__(self) -> None:
        self.by_job: dict[str, SimLineageLog] = {}
        self._base = 0
        """The first position of a new log. As in JobLogs, a job's positions never go back, because
        the lineage barrier may still wait for a position of the job's dropped log."""

    def append(self, job: str, records: list[bytes]) -> int:
        return self.by_job.setdefault(job, SimLineageLog(self._base)).append(records)

    def flush(self) -> list[FlushedRange]:
        return [
            FlushedRange(job, log.first_position, log.flush()) for job, log in self.by_job.items()
        ]

    def read(self, job: str, position: int) -> list[tuple[int, bytes]]:
        log = self.by_job.get(job)
        return [] if log is None else log.read_blobs(position)

    def record(self, job: str, position: int) -> bytes | None:
        log = self.by_job.get(job)
        return None if log is None else log.records.get(position)

    def drop(self, job: str) -> None:
        log = self.by_job.pop(job, None)
        if log is not None:
            self._base = max(self._base, log.next_position)
