"""A simulated driver that checks lineage reconstruction of large objects.

Tasks on all nodes derive large objects from earlier results, from put objects and from nested
references. The driver drops most of the intermediate objects and gets the rest. Every object can be
reconstructed while the driver's node lives, so any error is a failure.
"""

import random
from typing import TYPE_CHECKING, Any

from tests.sim.driver import TrackedRef
from tests.sim.nodes_driver import NodesDriver
from tests.sim.process import Program, SimError
from tests.sim.scripts import expected_result

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

CHAIN_MAX = 4


class ChainDriver(NodesDriver):
    """Builds chains of dependent tasks, and gets their results.

    Args:
        world: the simulated world.
        identity: the process id.
        rng: a separate RNG, so that this driver does not change the seed's other programs.
        members: the node ids.
    """

    def __init__(
        self, world: NodesWorld, identity: bytes, rng: random.Random, members: list[bytes]
    ) -> None:
        super().__init__(world, identity, steps=0, crashes=False, members=members, early=False)
        self.rng = rng

    def program(self) -> Program:
        rng = self.rng
        for _ in range(rng.choice((2, 4, 8))):
            yield from self._chain()
            yield from self.sleep(rng.choice((0.0, 0.01, 0.1, 0.5)))
            if self.held and rng.random() < 0.3:
                yield from self._get_and_check(self.held.pop(rng.randrange(len(self.held))))
        while self.held:
            yield from self._get_and_check(self.held.pop())
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def _chain(self) -> Program:
        """Build one chain, and keep references to its last object and to a few others."""
        rng = self.rng
        if rng.random() < 0.5:
            value = {"v": rng.randint(1, 99), "wants": []}
            last = TrackedRef((yield from self.put(value, [], stored=True)), value["v"])
        else:
            last = yield from self._derive([], [])
        for _ in range(rng.randint(1, CHAIN_MAX)):
            if rng.random() < 0.2:
                self.held.append(last)
            others = rng.sample(self.held, min(len(self.held), rng.choice((0, 0, 1))))
            last = yield from self._derive([last, *others], rng.choice(([], [], others)))
        self.held.append(last)

    def _derive(self, arguments: list[TrackedRef], inside: list[TrackedRef]) -> Program:
        script: dict[str, Any] = {
            **self._script(0),
            "out": "stored",
            "open": True,
            "refs": [(held.ref, held.expected) for held in inside],
        }
        kind = f"again:{self.rng.choice(self.members).hex()}"
        (ref,) = yield from self.submit(kind, script, [held.ref for held in arguments])
        return TrackedRef(ref, expected_result(script, [held.expected for held in arguments]))

    def _get_and_check(self, held: TrackedRef) -> Program:
        try:
            value = yield from self.get(held.ref)
        except SimError as error:
            name = self.world.name(held.ref.id)
            raise AssertionError(f"{self.name} got {error.kind} for {name}") from error
        self._compare(value, held.expected)
