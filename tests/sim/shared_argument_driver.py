"""A simulated driver whose batches of tasks share one argument, as rollouts share weights.

The argument is a small, mid-sized or large put object, or a pending task result. A mid-sized value
moves to shared memory in the middle of a batch. The driver drops its reference right after
submitting.
"""

import random
from collections.abc import Callable
from typing import Any

from tests.sim.driver import SimDriver, TrackedRef
from tests.sim.process import STORED_BYTES, Program
from tests.sim.scripts import expected_result
from zray.protocol import outcome
from zray.protocol.limits import BATCH_TASKS, COPIED_BYTES_MAX


class SharedArgumentDriver(SimDriver):
    """Submits batches of tasks that take the same reference.

    Args:
        world: the simulated world.
        identity: the process id.
        rng: a separate RNG, so that this driver does not change the seed's other programs.
        how: `crashes` and `small_store`, as for the other drivers.
    """

    def __init__(self, world: Any, identity: bytes, rng: random.Random, **how: bool) -> None:
        super().__init__(world, identity, steps=rng.choice((3, 8)), **how)
        self.rng = rng
        self.references.store_private = self._store_private

    def actions(self) -> list[tuple[int, Callable[[], Program]]]:
        return [(4, self._rollouts), (2, self._get), (1, self._drop), (1, self._cancel)]

    def _rollouts(self) -> Program:
        rng = self.rng
        weights = yield from self._weights()
        for _ in range(rng.choice((3, 12, 12, BATCH_TASKS + 2))):
            script = {**self._script(0), "us": rng.choice((0, 10)), "out": "plain"}
            (ref,) = yield from self.submit("plain", script, [weights.ref])
            self.held.append(TrackedRef(ref, expected_result(script, [weights.expected])))

    def _weights(self) -> Program:
        rng = self.rng
        size = rng.choice(("made", "large", "small", "middle", "middle"))
        if size == "made":
            script = self._script(0)
            (ref,) = yield from self.submit("plain", script)
            return TrackedRef(ref, expected_result(script, []))
        value: dict[str, Any] = {"v": rng.randint(1, 99), "wants": []}
        if size == "middle":
            value["padding"] = bytes(COPIED_BYTES_MAX // 5)
            yield from self.put(value, [], stored=True)  # Leaves a free extent in the cache.
            self.references.collect()
        return TrackedRef((yield from self.put(value, [], stored=size == "large")), value["v"])

    def _store_private(self, number: int) -> None:
        """Mirror StoreClient.move_to_store()."""
        if self._cache:
            offset = self._private[number] = self._cache.pop()
            self.own_node.memory[offset] = self.results[number]
            self.results[number] = outcome.stored(offset, STORED_BYTES)
            self.world.coverage["often-copied value stored"] += 1
