"""A simulated driver that checks that the results of nested tasks survive their owner node.

Remote tasks submit child tasks and return the references, so a remote node owns the results. If
that node dies, its successor takes over the metadata and reconstructs the lost objects. An error is
a failure if the only fault was the death of one node that had a successor.
"""

from typing import TYPE_CHECKING, Any

from tests.sim.chains import ChainDriver
from tests.sim.driver import TrackedRef
from tests.sim.process import Program, SimError
from tests.sim.scripts import expected_result
from zray.brokers.gcs.records import NodeRecord
from zray.protocol.ids import node_of

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

LINEAGE_REPLICATION_S = 0.05
"""The time within which new lineage is replicated to the successor."""


class NestedTaskDriver(ChainDriver):
    """Gets the results of nested tasks, whose owner node may have died."""

    def program(self) -> Program:
        rng = self.rng
        for _ in range(rng.choice((1, 2, 4))):
            try:
                yield from self._submit_nested()
            except SimError as error:
                if not self.world.had_faults:
                    raise AssertionError(f"{self.name} got {error.kind} for a task") from error
        yield from self.sleep(rng.choice((0.0, LINEAGE_REPLICATION_S, 1.0)))
        while self.held:
            yield from self._get_and_check(self.held.pop())
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def _submit_nested(self) -> Program:
        rng = self.rng
        children: list[dict[str, Any]] = [
            {**self._script(0), "out": rng.choice(("stored", "plain")), "crash": 0}
            for _ in range(rng.randint(1, 4))
        ]
        kinds = ["ever"] * len(children)
        script = {**self._script(0), "out": "refs", "spawn": children, "kinds": kinds, "get": True}
        script["crash"] = 0
        (ref,) = yield from self.submit(f"near:{rng.choice(self.members).hex()}", script)
        value = yield from self.get(ref)
        self._compare(value, expected_result(script, []))
        self.held += [TrackedRef(inner, expected) for inner, expected in value["refs"]]

    def _get_and_check(self, held: TrackedRef) -> Program:
        try:
            value = yield from self.get(held.ref)
        except SimError as error:
            if may_be_lost(self.world, node_of(held.ref.id)):
                return
            name = self.world.name(held.ref.id)
            raise AssertionError(f"{self.name} got {error.kind} for {name}") from error
        self._compare(value, held.expected)


def may_be_lost(world: NodesWorld, owner_node: bytes) -> bool:
    """Return whether the faults exceed the death of one node that had a successor.

    Args:
        world: the simulated world.
        owner_node: the owner node of the lost object or actor.
    """
    loss_oracle, gcs = world.loss_oracle, world.gcs
    if len(loss_oracle.exposed) > 1 or gcs.incarnations > 1 or not gcs.alive:
        return True
    row = gcs.store.get("nodes", owner_node)
    return row is None or not NodeRecord.unpack(row.value).successor
