"""The global random generators of `random`, numpy and torch, which are part of an actor's state.

A generator counts from the time at which its module is imported.
"""

import pickle
import random
from collections.abc import Callable
from sys import modules
from types import MethodType
from typing import Any, cast

from zray.host import interpreter

NUMPY_RNG_MODULE = "numpy.random.mtrand"
"""This module is imported, and seeds itself, when numpy's global RNG is first used."""
TORCH_RNG_MODULE = "torch.random"
_MT19937_WORDS = 624
_MT19937_BYTES = 4 * (_MT19937_WORDS + 1)
"""The words of a Mersenne Twister, and its position."""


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


def read_rng_state() -> tuple[Any, ...]:
    """Return the state of all generators."""
    return random.getstate(), *_library_states()


def dump_rng_state(state: tuple[Any, ...] | None = None) -> bytes:
    """Pickle a result of read_rng_state(), by default the present one."""
    return pickle.dumps(state or read_rng_state(), 5)


def _library_states() -> tuple[Any, list[bytes]]:
    numpy_state = None
    if NUMPY_RNG_MODULE in modules:
        numpy_state = modules["numpy"].random.get_state(legacy=False)
    return numpy_state, _torch_states()


def _torch_states() -> list[bytes]:
    torch: Any = modules.get("torch")
    if TORCH_RNG_MODULE not in modules or not (
        hasattr(torch, "cuda") and hasattr(torch, "get_rng_state")
    ):
        return []  # Its import is incomplete.
    on_devices = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else ()
    return [each.numpy().tobytes() for each in (torch.get_rng_state(), *on_devices)]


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


def has_cached_gaussian(state: tuple[Any, ...]) -> bool:
    """Return whether `random` or numpy has kept the second number of a Gaussian pair."""
    (_version, _twister, cached), numpy_state, _torch = state
    return cached is not None or bool(numpy_state and numpy_state["has_gauss"])


def is_continuation(earlier: bytes, later: bytes) -> bool:
    """Return True only if draws alone lead from one state to the other, so nothing was seeded."""
    (_, words, _), numpy_state, torch_states = pickle.loads(with_first_numpy_state(earlier))
    (_, later_words, _), later_numpy, later_torch = pickle.loads(later)
    if torch_states != later_torch and _torch_seed(torch_states) != _torch_seed(later_torch):
        return False
    if later_numpy is not None:
        keys = [each and each["state"].get("key") for each in (numpy_state, later_numpy)]
        if any(each is None or len(each) != _MT19937_WORDS for each in keys):
            return False
        if not _is_same_or_next_block(*(tuple(each.tolist()) for each in keys)):
            return False
    return _is_same_or_next_block(words[:_MT19937_WORDS], later_words[:_MT19937_WORDS])


def _is_same_or_next_block(words: tuple[int, ...], later: tuple[int, ...]) -> bool:
    """Compare two states of a Mersenne Twister, which renews its words when it has used all."""
    if words == later:
        return True
    twister = random.Random(0)
    twister.setstate((twister.VERSION, (*words, _MT19937_WORDS), None))
    twister.random()
    return bool(twister.getstate()[1][:_MT19937_WORDS] == later)


def _torch_seed(states: list[bytes]) -> object:
    """Return the seed of torch's only generator, or else an object that equals no other."""
    if len(states) != 1:
        return object()
    torch: Any = modules["torch"]
    state = torch.frombuffer(bytearray(states[0]), dtype=torch.uint8)
    return torch.Generator().set_state(state).initial_seed()


def count_libraries() -> int:
    """Return the number of imported libraries with a generator."""
    return (NUMPY_RNG_MODULE in modules) + (TORCH_RNG_MODULE in modules)


class RngWatch:
    """Notices that a generator has advanced, cheaply enough to ask after each call.

    getstate() takes a quarter of the time of a quick call. So this class compares the memory in
    which `random` and numpy keep their states, and only reads it. A cached Gaussian number lies
    outside that memory.
    """

    def __init__(self) -> None:
        self._generator = cast("MethodType", random.getstate).__self__
        self._read_python: Callable[[], bytes] = lambda: pickle.dumps(random.getstate(), 5)
        if interpreter.is_known:
            start, end = object.__basicsize__, type(self._generator).__mro__[-2].__basicsize__
            self._read_python = _view(id(self._generator) + start, end - start).tobytes
        self._numpy: tuple[object, memoryview] | None = None
        """The global bit generator, and the memory of its state."""
        self._seen = self._read()

    def _read(self) -> bytes:
        seen = self._read_python()
        if NUMPY_RNG_MODULE in modules:
            seen += self._read_numpy(modules["numpy"].random)
        if TORCH_RNG_MODULE in modules:
            seen += b"".join(_torch_states())
        return seen

    def _read_numpy(self, module: Any) -> bytes:
        generator = module.get_bit_generator()
        if self._numpy is None or self._numpy[0] is not generator:
            if type(generator) is not module.MT19937:
                return pickle.dumps(generator.state, 5)
            self._numpy = generator, _view(generator.ctypes.state_address, _MT19937_BYTES)
        return self._numpy[1].tobytes()

    def reset(self) -> None:
        self._seen = self._read()

    def has_changed(self) -> bool:
        if NUMPY_RNG_MODULE in modules or TORCH_RNG_MODULE in modules:
            return self._read() != self._seen
        return self._read_python() != self._seen


def _view(address: int, nbytes: int) -> memoryview:
    import ctypes  # Only actors with frequent checkpoints need it.

    return memoryview((ctypes.c_char * nbytes).from_address(address)).cast("B").toreadonly()


class RngChanges:
    """Dumps the generators only if they have changed, because some actors checkpoint every call."""

    def __init__(self) -> None:
        self._last = b""
        self._watch: RngWatch | None = None
        self._is_watched = False
        """Whether the watch would notice any change since the last dump."""

    def dump(self, *, always: bool) -> bytes:
        """Return dump_rng_state(), or b"" if the previous call has returned the same."""
        if always:
            self._last, self._is_watched = dump_rng_state(), False
            return self._last
        watch = self._watch = self._watch or RngWatch()
        if self._is_watched and not watch.has_changed():
            return b""
        watch.reset()
        last, self._last = self._last, dump_rng_state(state := read_rng_state())
        self._is_watched = last == self._last and not has_cached_gaussian(state)
        return b"" if last == self._last else self._last


class RngState:
    """The generators of one actor of a shared worker.

    A switch changes the global generators in place. It therefore works however the user has
    imported their functions.
    """

    def __init__(self) -> None:
        import numpy.random

        self._numpy: Any = numpy.random
        self._bit_generator: Any = numpy.random.MT19937()
        self._numpy_state: Any = None
        """The whole state of numpy if it has a cached Gaussian number, which a switch drops."""
        self._state = random.Random().getstate()
        self._torch_state: Any = None
        self.drops_gaussian = False
        """Whether a call of release 0.4 or earlier is being replayed."""

    def save(self) -> None:
        """Save the global state, before another actor uses it."""
        self._state = random.getstate()
        self._bit_generator = self._numpy.get_bit_generator()
        numpy_state = self._numpy.get_state(legacy=False)
        self._numpy_state = numpy_state if numpy_state["has_gauss"] else None
        if TORCH_RNG_MODULE in modules:
            self._torch_state = modules[TORCH_RNG_MODULE].get_rng_state()

    def install(self) -> None:
        """Install this state as the global one."""
        random.setstate(self._state)
        self._numpy.set_bit_generator(self._bit_generator)
        if self._numpy_state is not None:
            self._numpy.set_state(self._numpy_state)
        if self._torch_state is not None:
            modules[TORCH_RNG_MODULE].set_rng_state(self._torch_state)
        elif TORCH_RNG_MODULE in modules:
            # Otherwise this actor would repeat the numbers of the previous one.
            modules[TORCH_RNG_MODULE].default_generator.seed()

    def on_call_or_wait(self) -> None:
        """Drop numpy's cached Gaussian number where the release that ran the call has done so."""
        if self.drops_gaussian:
            self._numpy.set_bit_generator(self._bit_generator)
