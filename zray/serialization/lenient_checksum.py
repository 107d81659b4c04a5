"""The checksum of a replayed result. It is lenient, because a false alarm ends the actor.

A checksum covers a result's content and ignores the identity of its parts, on which a pickle would
depend. Plain data, arrays, tensors and values such as dates count in full. So do the public
attributes of records and of the user's own classes. Other objects of libraries do not count,
because their parts may differ without harm.
"""

import logging
import marshal
import sys
from collections import deque
from collections.abc import Callable
from enum import Enum
from functools import cache, lru_cache
from types import SimpleNamespace
from typing import Any
from zlib import crc32

from zray.protocol import knobs
from zray.serialization.module_sources import is_users_class

from .containers import CONTAINERS, SETS, members_in

ATOMS = frozenset((int, float, bool, type(None)))
"""The types whose checksum is that of their pickle, which is identical for equal values."""
PLAIN = ATOMS | {str, bytes, bytearray, complex}
_VALUE_MODULES = frozenset(("datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid"))
"""The modules whose objects are equal if their str() is."""
_RECORD_MARKS = ("__dataclass_fields__", "__attrs_attrs__", "__struct_fields__", "model_fields")
DEPTH_MAX = knobs.counts(32)
"""The nesting depth up to which a checksum covers a value. A warning says that a difference in
deeper parts goes unnoticed. This value is part of the stored format."""


class LenientChecksum:
    """A running CRC-32 of values.

    Args:
        covers_frozendict: returns whether the members of a frozendict count. By default they do
            not, as in release 0.6.
    """

    _hidden_prefixes: tuple[str, ...] = ("_",)

    def __init__(
        self, initial: int, *, has_objects: bool, covers_frozendict: Callable[[], bool] = bool
    ) -> None:
        self.value, self._has_objects = initial, has_objects
        self._covers_frozendict = covers_frozendict
        self._numpy: Any = sys.modules.get("numpy")
        self._torch: Any = sys.modules.get("torch")
        self._records: dict[int, tuple[object, int]] = {}
        """The checksum of each record by its id(), so that a shared one is walked only once."""
        self._entered: set[int] = set()
        """The containers that enclose the current value, and all objects seen so far."""

    def _add_data(self, data: Any) -> None:
        # Version 0 of marshal writes no back references.
        self.value = crc32(marshal.dumps(data, 0), self.value)

    def add(self, value: Any, depth: int, *, has_data: bool) -> None:
        """Add a value. Plain data counts only if `has_data` is true."""
        kind: Any = type(value)
        numpy = self._numpy
        if kind in PLAIN:
            if has_data:
                self._add_data(value)
        elif numpy is not None and issubclass(kind, (numpy.ndarray, numpy.generic)):
            self._add_array(numpy.asarray(value), depth)
        elif self._torch is not None and issubclass(kind, self._torch.Tensor):
            self._add_tensor(value)
        elif self._has_objects and _is_value(kind):
            self._add_data(value.name if isinstance(value, Enum) else str(value))
        elif depth >= DEPTH_MAX:
            knobs.reached("DEPTH_MAX")
            _warn_of_depth()
        elif self._has_objects and _is_record(kind):
            self._add_record(value, depth + 1)
        elif id(value) not in self._entered:
            self._entered.add(id(value))
            if issubclass(kind, CONTAINERS) and self._is_covered(kind):
                self._add_container(value, depth + 1, has_data=has_data)
                self._entered.discard(id(value))
            elif not kind.__module__.startswith(("zray.", "builtins")):
                self._add_object(value, depth + 1)

    def _is_covered(self, kind: type) -> bool:
        """Return whether this version of the checksum covers the members of a container."""
        if issubclass(kind, frozendict):
            return self._covers_frozendict()
        return not issubclass(kind, deque) or (kind is deque and self._has_objects)

    def _add_container(self, value: Any, depth: int, *, has_data: bool) -> None:
        members = [*members_in(value)]
        is_unordered = isinstance(value, SETS)
        if PLAIN.issuperset(map(type, members)):
            if has_data:
                self._add_data(sorted(map(ascii, members)) if is_unordered else members)
        elif not is_unordered:
            for member in members:
                self.add(member, depth, has_data=has_data)

    def _add_record(self, value: Any, depth: int) -> None:
        if id(value) not in self._records:
            outer, self.value = self.value, 1
            self._records[id(value)] = value, 0  # For a cycle.
            self._add_container(_attributes_of(value, self._hidden_prefixes), depth, has_data=True)
            self._records[id(value)], self.value = (value, self.value), outer
        self._add_data(self._records[id(value)][1])

    def _add_object(self, value: Any, depth: int) -> None:
        if type(value).__module__.startswith("jax") and hasattr(value, "__array__"):
            self._add_array(self._numpy.asarray(value), depth)
        elif hasattr(type(value), "__dataclass_fields__"):
            for name in type(value).__dataclass_fields__:
                self.add(getattr(value, name, None), depth, has_data=False)
        elif self._torch is not None and isinstance(value, self._torch.nn.Module):
            self.add([*value.parameters(), *value.buffers()], depth, has_data=False)

    def _add_array(self, array: Any, depth: int) -> None:
        self._add_data((array.dtype.str, array.shape))
        if array.dtype.fields:  # The padding between fields is not initialized.
            for name in array.dtype.names:
                self._add_array(array[name], depth)
        elif array.dtype.hasobject:
            self.add(array.ravel().tolist(), depth + 1, has_data=True)
        elif array.dtype.char in "gG":  # A long double has padding too.
            self._add_array(array.astype(complex), depth)
        elif array.nbytes:
            flat = self._numpy.ascontiguousarray(array).reshape(-1)
            self.value = crc32(flat.view("u1"), self.value)

    def _add_tensor(self, tensor: Any) -> None:
        torch = self._torch
        if tensor.layout != torch.strided or tensor.is_nested or tensor.is_meta:
            return
        tensor = tensor.int_repr() if tensor.is_quantized else tensor.detach()
        self._add_data((str(tensor.dtype), (*tensor.shape,)))
        # A copy, because numpy() would forbid resizing the original.
        flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
        flat.copy_(tensor.reshape(-1))
        if flat.numel():
            self.value = crc32(flat.view(torch.uint8).numpy(), self.value)


@cache
def _warn_of_depth() -> None:
    logging.getLogger("zray").warning(
        "zray: a result of a journaled actor is nested more than %d deep. If a"
        " repeated call differs only in the deeper parts, zray does not notice that",
        DEPTH_MAX,
    )


@lru_cache(maxsize=knobs.memoized(256))
def _is_value(kind: Any) -> bool:
    modules = {base.__module__.partition(".")[0] for base in kind.__mro__}
    return issubclass(kind, Enum) or bool(
        modules & _VALUE_MODULES and kind.__str__ is not object.__str__
    )


@lru_cache(maxsize=knobs.memoized(256))
def _is_record(kind: Any) -> bool:
    """Return whether the public attributes of a class's instances are their content."""
    if kind.__module__.startswith("zray.") or issubclass(kind, dict | list | tuple):
        return False
    if kind is SimpleNamespace or any(hasattr(kind, mark) for mark in _RECORD_MARKS):
        return True
    bases = (each for each in kind.__mro__[:-1] if each.__module__ not in ("abc", "typing"))
    return all(map(is_users_class, bases))


def _attributes_of(value: Any, hidden_prefixes: tuple[str, ...]) -> list[Any]:
    """Return the attributes of a record, but no field that == ignores."""
    kind = type(value)
    if (fields := getattr(kind, "__dataclass_fields__", None)) is not None:
        names = [name for name, field in fields.items() if field.compare]
    else:
        slots = (name for base in kind.__mro__ for name in vars(base).get("__slots__", ()))
        attributes = sorted({*getattr(value, "__dict__", ()), *slots})
        names = [name for name in attributes if not name.startswith(hidden_prefixes)]
    return [getattr(value, name, None) for name in names]
