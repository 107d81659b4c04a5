"""Finds the members of a pickled value that cannot be unpickled in this process.

It unpickles the value again, with a placeholder for each failure, and then searches for the
placeholders. That is slow and reruns the value's own code, so it happens only after a failure.
"""

import io
import pickle
from collections.abc import Callable
from typing import Any, ClassVar

from zray.errors import SerializationError, ZrayError
from zray.protocol import knobs

from .inspect import members

_PICKLE_TAG = 0x80
_VISITED_MAX = knobs.counts(100_000)
"""The number of members that are searched. An ellipsis shows that the search has stopped."""
_NAMED_MAX = knobs.counts(3)
"""The same limit for the members that the error names."""


def unpickling_error(data: bytes | memoryview, error: Exception, root: str = "value") -> ZrayError:
    """Return the error to raise for a failed unpickling. A ZrayError is returned unchanged.

    Args:
        data: the pickle.
        error: the exception that unpickling raised.
        root: the first part of member paths; "args" for the arguments of a call.
    """
    if isinstance(error, ZrayError):
        return error
    named = _paths(data, root) if data[0] == _PICKLE_TAG else ""
    subject = "an argument" if root == "args" else f"a {root}"
    return SerializationError(
        f"{subject} could not be rebuilt in this process: {type(error).__name__}: {error}"
        f"{named and f'; at fault: {named}'}. "
        "Its classes and modules must be importable here as they were where it was pickled"
    )


class _Broken:
    """A placeholder for an object that could not be rebuilt. It absorbs pickle's operations."""

    def __init__(self, reason: str) -> None:
        self.reason = reason

    def __call__(self, *_args: Any, **_kwargs: Any) -> _Broken:
        return self

    def __setitem__(self, _key: Any, _value: Any) -> None:
        pass

    def append(self, _value: Any) -> None:
        pass

    extend = append


_unpickler: Any = pickle._Unpickler


class _LenientUnpickler(_unpickler):  # type: ignore[misc]
    """An unpickler that substitutes a _Broken for each object that it cannot rebuild."""

    dispatch: ClassVar[dict[int, Callable[[Any], None]]] = dict(_unpickler.dispatch)

    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(module, name)
        except Exception:
            return _Broken(f"{module}.{name}")


def _guard_opcode(code: bytes, count: int) -> None:
    """Make an opcode that pops `count` items push a _Broken if it fails."""
    operate = _unpickler.dispatch[code[0]]

    def guarded(unpickler: Any) -> None:
        stack = unpickler.stack
        height, subject = len(stack) - count, stack[-count]
        try:
            if isinstance(subject, _Broken):
                raise TypeError("it is broken already")
            operate(unpickler)
        except Exception:
            del stack[height:]
            stack.append(subject if isinstance(subject, _Broken) else _Broken(_name(subject)))

    _LenientUnpickler.dispatch[code[0]] = guarded


for _code, _count in (
    (pickle.REDUCE, 2),
    (pickle.NEWOBJ, 2),
    (pickle.NEWOBJ_EX, 3),
    (pickle.BUILD, 2),
):
    _guard_opcode(_code, _count)


def _name(subject: Any) -> str:
    kind = subject if hasattr(subject, "__qualname__") else type(subject)
    return f"{kind.__module__}.{kind.__qualname__}"


def _paths(data: bytes | memoryview, root: str) -> str:
    """Return the paths of the first few broken members, or "" if none can be found."""
    try:
        value = _LenientUnpickler(io.BytesIO(data)).load()
    except Exception:
        return ""  # The pickle itself is corrupt.
    roots = [(root, value)]
    if root == "args" and type(value) is list:  # A call with keywords carries [args, kwargs].
        roots = [("args", value[0]), ("kwargs", value[1])]
    broken: list[str] = []
    seen: set[int] = set()
    while roots:
        if len(seen) == _VISITED_MAX:
            knobs.reached("_VISITED_MAX")
            return "; ".join([*broken, "…"]) if broken else ""
        path, member = roots.pop(0)
        if isinstance(member, _Broken):
            if len(broken) == _NAMED_MAX:
                knobs.reached("_NAMED_MAX")
                return "; ".join([*broken, "…"])
            broken.append(f"{path} ({member.reason})")
        elif id(member) not in seen:
            seen.add(id(member))
            roots += [(path + suffix, each) for suffix, each in members(member)]
    return "; ".join(broken)
