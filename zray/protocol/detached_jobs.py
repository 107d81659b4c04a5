"""The record of a detached job, and the keys of its entries in the key-value table."""

import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from zray.errors import GcsError

from .packing import pack_os_strings, packb, unpackb

NAMESPACE = "zray.jobs"
"""The namespace of the entries, and of the supervisors, each of which is named by its job's id."""
RECORD_PREFIX, CANCEL_PREFIX, LOG_PREFIX = b"job/", b"cancel/", b"log/"
SPEC_PREFIX = b"spec/"
"""This entry holds the JobSpec as it was submitted, for as long as the job has a record."""
FILES_DIRECTORY, MARKS_DIRECTORY = "jobs", "job-marks"
"""In a node's directory: the files that each job has written, and an empty directory for each such
job. The node deletes only what has a mark, because a user may have a `jobs` of their own there."""
MEMBER_PREFIX = b"member/"
"""This entry names the member who has submitted the job from outside the cluster."""
RETRY_PREFIX = b"retry/"
"""A job has this entry, its JobSpec, while it has not ended and has a retry left."""
RETRY_ROWS = NAMESPACE.encode() + b"\0" + RETRY_PREFIX
"""The prefix of those entries' rows in the GCS."""
CONTEXT_VARIABLE = "ZRAY_DETACHED_JOB"
"""The environment variable with a driver's JobContext, as JSON."""
_JOB_FORMAT, _SPEC_FORMAT = 1, 2
"""Each format appends fields with defaults. A JobSpec of format 1 ends with `retries`."""


def default_namespace(job_id: str) -> str:
    """Return the namespace of a job's drivers, in which a retry finds the same named actors."""
    return f"job-{job_id}"


class JobContext(NamedTuple):
    """The defaults for zray.init() in the driver of a detached job."""

    job_id: str
    directory: str
    """The directory of the node that the driver runs on."""

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> JobContext | None:
        text = environ.get(CONTEXT_VARIABLE)
        return None if text is None else cls(*json.loads(text))


class JobSpec(NamedTuple):
    """Everything that is needed to start a job."""

    job_id: str
    entrypoint: str
    arguments: list[str]
    """The arguments of `zray-node run` that start the driver."""
    working_dir: str = ""
    """The job's files. Without any, the job runs in the directory where its node was started."""
    retries: int = 0
    """The number of retries that are left."""
    other_env: Mapping[str, Any] = {}
    """The fields of the job's runtime_env other than working_dir."""
    shell_command: str = ""
    """The entrypoint of `ray job submit`, which runs under the alias in place of `arguments`."""
    metadata: Mapping[str, str] = {}

    @property
    def runtime_env(self) -> dict[str, Any]:
        return {**self.other_env, **({"working_dir": self.working_dir} if self.working_dir else {})}

    def with_runtime_env(self, runtime_env: Mapping[str, Any]) -> JobSpec:
        others = dict(runtime_env)
        return self._replace(working_dir=others.pop("working_dir", ""), other_env=others)

    def pack(self) -> bytes:
        return pack_os_strings([_SPEC_FORMAT, *self])

    @classmethod
    def unpack(cls, packed: bytes) -> JobSpec:
        return _unpack(cls, packed, _SPEC_FORMAT)


class DetachedJob(NamedTuple):
    """The record of a detached job. While the job has a supervisor, no other process writes it."""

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
        return packb([_JOB_FORMAT, *self])

    @classmethod
    def unpack(cls, packed: bytes, *, is_active: bool = True) -> DetachedJob:
        """Parse a record.

        Args:
            is_active: the job has a retry entry or a supervisor. Read the entry, the supervisor's
                name and the record in this order: a supervisor exists before it deletes the entry,
                and exits after its last write.
        """
        job = _unpack(cls, packed, _JOB_FORMAT)
        if job.state == "running" and not is_active:
            message = f"it was lost with node {job.node_id} or its supervisor, and is not retried"
            return job._replace(state="failed", message=message)
        return job


def _unpack[Record](record: Callable[..., Record], packed: bytes, latest: int) -> Record:
    try:
        version, *fields = unpackb(packed, unicode_errors="surrogateescape")
        if not 1 <= version <= latest:
            raise ValueError(f"it has format {version!r}, and this release reads up to {latest}")
        return record(*fields)
    except (ValueError, TypeError) as error:
        raise GcsError(f"the record of a detached job can't be read: {error}") from None
