"""Creates the supervisor of a detached job: at its submission, or again from its record."""

import os
import random
import time
from typing import Any

import zray
from zray import errors
from zray.client import global_state
from zray.client.runtime_env_upload import persist, upload_for_job
from zray.host.paths import printable
from zray.jobs.supervisor import JobSupervisor
from zray.jobs.table import JobTable
from zray.protocol import knobs
from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.detached_jobs import NAMESPACE, JobSpec
from zray.protocol.runtime_env import (
    HOOK,
    PRELOAD,
    PY_EXECUTABLE,
    files_name,
    merge_runtime_env,
    parse_files_name,
    setup_timeout_s,
)
from zray.protocol.sizes import truncated
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

_RESTART_TIMEOUT_S = 300.0
"""The time for a new supervisor to fetch the job's files, which a power cut may have lost."""
_ENTRYPOINT_LEN_MAX = knobs.counts(500)
"""The length of the command that listings show. The job runs the whole command."""


def _listed(entrypoint: str) -> str:
    return printable(
        truncated(entrypoint, _ENTRYPOINT_LEN_MAX, lambda: knobs.reached("_ENTRYPOINT_LEN_MAX"))
    )


def submit(directory: str, spec: JobSpec) -> None:
    """Upload a job's files, start it through the node in `directory`, and wait for its record."""
    details = {"parent_job": spec.job_id}
    runtime = global_state.connect(directory, log_to_driver=False, details=details)
    global_state.set_runtime(runtime)
    try:
        spec = spec.with_runtime_env(upload_for_job(runtime, spec.runtime_env))
        spec = spec._replace(entrypoint=_listed(spec.entrypoint))
        # Ray runs an entrypoint on the head, and scripts refer to the files there.
        node = _choose_node(prefers_head=bool(spec.shell_command))
        strategy = NodeAffinitySchedulingStrategy(node, soft=True)
        # A task creates the actor, so that the chosen node also owns it.
        task: Any = zray.remote(num_cpus=0, max_retries=0, scheduling_strategy=strategy)(_start_job)
        zray.get(task.remote(spec))
    except errors.TaskError as error:
        raise errors.ClusterError(f"the job did not start: {error.cause}") from None
    finally:
        zray.shutdown()


def restart(directory: str, job_id: str) -> None:
    """Use a retry of a job that has lost its supervisor.

    The supervisor's name admits only one attempt. The GCS frees that name only after the lease of
    the former supervisor has expired.
    """
    runtime = global_state.connect(directory, log_to_driver=False, details={"parent_job": job_id})
    global_state.set_runtime(runtime)
    try:
        table = JobTable(runtime.rpc.request)
        if job_id in table.supervised() or (spec := table.find_retry(job_id)) is None:
            return
        job = table.find(job_id)
        if job is None or job.state != "running":  # The supervisor died between two writes.
            table.set_retries(spec, 0)
            return
        retries = spec.retries - 1
        timeout_s = _RESTART_TIMEOUT_S + setup_timeout_s(merge_runtime_env({}, spec.runtime_env))
        try:
            _create_supervisor(spec._replace(retries=retries), timeout_s)
        except errors.NameTakenError:
            return
        except (errors.ActorDiedError, errors.RuntimeEnvSetupError) as error:
            if table.find_retry(job_id) != spec:
                return  # The supervisor has started.
            if not retries:
                message = f"it could not be restarted: {error}"
                table.put(job._replace(state="failed", message=message, updated_at=time.time()))
            table.set_retries(spec, retries)
            raise
    finally:
        zray.shutdown()


def _choose_node(*, prefers_head: bool) -> str:
    """Prefer the local node, and then a node that no autoscaler or time limit will remove."""
    local = global_state.runtime().connection.node.hex()
    nodes = [row for row in zray.nodes() if row["State"] == "ALIVE"]
    if not nodes:
        raise errors.ClusterError("all nodes are draining: add one, or try again later")
    if prefers_head:
        nodes = [row for row in nodes if "node:__internal_head__" in row["Resources"]] or nodes
    random.shuffle(nodes)
    best = min(nodes, key=lambda row: (row["NodeID"] != local, EPHEMERAL_LABEL in row["Labels"]))
    return str(best["NodeID"])


def _start_job(spec: JobSpec) -> None:
    runtime = global_state.runtime()
    table = JobTable(runtime.rpc.request)
    table.prune()
    taken = errors.OptionError(f"a job {spec.job_id} already exists: use another id", option="job")
    if table.find(spec.job_id) is not None:
        raise taken
    spec = spec.with_runtime_env(persist(runtime, spec.runtime_env))
    if spec.working_dir:
        # A node has one copy for each hash. A random one gives each job a copy of its own.
        _digest, location = parse_files_name(spec.working_dir)
        spec = spec._replace(working_dir=files_name(os.urandom(8).hex(), location))
    try:
        _create_supervisor(spec)
    except errors.NameTakenError:
        raise taken from None
    except errors.ActorError:
        if table.find(spec.job_id) is None:  # Otherwise the job has run, and is over already.
            raise
    if (stored := table.find_spec(spec.job_id)) and stored.pack() != spec.pack():
        raise taken  # Another job of this id has started and ended since the first check.


def _create_supervisor(spec: JobSpec, timeout_s: float | None = None) -> None:
    """Create a job's supervisor, preferably on this node, and wait until it has started."""
    runtime = global_state.runtime()
    supervisor: Any = zray.remote(JobSupervisor)
    actor = supervisor.options(
        name=spec.job_id,
        namespace=NAMESPACE,
        lifetime="detached",
        num_cpus=0,
        max_restarts=spec.retries,
        # The supervisor's worker fetches the files and installs the packages for the driver.
        runtime_env=spec.runtime_env | dict.fromkeys((HOOK, PRELOAD, PY_EXECUTABLE)),
        scheduling_strategy=NodeAffinitySchedulingStrategy(
            runtime.connection.node.hex(), soft=True
        ),
    ).remote(spec)
    try:
        zray.get(actor.__ray_ready__.remote(), timeout=timeout_s)
    except errors.GetTimeoutError:
        zray.kill(actor)
        text = f"its supervisor has not got a worker and the job's files in {timeout_s:g} s"
        raise errors.ActorDiedError(text) from None
