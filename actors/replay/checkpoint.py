"""Serializes an actor's instance and the RNG state for a checkpoint.

The instance is reduced as pickle would do it, so __getstate__ and __setstate__ are honoured. The
class is not stored: the reader supplies it.
"""

from __future__ import annotations

import copyreg
import pickle
import random
import sys
from typing import Any

from zray.errors import SerializationError
from zray.serialization import blob
from zray.serialization.blob import PLAIN
from zray.serialization.reducers import custom_reducers

NUMPY_RNG_MODULE = "numpy.random.mtrand"
"""This module is imported, and seeds itself, when numpy's global RNG is first used."""
_NEW: Any = copyreg.__newobj__  # type: ignore[attr-defined]
"""The function with which pickle creates an instance without calling __init__."""


class _NewInstance:
    """Pickles as the creation of the instance, ahead of anything that refers to it."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments

    def __reduce__(self) -> Any:
        return _begin, self._arguments


_loading: dict[str, Any] = {}
"""The class of the instance that is being loaded, and then the instance itself."""


def _begin(*arguments: Any) -> Any:
    cls = _loading["class"]
    _loading["instance"] = cls.__new__(cls, *arguments)
    return _loading["instance"]


def _itself() -> Any:
    return _loading["instance"]


def encode_state(value: Any) -> blob.Encoded:
    """Encode the state of an instance.

    Raises:
        SerializationError: a part of it cannot be pickled; the message names it.
    """
    try:
        reduced = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    except Exception as error:  # From its class, or from the user's __getstate__.
        raise SerializationError(f"{type(error).__name__}: {error}") from error
    if type(reduced) is not tuple or reduced[0] is not _NEW:
        return blob.encode((value,))  # The class has a custom reduction.
    _make, (cls, *arguments), *contents = reduced
    state, items, pairs = (*contents, None, None, None)[:3]
    content = (_NewInstance(tuple(arguments)), state, list(items or ()), list(pairs or ()))
    if type(state) is dict and not (arguments or items or pairs):
        for each in state.values():
            if type(each) not in PLAIN:
                break
        else:
            return blob.encode_plain(content)  # Fast path: some actors checkpoint on every call.

    def reduce(each: Any) -> Any:
        """Make references to the instance, as in bound methods, point to the restored one."""
        return (_itself, ()) if each is value else each.__reduce_ex__(pickle.HIGHEST_PROTOCOL)

    previous = custom_reducers.get(cls)
    custom_reducers[cls] = reduce
    try:
        return blob.encode(content)
    finally:
        if previous is None:
            del custom_reducers[cls]
        else:
            custom_reducers[cls] = previous


def restore_instance(cls: type, encoded: bytes) -> Any:
    """Return an instance of `cls` with the state that encode_state() has encoded."""
    _loading["class"] = cls
    try:
        decoded = blob.decode(encoded, writable=True)
    finally:
        _loading.clear()
    if len(decoded) == 1:
        return decoded[0]
    value, state, items, pairs = decoded
    if state is not None:
        _set_state(value, state)
    if items:
        value.extend(items)
    for key, each in pairs:
        value[key] = each
    return value


def _set_state(value: Any, state: Any) -> None:
    """Apply a state as pickle does."""
    if hasattr(value, "__setstate__"):
        value.__setstate__(state)
        return
    attributes, slots = state if type(state) is tuple else (state, None)
    if attributes:
        vars(value).update(attributes)
    for name, each in (slots or {}).items():
        setattr(value, name, each)


def seed_rngs(seed: int) -> None:
    random.seed(seed)
    if NUMPY_RNG_MODULE in sys.modules:
        sys.modules["numpy"].random.seed(seed & 0xFFFFFFFF)


def dump_rng_state() -> bytes:
    """Return the state of `random` and `numpy.random`."""
    numpy_state = (
        sys.modules["numpy"].random.get_state() if NUMPY_RNG_MODULE in sys.modules else None
    )
    return pickle.dumps((random.getstate(), numpy_state), pickle.HIGHEST_PROTOCOL)


def load_rng_state(packed: bytes) -> None:
    python_state, numpy_state = pickle.loads(packed)
    random.setstate(python_state)
    if numpy_state is not None:
        import numpy

        numpy.random.set_state(numpy_state)
