"""`zray-node run --detach`, `logs --job`, `wait` and `cancel`."""

from __future__ import annotations

import contextlib
import io
import json
import math
import os
import shlex
import signal
import sys
import time
from collections.abc import Generator, Sequence
from typing import NamedTuple

from zray import errors
from zray.cli import nodes
from zray.cli.logs import last_lines
from zray.cli.status import format_duration, format_size
from zray.host import archives
from zray.host.paths import printable
from zray.jobs.table import JobTable
from zray.launch import config, discovery, node_address
from zray.launch.admin_client import AdminClient
from zray.launch.nodes import OwnNode
from zray.protocol.detached_jobs import DetachedJob

TIMEOUT_CODE = 124
_POLL_S = 0.2


class Target(NamedTuple):
    """The options that select a cluster."""

    directory: str | None
    address: str | None
    keys: str | None

    @contextlib.contextmanager
    def node(self) -> Generator[str]:
        """Yield the directory of a local node, or of a client node that joins for this command."""
        if self.directory is not None and self.address is not None:
            raise errors.OptionError("--dir and --address exclude each other", option="dir")
        settings = config.resolve({"address": self.address, "keys": self.keys}, called="zray-node")
        address = settings.values.get("address", "auto")
        if self.directory is not None or node_address.cluster_endpoints(address) is None:
            if self.keys is not None:
                raise errors.OptionError("--keys needs --address zray://HOST:PORT", option="keys")
            named = None if self.address == "auto" else self.address
            yield nodes.running_directory(self.directory or named)
        elif (choice := discovery.choose_node(settings, {})).directory is not None:
            yield choice.directory
        else:
            own = OwnNode(choice.settings, None)
            try:
                yield own.directory
            finally:
                own.stop(terminate=True)

    @contextlib.contextmanager
    def table(self) -> Generator[JobTable]:
        with self.node() as directory, AdminClient(directory) as client:
            yield JobTable(client.request)


def submit(
    target: Target,
    program: str,
    arguments: list[str],
    *,
    module: bool,
    as_ray: bool,
    preload: Sequence[str],
    retries: int,
) -> None:
    """Start a detached job, and print its id."""
    from zray.jobs import submission

    options = ["--as-ray"] * as_ray + ["-m"] * module
    if preload:
        config.resolve({"preload": ",".join(preload)}, called="zray-node run")
        options += ["--preload", ",".join(preload)]
    command = [program if module else _uploaded_path(program), *arguments]
    entrypoint = printable(shlex.join(["-m"] * module + command)[:500])
    with target.node() as directory:
        job_id = submission.submit(directory, entrypoint, [*options, "--", *command], retries)
        print(job_id, flush=True)
    if sys.stderr.isatty():
        print(f"Follow it with: zray-node logs --job {job_id} --follow", file=sys.stderr)


def _uploaded_path(script: str) -> str:
    """Return a script's path in the uploaded directory, or raise OptionError if it is left out."""
    if not os.path.isfile(script):
        raise errors.OptionError(f"there is no script {shlex.quote(script)}", option="program")
    uploaded = {entry.name for entry in archives.list_entries(".")}
    for path in (script, os.path.realpath(script)):
        if (relative := os.path.relpath(path)) in uploaded:
            return relative
    raise errors.OptionError(
        f"--detach uploads the current directory, and {shlex.quote(script)} is outside it, or is"
        " excluded by .gitignore or .rayignore: run the command in the program's directory",
        option="program",
    )


def logs(target: Target, prefix: str, lines: int | None, *, follow: bool) -> None:
    """Print a job's output, or its last lines. With `follow`, go on until the job has ended."""
    with target.table() as table, contextlib.suppress(KeyboardInterrupt):
        job_id, offset = table.resolve(prefix), 0
        while True:
            job = table.get(job_id)
            output = table.read_log(job, offset)
            if lines is not None:
                output, lines = last_lines(io.BytesIO(output), lines), None
            elif deleted := job.log_bytes - offset - len(output):
                print(f"zray-node: {format_size(deleted)} of output are not kept", file=sys.stderr)
            sys.stdout.buffer.write(output)
            sys.stdout.flush()
            if not follow or job.state != "running":
                return
            offset = job.log_bytes
            time.sleep(_POLL_S)


def wait(target: Target, prefix: str, timeout_s: float | None, *, as_json: bool) -> int:
    """Wait for a job, and return its exit code. That is 0 only if the job has succeeded."""
    with target.table() as table:
        job = _wait(table, table.resolve(prefix), math.inf if timeout_s is None else timeout_s)
    _report(job, as_json=as_json)
    codes = {"succeeded": 0, "failed": 1, "stopped": 128 + signal.SIGTERM, "running": TIMEOUT_CODE}
    return job.exit_code or codes[job.state]


def cancel(target: Target, prefix: str, *, as_json: bool) -> None:
    """Stop a job, and wait for its end. A job that has ended keeps its state."""
    with target.table() as table:
        job_id = table.resolve(prefix)
        table.cancel(job_id)
        _report(_wait(table, job_id, math.inf), as_json=as_json)


def _wait(table: JobTable, job_id: str, timeout_s: float) -> DetachedJob:
    deadline = time.monotonic() + timeout_s
    while (job := table.get(job_id)).state == "running" and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return job


def _report(job: DetachedJob, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(job._asdict()))
    elif job.state == "running":
        print(f"job {job.job_id} is still running")
    else:
        code = "" if job.exit_code is None else f" with exit code {job.exit_code}"
        took = format_duration(job.updated_at - job.started_at)
        print(f"job {job.job_id} {job.state}{code} after {took}{job.message and ': '}{job.message}")
