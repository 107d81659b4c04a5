"""Loads the pickles of older Pythons that name a part of the standard library which has changed."""

import io
import operator
import pickle
import sys
import typing
from typing import Any

from zray.errors import SerializationError
from zray.protocol.version import PYTHON

_SINGLETONS = {"_MISSING_TYPE": "MISSING", "_KW_ONLY_TYPE": "KW_ONLY"}
"""The classes that `dataclasses` had before Python 3.15, and the names of their only instances."""


def remedy(python: str, step: str) -> str:
    """Return the advice for stored data that only an older Python can load."""
    return (
        f"Nothing is lost. To go on in any case, run the program once more on {python} with the"
        f" zray that has stored it (0.6.0 for all releases up to that), {step}, and stop it cleanly"
    )


class _ForwardRef:
    """Takes the slots of a typing.ForwardRef from before Python 3.14, which are read-only now."""

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        slots = state[1]
        self.reference = typing.ForwardRef(
            slots["__forward_arg__"], module=slots["__forward_module__"]
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ([self.reference], 0)


def _subscript(owner: Any, index: Any) -> Any:
    """Stand in for operator.getitem(), with which pickle creates `Optional["Node"]`."""

    def present(value: Any) -> Any:
        return value.reference if type(value) is _ForwardRef else value

    return owner[(*map(present, index),) if type(index) is tuple else present(index)]


_REPLACEMENTS: dict[tuple[str, str], Any] = {
    ("typing", "ForwardRef"): _ForwardRef,
    ("_operator", "getitem"): _subscript,
    # Only the hook of a Protocol has used it, which generated_methods.py replaces.
    ("typing", "_is_callable_members_only"): None,
}


class Unpickler(pickle.Unpickler):
    """An unpickler that replaces what an older standard library has had, or else refuses it."""

    _has_iterators = False

    def load(self) -> Any:
        try:
            return super().load()
        except pickle.UnpicklingError as error:
            if not self._has_iterators:
                raise
            raise _refusal("an iterator of itertools, such as cycle() or chain()") from error

    def find_class(self, module: str, name: str, /) -> Any:
        self._has_iterators |= module == "itertools"
        if module == "dataclasses" and name in _SINGLETONS:
            singleton = super().find_class(module, _SINGLETONS[name])
            return type(name, (), {"__new__": lambda _cls: singleton})
        if (module, name) in _REPLACEMENTS:
            return _REPLACEMENTS[module, name]
        try:
            return super().find_class(module, name)
        except AttributeError as error:
            if module.partition(".")[0] not in sys.stdlib_module_names or module == "__main__":
                raise
            raise _refusal(f"{module}.{name}") from error


def _refusal(subject: str) -> SerializationError:
    advice = remedy("the older Python", "replace that value")
    return SerializationError(f"it has {subject}, which Python {PYTHON} can't load. {advice}")


def loads(data: bytes) -> Any:
    """Load a pickle. Only one that fails with the plain unpickler pays for the slower one."""
    try:
        return pickle.loads(data)
    except AttributeError:
        return Unpickler(io.BytesIO(data)).load()
