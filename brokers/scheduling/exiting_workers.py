"""What workers keep until their processes have ended: the GPUs of their last tasks.

What    CUDA frees a GPU's memory when the process ends, which may take a second. Whoever got the
        GPU before that would find its memory taken.
Never   ends a worker.
"""

from __future__ import annotations

from ..resources.node_resources import Grant, ResourceSet
from .types import WorkerState

LEAVING_S = 2.0
"""A worker that stays for longer waits for tasks of its own, which may need the same GPU."""


class Leaving:
    """Grants of workers that were told to end."""

    def __init__(self, resources: ResourceSet) -> None:
        self._resources = resources
        self._kept: dict[bytes, tuple[Grant, float]] = {}

    def release(self, worker: WorkerState, now: float) -> None:
        """A worker has nothing to do; of what it held, GPUs are kept where it is to end."""
        grant, worker.grant = worker.grant, None
        assert grant is not None
        if worker.retiring and grant.gpu_ids:
            self._resources.lend(grant)
            self._kept[worker.process] = (grant, now)
        else:
            self._resources.release(grant)

    def ended(self, process: bytes) -> None:
        """A process has ended."""
        if process in self._kept:
            self._resources.release(self._kept.pop(process)[0])

    def release_late(self, now: float) -> bool:
        """Release what is kept for too long; returns whether anything was."""
        late = [process for process, (_, since) in self._kept.items() if now - since > LEAVING_S]
        for process in late:
            self.ended(process)
        return bool(late)
