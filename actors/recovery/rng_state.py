"""The global random generators of `random`, numpy and torch, which are part of an actor's state.

A generator counts from the time at which its module is imported.
"""

from __future__ import annotations

import pickle
import random
from sys import modules
from typing import Any

NUMPY_RNG_MODULE = "numpy.random.mtrand"
"""This module is imported, and seeds itself, when numpy's global RNG is first used."""
TORCH_RNG_MODULE = "torch.random"


def seed_rngs(seed: int) -> None:
    """Seed `random` and numpy. torch is left alone, because modules often seed it on import."""
    random.seed(seed)
    if NUMPY_RNG_MODULE in modules:
        modules["numpy"].random.seed(seed & 0xFFFFFFFF)


def reseed_rngs() -> None:
    """Seed all generators from the operating system."""
    random.seed()
    seed_rngs(seed := random.getrandbits(63))
    if TORCH_RNG_MODULE in modules:
        modules[TORCH_RNG_MODULE].manual_seed(seed)


def dump_rng_state() -> bytes:
    """Return the state of all generators."""
    return pickle.dumps((random.getstate(), *_library_states()), 5)


def _library_states() -> tuple[Any, list[bytes]]:
    numpy_state, torch_states = None, []
    if NUMPY_RNG_MODULE in modules:
        numpy_state = modules["numpy"].random.get_state(legacy=False)
    torch: Any = modules.get("torch")
    if TORCH_RNG_MODULE in modules and hasattr(torch, "cuda"):  # Its import may be incomplete.
        on_devices = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else ()
        torch_states = [each.numpy().tobytes() for each in (torch.get_rng_state(), *on_devices)]
    return numpy_state, torch_states


def with_first_numpy_state(packed: bytes) -> bytes:
    """Complete a state from before the import of numpy.random with the one that it began with."""
    python_state, numpy_state, *added = pickle.loads(packed)
    if numpy_state is not None or NUMPY_RNG_MODULE not in modules:
        return packed
    module = modules["numpy"].random
    if (seeds := module.get_bit_generator().seed_seq) is None:  # The user has seeded it.
        return packed
    numpy_state = module.RandomState(module.MT19937(seeds)).get_state(legacy=False)
    return pickle.dumps((python_state, numpy_state, *added), 5)


def load_rng_state(packed: bytes) -> None:
    python_state, numpy_state, *added = pickle.loads(packed)  # Release 0.1 had no torch.
    random.setstate(python_state)
    if numpy_state is not None:
        import numpy

        numpy.random.set_state(numpy_state)
    if added and added[0]:
        import torch  # type: ignore[import-not-found,unused-ignore]

        cpu, *devices = (torch.frombuffer(bytearray(each), dtype=torch.uint8) for each in added[0])
        torch.set_rng_state(cpu)
        if devices:
            torch.cuda.set_rng_state_all(devices)


class RngChanges:
    """Dumps the generators only if they have changed, because some actors checkpoint every call."""

    def __init__(self) -> None:
        self._seen: tuple[Any, ...] = ()
        self.last = b""

    def dump(self, *, always: bool) -> bytes:
        """Return dump_rng_state(), or b"" if the previous call has returned the same."""
        libraries = b""
        if NUMPY_RNG_MODULE in modules or TORCH_RNG_MODULE in modules:
            libraries = pickle.dumps(_library_states(), 5)
        seen, self._seen = self._seen, (random.getstate(), libraries)
        if not always and seen == self._seen:
            return b""
        self.last = dump_rng_state()
        return self.last


class RngState:
    """The generators of one actor of a shared worker.

    A switch changes the global generators in place. It therefore works however the user has
    imported their functions.
    """

    __slots__ = ("_bit_generator", "_set_bit_generator", "_state", "_torch_state")

    def __init__(self) -> None:
        import numpy.random

        self._set_bit_generator = vars(numpy.random)["set_bit_generator"]
        self._bit_generator = numpy.random.MT19937()
        self._state = random.Random().getstate()
        self._torch_state: Any = None

    def save(self) -> None:
        """Save the global state, before another actor uses it."""
        self._state = random.getstate()
        if TORCH_RNG_MODULE in modules:
            self._torch_state = modules[TORCH_RNG_MODULE].get_rng_state()

    def install(self) -> None:
        """Install this state as the global one."""
        random.setstate(self._state)
        self.drop_cached_gaussian()
        if self._torch_state is not None:
            modules[TORCH_RNG_MODULE].set_rng_state(self._torch_state)
        elif TORCH_RNG_MODULE in modules:
            # Otherwise this actor would repeat the numbers of the previous one.
            modules[TORCH_RNG_MODULE].default_generator.seed()

    def drop_cached_gaussian(self) -> None:
        """Make numpy drop the cached second value of a Gaussian pair, which cannot be saved.

        A switch drops it anyway, and a replay has no switches, so this is done before every call.
        """
        self._set_bit_generator(self._bit_generator)
