"""Reserves the devices of an exiting or dead worker until all its processes have ended.

A driver frees a device's memory only when the process that uses it ends, and that process may be a
subprocess of the worker. Work that got the device before then would find its memory occupied.

With max_calls other than 1, a worker outlives its task. If it has subprocesses then, it lingers: it
keeps its devices for tasks with the same scheduling key, and exits before other work gets them.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from zray.protocol.limits import WORKER_IDLE_S

from ..resources.bundles import needs_devices
from ..resources.node_resources import Grant
from .state import SchedulerState
from .types import IDLE, Kill, SchedulingKey, WorkerState

BLOCKED_TIMEOUT_S = 2.0
"""An exiting worker loses its devices if it waits this long for tasks that it has submitted. Those
tasks may need the devices, and they would die with the worker."""
EXIT_TIMEOUT_S = 10.0
"""Any other worker that holds devices is killed if it takes this long to exit."""


class HeldGrant(Struct):
    """The grant of a worker whose work has ended. Its CPUs are already released."""

    grant: Grant
    since: float
    lingers_for: SchedulingKey | None = None


class ExitingWorkers:
    """The grants with devices that wait for the end of processes.

    Args:
        has_processes: returns whether a worker or any of its descendants may still run.
    """

    def __init__(self, state: SchedulerState, has_processes: Callable[[bytes], bool]) -> None:
        self._state = state
        self._has_processes = has_processes
        self.held: dict[bytes, HeldGrant] = {}
        """By worker id."""

    def release(self, worker: WorkerState, *, is_exiting: bool) -> None:
        """Release a worker's grant, or only its CPUs if the worker exits with devices."""
        grant, worker.grant = worker.grant, None
        assert grant is not None
        if is_exiting and grant.gpu_ids:
            self._state.resources.release_cpus(grant)
            self.held[worker.process] = HeldGrant(grant, self._state.now)
        else:
            self._state.resources.release(grant)

    def linger(self, worker: WorkerState) -> None:
        """Keep an idle worker's devices for the next task with its scheduling key."""
        self.release(worker, is_exiting=True)
        self.held[worker.process].lingers_for = worker.scheduling_key
        worker.state, worker.scheduling_key = IDLE, None

    def resume(self, key: SchedulingKey) -> WorkerState | None:
        """Return a worker that lingers for this key, with its grant."""
        for process, held in self.held.items():
            worker = self._state.workers.get(process)
            if held.lingers_for == key and worker is not None and not worker.blameless:
                worker.grant = self.held.pop(process).grant
                self._state.resources.reacquire_cpus(worker.grant)
                return worker
        return None

    def end_lingering(self) -> list[WorkerState]:
        """Return the lingering workers that must exit now.

        Placement groups and other nodes ask only for free devices, so they rely on the timeout.
        """
        state, ended = self._state, []
        for process, held in self.held.items():
            if (key := held.lingers_for) is None or process not in state.workers:
                continue
            if state.now - held.since > WORKER_IDLE_S or self._others_lack_devices(key):
                held.lingers_for, held.since = None, state.now
                ended.append(state.workers[process])
        return ended

    def _others_lack_devices(self, key: SchedulingKey) -> bool:
        state, resources = self._state, self._state.resources
        requests = [each.amounts for each in state.queues.next_keys() if each != key]
        requests += [each.resources for each in state.worker_requests]
        return any(
            needs_devices(each) and not resources.fits(each) and not resources.infeasible(each)
            for each in requests
        )

    def release_ended(self) -> bool:
        """Release the grants whose processes have all ended. Return whether there were any."""
        dead = (process for process in self.held if process not in self._state.workers)
        return self._release([process for process in dead if not self._has_processes(process)])

    def enforce_timeouts(self, now: float) -> bool:
        """Handle the workers that are slow to exit. Return whether that has released a grant."""
        blocked = []
        for process, held in self.held.items():
            if (worker := self._state.workers.get(process)) is None:
                continue
            if worker.blocked and now - held.since > BLOCKED_TIMEOUT_S:
                blocked.append(process)
            elif now - held.since > EXIT_TIMEOUT_S:
                self._state.commands.append(Kill(process, "it held devices and did not exit"))
        return self._release(blocked)

    def _release(self, processes: list[bytes]) -> bool:
        for process in processes:
            self._state.resources.release(self.held.pop(process).grant)
        return bool(processes)
