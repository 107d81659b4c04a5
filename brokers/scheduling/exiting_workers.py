"""Reserves the devices of an exiting or dead worker until all its processes have ended.

A driver frees a device's memory only when the process that uses it ends, and that process may be a
subprocess of the worker. Work that got the device before then would find its memory occupied.

With max_calls other than 1, a worker outlives its task. It then lingers: it keeps its devices for
tasks with the same environment and resources, and exits before other work gets them. If it has
subprocesses, it runs only tasks with the same scheduling key.
"""

from collections.abc import Callable, Collection, Mapping

from msgspec import Struct

from zray.protocol.limits import WORKER_IDLE_S
from zray.protocol.units import CPU

from ..processes.jobs import ends_with
from ..resources.bundles import needs_devices
from ..resources.node_resources import Grant
from ..resources.node_selection import ANYWHERE
from .state import SchedulerState
from .types import IDLE, Kill, SchedulingKey, WorkerRequest, WorkerState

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
    has_subprocesses: bool = False

    def suits(self, work: SchedulingKey | WorkerRequest) -> bool:
        """Return whether the worker lingers, and may run these tasks or those of another node."""
        if (key := self.lingers_for) is None or self.has_subprocesses:
            return key is not None and isinstance(work, SchedulingKey) and key == work
        if isinstance(work, SchedulingKey):
            return (work.env, work.amounts) == (key.env, key.amounts)
        return work.is_for_tasks and (work.env, work.resources) == (key.env, key.amounts)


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
        self.release_grant(worker.process, grant, is_exiting=is_exiting)

    def release_grant(self, process: bytes, grant: Grant, *, is_exiting: bool) -> None:
        if is_exiting and grant.gpu_ids:
            self._state.resources.release_cpus(grant)
            self.held[process] = HeldGrant(grant, self._state.now)
        else:
            self._state.resources.release(grant)

    def linger(self, worker: WorkerState, *, has_subprocesses: bool) -> None:
        """Keep an idle worker's devices for the next task that it may run."""
        assert worker.grant is not None
        # A worker that another node has returned has no key.
        key = worker.scheduling_key or SchedulingKey(
            dict(worker.grant.amounts), worker.env, ANYWHERE
        )
        self.release(worker, is_exiting=True)
        held = self.held[worker.process]
        held.lingers_for, held.has_subprocesses = key, has_subprocesses
        worker.state, worker.scheduling_key = IDLE, None

    def resume(self, work: SchedulingKey | WorkerRequest) -> WorkerState | None:
        """Return a lingering worker that may run this work now, with its grant."""
        resources = self._state.resources
        for process, held in self.held.items():
            worker = self._state.workers.get(process)
            if worker is None or worker.blameless or not held.suits(work):
                continue
            if CPU not in held.grant.amounts or resources.fits({CPU: held.grant.amounts[CPU]}):
                worker.grant = self.held.pop(process).grant
                resources.reacquire_cpus(worker.grant)
                return worker
        return None

    def end_lingering(
        self, evicted: Collection[int], bundles: list[Mapping[str, int]]
    ) -> list[WorkerState]:
        """Return the lingering workers that must exit now, among them those with `evicted` grants.

        `bundles` are the amounts that placement groups wait for. Nodes with another choice ask only
        for free devices, and rely on the timeout.
        """
        state, ended = self._state, []
        for process, held in self.held.items():
            if (key := held.lingers_for) is None or process not in state.workers:
                continue
            is_over = held.grant.number in evicted or ends_with(key.env) in state.ended_jobs
            is_over |= state.now - held.since > WORKER_IDLE_S
            if is_over or self._is_in_the_way(held, bundles):
                held.lingers_for, held.since = None, state.now
                ended.append(state.workers[process])
        return ended

    def _is_in_the_way(self, held: HeldGrant, bundles: list[Mapping[str, int]]) -> bool:
        """Return whether work that the worker can't run lacks a device or what else it holds."""
        state, resources = self._state, self._state.resources
        requests = [each.amounts for each in state.queues.next_keys() if not held.suits(each)]
        requests += [each.resources for each in state.worker_requests if not held.suits(each)]
        return any(
            (needs_devices(each) or each.keys() & held.grant.amounts.keys() - {CPU})
            and not resources.fits({name: units for name, units in each.items() if name != CPU})
            and not resources.infeasible(each)
            for each in requests + bundles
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
