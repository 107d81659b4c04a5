"""ray.job_submission, as a client of zray's detached jobs."""

import asyncio
import codecs
import contextlib
import enum
import json
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Generator, Mapping
from dataclasses import dataclass
from typing import Any

from zray import errors
from zray.alias.addresses import job_target
from zray.cli import job_env
from zray.jobs.table import JobTable, new_job_id
from zray.launch.admin_client import AdminClient
from zray.protocol.detached_jobs import DetachedJob
from zray.protocol.runtime_env import HOOK

_POLL_S = 0.2


class JobRequestError(errors.UserError, RuntimeError):
    """The cluster has refused a request. Ray's client raises RuntimeError in that case."""


class JobStatus(enum.StrEnum):
    """The state of a job. No job is PENDING, because submit_job() waits for its start."""

    PENDING = "PENDING"
    RUNNING = "RUNNING"
    STOPPED = "STOPPED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"

    def is_terminal(self) -> bool:
        return self not in (JobStatus.PENDING, JobStatus.RUNNING)


class JobType(enum.StrEnum):
    """The origin of a job. The client lists only submissions."""

    SUBMISSION = "SUBMISSION"
    DRIVER = "DRIVER"


@dataclass(frozen=True)
class JobDetails:
    """A job's record under Ray's field names. The times are in ms since 1970."""

    submission_id: str
    job_id: str
    status: JobStatus
    entrypoint: str
    message: str
    start_time: int
    end_time: int | None
    metadata: dict[str, str]
    runtime_env: dict[str, Any]
    driver_node_id: str
    driver_exit_code: int | None
    type: JobType = JobType.SUBMISSION


JobInfo = JobDetails


class JobSubmissionClient:
    """Submits shell commands as detached jobs. It neither needs nor disturbs a session.

    Raises:
        ConnectionError: no cluster answers at the address.
        OptionError: an option of Ray's HTTP client is set, such as `headers`.
    """

    def __init__(
        self,
        address: str | None = None,
        *,
        metadata: Mapping[str, str] | None = None,
        verify: bool | str = True,
        **others: Any,
    ) -> None:
        _refuse("JobSubmissionClient()", others | {"verify": verify is not True})
        self._target = job_target(address)
        self._metadata = dict(metadata or {})
        self._address = address or "auto"
        with self._table():
            pass  # Programs construct a client to find out whether the cluster is up.

    def get_address(self) -> str:
        return self._address

    def submit_job(
        self,
        *,
        entrypoint: str,
        submission_id: str | None = None,
        job_id: str | None = None,
        runtime_env: Mapping[str, Any] | None = None,
        metadata: Mapping[str, str] | None = None,
        **others: Any,
    ) -> str:
        """Start a job, and return its id once its runtime environment is ready."""
        _refuse("submit_job()", others)
        runtime_env = job_env.validate(runtime_env or {})
        if callable(runtime_env.get(HOOK)):
            text = f"the {HOOK} of a job must be a name, such as 'module.function'"
            raise errors.OptionError(text, option="runtime_env")
        job_id = new_job_id(submission_id or job_id)
        # A submission needs a session of its own, and a process can have only one.
        command = [sys.executable, "-P", "-m", "zray.alias", "job", "submit", "--no-wait"]
        address = self._target.directory or self._target.address or "auto"
        command += [f"--address={address}", f"--submission-id={job_id}"]
        command += [f"--metadata-json={json.dumps({**self._metadata, **(metadata or {})})}"]
        command += ["--runtime-env=/dev/stdin", "--", entrypoint]
        done = subprocess.run(
            command, input=json.dumps(runtime_env), capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise JobRequestError(done.stderr.strip().removeprefix("ray: "))
        return job_id

    def get_job_info(self, job_id: str) -> JobDetails:
        with self._table() as table:
            return _details(table, _get(table, job_id))

    def get_job_status(self, job_id: str) -> JobStatus:
        return self.get_job_info(job_id).status

    def list_jobs(self) -> list[JobDetails]:
        with self._table() as table:
            return [_details(table, job) for job in table.jobs()]

    def get_job_logs(self, job_id: str) -> str:
        with self._table() as table:
            return table.read_log_with_notice(_get(table, job_id), 0).decode(errors="replace")

    async def tail_job_logs(self, job_id: str) -> AsyncIterator[str]:
        """Yield a job's output from its beginning, until the job has ended."""
        decoder, offset = codecs.getincrementaldecoder("utf-8")("replace"), 0
        with self._table() as table:
            while True:
                job = _get(table, job_id)
                has_ended = job.state != "running"
                if text := decoder.decode(table.read_log_with_notice(job, offset), has_ended):
                    yield text
                if has_ended:
                    return
                offset = job.log_bytes
                await asyncio.sleep(_POLL_S)

    def stop_job(self, job_id: str) -> bool:
        """Ask a job to stop, and return whether it was running."""
        with self._table() as table:
            if is_running := _get(table, job_id).state == "running":
                table.cancel(job_id)
            return is_running

    def delete_job(self, job_id: str) -> bool:
        """Delete the record and the output of a job that has ended, which frees its id."""
        with self._table() as table:
            if _get(table, job_id).state == "running":
                raise JobRequestError(f"job {job_id} is still running: stop it first")
            while job_id in table.supervised():  # The supervisor exits after its last write.
                time.sleep(_POLL_S)
            table.delete(job_id)
            return True

    @contextlib.contextmanager
    def _table(self) -> Generator[JobTable]:
        with self._target.node() as directory, AdminClient(directory) as client:
            yield JobTable(client.request)


def describe_end(job: DetachedJob) -> str:
    """Return the reason why a job has not succeeded, or ""."""
    return job.message or (f"the job has exited with code {job.exit_code}" if job.exit_code else "")


def _get(table: JobTable, job_id: str) -> DetachedJob:
    try:
        return table.get(job_id)
    except errors.OptionError:
        raise JobRequestError(f"job {job_id} does not exist in this cluster") from None


def _details(table: JobTable, job: DetachedJob) -> JobDetails:
    spec = table.find_spec(job.job_id)
    return JobDetails(
        submission_id=job.job_id,
        job_id=job.job_id,
        status=JobStatus(job.state.upper()),
        entrypoint=spec.shell_command if spec and spec.shell_command else job.entrypoint,
        message=describe_end(job),
        start_time=int(job.started_at * 1000),
        end_time=None if job.state == "running" else int(job.updated_at * 1000),
        metadata=dict(spec.metadata) if spec else {},
        runtime_env=spec.runtime_env if spec else {},
        driver_node_id=job.node_id,
        driver_exit_code=job.exit_code,
    )


def _refuse(called: str, options: Mapping[str, Any]) -> None:
    for name, value in options.items():
        if value:
            text = f"{called} does not support {name}, because `ray` is an alias of zray here"
            raise errors.OptionError(text, option=name)
