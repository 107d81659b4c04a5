"""A simulated driver that checks that the results of nested tasks survive their owner node.

Remote tasks submit child tasks and return the references, so a remote node owns the results. If
that node dies, its successor takes over the metadata and reconstructs the lost objects. An error is
a failure if the only fault was the death of one node that had a successor.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.sim.chains import ChainDriver
from tests.sim.driver import Held
from tests.sim.process import Program, SimError
from tests.sim.scripts import want
from zray.brokers.gcs.records import NodeRecord
from zray.protocol.ids import node_of

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

COPIED_S = 0.05
"""The time within which new lineage is replicated to the successor."""


class OutlivingDriver(ChainDriver):
    """Gets the results of nested tasks, whose owner node may have died."""

    def program(self) -> Program:
        luck = self.luck
        for _ in range(luck.choice((1, 2, 4))):
            try:
                yield from self._have_submitted()
            except SimError as error:
                if not self.world.chaos:
                    raise AssertionError(f"{self.name} got {error.kind} for a task") from error
        yield from self.sleep(luck.choice((0.0, COPIED_S, 1.0)))
        while self.held:
            yield from self._want(self.held.pop())
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def _have_submitted(self) -> Program:
        luck = self.luck
        children: list[dict[str, Any]] = [
            {**self._script(0), "out": luck.choice(("stored", "plain")), "crash": 0}
            for _ in range(luck.randint(1, 4))
        ]
        kinds = ["ever"] * len(children)
        script = {**self._script(0), "out": "refs", "spawn": children, "kinds": kinds, "get": True}
        script["crash"] = 0
        (ref,) = yield from self.submit(f"near:{luck.choice(self.members).hex()}", script)
        value = yield from self.get(ref)
        self._compare(value, want(script, []))
        self.held += [Held(inner, wanted) for inner, wanted in value["refs"]]

    def _want(self, held: Held) -> Program:
        try:
            value = yield from self.get(held.ref)
        except SimError as error:
            if may_be_lost(self.world, node_of(held.ref.id)):
                return
            name = self.world.name(held.ref.id)
            raise AssertionError(f"{self.name} got {error.kind} of {name}") from error
        self._compare(value, held.wanted)


def may_be_lost(world: NodesWorld, home: bytes) -> bool:
    """Return whether the faults exceed the death of one node that had a successor.

    Args:
        world: the simulated world.
        home: the owner node of the lost object or actor.
    """
    losses, gcs = world.losses, world.gcs
    if len(losses.exposed) > 1 or gcs.lives > 1 or not gcs.alive:
        return True
    row = gcs.store.get("nodes", home)
    return row is None or not NodeRecord.unpack(row.value).successor
