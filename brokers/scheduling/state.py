"""The scheduler's books: its workers, what waits for one, and what is on its way.

What    The state that all parts of the scheduler share, and what only changes or counts it: which
        worker is idle, how many are being started, who has what.
Never   decides who gets a worker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

from ..processes.jobs import Environment, is_plain
from ..processes.outbox import Outbox
from ..resources.node_resources import ResourceSet
from .queues import TaskQueues
from .types import (
    IDLE,
    LEASED,
    RUNNING,
    STARTING,
    Claim,
    Command,
    Kill,
    Range,
    Shape,
    TaskClass,
    Withdrawn,
    WorkerState,
)

_FEW_WAIT, _AHEAD_OF_FEW = 2, 2
_MANY_WAIT, _AHEAD_OF_MANY = 6, 4
"""From so many waiting workers on, so many are idle or on their way."""

_TRIAL_S = 2.0
"""Of a function that takes longer one more task begins after each such time."""

SHAPES_MANY = 32
"""More are of a program that gives each task amounts of its own."""


class Books:
    """Tasks, workers and resources of one node.

    Args:
        resources: what this node has, and what of it is free.
        runs_work: False on a driver's node: all that is submitted there runs elsewhere.
    """

    def __init__(self, resources: ResourceSet, *, runs_work: bool = True) -> None:
        self.resources = resources
        self.runs_work = runs_work
        self.is_leaving = False
        """This node drains: it takes no work, if there is anybody else to do it."""
        self.is_short = False
        """There is hardly any memory left: nothing new begins until somebody has ended."""
        self.is_careful = False
        """That is so, or tasks take so much of it that each is to be thought about."""
        self.is_stopping = False
        """This node ends: no worker is replaced any more."""
        self.now = 0.0
        self.commands: Outbox[Command] = Outbox()
        self.classes: dict[tuple[bytes, int], TaskClass] = {}
        self.queues = TaskQueues()
        self.claims: deque[Claim] = deque()
        self.parked_claims: dict[bytes, Claim] = {}
        """By actor: the claims in pending placement groups, which scheduling passes skip."""
        self.workers: dict[bytes, WorkerState] = {}
        """Those that are borrowed too."""
        self.idle: dict[Environment, list[WorkerState]] = {}
        self.running: dict[Shape, dict[bytes, WorkerState]] = {}
        self.forking: dict[Environment, int] = {}
        """How many workers are being started."""
        self.ended_jobs: set[str] = set()

    @property
    def takes_work(self) -> bool:
        """Whether work may come here: it is no driver's node, and is not leaving."""
        return self.runs_work and not self.is_leaving

    # -- changes ---------------------------------------------------------------------------------

    def drop_shapes(self, is_over: Callable[[Shape], bool]) -> None:
        """Forget shapes of which nothing waits, or nothing runs: each wake looks at them all."""
        self.queues.drop_shapes(is_over)
        for shape in [each for each, workers in self.running.items() if not workers]:
            if is_over(shape):
                del self.running[shape]

    def started(self, worker: WorkerState) -> None:
        """A worker is not on its way any more: it is ready, or dead."""
        left = self.forking.get(worker.env, 0) - 1
        if left > 0:
            self.forking[worker.env] = left
        else:
            self.forking.pop(worker.env, None)

    def put_idle(self, worker: WorkerState) -> None:
        """A worker has nothing to do: whoever needs one may take it."""
        worker.state = IDLE
        worker.shape = None
        worker.lessee = None
        worker.recalled = False
        worker.idle_since = self.now
        self.idle.setdefault(worker.env, []).append(worker)

    def take_idle(self, env: Environment) -> WorkerState | None:
        """Take an idle worker of this environment, or one that has served nobody yet."""
        pool = self.idle.get(env)
        if pool:
            return pool.pop()
        fresh = self.idle.get(())
        if not fresh or not is_plain(env):
            return None
        worker = fresh.pop()
        worker.env = env
        return worker

    def withdraw(self, actor: bytes) -> bool:
        """Take back a claim that was not served; returns whether there was one."""
        if self.parked_claims.pop(actor, None) is not None:
            return True
        for claim in self.claims:
            if claim.actor == actor:
                self.claims.remove(claim)
                return True
        return False

    def end(
        self, is_over: Callable[[Range], bool], *, lessee: bytes | None = None, runs: bool = True
    ) -> None:
        """Forget ranges that nobody waits for any more, and end the workers that run them.

        Args:
            is_over: says of a range whether it is one of these.
            lessee: who has leased workers and is dead, where that is the reason.
            runs: False: all have run, and who has them is about to say so.
        """
        self.queues.drop(is_over)
        for worker in self.workers.values():
            if any(map(is_over, worker.outstanding)):
                worker.outstanding = deque(
                    Withdrawn(work) if is_over(work) else work for work in worker.outstanding
                )
                if not runs:
                    continue
            elif lessee is None or worker.state != LEASED or worker.lessee != lessee:
                continue
            worker.blameless = worker.retiring = True
            self.commands.append(Kill(worker.process, "its caller is gone"))

    # -- what waits ------------------------------------------------------------------------------

    @property
    def is_wanted(self) -> bool:
        """Whether something waits for what this node has; the rest waits for another node."""
        shortage = self.resources.shortage
        return self.has_claims or any(
            not shortage(shape.amounts) for shape in self.queues.shapes_waiting()
        )

    @property
    def has_claims(self) -> bool:
        """The same of actors."""
        shortage = self.resources.shortage
        return any(not shortage({**each.placement, **each.resources}) for each in self.claims)

    # -- counts ----------------------------------------------------------------------------------

    def is_tried(self, shape: Shape) -> bool:
        """Return whether the others of this shape wait for what one of them shows.

        Not for one that waits itself, perhaps for these; nor for ever.
        """
        return any(
            worker.outstanding and not worker.blocked and self.now - worker.reported < _TRIAL_S
            for worker in self.running.get(shape, {}).values()
        )

    def known_of(self, client: bytes) -> list[tuple[int, int, int]]:
        """Return (first, low, high) of what a client may await without a word of its own.

        It is queued here or handed out from here, or a worker that lives has ended it.
        """
        workers = self.workers.values()
        known = [
            (work.first, work.low, work.high)
            for work in chain(self.queues.all_ranges(), *(worker.ranges() for worker in workers))
            if work.task_class.client == client and not work.is_again
        ]
        ended = chain.from_iterable(worker.ended for worker in workers)
        return known + [(first, low, high) for who, first, low, high in ended if who == client]

    def forks_wanted(self, env: Environment) -> int:
        """Return how many workers to start ahead of a chain of tasks that wait for tasks.

        Where several wait already more will come to: starting a worker takes 10 ms, handing a task
        to one that is there 0.3 ms. The more wait, the longer the chain is likely to go on.
        """
        waiting = self.resources.lent_count
        if waiting < _FEW_WAIT or not is_plain(env):
            return 0
        ahead = _AHEAD_OF_FEW if waiting < _MANY_WAIT else _AHEAD_OF_MANY
        idle = sum(len(self.idle.get(each, ())) for each in {(), env})
        return ahead - idle - self.forking.get((), 0)

    def function_names(self, process: bytes, reports: Iterable[list[Any]]) -> list[str | None]:
        """Return what a worker ran, for the events: a name a report.

        "" where it is not known; None where the worker makes the events itself.
        """
        worker = self.workers.get(process)
        outstanding = () if worker is None else worker.outstanding
        running = {(work.task_class.client, work.first): work for work in outstanding}
        names: list[str | None] = []
        for client, first, low, *_rest in reports:
            work = running.get((client, first))
            if work is None:
                names.append("")
            elif work.is_again:
                names.append(f"{work.name_of(low)} (made again)")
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
            "pending_actors": len(self.claims) + len(self.parked_claims),
            "running_tasks": sum(
                bool(worker.outstanding) or worker.state == LEASED
                for worker in self.workers.values()
            ),
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        self.resources.check()
        self.queues.check()
        idle = [worker for pool in self.idle.values() for worker in pool]
        assert len({worker.process for worker in idle}) == len(idle), "idle twice"
        for worker in idle:
            assert worker.state == IDLE
            assert worker.grant is None
            assert not worker.outstanding
        for worker in self.workers.values():
            counted = worker.lender is None and worker.state not in (IDLE, STARTING)
            assert (worker.grant is not None) == counted, worker.state
        for shape, workers in self.running.items():
            for worker in workers.values():
                assert worker.shape == shape
                assert worker.state == RUNNING
                assert worker.outstanding or worker.blameless or worker.lender, "held for nothing"
