"""Tests actor calls while the link between the caller's node and the actor's node breaks.

The driver runs on the head, the actor on a second node, and the calling task on a third. No process
dies. The seed determines when the link breaks and in which direction.
"""

from __future__ import annotations

import pytest

from tests.sim.driver import TrackedRef
from tests.sim.nodes_driver import NodesDriver
from tests.sim.nodes_simulation import READY_S, NodesSimulation
from tests.sim.process import Program
from tests.sim.scripts import expected_result
from tests.sim.shrinking import Case
from zray.protocol.ids import process_id

pytestmark = pytest.mark.sim

CALLS = 40
CALL_US = 2000
SEEDS = 12
NO_FAULTS = tuple(range(8))


class Caller(NodesDriver):
    """Submits a task on one node that calls an actor on another."""

    def program(self) -> Program:
        _own, host, remote = self.members
        quick = {**self._script(0), "out": "plain", "open": False, "crash": 0, "us": CALL_US}
        options = {
            "placement": {"CPU": 10000},
            "where": ["DEFAULT", host, False, {}],
        }
        handle = yield from self.create_actor(quick, [], options)
        script = {**quick, "actors": [handle] * (CALLS // 2)}
        (ref,) = yield from self.submit(f"on:{remote.hex()}", script)
        yield from self._check(TrackedRef(ref, expected_result(script, [])))


class BrokenLinkSimulation(NodesSimulation):
    """A run with three nodes, in which the link between two of them breaks."""

    def run(self) -> None:
        """Run to the end. Raises AssertionError if an invariant is violated."""
        self.add_head(None)
        while len(self.world.members) < 3 or not self._all_joined():
            self._step("the nodes have not joined", READY_S)
        self._start_drivers(early=False)
        while not self.drivers[0].done:
            self._step("the driver is still waiting")
        self._settle()

    def _start_drivers(self, *, early: bool) -> None:
        world = self.world
        members = sorted(world.members, key=lambda each: each is not self.head)
        identity = process_id(self.head.node_id, b"d\0\0\1")
        world.names[identity] = "driver"
        nodes = [each.node_id for each in members]
        self.drivers = [Caller(world, identity, steps=0, crashes=False, members=nodes, early=early)]
        _head, one, other = members
        world.loss_oracle.exposed.update((one.node_id, other.node_id))
        for _ in range(world.rng.choice((1, 2))):
            directions = world.rng.choice(
                (((one, other),), ((other, one),), ((one, other), (other, one)))
            )
            for each, peer in directions:
                delay_s = world.rng.uniform(0.01, 0.1)
                world.after(delay_s, "fault", lambda e=each, p=peer: e.break_links(p.node_id))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_every_call_runs_once_and_gets_its_result(seed: int) -> None:
    simulation = BrokenLinkSimulation(Case(seed, 3, NO_FAULTS))
    simulation.run()
    lines = simulation.world.lines()
    assert any(" loses " in line for line in lines), "no link broke"
    assert sum(" runs call " in line for line in lines) == CALLS
    assert not any("REPLIES" in line and "ActorUna" in line for line in lines), "a reply was lost"
