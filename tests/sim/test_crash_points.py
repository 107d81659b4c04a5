"""Tests that a crash at any step of the journal protocol neither loses nor repeats a call.

A driver on the head and its tasks call journaled actors on any node. Each run arms one crash point
and injects no random faults. The test fails if no seed reaches the crash point.
"""

from __future__ import annotations

import random

import pytest

from tests.sim.crash_points import NODE_POINTS, WORKER_POINTS
from tests.sim.journal_driver import JournalDriver
from tests.sim.journaled import system
from tests.sim.nodes_simulation import READY_S, NodesSimulation
from tests.sim.shrinking import Case
from zray.protocol.ids import process_id

pytestmark = pytest.mark.sim

SEEDS, DEATHS = 12, 4
RESTORE_SEEDS, RESTORE_DEATHS = 100, 1
"""An actor rarely restarts on a node that lacks its journal, so these points need more seeds."""
NO_FAULTS = tuple(range(20))


class CrashPointSimulation(NodesSimulation):
    """A run with four nodes, one driver and one crash point."""

    def __init__(self, seed: int, point: str) -> None:
        super().__init__(Case(seed, 4, NO_FAULTS))
        self.point = point

    def run(self) -> None:
        """Run to the end. Raises AssertionError if an invariant is violated."""
        world = self.world
        self.add_head(None)
        while len(world.members) < 4 or not self._all_joined():
            self._step("the nodes have not joined", READY_S)
        identity = process_id(self.head.node_id, b"j\0\0\1")
        world.names[identity] = "driver"
        members = [each.node_id for each in world.members]
        rng = random.Random(f"{self.point} {self.case.seed}")
        self.drivers = [JournalDriver(world, identity, rng, members)]
        world.crash_points.add(self.point, self.case.seed % 4)
        if self.point.startswith("give"):  # An actor moves only after its node dies.
            world.crash_points.add("kept: arrives", self.case.seed % 3)
        while not self.drivers[0].done:
            self._step("the driver is still waiting")
        self._settle()


@pytest.mark.parametrize("point", [*WORKER_POINTS, *NODE_POINTS])
def test_a_crash_at_any_step_neither_loses_nor_repeats_a_call(point: str) -> None:
    is_restore, deaths = point.startswith("give"), 0
    for seed in range(RESTORE_SEEDS if is_restore else SEEDS):
        simulation = CrashPointSimulation(seed, point)
        with system(simulation.world):
            simulation.run()
        deaths += not simulation.world.crash_points
        if deaths == (RESTORE_DEATHS if is_restore else DEATHS):
            break
    assert deaths, "no seed reached the crash point"
