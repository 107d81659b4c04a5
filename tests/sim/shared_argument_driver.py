"""A simulated driver whose tasks take the same ref by whole batches, as rollouts take weights.

What    The value is large, small or of middle size, and there already or still being made. One of
        middle size moves to shared memory in the midst of a batch. The ref is dropped at once.
Never   does anything else that other drivers don't.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from tests.sim.driver import Held, SimDriver
from tests.sim.process import STORED_BYTES, Program
from tests.sim.scripts import want
from zray.protocol import outcome
from zray.protocol.limits import BATCH_TASKS, COPIED_BYTES_MAX


class SharingDriver(SimDriver):
    """One such driver.

    Args:
        world: that it is in.
        identity: its id.
        luck: what it does: other programs of the seed do what they do without it.
        how: crashes and small_store, as they are for the others.
    """

    def __init__(self, world: Any, identity: bytes, luck: random.Random, **how: bool) -> None:
        super().__init__(world, identity, steps=luck.choice((3, 8)), **how)
        self.rng = luck
        self.references.store_private = self._store_private

    def actions(self) -> list[tuple[int, Callable[[], Program]]]:
        return [(4, self._rollouts), (2, self._get), (1, self._drop), (1, self._cancel)]

    def _rollouts(self) -> Program:
        rng = self.rng
        weights = yield from self._weights()
        for _ in range(rng.choice((3, 12, 12, BATCH_TASKS + 2))):
            script = {**self._script(0), "us": rng.choice((0, 10)), "out": "plain"}
            (ref,) = yield from self.submit("plain", script, [weights.ref])
            self.held.append(Held(ref, want(script, [weights.wanted])))

    def _weights(self) -> Program:
        rng = self.rng
        size = rng.choice(("made", "large", "small", "middle", "middle"))
        if size == "made":
            script = self._script(0)
            (ref,) = yield from self.submit("plain", script)
            return Held(ref, want(script, []))
        value: dict[str, Any] = {"v": rng.randint(1, 99), "wants": []}
        if size == "middle":
            value["padding"] = bytes(COPIED_BYTES_MAX // 5)
            yield from self.put(value, [], stored=True)  # Its extent is idle soon.
            self.references.collect()
        return Held((yield from self.put(value, [], stored=size == "large")), value["v"])

    def _store_private(self, number: int) -> None:
        """StoreClient.move_to_store()."""
        if self._cache:
            offset = self._private[number] = self._cache.pop()
            self.own_node.memory[offset] = self.results[number]
            self.results[number] = outcome.stored(offset, STORED_BYTES)
            self.world.seen["often-copied value stored"] += 1
