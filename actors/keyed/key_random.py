"""Gives each key its own global random generators.

A key that has never used them has none. It runs with the *spare* ones, and takes them as its own
once it has changed them. So a switch between two such keys only checks for a change.

Seeded generators are stored with the key's state. Unseeded ones need not be, because no program can
tell them from new ones.

A turn that has drawn numbers logs the state in which it found them before its first output. If it
runs again, it starts from that state.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from ..recovery import rng_state
from ..recovery.attempts import Attempts
from .database import GENERATORS
from .turn import Activation, Generators, Turn

if TYPE_CHECKING:
    from .shard_store import ShardStore

_AT_LOAD, _AT_CALL = "the global generators", "the global generators of an active key"
"""The sequences for a turn that loads its key, whose hooks may seed them, and for any other."""


class KeyRandom:
    """The global generators of one shard."""

    def __init__(self, store: ShardStore, attempts_of: Callable[[Turn], Attempts]) -> None:
        self._store, self._attempts_of = store, attempts_of
        self._watch = rng_state.RngWatch()
        self._installed = self._read()
        self._spare: Generators | None = self._installed
        self._owner: Activation | None = None
        """The key that has run last."""

    def _read(self) -> Generators:
        self._watch.reset()
        packed = rng_state.dump_rng_state(state := rng_state.read_rng_state())
        return Generators(packed, rng_state.count_libraries(), rng_state.has_cached_gaussian(state))

    def enter(self, activation: Activation) -> Generators:
        """Install the generators of a key, and return their state."""
        owner, self._owner = self._owner, activation
        if (activation.generators or self._spare) is self._installed:
            return self._installed
        if owner is not None and self._watch.has_changed():
            self.leave(owner)  # Numbers that a thread has drawn meanwhile must not come again.
        wanted = activation.generators or self._spare
        if wanted is None or wanted.libraries < rng_state.count_libraries():
            rng_state.reseed_rngs()  # The key must not continue the numbers of another.
        if wanted is None:
            self._installed = self._spare = self._read()
        else:
            rng_state.load_rng_state(wanted.state)
            self._watch.reset()
            self._installed = wanted
        return self._installed

    def leave(self, activation: Activation) -> None:
        """Save the generators of the running key, if it has used them."""
        before = self._installed
        if not self._may_have_changed(activation):
            return
        if (now := self._read()) != before:
            if before is self._spare:
                self._spare = None
            activation.generators = self._installed = now
            if not activation.is_seeded:
                activation.is_seeded = not rng_state.is_continuation(before.state, now.state)

    def _may_have_changed(self, activation: Activation) -> bool:
        # The watch sees neither the use of a cached number, nor a seed that brings one back.
        if self._watch.has_changed() or self._installed.has_cached_gaussian:
            return True
        return activation.is_seeded and (
            self._installed.libraries != rng_state.count_libraries()
            or rng_state.has_cached_gaussian(rng_state.read_rng_state())
        )

    def save(self, turn: Turn) -> None:
        """Write the row of the running key's generators, if they are seeded and have changed."""
        self.leave(activation := turn.activation)
        generators = activation.generators
        if activation.is_seeded and generators and generators is not activation.stored_generators:
            self._store.put(GENERATORS + turn.key.slot, generators.state)
            activation.stored_generators = generators

    def load(self, turn: Turn) -> None:
        """Install the stored generators of a key that the running turn has loaded."""
        if (state := self._store.read(GENERATORS + turn.key.slot)) is not None:
            self.install(activation := turn.activation, state)
            activation.is_seeded, activation.stored_generators = True, activation.generators

    def install(self, activation: Activation, state: bytes) -> None:
        self.leave(activation)
        rng_state.reseed_rngs()  # The state may be older than the import of a library.
        rng_state.load_rng_state(state)
        activation.generators = self._installed = self._read()

    def claim(self, turn: Turn) -> None:
        """Have the running turn log the generators before its next output, if it has used them."""
        self.leave(turn.activation)
        if (found := turn.found) is not None and turn.activation.generators not in (None, found):
            turn.found = None
            name = _AT_CALL if turn.was_active else _AT_LOAD
            self._attempts_of(turn).read(
                name, lambda: rng_state.with_first_numpy_state(found.state)
            )

    def repeat(self, turn: Turn, *, is_loaded: bool) -> None:
        """Give a turn that runs again its first state, before or after its key is loaded."""
        attempts = self._attempts_of(turn)
        state = attempts.first_of(_AT_CALL if is_loaded else _AT_LOAD)
        if state is not None:
            self.install(turn.activation, state)
            turn.found = None
