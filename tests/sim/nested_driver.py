"""A simulated driver whose tasks elsewhere submit others, and hand it their references.

What    The results of those are at home where the tasks ran. The driver gets them when that node
        may be dead: its successor has the books, and makes again what is lost.
Never   accepts an error where one node has died and nothing else has happened.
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
"""What was submitted so long ago is at another node, too."""


class OutlivingDriver(ChainDriver):
    """One such driver."""

    def program(self) -> Program:
        luck = self.luck
        for _ in range(luck.choice((1, 2, 4))):
            try:
                yield from self._have_submitted()
            except SimError as error:
                if not self.world.chaos:
                    raise AssertionError(f"{self.name} got {error.kind} of a task") from error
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
    """Return whether more has happened than the death of one node that had a successor.

    Args:
        world: in which.
        home: of what is lost.
    """
    losses, gcs = world.losses, world.gcs
    if len(losses.exposed) > 1 or gcs.lives > 1 or not gcs.alive:
        return True
    row = gcs.store.get("nodes", home)
    return row is None or not NodeRecord.unpack(row.value).successor
