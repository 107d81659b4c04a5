"""The state that all parts of the scheduler share: workers, queues and resources."""

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable
from itertools import chain
from typing import Any

from zray.protocol.rows import Report

from ..processes.jobs import Environment, is_plain
from ..processes.outbox import Outbox
from ..resources.node_resources import ResourceSet
from .queues import TaskQueues
from .types import (
    IDLE,
    LEASED,
    RUNNING,
    STARTING,
    Command,
    Kill,
    Range,
    SchedulingKey,
    TaskClass,
    Withdrawn,
    WorkerRequest,
    WorkerState,
)

_FEW_BLOCKED, _SPARE_FOR_FEW = 2, 2
_MANY_BLOCKED, _SPARE_FOR_MANY = 6, 4
"""Once _MANY_BLOCKED workers are blocked, _SPARE_FOR_MANY workers are kept idle or starting. The
line above is the same rule for a few blocked workers."""

_TRIAL_S = 2.0
"""If a trial task runs longer than this, another task of its function may start."""


class SchedulerState:
    """The tasks, workers and resources of one node.

    Args:
        runs_work: False on a remote driver's node, whose tasks all run on other nodes.
    """

    def __init__(self, resources: ResourceSet, *, runs_work: bool = True) -> None:
        self.resources = resources
        self.runs_work = runs_work
        self.is_draining = False
        """This node is draining. It takes no work that another node can run."""
        self.memory_is_low = False
        """Memory is nearly exhausted, so no task starts until another has ended."""
        self.checks_memory = False
        """Each dispatch must consult the OOM policy, because memory is low or tasks use much of it.
        """
        self.is_stopping = False
        """The node is shutting down and no longer replaces workers."""
        self.now = 0.0
        self.commands: Outbox[Command] = Outbox()
        self.classes: dict[tuple[bytes, int], TaskClass] = {}
        self.queues = TaskQueues()
        self.worker_requests: deque[WorkerRequest] = deque()
        self.lease_requests: deque[TaskClass] = deque()
        self.allowances: dict[Hashable, int] = {}
        """How often each claim may start now (claims.py). Work without an entry has no rival."""
        self.parked_requests: dict[bytes, WorkerRequest] = {}
        """The worker requests in pending placement groups, by actor. Scheduling passes skip them.
        """
        self.workers: dict[bytes, WorkerState] = {}
        """The local and the remote workers."""
        self.idle: dict[Environment, list[WorkerState]] = {}
        self.running: dict[SchedulingKey, OrderedDict[bytes, WorkerState]] = {}
        """The workers of each key. The remote worker that became idle last comes first, so that
        surplus ones stay idle and are returned."""
        self.pipelined: dict[bytes, WorkerState] = {}
        """The workers that may have tasks behind their current one. Work stealing prunes them."""
        self.forking: dict[Environment, int] = {}
        """The number of workers that are starting, by environment."""
        self.unread: dict[bytes, Environment] = {}
        """The workers whose results nobody reads. No task with their environment starts here."""
        self.ended_jobs: set[str] = set()

    @property
    def accepts_work(self) -> bool:
        """Whether this node accepts work: it is neither a remote driver's node nor draining."""
        return self.runs_work and not self.is_draining

    # -- updates ---------------------------------------------------------------------------------

    def drop_keys(self, predicate: Callable[[SchedulingKey], bool]) -> None:
        """Forget the unused keys that match the predicate."""
        self.queues.drop_keys(predicate)
        for key in [each for each, workers in self.running.items() if not workers]:
            if predicate(key):
                del self.running[key]

    def startup_ended(self, worker: WorkerState) -> None:
        """Stop counting a worker as starting, because it is ready or dead."""
        left = self.forking.get(worker.env, 0) - 1
        if left > 0:
            self.forking[worker.env] = left
        else:
            self.forking.pop(worker.env, None)

    def remove_running(self, worker: WorkerState) -> None:
        """Remove a worker from the running workers of its key, if it is among them."""
        key = worker.scheduling_key
        if key is not None and (workers := self.running.get(key)):
            workers.pop(worker.process, None)

    def put_idle(self, worker: WorkerState) -> None:
        """Put a worker into the idle pool of its environment."""
        worker.state = IDLE
        worker.scheduling_key = None
        worker.lessee = None
        worker.is_revoked = False
        worker.idle_since = self.now
        self.idle.setdefault(worker.env, []).append(worker)

    def has_idle(self, env: Environment) -> bool:
        return bool(self.idle.get(env) or (is_plain(env) and self.idle.get(())))

    def take_idle(self, env: Environment) -> WorkerState | None:
        """Take an idle worker with this environment, or a fresh worker that has served no job
        yet."""
        if self.is_stopping:  # Every worker is exiting, which would cost a restart or a retry.
            return None
        pool = self.idle.get(env)
        if pool:
            return pool.pop()
        fresh = self.idle.get(())
        if not fresh or not is_plain(env):
            return None
        worker = fresh.pop()
        worker.env = env
        return worker

    def cancel_request(self, actor: bytes) -> bool:
        """Cancel an actor's pending worker request. Return whether there was one."""
        if self.parked_requests.pop(actor, None) is not None:
            return True
        for request in self.worker_requests:
            if request.actor == actor:
                self.worker_requests.remove(request)
                return True
        return False

    def abort_tasks(
        self,
        predicate: Callable[[Range], bool],
        *,
        lessee: bytes | None = None,
        may_be_running: bool = True,
    ) -> None:
        """Drop the ranges that match the predicate, and kill the workers that run them.

        Args:
            lessee: a dead client, whose leased workers are killed too.
            may_be_running: False if all the tasks have finished and only their reports are missing.
                Their workers then stay alive.
        """
        self.queues.drop(predicate)
        for worker in self.workers.values():
            if any(map(predicate, worker.outstanding)):
                worker.outstanding = deque(
                    Withdrawn(work) if predicate(work) else work for work in worker.outstanding
                )
                if not may_be_running:
                    continue
            elif lessee is None or worker.state != LEASED or worker.lessee != lessee:
                continue
            worker.blameless = worker.retiring = True
            self.commands.append(Kill(worker.process, "its caller is gone"))

    # -- demand ----------------------------------------------------------------------------------

    @property
    def has_demand(self) -> bool:
        """Whether any waiting task or worker request could run on this node's resources."""
        infeasible = self.resources.infeasible
        return any(not infeasible(each.needs) for each in self.worker_requests) or any(
            not infeasible(key.amounts) for key in self.queues.next_keys()
        )

    # -- queries ---------------------------------------------------------------------------------

    def has_running_trial(self, key: SchedulingKey) -> bool:
        """Return whether the tasks with this key must wait for the measurements of a trial task.

        They do not wait for a blocked trial, which may depend on them, nor for longer than
        _TRIAL_S.
        """
        return any(
            worker.outstanding and not worker.blocked and self.now - worker.reported_at < _TRIAL_S
            for worker in self.running.get(key, {}).values()
        )

    def known_ranges(self, client: bytes) -> list[tuple[int, int, int]]:
        """Return (first, low, high) of the client's tasks that need no resubmission.

        These are queued here, dispatched from here, or finished by a worker that is still alive.
        """
        workers = self.workers.values()
        known = [
            (work.first, work.low, work.high)
            for work in chain(self.queues.all_ranges(), *(worker.ranges() for worker in workers))
            if work.task_class.client == client and not work.is_reconstruction
        ]
        return known + [each for worker in workers for each in worker.finished.get(client, ())]

    def prefork_count(self, env: Environment) -> int:
        """Return how many workers to prefork for a chain of tasks that block on other tasks.

        If several workers are blocked, more are likely to follow, and the more so the longer the
        chain is. Starting a worker takes 10 ms, whereas dispatching to an idle one takes 0.3 ms.
        """
        blocked = self.resources.blocked_count
        if blocked < _FEW_BLOCKED or not is_plain(env):
            return 0
        spare = _SPARE_FOR_FEW if blocked < _MANY_BLOCKED else _SPARE_FOR_MANY
        idle = sum(len(self.idle.get(each, ())) for each in {(), env})
        return spare - idle - self.forking.get((), 0)

    def function_names(self, process: bytes, reports: Iterable[Report]) -> list[str | None]:
        """Return the function name for the event of each FINISHED report.

        The name is "" if it is unknown, and None if the worker records the events itself.
        """
        worker = self.workers.get(process)
        outstanding = () if worker is None else worker.outstanding
        running = {(work.task_class.client, work.first): work for work in outstanding}
        names: list[str | None] = []
        for report in reports:
            work = running.get((report.client, report.first))
            if work is None:
                names.append("")
            elif work.is_reconstruction:
                names.append(f"{work.name_of(report.low)} (made again)")
            else:
                names.append(None if work.task_class.has_names else work.task_class.name)
        return names

    def statistics(self) -> dict[str, Any]:
        """Return counts for status and metrics."""
        states: dict[str, int] = {}
        for worker in self.workers.values():
            name = "blocked" if worker.blocked else worker.state.lower()
            states[name] = states.get(name, 0) + 1
        parked = chain.from_iterable(self.queues.parked.values())
        return {
            "queued_tasks": self.queues.task_count + sum(work.high - work.low for work in parked),
            "workers": states,
            "pending_actors": len(self.worker_requests) + len(self.parked_requests),
            "running_tasks": sum(
                bool(worker.outstanding) or worker.state == LEASED
                for worker in self.workers.values()
            ),
        }

    def check(self) -> None:
        self.resources.check()
        self.queues.check()
        idle = [worker for pool in self.idle.values() for worker in pool]
        assert len({worker.process for worker in idle}) == len(idle), "idle twice"
        for worker in idle:
            assert worker.state == IDLE
            assert worker.grant is None
            assert not worker.outstanding
        for worker in self.workers.values():
            counted = worker.grantor is None and worker.state not in (IDLE, STARTING)
            assert (worker.grant is not None) == counted, worker.state
        for key, workers in self.running.items():
            for worker in workers.values():
                assert worker.scheduling_key == key
                assert worker.state == RUNNING
                assert worker.outstanding or worker.blameless or worker.grantor, (
                    "an idle worker holds resources"
                )
