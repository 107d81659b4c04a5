"""The node's part of `preload`: it has the zygote start templates, and handles their reports."""

import logging
from typing import TYPE_CHECKING, Any

from zray.protocol import messages
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    FILES,
    PRELOAD,
    merge_runtime_env,
    preload_of,
    setup_timeout_s,
)

from ..processes.jobs import with_job_and_owner

if TYPE_CHECKING:
    from ..node import Node
    from ..processes.registry import Process
    from ..processes.worker_pool import WorkerProcess

_log = logging.getLogger(__name__)


def start_for_node(node: Node, node_env: dict[str, Any] | None) -> None:
    """Tell the zygote the device variables, and start the node's own template if it has one."""
    if node.device_variables:
        node.workers.set_device_variables(node.device_variables)
    if node_env is not None and node_env[PRELOAD]:
        node.workers.start_template(merge_runtime_env({}, node_env))


def start_for_job(node: Node, process: Process, rpc: messages.Preload) -> None:
    """Handle PRELOAD."""
    variables = rpc.env_vars
    job = node.job_of(process)
    # Only a worker can fetch the files of a runtime_env, so their template waits for the first.
    if job and preload_of(variables) and f'"{FILES}' not in variables[ENVIRONMENT_VARIABLE]:
        node.workers.start_template(with_job_and_owner(variables, job, job))
    node.sender.reply(process, True)


def worker_forked(node: Node, worker: WorkerProcess) -> None:
    """Start a worker's start timeout. It may have to install packages before it sends HELLO."""
    if worker.process in node.processes.starting:
        node.processes.forked(worker.process, node.loop.now + setup_timeout_s(dict(worker.env)))


def imports_ended(node: Node, job: str, warning: str) -> None:
    if warning:
        _log.warning(warning)
        node.log_forwarder.warn(job, warning)
    if not job:
        node.scheduler.replace_fresh_workers()
