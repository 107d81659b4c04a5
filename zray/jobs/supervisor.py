"""The actor that runs the driver of a detached job, and stores its output and its exit code."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
import time
import traceback
from pathlib import Path
from typing import Any

import psutil

import zray
from zray import errors
from zray.alias import activation
from zray.client import global_state
from zray.host.node_directory import read_report
from zray.jobs.driver_env import driver_variables, unpacked_paths
from zray.jobs.table import CHUNK_BYTES, JobTable
from zray.net.poller import is_readable
from zray.protocol import knobs
from zray.protocol.detached_jobs import (
    CONTEXT_VARIABLE,
    FILES_DIRECTORY,
    MARKS_DIRECTORY,
    DetachedJob,
    JobContext,
    JobSpec,
)
from zray.protocol.end_reasons import shell_exit_code
from zray.protocol.ids import NODE_VARIABLE, WORKER_VARIABLE
from zray.protocol.limits import JOB_CANCEL_GRACE_S
from zray.util import state

_POLL_S = 0.2
_HEARTBEAT_S = 10.0
"""The record is written at least this often, which gives a lost job an end time."""
_BATCH_BYTES = knobs.waits(32 * CHUNK_BYTES)
"""The output that one write to the GCS stores. The rest waits in the pipe."""


class JobSupervisor:
    """One attempt of a job. If the job has a working directory, the worker runs in its copy."""

    def __init__(self, spec: JobSpec) -> None:
        self._spec, self._runtime = spec, global_state.runtime()
        self._table = JobTable(self._request)
        now = time.time()
        stored = self._table.find(spec.job_id)
        self._job = stored or DetachedJob(spec.job_id, spec.entrypoint, now, now)
        if stored is None:  # Without retries: the submitter waits, and must hear of a full disk.
            table = JobTable(self._runtime.rpc.request)
            table.put_spec(spec)
            if member := self._runtime.job.member:
                table.put_member(spec.job_id, member)
            table.set_retries(spec, spec.retries)
            table.put(self._job)
        self._is_retry = stored is not None
        context = zray.get_runtime_context()
        self._actor_id, me = context.get_actor_id(), context.current_actor
        self._was_restarted = context.was_current_actor_reconstructed
        threading.Thread(target=self._supervise, args=(me,), daemon=True).start()

    def exit(self) -> None:
        zray.actor.exit_actor()

    def _retries_left(self) -> int:
        """Return the restarts that this actor has left. Only its owner node can count them."""
        if not self._was_restarted:
            return self._spec.retries
        me = [("actor_id", "=", self._actor_id)]
        for row in state.list_actors(filters=me, detail=True, raise_on_missing_output=False):
            return int(row["restarts_left"])
        stored = self._table.find_retry(self._spec.job_id)
        return 0 if stored is None else stored.retries - 1

    def _request(self, *request: Any) -> Any:
        """Retry a request until the GCS answers. Meanwhile the pipe holds the driver's output."""
        while True:
            try:
                return self._runtime.rpc.request(*request)
            except errors.GcsError as error:
                print(f"job {self._spec.job_id} waits for the GCS: {error}", file=sys.stderr)
                time.sleep(1.0)

    def _supervise(self, me: Any) -> None:
        try:
            if self._job.state == "running":  # An earlier attempt may have died after its end.
                self._run()
        except Exception as error:
            message = f"its supervisor has failed: {error}"
            self._save(traceback.format_exc().encode(), state="failed", message=message)
        finally:
            me.exit.options(num_returns=0).remote()

    def _run(self) -> None:
        job_id, node = self._spec.job_id, self._runtime.connection.node.hex()
        if self._table.is_cancelled(job_id):
            self._save(state="stopped", message="it was cancelled")
            return
        if self._is_retry:
            self._table.set_retries(self._spec, self._retries_left())
        attempt = self._job.attempts + 1
        note = f"zray: attempt {attempt} starts on node {node}\n" if attempt > 1 else ""
        uploaded = self._modification_times()
        driver = self._start_driver()
        self._save(note.encode(), attempts=attempt, node_id=node, driver_pid=driver.pid)
        was_cancelled = self._follow(driver)
        code = shell_exit_code(driver.returncode)
        # If the driver has ended because its node stops, this write fails, and the job is retried.
        self._save(self._keep_new_files(uploaded))
        if was_cancelled:
            self._save(state="stopped", exit_code=code, message="it was cancelled")
        else:
            self._save(state="failed" if code else "succeeded", exit_code=code)

    def _start_driver(self) -> subprocess.Popen[bytes]:
        spec, directory = self._spec, self._runtime.connection.directory
        # The driver gets the node's environment, because a worker's limits its threads and GPUs.
        inherited = psutil.Process(read_report(directory)["pid"]).environ()
        started_in = inherited.get("PWD", "")
        cwd = started_in if not spec.working_dir and os.path.isdir(started_in) else os.getcwd()
        archives: list[str] = list(spec.other_env.get("py_modules", ()))
        if spec.shell_command and spec.working_dir:
            archives.insert(0, spec.working_dir)
        module_path = unpacked_paths(directory, archives)
        environment = driver_variables(inherited, spec.runtime_env, module_path) | {
            CONTEXT_VARIABLE: json.dumps(JobContext(spec.job_id, directory)),
            NODE_VARIABLE: directory,
            WORKER_VARIABLE: os.environ[WORKER_VARIABLE],  # The driver ends with this worker.
            "PYTHONUNBUFFERED": "1",
            "PWD": cwd,
        }
        if spec.shell_command:
            _add_shell_variables(environment, directory)
            command = [shutil.which("bash") or "/bin/sh", "-c", spec.shell_command]
        else:
            command = [sys.executable, "-P", "-m", "zray.cli", "run", "--dir", directory]
        return subprocess.Popen(
            [*command, *spec.arguments],
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            process_group=0,
        )

    def _follow(self, driver: subprocess.Popen[bytes]) -> bool:
        """Store the driver's output until it exits, and return whether it was cancelled."""
        assert driver.stdout is not None
        kill_at: float | None = None
        # A shell exits on SIGTERM at once, but its children also get the grace period.
        while driver.poll() is None or (
            kill_at is not None and time.monotonic() < kill_at and _has_live_group(driver)
        ):
            if kill_at is None and self._table.is_cancelled(self._spec.job_id):
                kill_at = time.monotonic() + JOB_CANCEL_GRACE_S
                _signal_group(driver, signal.SIGTERM)
            elif kill_at is not None and time.monotonic() > kill_at:
                _signal_group(driver, signal.SIGKILL)
            output = _read(driver.stdout.fileno())
            if output or abs(time.time() - self._job.updated_at) > _HEARTBEAT_S:
                self._save(output)
        # A child of the driver may keep the pipe open, so its end is not awaited.
        self._save(_read(driver.stdout.fileno()))
        return kill_at is not None

    def _keep_new_files(self, uploaded: dict[Path, int]) -> bytes:
        """Move the job's files out of the copy, which is about to be deleted. Return a log line."""
        written = [
            path for path, at in self._modification_times().items() if uploaded.get(path) != at
        ]
        directory, job_id = self._runtime.connection.directory, self._spec.job_id
        target = Path(directory, FILES_DIRECTORY, job_id)
        if written:
            Path(directory, MARKS_DIRECTORY, job_id).mkdir(parents=True, exist_ok=True)
        for path in written:
            (target / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, target / path)
        line = f"zray: the files that this job has written are in {os.uname().nodename}:{target}\n"
        return os.fsencode(line) if written else b""

    def _modification_times(self) -> dict[Path, int]:
        """List the job's copy. Without a copy, the current directory belongs to the user."""
        times = {}
        for path in Path().rglob("*") if self._spec.working_dir else ():
            with contextlib.suppress(FileNotFoundError):  # A child of the driver may still run.
                if "__pycache__" not in path.parts and not path.is_dir():
                    times[path] = path.lstat().st_mtime_ns
        return times

    def _save(self, output: bytes = b"", **changes: Any) -> None:
        job = self._table.append_log(self._job, output)
        self._job = job._replace(updated_at=time.time(), **changes)
        self._table.put(self._job)
        if self._job.state != "running":
            self._table.set_retries(self._spec, 0)


def _add_shell_variables(environment: dict[str, str], directory: str) -> None:
    """Make `python` in a shell the job's Python, with the alias and with this node's address."""
    environment["ZRAY_ADDRESS"] = environment["RAY_ADDRESS"] = directory
    scripts, path = os.path.dirname(sys.executable), os.get_exec_path(environment)
    if scripts not in path:
        environment["PATH"] = os.pathsep.join([scripts, *path])
    # An installed alias keeps precedence, because it may report another version.
    if not activation.is_alias(activation.find_ray([sysconfig.get_path("purelib")])):
        activation.add_to_python_path(environment)


def _read(pipe: int) -> bytes:
    """Collect output for a moment, so that a chatty program causes few writes to the GCS."""
    output, deadline = bytearray(), time.monotonic() + _POLL_S
    left_s = _POLL_S
    while left_s > 0 and len(output) < _BATCH_BYTES and is_readable(pipe, left_s):
        if not (data := os.read(pipe, _BATCH_BYTES)):
            time.sleep(left_s)
            break
        output += data
        left_s = deadline - time.monotonic()
    if len(output) >= _BATCH_BYTES:
        knobs.reached("_BATCH_BYTES")
    return bytes(output)


def _signal_group(driver: subprocess.Popen[bytes], number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(driver.pid, number)


def _has_live_group(driver: subprocess.Popen[bytes]) -> bool:
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):  # The process may just have exited.
            if os.getpgid(pid) == driver.pid and psutil.Process(pid).status() != "zombie":
                return True
    return False
