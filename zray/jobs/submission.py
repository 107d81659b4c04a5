"""Submits a detached job: uploads the working directory, and creates the supervisor on a node."""

from __future__ import annotations

import os
import random
from typing import Any

import zray
from zray import _global_state, errors
from zray.client.runtime_env_upload import persist, upload
from zray.jobs.supervisor import JobSpec, JobSupervisor
from zray.jobs.table import JobTable
from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.detached_jobs import NAMESPACE
from zray.protocol.runtime_env import files_name, parse_files_name
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


def submit(directory: str, entrypoint: str, arguments: list[str], retries: int) -> str:
    """Start a job through the node in `directory`. Return its id once the GCS has its record.

    Args:
        entrypoint: the program's command line, for display.
        arguments: the arguments of `zray-node run`, valid in a copy of the current directory.
    """
    job_id = os.urandom(8).hex()
    runtime = _global_state.connect(directory, log_to_driver=False, details={"parent_job": job_id})
    _global_state.set_runtime(runtime)
    try:
        files = upload(runtime, {"working_dir": "."})["working_dir"]
        spec = JobSpec(job_id, entrypoint, arguments, files, retries)
        strategy = NodeAffinitySchedulingStrategy(_choose_node(), soft=True)
        # A task creates the actor, so that the chosen node also owns it.
        task: Any = zray.remote(num_cpus=0, max_retries=0, scheduling_strategy=strategy)(_start_job)
        zray.get(task.remote(spec))
    except errors.TaskError as error:
        raise errors.ClusterError(f"the job did not start: {error.cause}") from None
    finally:
        zray.shutdown()
    return job_id


def _choose_node() -> str:
    """Prefer the local node, and then a node that no autoscaler or time limit will remove."""
    local = _global_state.runtime().connection.node.hex()
    nodes = [row for row in zray.nodes() if row["State"] == "ALIVE"]
    if not nodes:
        raise errors.ClusterError("all nodes are draining: add one, or try again later")
    random.shuffle(nodes)
    best = min(nodes, key=lambda row: (row["NodeID"] != local, EPHEMERAL_LABEL in row["Labels"]))
    return str(best["NodeID"])


def _start_job(spec: JobSpec) -> None:
    runtime = _global_state.runtime()
    table = JobTable(runtime.rpc.request)
    table.prune()
    stored = persist(runtime, {"working_dir": spec.working_dir})["working_dir"]
    # A node has one copy for each hash. The id in its place gives each job a copy of its own.
    files = files_name(spec.job_id, parse_files_name(stored)[1])
    supervisor: Any = zray.remote(JobSupervisor)
    actor = supervisor.options(
        name=spec.job_id,
        namespace=NAMESPACE,
        lifetime="detached",
        num_cpus=0,
        max_restarts=spec.retries,
        runtime_env={"working_dir": files},
        scheduling_strategy=NodeAffinitySchedulingStrategy(
            runtime.connection.node.hex(), soft=True
        ),
    ).remote(spec._replace(working_dir=files))
    try:
        zray.get(actor.__ray_ready__.remote())
    except errors.ActorError:
        if table.find(spec.job_id) is None:  # Otherwise the job has run, and is over already.
            raise
