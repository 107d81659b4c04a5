"""A simulated driver that checks lineage reconstruction of large objects.

Tasks on all nodes derive large objects from earlier results, from put objects and from nested
references. The driver drops most of the intermediate objects and gets the rest. Every object can be
reconstructed while the driver's node lives, so any error is a failure.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from tests.sim.driver import Held
from tests.sim.nodes_driver import NodesDriver
from tests.sim.process import Program, SimError
from tests.sim.scripts import want

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

CHAIN_MAX = 4


class ChainDriver(NodesDriver):
    """Builds chains of dependent tasks, and gets their results.

    Args:
        world: the simulated world.
        identity: the process id.
        luck: a separate RNG, so that this driver does not change the seed's other programs.
        members: the node ids.
    """

    def __init__(
        self, world: NodesWorld, identity: bytes, luck: random.Random, members: list[bytes]
    ) -> None:
        self.luck = luck
        super().__init__(world, identity, steps=0, crashes=False, members=members, early=False)
        self.rng = luck

    def program(self) -> Program:
        luck = self.luck
        for _ in range(luck.choice((2, 4, 8))):
            yield from self._chain()
            yield from self.sleep(luck.choice((0.0, 0.01, 0.1, 0.5)))
            if self.held and luck.random() < 0.3:
                yield from self._want(self.held.pop(luck.randrange(len(self.held))))
        while self.held:
            yield from self._want(self.held.pop())
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def _chain(self) -> Program:
        """Build one chain, and keep references to its last object and to a few others."""
        luck = self.luck
        if luck.random() < 0.5:
            value = {"v": luck.randint(1, 99), "wants": []}
            last = Held((yield from self.put(value, [], stored=True)), value["v"])
        else:
            last = yield from self._made([], [])
        for _ in range(luck.randint(1, CHAIN_MAX)):
            if luck.random() < 0.2:
                self.held.append(last)
            others = luck.sample(self.held, min(len(self.held), luck.choice((0, 0, 1))))
            last = yield from self._made([last, *others], luck.choice(([], [], others)))
        self.held.append(last)

    def _made(self, arguments: list[Held], inside: list[Held]) -> Program:
        script: dict[str, Any] = {
            **self._script(0),
            "out": "stored",
            "open": True,
            "refs": [(held.ref, held.wanted) for held in inside],
        }
        kind = f"again:{self.luck.choice(self.members).hex()}"
        (ref,) = yield from self.submit(kind, script, [held.ref for held in arguments])
        return Held(ref, want(script, [held.wanted for held in arguments]))

    def _want(self, held: Held) -> Program:
        try:
            value = yield from self.get(held.ref)
        except SimError as error:
            name = self.world.name(held.ref.id)
            raise AssertionError(f"{self.name} got {error.kind} of {name}") from error
        self._compare(value, held.wanted)
