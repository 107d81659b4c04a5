"""Best fit across nodes: steers an actor without a bundle index to its smallest fitting bundle.

A node's pool compares only its own bundles, and a node serves its own requests first. The choice
here rests on load reports, which may be stale, so it is only a soft node affinity.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from ..resources.bundles import fit_ranks, in_group, without_group
from ..resources.load_table import LoadTable
from .state import SchedulerState
from .types import WorkerRequest


class PlacedBundle(NamedTuple):
    """The node and the total amounts of a bundle."""

    node: bytes
    amounts: Mapping[str, int]


class BundleAffinity:
    """The bundles that this node's waiting actors are expected to take."""

    def __init__(self, state: SchedulerState, table: LoadTable) -> None:
        self._state, self._table = state, table
        self.bundles_of: Callable[[bytes], dict[int, PlacedBundle]] = lambda _group: {}
        """Returns a group's bundles by index. Set by the placement group manager."""
        self._chosen: dict[bytes, int] = {}
        """The bundle index of each waiting actor."""

    def steer(self, request: WorkerRequest) -> None:
        """Give a new request an affinity for a node, if its group's bundles differ in size."""
        where = request.where
        if not where.group or where.bundle >= 0 or where.node or not self._table.has_others():
            return
        bundles = self.bundles_of(where.group)
        if len({frozenset(each.amounts.items()) for each in bundles.values()}) <= 1:
            return
        needs = without_group(request.needs)
        fitting = {
            index: free
            for index, free in self._free(where.group, bundles).items()
            if all(units <= free.get(name, 0) for name, units in needs.items())
        }
        if fitting and request.shared_worker is None and without_group(request.resources):
            _rank, index = min(zip(fit_ranks(needs, [*fitting.values()]), fitting, strict=True))
            self._chosen[request.actor] = index
            request.where = replace(where, node=bundles[index].node, soft=True)

    def _free(self, group: bytes, bundles: dict[int, PlacedBundle]) -> dict[int, dict[str, int]]:
        """Return the free amounts of each bundle, less those that waiting actors will take."""
        table, own = self._table, self._state.resources.offered
        free: dict[int, dict[str, int]] = {}
        for index, (node, amounts) in bundles.items():
            if (row := table.rows.get(node)) is not None:
                known, available = (own, own) if node == table.own else (row.total, row.available)
                # A bundle that no report shows yet has only just opened, so it is empty.
                free[index] = without_group(
                    {
                        name: available.get(name, 0) if name in known else units
                        for name, units in in_group(amounts, group, index).items()
                    }
                )
        before, self._chosen = self._chosen, {}
        for waiting in self._state.worker_requests:
            index = self._chosen[waiting.actor] = before.get(waiting.actor, waiting.where.bundle)
            if waiting.where.group == group and index in free:
                for name, units in without_group(waiting.resources).items():
                    free[index][name] = free[index].get(name, 0) - units
        return free
