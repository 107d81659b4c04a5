"""Reserves the GPUs of an exiting worker until its process has ended.

CUDA frees GPU memory only when the process ends, which may take a second. A task that got the GPU
before then would find its memory occupied.
"""

from __future__ import annotations

from ..resources.node_resources import Grant, ResourceSet
from .types import WorkerState

EXIT_TIMEOUT_S = 2.0
"""A worker that takes longer to exit is waiting for tasks that it submitted, which may need its
GPU."""


class ExitingWorkers:
    """The resource grants of workers that have been told to exit."""

    def __init__(self, resources: ResourceSet) -> None:
        self._resources = resources
        self._grants: dict[bytes, tuple[Grant, float]] = {}

    def release(self, worker: WorkerState, now: float) -> None:
        """Release an idle worker's resources. If the worker is about to exit, keep its GPUs
        reserved.
        """
        grant, worker.grant = worker.grant, None
        assert grant is not None
        if worker.retiring and grant.gpu_ids:
            self._resources.release_cpus(grant)
            self._grants[worker.process] = (grant, now)
        else:
            self._resources.release(grant)

    def worker_died(self, process: bytes) -> None:
        if process in self._grants:
            self._resources.release(self._grants.pop(process)[0])

    def release_overdue(self, now: float) -> bool:
        """Release the grants that have exceeded EXIT_TIMEOUT_S. Return whether there were any."""
        late = [
            process for process, (_, since) in self._grants.items() if now - since > EXIT_TIMEOUT_S
        ]
        for process in late:
            self.worker_died(process)
        return bool(late)
