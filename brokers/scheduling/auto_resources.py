"""Automatic resource sizing for tasks and actors with memory="auto" or num_cpus="auto".

Until a function has been measured, its tasks run one at a time as a trial. After that, queued and
new tasks request a high quantile of the measured usage, capped at what a single node has. An amount
that the user has given explicitly never changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zray.protocol.units import CPU, MEMORY

from ..resources.node_resources import read_request
from ..resources.node_selection import Where
from ..resources.usage_estimates import Uses
from .feasibility import Places
from .state import Books
from .types import TRIAL, Claim, Range, Shape, TaskClass


class Fitting:
    """The automatic resource sizing of one node."""

    def __init__(self, state: Books, feasibility: Places) -> None:
        self._books = state
        self._places = feasibility
        self.uses = Uses()
        self._learning: dict[str, list[TaskClass]] = {}
        """The automatically sized task classes, by function name."""

    def declared(self, task_class: TaskClass) -> None:
        """Register a task class, and size it if it has automatic resources."""
        name, auto_resources = task_class.name, task_class.learns
        self.uses.asks(name, task_class.spec.resources, auto_resources, is_class=False)
        if auto_resources:
            self._learning.setdefault(name, []).append(task_class)
            task_class.shape = self._shape_of(task_class)

    def client_died(self, client: bytes) -> None:
        for name, classes in list(self._learning.items()):
            self._learning[name] = [each for each in classes if each.client != client]
            if not self._learning[name]:
                del self._learning[name]

    def saw(self, task_class: TaskClass, used: list[int] | None) -> None:
        """Record the usage of a finished task, and resize the queued tasks of its function.

        `used` is None if the task ended too soon to be sampled, so it cannot have used much memory.
        That counts as a sample only if earlier tasks of the same name, perhaps of another program,
        used so much memory that they hold this function back.
        """
        name = task_class.name
        if used is None:
            if task_class.learns or not self.uses.usual_bytes(name):
                return
            used = [0, -1, 0]
        self.uses.saw(name, used)
        for each in self._learning.get(name, ()):
            self._fit(each)

    def claimed(self, request: Claim, details: Mapping[str, Any]) -> None:
        """Size an actor's request by the measured usage of its class."""
        name, auto_resources = details["class"], tuple(details.get("learns", ()))
        self.uses.asks(name, details["placement"], auto_resources, is_class=True)
        if not auto_resources:
            return
        estimates = self._needs(
            name, auto_resources, request.where, named=request.placement, is_class=True
        )
        for amounts in (request.placement, request.resources) if estimates else ():
            _take_over(amounts, estimates or {})

    @property
    def tries(self) -> bool:
        """Whether any queued tasks wait for the trial run of their function."""
        return bool(self._learning) and any(
            key.care == TRIAL for key in self._books.queues.shapes_waiting()
        )

    def look_again(self) -> None:
        """Recompute all sizes. If the largest node has left, a request may no longer fit any
        node."""
        for classes in self._learning.values():
            for each in classes:
                self._fit(each)

    def _fit(self, task_class: TaskClass) -> None:
        key = self._shape_of(task_class)
        if key != task_class.shape:
            task_class.shape = key
            self._refit(task_class)

    def _shape_of(self, task_class: TaskClass) -> Shape:
        where, env = task_class.where, task_class.shape.env
        amounts = read_request(task_class.spec.resources)
        if where.group:  # The user has fixed the amounts of the bundles.
            return Shape(where.amounts(amounts), env, where)
        name, auto_resources = task_class.name, task_class.learns
        estimates = self._needs(name, auto_resources, where, named=amounts, is_class=False)
        if estimates is None:
            return Shape(amounts, env, where, care=TRIAL)
        _take_over(amounts, estimates)
        return Shape(amounts, env, where)

    def _needs(
        self,
        name: str,
        auto_resources: tuple[str, ...],
        where: Where,
        *,
        named: Mapping[str, int],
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
        estimates = self.uses.needs(name, is_class=is_class)
        if estimates is None or where.group:
            return None
        table = self._places.table
        others = {each: units for each, units in named.items() if each not in auto_resources}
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

    def _refit(self, task_class: TaskClass) -> None:
        """Move the queued tasks of a task class to its new scheduling key."""
        queues = self._books.queues
        for key in queues.shapes_waiting():
            if any(work.task_class is task_class for work in queues.by_shape[key]):
                for work in queues.take(key):
                    if work.task_class is task_class:
                        _reshape(work)
                    queues.add(work)


def _reshape(work: Range) -> None:
    """Give a range the new amounts of its task class, but keep the node that it was assigned to."""
    old, new = work.shape, work.task_class.shape
    if old.care == TRIAL:
        work.alone = work.retries == 0 and not work.task_class.runs_once
    throttle = old.care if old.care != TRIAL else new.care
    work.shape = Shape(new.amounts, new.env, old.where, was_lost=old.was_lost, care=throttle)


def _take_over(amounts: dict[str, int], estimates: Mapping[str, int]) -> None:
    """Overwrite the requested amounts with the estimates. A request must not contain zeros."""
    for resource, units in estimates.items():
        amounts.pop(resource, None)
        if units:
            amounts[resource] = units
