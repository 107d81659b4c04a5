"""The records and the output of detached jobs, in the key-value table.

A job's output is a sequence of chunks of a fixed size, of which only the last one changes. The
record is written after the chunks, and says how many bytes are valid.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray import errors
from zray.protocol import messages
from zray.protocol.detached_jobs import (
    CANCEL_PREFIX,
    LOG_PREFIX,
    NAMESPACE,
    RECORD_PREFIX,
    RETRY_PREFIX,
    DetachedJob,
    JobSpec,
)
from zray.protocol.limits import DETACHED_JOBS_KEPT, JOB_LOG_BYTES_MAX

CHUNK_BYTES = 32 * 1024
_CHUNKS_KEPT = JOB_LOG_BYTES_MAX // CHUNK_BYTES + 1


class JobTable:
    """The detached jobs of a cluster. `request` sends an RPC to a node and returns the reply."""

    def __init__(self, request: Callable[[messages.Request], Any]) -> None:
        self._request = request

    def _kv(self, op: str, *arguments: Any) -> Any:
        return self._request(messages.Kv(op, [NAMESPACE, *arguments]))

    def _ids(self, prefix: bytes = RECORD_PREFIX) -> list[str]:
        return [key.removeprefix(prefix).decode() for key in self._kv("keys", prefix)]

    def _active(self) -> set[str]:
        return {*self._ids(RETRY_PREFIX), *self.supervised()}

    def supervised(self) -> set[str]:
        return {name for _namespace, name in self._request(messages.ListNamed(NAMESPACE))}

    # -- records ---------------------------------------------------------------------------------

    def resolve(self, prefix: str) -> str:
        """Return the id of the one job that begins with a prefix, or raise OptionError."""
        matches = [each for each in self._ids() if prefix and each.startswith(prefix.lower())]
        if len(matches) > 1:
            text = f"{prefix!r} is ambiguous: it matches the jobs {', '.join(matches)}"
            raise errors.OptionError(text, option="job")
        if not matches:
            raise _unknown(prefix)
        return matches[0]

    def find(self, job_id: str, *, is_active: bool = True) -> DetachedJob | None:
        packed = self._kv("get", RECORD_PREFIX + job_id.encode())
        return None if packed is None else DetachedJob.unpack(packed, is_active=is_active)

    def get(self, job_id: str) -> DetachedJob:
        """Return a job's current state, in which a lost job without retries has failed."""
        job = self.find(job_id, is_active=job_id in self._active())
        if job is None:
            raise _unknown(job_id)
        return job

    def put(self, job: DetachedJob) -> None:
        self._kv("put", RECORD_PREFIX + job.job_id.encode(), job.pack(), True)

    def find_retry(self, job_id: str) -> JobSpec | None:
        """Return the spec of a job that has a retry left."""
        packed = self._kv("get", RETRY_PREFIX + job_id.encode())
        return None if packed is None else JobSpec.unpack(packed)

    def set_retries(self, spec: JobSpec, retries: int) -> None:
        """Store how many retries a job has left."""
        key = RETRY_PREFIX + spec.job_id.encode()
        if retries:
            self._kv("put", key, spec._replace(retries=retries).pack(), True)
        else:
            self._kv("delete", key)

    def cancel(self, job_id: str) -> None:
        """Record the request, which also reaches a supervisor that is being restarted."""
        self._kv("put", CANCEL_PREFIX + job_id.encode(), b"", True)

    def is_cancelled(self, job_id: str) -> bool:
        return bool(self._kv("exists", CANCEL_PREFIX + job_id.encode()))

    def prune(self) -> None:
        """Delete the jobs that have ended first."""
        ended = set(self._ids()) - self._active()
        if len(ended) <= DETACHED_JOBS_KEPT:
            return
        jobs = sorted(filter(None, map(self.find, ended)), key=lambda job: job.updated_at)
        for job_id in (job.job_id.encode() for job in jobs[:-DETACHED_JOBS_KEPT]):
            chunks = self._kv("keys", LOG_PREFIX + job_id)
            for key in (*chunks, CANCEL_PREFIX + job_id, RECORD_PREFIX + job_id):
                self._kv("delete", key)

    # -- output ----------------------------------------------------------------------------------

    def append_log(self, job: DetachedJob, data: bytes) -> DetachedJob:
        """Write more output, and return the record that makes it visible. It may be repeated."""
        first, used = divmod(job.log_bytes, CHUNK_BYTES)
        if data:
            tail = (self._chunk(job, first) or b"")[:used] + data
            for index, start in enumerate(range(0, len(tail), CHUNK_BYTES), first):
                self._kv("put", _chunk_key(job, index), tail[start : start + CHUNK_BYTES], True)
                if index >= _CHUNKS_KEPT:
                    self._kv("delete", _chunk_key(job, index - _CHUNKS_KEPT))
        return job._replace(log_bytes=job.log_bytes + len(data))

    def read_log(self, job: DetachedJob, offset: int) -> bytes:
        """Return the output after an offset, without a beginning that has been deleted."""
        parts: list[bytes] = []
        end = job.log_bytes
        while end > offset and (chunk := self._chunk(job, (end - 1) // CHUNK_BYTES)) is not None:
            start = (end - 1) // CHUNK_BYTES * CHUNK_BYTES
            parts.append(chunk[max(0, offset - start) : end - start])
            end = start
        return b"".join(reversed(parts))

    def _chunk(self, job: DetachedJob, index: int) -> bytes | None:
        chunk: bytes | None = self._kv("get", _chunk_key(job, index))
        return chunk


def _chunk_key(job: DetachedJob, index: int) -> bytes:
    return b"%b%b/%d" % (LOG_PREFIX, job.job_id.encode(), index)


def _unknown(job_id: str) -> errors.OptionError:
    return errors.OptionError(
        f"there is no detached job {job_id!r}: use an id that `zray-node run --detach` has printed."
        f" A cluster keeps the last {DETACHED_JOBS_KEPT} that have ended",
        option="job",
    )
