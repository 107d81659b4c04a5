"""Gives a turn that runs again the same numbers from the global random generators.

Turns interleave, so the generators of a checkpoint are not enough. A turn that has drawn numbers
and then waits or sends takes the generators as its own, and logs the state in which it found them.
The other turns go on with newly seeded ones.

Reading the generators costs more than a quick call, so turns do it at their start only after some
checkpoint or wait has found the generators changed. If the very first draws come from two turns of
one commit, the second logs too early a state, and its repeat fails with CallRecoveryError.
"""

from __future__ import annotations

from collections.abc import Callable

from ..recovery import rng_state
from ..recovery.attempts import Attempts
from .turn import Turn

_SEQUENCE = "the global generators"


class TurnRandom:
    """The global generators of one shard."""

    def __init__(self, attempts_of: Callable[[Turn], Attempts]) -> None:
        self._attempts_of = attempts_of
        self._found = rng_state.dump_rng_state()
        """The generators as the running turn has found them."""
        self.is_used = False

    def on_checkpoint(self, state: bytes) -> None:
        self.is_used = self.is_used or state != self._found

    def enter(self, turn: Turn) -> None:
        if turn.random_state is None:
            self._found = rng_state.dump_rng_state()
        else:
            rng_state.load_rng_state(turn.random_state)

    def repeat(self, turn: Turn) -> None:
        """Begin another attempt of the running turn."""
        turn.random_state = self._attempts_of(turn).first_of(_SEQUENCE)
        self.is_used = True
        self.enter(turn)

    def claim(self, turn: Turn) -> None:
        """Have the running turn log the generators before its next output, if it has used them."""
        if turn.random_state is None and rng_state.dump_rng_state() != self._found:
            found = rng_state.with_first_numpy_state(self._found)
            self.is_used, turn.random_state = True, found
            self._attempts_of(turn).read(_SEQUENCE, lambda: found)

    def suspend(self, turn: Turn) -> None:
        self.claim(turn)
        if turn.random_state is not None:
            turn.random_state = rng_state.dump_rng_state()
            rng_state.reseed_rngs()
