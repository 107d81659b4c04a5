"""`zray-node run --detach`, `logs --job`, `wait` and `cancel`."""

import io
import json
import math
import os
import shlex
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zray import errors
from zray.cli.logs import last_lines
from zray.cli.status import format_duration, format_size
from zray.cli.target import Target
from zray.host import archives
from zray.jobs.table import JobTable, new_job_id
from zray.launch import config
from zray.launch.admin_client import AdminClient
from zray.protocol import messages
from zray.protocol.detached_jobs import DetachedJob, JobSpec
from zray.protocol.limits import QUERY_ROWS_MAX

TIMEOUT_CODE = 124
_POLL_S = 0.2
_RECONNECT_S = 1.0
_UNREACHABLE_S = 60.0
_OUTAGES = (
    errors.NodeDiedError,
    errors.NodeStartError,
    errors.GcsUnavailableError,
    errors.GcsSessionLostError,
)


def submit(
    target: Target,
    program: str,
    arguments: list[str],
    *,
    module: bool,
    as_ray: bool,
    preload: Sequence[str],
    runtime_env: Mapping[str, Any],
    retries: int,
) -> None:
    """Start a detached job, and print its id."""
    from zray.jobs import submission

    options = ["--as-ray"] * as_ray + ["-m"] * module
    if preload:
        config.resolve({"preload": ",".join(preload)}, called="zray-node run")
        options += ["--preload", ",".join(preload)]
    runtime_env = {"working_dir": os.getcwd(), **runtime_env}
    command = [program if module else _uploaded_path(program, runtime_env), *arguments]
    job_id, entrypoint = new_job_id(), shlex.join(["-m"] * module + command)
    spec = JobSpec(job_id, entrypoint, [*options, "--", *command], retries=retries)
    with target.node() as directory:
        submission.submit(directory, spec.with_runtime_env(runtime_env))
        print(job_id, flush=True)
    if sys.stderr.isatty():
        print(f"Follow it with: zray-node logs --job {job_id} --follow", file=sys.stderr)


def _uploaded_path(script: str, runtime_env: Mapping[str, Any]) -> str:
    """Return a script's path in the uploaded directory, or raise OptionError if it is left out."""
    root, excludes = runtime_env["working_dir"], tuple(runtime_env.get("excludes", ()))
    uploaded = {entry.name for entry in archives.list_entries(root, excludes=excludes)}
    for path in (script, os.path.realpath(script)):
        if (relative := os.path.relpath(path, root)) in uploaded:
            return relative
    raise errors.OptionError(
        f"--detach uploads the directory {root}, and {shlex.quote(script)} is outside it, or is"
        " excluded by .gitignore or .rayignore: run the command in the program's directory",
        option="program",
    )


def logs(target: Target, prefix: str, lines: int | None, *, follow: bool) -> DetachedJob:
    """Print a job's output, or its last lines. With `follow`, go on until the job has ended."""
    offset = 0

    def show(table: JobTable, job: DetachedJob) -> None:
        nonlocal offset, lines
        output = table.read_log(job, offset)
        if lines is not None:
            output, lines = last_lines(io.BytesIO(output), lines), None
        elif deleted := job.log_bytes - offset - len(output):
            print(f"zray-node: {format_size(deleted)} of output are not kept", file=sys.stderr)
        sys.stdout.buffer.write(output)
        sys.stdout.flush()
        offset = job.log_bytes

    return _follow(target, prefix, math.inf if follow else 0.0, show)


def wait(target: Target, prefix: str, timeout_s: float | None, *, as_json: bool) -> int:
    """Wait for a job, and return its exit code. That is 0 only if the job has succeeded."""
    job = _follow(target, prefix, math.inf if timeout_s is None else timeout_s)
    report(job, as_json=as_json)
    codes = {"succeeded": 0, "failed": 1, "stopped": 128 + signal.SIGTERM, "running": TIMEOUT_CODE}
    return job.exit_code or codes[job.state]


def cancel(target: Target, prefix: str, *, wait: bool = True) -> DetachedJob:
    """Stop a job, and return its last record. A job that has ended keeps its state."""
    with target.node() as directory, AdminClient(directory) as client:
        row = _find(client, prefix)
        if not (row["is_detached"] or row["parent_job_id"]):
            return _cancel_driver(client, row, wait=wait)

    def request(table: JobTable, job: DetachedJob) -> None:
        if not table.is_cancelled(job.job_id):
            table.cancel(job.job_id)

    return _follow(
        target, row["parent_job_id"] or row["job_id"], math.inf if wait else 0.0, request
    )


def _rows(client: AdminClient, *filters: list[str]) -> list[dict[str, Any]]:
    arguments = {"filters": list(filters), "limit": QUERY_ROWS_MAX, "detail": True}
    return list(client.query("state", of="jobs", **arguments)["rows"])


def _find(client: AdminClient, prefix: str) -> dict[str, Any]:
    """Return the row of the one job with this id or prefix. A detached job goes before others."""
    rows = _rows(client, ["job_id", "=", prefix]) or [
        row for row in _rows(client) if prefix and row["job_id"].lower().startswith(prefix.lower())
    ]
    rows = [row for row in rows if row["is_detached"]] or rows
    if len(rows) == 1:
        return rows[0]
    if rows:
        ids = ", ".join(row["job_id"] for row in rows)
        raise errors.OptionError(
            f"{prefix!r} is ambiguous: it matches the jobs {ids}", option="job"
        )
    raise errors.OptionError(
        f"there is no job {prefix!r}: use an id that `zray-node list jobs` shows", option="job"
    )


def _cancel_driver(client: AdminClient, row: dict[str, Any], *, wait: bool) -> DetachedJob:
    job_id, deadline = row["job_id"], time.monotonic() + _UNREACHABLE_S
    while row["status"] == "RUNNING":
        if time.monotonic() > deadline:
            raise errors.ClusterError(
                f"job {job_id} still runs, because its node {row['node_id']} does not react:"
                " see `zray-node status`, and cancel it again"
            )
        client.request(messages.CancelJob(bytes.fromhex(job_id)))
        if not wait:
            break
        time.sleep(_POLL_S)
        row = _find(client, job_id)
    times = row["start_time"] / 1000, row["end_time"] / 1000
    return DetachedJob(
        *(job_id, row["entrypoint"], *times, row["status"].lower(), row["exit_code"]),
        message=row["message"],
        attempts=1,
        node_id=row["node_id"],
        driver_pid=row["driver_pid"],
    )


def _follow(
    target: Target,
    prefix: str,
    timeout_s: float,
    visit: Callable[[JobTable, DetachedJob], None] = lambda _table, _job: None,
) -> DetachedJob:
    """Poll a job's record until the job ends or the time is up, and return the last record.

    A job with a retry left outlives an outage of its cluster, so the command then reconnects.
    """
    deadline = time.monotonic() + timeout_s
    job: DetachedJob | None = None
    may_retry = has_warned = False
    while True:
        try:
            with target.node() as directory, AdminClient(directory) as client:
                table = JobTable(client.request)
                job_id = table.resolve(prefix) if job is None else job.job_id
                may_retry = may_retry or (timeout_s > 0 and table.find_retry(job_id) is not None)
                while True:
                    job, has_warned = table.get(job_id), False
                    visit(table, job)
                    if job.state != "running" or time.monotonic() >= deadline:
                        return job
                    time.sleep(_POLL_S)
        except _OUTAGES as error:
            if job is None or not may_retry:
                raise
            if not has_warned:
                cause = str(error).partition(";")[0]  # Its advice does not apply to this wait.
                print(f"zray-node: waiting for the cluster to return: {cause}", file=sys.stderr)
            has_warned = True
            if time.monotonic() >= deadline:
                return job
            time.sleep(_RECONNECT_S)


def report(job: DetachedJob, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(job._asdict()))
    elif job.state == "running":
        print(f"job {job.job_id} is still running")
    else:
        code = "" if job.exit_code is None else f" with exit code {job.exit_code}"
        took = format_duration(job.updated_at - job.started_at)
        print(f"job {job.job_id} {job.state}{code} after {took}{job.message and ': '}{job.message}")
