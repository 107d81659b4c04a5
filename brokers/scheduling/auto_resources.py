"""Tasks and actors that are given what their kind has used: memory="auto", num_cpus="auto".

What    Until a function has been seen, one of its tasks runs at a time. Then all that waits, and
        what comes, asks for a high quantile of what was used, and no more than a node has.
Never   changes an amount that a user has named.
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
    """That of one node.

    Args:
        books: of its scheduler.
        places: know how much each node has.
    """

    def __init__(self, books: Books, places: Places) -> None:
        self._books = books
        self._places = places
        self.uses = Uses()
        self._learning: dict[str, list[TaskClass]] = {}
        """Functions that are to get what they need, by name."""

    def declared(self, task_class: TaskClass) -> None:
        """A client has such a function."""
        name, learns = task_class.name, task_class.learns
        self.uses.asks(name, task_class.spec.resources, learns, is_class=False)
        if learns:
            self._learning.setdefault(name, []).append(task_class)
            task_class.shape = self._shape_of(task_class)

    def client_died(self, client: bytes) -> None:
        """Nobody calls its functions any more."""
        for name, classes in list(self._learning.items()):
            self._learning[name] = [each for each in classes if each.client != client]
            if not self._learning[name]:
                del self._learning[name]

    def saw(self, task_class: TaskClass, used: list[int] | None) -> None:
        """A task has ended, and has used this: those that wait may need something else.

        None: it was over too soon to be looked at, or to take much memory. That counts where its
        like are held back because others of this name, of another program say, have taken much.
        """
        name = task_class.name
        if used is None:
            if task_class.learns or not self.uses.usual_bytes(name):
                return
            used = [0, -1, 0]
        self.uses.saw(name, used)
        for each in self._learning.get(name, ()):
            self._fit(each)

    def claimed(self, claim: Claim, details: Mapping[str, Any]) -> None:
        """An actor looks for a place: it is to hold what others of its class have used."""
        name, learns = details["class"], tuple(details.get("learns", ()))
        self.uses.asks(name, details["placement"], learns, is_class=True)
        if not learns:
            return
        needs = self._needs(name, learns, claim.where, named=claim.placement, is_class=True)
        for amounts in (claim.placement, claim.resources) if needs else ():
            _take_over(amounts, needs or {})

    @property
    def tries(self) -> bool:
        """Whether tasks wait until it is known what their function needs."""
        return bool(self._learning) and any(
            shape.care == TRIAL for shape in self._books.queues.shapes_waiting()
        )

    def look_again(self) -> None:
        """The largest node may have left: nobody is to wait for more than there is."""
        for classes in self._learning.values():
            for each in classes:
                self._fit(each)

    def _fit(self, task_class: TaskClass) -> None:
        shape = self._shape_of(task_class)
        if shape != task_class.shape:
            task_class.shape = shape
            self._refit(task_class)

    def _shape_of(self, task_class: TaskClass) -> Shape:
        where, env = task_class.where, task_class.shape.env
        amounts = read_request(task_class.spec.resources)
        if where.group:  # Its bundles have what their author has said.
            return Shape(where.amounts(amounts), env, where)
        name, learns = task_class.name, task_class.learns
        needs = self._needs(name, learns, where, named=amounts, is_class=False)
        if needs is None:
            return Shape(amounts, env, where, care=TRIAL)
        _take_over(amounts, needs)
        return Shape(amounts, env, where)

    def _needs(
        self,
        name: str,
        learns: tuple[str, ...],
        where: Where,
        *,
        named: Mapping[str, int],
        is_class: bool,
    ) -> dict[str, int] | None:
        """Return units of what is learnt, as much as one of the nodes has; None: not known yet.

        What is asked for has to fit one node whole: the CPUs of one and the memory of another
        would be waited for in vain.

        Args:
            name: of the function or class.
            learns: resources that it is to have as it needs them.
            where: it may run.
            named: units that its author has named.
            is_class: whether it is a class.
        """
        needs = self.uses.needs(name, is_class=is_class)
        if needs is None or where.group:
            return None
        table = self._places.table
        others = {each: units for each, units in named.items() if each not in learns}
        request = where.request(others)
        nodes = [where.node] if where.node in table.rows and not where.soft else table.candidates
        # Who has too few CPUs takes longer; who has too little memory is stopped.
        learnt = [each for each in (MEMORY, CPU) if each in learns]
        found = [
            [min(needs[each], table.rows[node].total.get(each, 0)) for each in learnt]
            for node in nodes
            if request.may_run_on(table, node)
        ]
        return dict(zip(learnt, max(found), strict=True)) if found else {}

    def _refit(self, task_class: TaskClass) -> None:
        """What waits of a function asks for something else from now on."""
        queues = self._books.queues
        for shape in queues.shapes_waiting():
            if any(work.task_class is task_class for work in queues.by_shape[shape]):
                for work in queues.take(shape):
                    if work.task_class is task_class:
                        _reshape(work)
                    queues.add(work)


def _reshape(work: Range) -> None:
    """Give a range the shape of its function, but stay where it was dealt to."""
    old, new = work.shape, work.task_class.shape
    if old.care == TRIAL:
        work.alone = work.retries == 0 and not work.task_class.runs_once
    care = old.care if old.care != TRIAL else new.care
    work.shape = Shape(new.amounts, new.env, old.where, was_lost=old.was_lost, care=care)


def _take_over(amounts: dict[str, int], needs: Mapping[str, int]) -> None:
    """Put what is needed in the place of what was asked for; a request has no zeros."""
    for resource, units in needs.items():
        amounts.pop(resource, None)
        if units:
            amounts[resource] = units
