"""The sweep of crash points: the only fault is a crash at one step of the journal protocol.

A driver on the head and its tasks call journaled actors on any node.
"""

import random
from functools import partial

from tests.sim.journal_driver import JournalDriver
from tests.sim.nodes_simulation import READY_S, NodesSimulation, simulate_nodes
from tests.sim.shrinking import Case
from zray.protocol.ids import process_id


class CrashPointSimulation(NodesSimulation):
    """A run with four nodes, one driver and one crash point."""

    def __init__(self, case: Case, point: str) -> None:
        super().__init__(case)
        self.option = f"--point '{point}' --nodes"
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


def simulate_crash_point(seed: int, point: str) -> NodesSimulation:
    """Run one seed. Raises SimulationFailedError if an invariant is violated."""
    return simulate_nodes(seed, 4, partial(CrashPointSimulation, point=point))
