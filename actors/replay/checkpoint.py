"""The state of an actor as bytes, and back.

What    What an instance has in it, as pickle would ask the class: __getstate__ and __setstate__ are
        honoured. The class stays where it is: who reads brings its own. The streams of random
        numbers belong to the state.
Never   writes anywhere, or runs a method of the user's but those two.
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

NUMPY_STREAMS = "numpy.random.mtrand"
"""The module that is there when numpy's own random numbers are in use: with them it begins them."""
_NEW: Any = copyreg.__newobj__  # type: ignore[attr-defined]
"""What makes an instance without __init__."""


class _Begin:
    """What makes the instance, ahead of all that may refer to it."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self._arguments = arguments

    def __reduce__(self) -> Any:
        return _begin, self._arguments


_life: dict[str, Any] = {}
"""The class of the instance that is made here, and then that instance."""


def _begin(*arguments: Any) -> Any:
    cls = _life["class"]
    _life["instance"] = cls.__new__(cls, *arguments)
    return _life["instance"]


def _itself() -> Any:
    return _life["instance"]


def state_of(value: Any) -> blob.Encoded:
    """Return what an instance has in it, encoded.

    Raises:
        SerializationError: something in it can't be pickled; the message names it.
    """
    try:
        reduced = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    except Exception as error:  # Of its class, or of the user's __getstate__.
        raise SerializationError(f"{type(error).__name__}: {error}") from error
    if type(reduced) is not tuple or reduced[0] is not _NEW:
        return blob.encode((value,))  # It makes itself anew, in a way of its own.
    _make, (cls, *arguments), *contents = reduced
    state, items, pairs = (*contents, None, None, None)[:3]
    content = (_Begin(tuple(arguments)), state, list(items or ()), list(pairs or ()))
    if type(state) is dict and not (arguments or items or pairs):
        for each in state.values():
            if type(each) not in PLAIN:
                break
        else:
            return blob.pickled(content)  # Some actors write their state with each call.

    def reduce(each: Any) -> Any:
        """Let what refers to the instance, as its bound methods do, refer to the next one."""
        return (_itself, ()) if each is value else each.__reduce_ex__(pickle.HIGHEST_PROTOCOL)

    former = custom_reducers.get(cls)
    custom_reducers[cls] = reduce
    try:
        return blob.encode(content)
    finally:
        if former is None:
            del custom_reducers[cls]
        else:
            custom_reducers[cls] = former


def instance_of(cls: type, encoded: bytes) -> Any:
    """Return an instance of a class that has in it what state_of() has said."""
    _life["class"] = cls
    try:
        found = blob.decode(encoded, writable=True)
    finally:
        _life.clear()
    if len(found) == 1:
        return found[0]
    value, state, items, pairs = found
    if state is not None:
        _set_state(value, state)
    if items:
        value.extend(items)
    for key, each in pairs:
        value[key] = each
    return value


def _set_state(value: Any, state: Any) -> None:
    """Do as pickle does."""
    if hasattr(value, "__setstate__"):
        value.__setstate__(state)
        return
    attributes, slots = state if type(state) is tuple else (state, None)
    if attributes:
        vars(value).update(attributes)
    for name, each in (slots or {}).items():
        setattr(value, name, each)


def seed_streams(seed: int) -> None:
    """Begin the streams of random numbers."""
    random.seed(seed)
    if NUMPY_STREAMS in sys.modules:
        sys.modules["numpy"].random.seed(seed & 0xFFFFFFFF)


def streams() -> bytes:
    """Return where the streams of random numbers are."""
    theirs = sys.modules["numpy"].random.get_state() if NUMPY_STREAMS in sys.modules else None
    return pickle.dumps((random.getstate(), theirs), pickle.HIGHEST_PROTOCOL)


def set_streams(packed: bytes) -> None:
    """Go on with the streams of random numbers where they were."""
    ours, theirs = pickle.loads(packed)
    random.setstate(ours)
    if theirs is not None:
        import numpy

        numpy.random.set_state(theirs)
