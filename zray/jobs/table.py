"""The records and the output of detached jobs, in the key-value table.

A job's output is a sequence of chunks of a fixed size, of which only the last one changes. The
record is written after the chunks, and says how many bytes are valid.
"""

import os
import re
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.protocol import knobs, messages
from zray.protocol.detached_jobs import (
    CANCEL_PREFIX,
    LOG_PREFIX,
    MEMBER_PREFIX,
    NAMESPACE,
    RECORD_PREFIX,
    RETRY_PREFIX,
    SPEC_PREFIX,
    DetachedJob,
    JobSpec,
)
from zray.protocol.limits import DETACHED_JOBS_KEPT, JOB_LOG_BYTES_MAX

CHUNK_BYTES = knobs.tunes(32 * 1024)
"""The size of a stored chunk of output."""


def new_job_id(chosen: str | None = None) -> str:
    """Return a random id, or validate the user's. An id is a part of keys and of file names."""
    if chosen and not re.fullmatch(r"\w[\w.:+=@-]{0,199}", chosen, re.ASCII):
        raise errors.OptionError(
            f"the job id {chosen!r} must be up to 200 letters, digits and characters of _.:+=@-,"
            " and begin with a letter or a digit",
            option="submission_id",
        )
    return chosen or os.urandom(8).hex()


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
        if prefix in (job_ids := self._ids()):
            return prefix
        matches = [each for each in job_ids if prefix and each.lower().startswith(prefix.lower())]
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

    def jobs(self) -> list[DetachedJob]:
        """Return the current state of all jobs, oldest first."""
        job_ids, active = self._ids(), self._active()
        found = (self.find(job_id, is_active=job_id in active) for job_id in job_ids)
        return sorted(filter(None, found), key=lambda job: job.started_at)

    def put(self, job: DetachedJob) -> None:
        self._kv("put", RECORD_PREFIX + job.job_id.encode(), job.pack(), True)

    def put_spec(self, spec: JobSpec) -> None:
        self._kv("put", SPEC_PREFIX + spec.job_id.encode(), spec.pack(), True)

    def find_spec(self, job_id: str) -> JobSpec | None:
        """Return a job's spec as it was submitted. The jobs of release 0.2 have none."""
        packed = self._kv("get", SPEC_PREFIX + job_id.encode())
        return None if packed is None else JobSpec.unpack(packed)

    def put_member(self, job_id: str, member: str) -> None:
        self._kv("put", MEMBER_PREFIX + job_id.encode(), member.encode(), True)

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
        knobs.reached("DETACHED_JOBS_KEPT")
        jobs = sorted(filter(None, map(self.find, ended)), key=lambda job: job.updated_at)
        for job in jobs[:-DETACHED_JOBS_KEPT]:
            self.delete(job.job_id)

    def delete(self, job_id: str) -> None:
        """Delete a job that has ended. The record goes last, so that a retry finds the rest."""
        name = job_id.encode()
        chunks = self._kv("keys", LOG_PREFIX + name + b"/")
        prefixes = CANCEL_PREFIX, MEMBER_PREFIX, SPEC_PREFIX, RECORD_PREFIX
        for key in (*chunks, *(prefix + name for prefix in prefixes)):
            self._kv("delete", key)

    # -- output ----------------------------------------------------------------------------------

    def append_log(self, job: DetachedJob, data: bytes) -> DetachedJob:
        """Write more output, and return the record that makes it visible. It may be repeated."""
        first, used = divmod(job.log_bytes, CHUNK_BYTES)
        chunks_kept = JOB_LOG_BYTES_MAX // CHUNK_BYTES + 1
        if data:
            tail = (self._chunk(job, first) or b"")[:used] + data
            for index, start in enumerate(range(0, len(tail), CHUNK_BYTES), first):
                self._kv("put", _chunk_key(job, index), tail[start : start + CHUNK_BYTES], True)
                if index >= chunks_kept:
                    knobs.reached("JOB_LOG_BYTES_MAX")
                    self._kv("delete", _chunk_key(job, index - chunks_kept))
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

    def read_log_with_notice(self, job: DetachedJob, offset: int) -> bytes:
        """Do as read_log() does, with a first line that counts the deleted bytes, if any."""
        output = self.read_log(job, offset)
        deleted = job.log_bytes - offset - len(output)
        return (
            b"zray: %d bytes of output are not kept\n%b" % (deleted, output)
            if deleted > 0
            else output
        )

    def _chunk(self, job: DetachedJob, index: int) -> bytes | None:
        chunk: bytes | None = self._kv("get", _chunk_key(job, index))
        return chunk


def _chunk_key(job: DetachedJob, index: int) -> bytes:
    return b"%b%b/%d" % (LOG_PREFIX, job.job_id.encode(), index)


def _unknown(job_id: str) -> errors.OptionError:
    return errors.OptionError(
        f"there is no detached job {job_id!r}: use an id that its submission has printed."
        f" A cluster keeps the last {DETACHED_JOBS_KEPT} that have ended",
        option="job",
    )
