"""The record of a detached job, and the keys of its entries in the key-value table."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from zray.errors import GcsError

from .packing import packb, unpackb

NAMESPACE = "zray.jobs"
"""The namespace of the entries, and of the supervisors, each of which is named by its job's id."""
RECORD_PREFIX, CANCEL_PREFIX, LOG_PREFIX = b"job/", b"cancel/", b"log/"
CONTEXT_VARIABLE = "ZRAY_DETACHED_JOB"
"""The environment variable with a driver's JobContext, as JSON."""
_FORMAT = 1


def default_namespace(job_id: str) -> str:
    """Return the namespace of a job's drivers, in which a retry finds the same named actors."""
    return f"job-{job_id}"


class JobContext(NamedTuple):
    """The defaults for zray.init() in the driver of a detached job."""

    job_id: str
    directory: str
    """The directory of the node that the driver runs on."""
    working_dir: str
    """The name of the uploaded files."""

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> JobContext | None:
        text = environ.get(CONTEXT_VARIABLE)
        return None if text is None else cls(*json.loads(text))


class DetachedJob(NamedTuple):
    """The record of a detached job. Only the job's supervisor writes it."""

    job_id: str
    entrypoint: str
    started_at: float
    updated_at: float
    """The time of the last write, which is the end time once the job has ended."""
    state: str = "running"
    """"running", "succeeded", "failed" or "stopped"."""
    exit_code: int | None = None
    message: str = ""
    attempts: int = 0
    node_id: str = ""
    driver_pid: int = 0
    log_bytes: int = 0

    def pack(self) -> bytes:
        return packb([_FORMAT, *self])

    @classmethod
    def unpack(cls, packed: bytes, *, has_supervisor: bool = True) -> DetachedJob:
        """Parse a record. Look for the supervisor first, because it exits after its last write."""
        try:
            version, *fields = unpackb(packed)
            if version != _FORMAT:
                raise ValueError(f"it has format {version!r}, and this release reads {_FORMAT}")
            job = cls(*fields)
        except (ValueError, TypeError) as error:
            raise GcsError(f"the record of a detached job can't be read: {error}") from None
        if job.state == "running" and not has_supervisor:
            message = f"it was lost with node {job.node_id} or its supervisor, and is not retried"
            return job._replace(state="failed", message=message)
        return job
