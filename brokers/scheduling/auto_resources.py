"""Automatic resource sizing for tasks and actors with memory="auto" or num_cpus="auto".

Until a function has been measured, its tasks run one at a time as a trial. After that, queued and
new tasks request a high quantile of the measured usage, capped at what a single node has. An amount
that the user has given explicitly never changes.
"""

from collections.abc import Mapping, Sequence

from zray.protocol.specs import ActorSpec
from zray.protocol.units import CPU, MEMORY

from ..resources.node_resources import read_request
from ..resources.node_selection import NodeConstraints
from ..resources.usage_estimates import UsageEstimates
from .feasibility import Feasibility
from .state import SchedulerState
from .types import TRIAL, Range, SchedulingKey, TaskClass, WorkerRequest


class AutoResources:
    """The automatic resource sizing of one node."""

    def __init__(self, state: SchedulerState, feasibility: Feasibility) -> None:
        self._state = state
        self._feasibility = feasibility
        self.usage = UsageEstimates()
        self._auto_classes: dict[str, list[TaskClass]] = {}
        """The automatically sized task classes, by function name."""

    def class_declared(self, task_class: TaskClass) -> None:
        """Register a task class, and size it if it has automatic resources."""
        name, auto_resources = task_class.name, task_class.auto_resources
        self.usage.record_request(name, task_class.spec.resources, auto_resources, is_class=False)
        if auto_resources:
            self._auto_classes.setdefault(name, []).append(task_class)
            task_class.scheduling_key = self._key_of(task_class)

    def class_released(self, task_class: TaskClass) -> None:
        if task_class in (classes := self._auto_classes.get(task_class.name, [])):
            classes.remove(task_class)

    def client_died(self, client: bytes) -> None:
        for name, classes in list(self._auto_classes.items()):
            self._auto_classes[name] = [each for each in classes if each.client != client]
            if not self._auto_classes[name]:
                del self._auto_classes[name]

    def task_finished(self, task_class: TaskClass, used: Sequence[int] | None) -> None:
        """Record the usage of a finished task, and resize the queued tasks of its function.

        `used` is None if the task ended too soon to be sampled, so it cannot have used much memory.
        That counts as a sample only if earlier tasks of the same name, perhaps of another program,
        used so much memory that they hold this function back.
        """
        name = task_class.name
        if used is None:
            if task_class.auto_resources or not self.usage.typical_bytes(name):
                return
            used = [0, -1, 0]
        self.usage.record_usage(name, used)
        for each in self._auto_classes.get(name, ()):
            self._resize(each)

    def size_actor(self, request: WorkerRequest, spec: ActorSpec) -> None:
        """Size an actor's request by the measured usage of its class."""
        name, auto_resources = spec.class_name, tuple(spec.auto_resources)
        self.usage.record_request(name, spec.placement, auto_resources, is_class=True)
        if not auto_resources:
            return
        estimates = self._estimate(
            name, auto_resources, request.where, explicit=request.placement, is_class=True
        )
        for amounts in (request.placement, request.resources) if estimates else ():
            _apply_estimates(amounts, estimates or {})

    @property
    def has_trials(self) -> bool:
        """Whether any queued tasks wait for the trial run of their function."""
        return bool(self._auto_classes) and any(
            key.throttle == TRIAL for key in self._state.queues.next_keys()
        )

    def resize_all(self) -> None:
        """Recompute all sizes. If the largest node has left, a request may no longer fit any
        node."""
        for classes in self._auto_classes.values():
            for each in classes:
                self._resize(each)

    def _resize(self, task_class: TaskClass) -> None:
        key = self._key_of(task_class)
        if key != task_class.scheduling_key:
            task_class.scheduling_key = key
            self._requeue(task_class)

    def _key_of(self, task_class: TaskClass) -> SchedulingKey:
        where, env = task_class.where, task_class.scheduling_key.env
        holder = task_class.scheduling_key.holder
        amounts = read_request(task_class.spec.resources)
        if where.group:  # The user has fixed the amounts of the bundles.
            return SchedulingKey(where.amounts(amounts), env, where, holder=holder)
        name, auto_resources = task_class.name, task_class.auto_resources
        estimates = self._estimate(name, auto_resources, where, explicit=amounts, is_class=False)
        if estimates is None:
            return SchedulingKey(amounts, env, where, throttle=TRIAL, holder=holder)
        _apply_estimates(amounts, estimates)
        return SchedulingKey(amounts, env, where, holder=holder)

    def _estimate(
        self,
        name: str,
        auto_resources: tuple[str, ...],
        where: NodeConstraints,
        *,
        explicit: Mapping[str, int],
        is_class: bool,
    ) -> dict[str, int] | None:
        """Return the automatically sized amounts, or None if there are no samples yet.

        The amounts are capped at the totals of one node. A request for the CPUs of one node and the
        memory of another could never be met.

        Args:
            name: the name of the function or class.
            auto_resources: the resources to size.
            explicit: the amounts that the user has given.
        """
        estimates = self.usage.estimate(name, is_class=is_class)
        if estimates is None or where.group:
            return None
        table = self._feasibility.table
        others = {each: units for each, units in explicit.items() if each not in auto_resources}
        request = where.request(others)
        nodes = [where.node] if where.node in table.rows and not where.soft else table.candidates
        # Memory goes first: a task with too few CPUs is only slower, but one with too little memory
        # is killed.
        resources = [each for each in (MEMORY, CPU) if each in auto_resources]
        capped = [
            [min(estimates[each], table.rows[node].total.get(each, 0)) for each in resources]
            for node in nodes
            if request.may_run_on(table, node)
        ]
        return dict(zip(resources, max(capped), strict=True)) if capped else {}

    def _requeue(self, task_class: TaskClass) -> None:
        """Move the queued tasks of a task class to its new scheduling key."""
        queues = self._state.queues
        for key in queues.waiting_keys():
            if any(work.task_class is task_class for work in queues.by_key[key]):
                for work in queues.take_all(key):
                    if work.task_class is task_class:
                        _rekey(work)
                    queues.add(work)


def _rekey(work: Range) -> None:
    """Give a range the new amounts of its task class, but keep the node that it was assigned to."""
    old, new = work.scheduling_key, work.task_class.scheduling_key
    if old.throttle == TRIAL:
        work.one_at_a_time = work.retries == 0 and not work.task_class.runs_once
    throttle = old.throttle if old.throttle != TRIAL else new.throttle
    work.scheduling_key = SchedulingKey(
        new.amounts,
        new.env,
        old.where,
        is_recovery=old.is_recovery,
        throttle=throttle,
        holder=new.holder,
    )


def _apply_estimates(amounts: dict[str, int], estimates: Mapping[str, int]) -> None:
    """Overwrite the requested amounts with the estimates. A request must not contain zeros."""
    for resource, units in estimates.items():
        amounts.pop(resource, None)
        if units:
            amounts[resource] = units
