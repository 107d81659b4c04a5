"""Checksums of results and outputs, with which a replay or a retry detects that it has diverged.

A checksum covers a result's content and ignores the identity of its parts, on which a pickle would
depend. Plain data, arrays, tensors and values such as dates count in full. So do the public
attributes of records and of the user's own classes. Other objects of libraries do not count,
because their parts may differ without harm.
"""

from __future__ import annotations

import logging
import marshal
import pickle
import sys
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum
from functools import cache, lru_cache, partial
from io import BytesIO, StringIO
from types import CellType, FunctionType, SimpleNamespace
from typing import TYPE_CHECKING, Any
from zlib import crc32

from zray.actor.handle import ActorHandle, ActorMethod
from zray.errors import ClusterError
from zray.protocol import knobs
from zray.protocol.method_names import MethodField, key_of
from zray.refs import ObjectRef
from zray.serialization import blob
from zray.serialization.module_sources import is_users_class

if TYPE_CHECKING:
    from ..values import ValueIO
    from .attempt_log import AttemptLog

ATOMS = frozenset((int, float, bool, type(None)))
"""The types whose checksum is that of their pickle, which is identical for equal values."""
_PLAIN = ATOMS | {str, bytes, bytearray, complex}
_VALUE_MODULES = frozenset(("datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid"))
"""The modules whose objects are equal if their str() is."""
_RECORD_MARKS = ("__dataclass_fields__", "__attrs_attrs__", "__struct_fields__", "model_fields")
_SORTABLE = ({str}, {int})
_DEPTH_MAX = knobs.counts(32)
"""The nesting depth up to which a checksum covers a value. A warning says that a difference in
deeper parts goes unnoticed. This value is part of the stored format."""
_dumps = pickle.dumps
_RefChecksum = Callable[[ObjectRef[Any]], int | None]


class ChecksummedValues:
    """Wraps ValueIO and keeps the checksum of a call's results, which a replay must reproduce.

    Args:
        encode: replaces ValueIO.make_outcome().
        attempts: checks the outputs of a repeated call. A replay has none.
    """

    def __init__(
        self,
        values: ValueIO,
        encode: Callable[[Any, bytes, int, str | bytes], bytes],
        attempts: AttemptLog | None = None,
    ) -> None:
        self._attempts = attempts
        self.load_arguments = values.load_arguments
        self._make_error, self._encode = values.make_error, encode
        self.digest = 0
        """The reader resets it after each call."""
        self.cluster_error = ""
        """The text of the last ClusterError, such as the loss of an argument."""

    def make_outcome(
        self, value: Any, client: bytes, number: int, method: MethodField = ""
    ) -> bytes:
        if self._attempts is not None and self._attempts.is_repeat:
            self._attempts.check_result()
        if type(value) in ATOMS:  # Inlines the fast path of ValueIO.
            result = _dumps(value, 5)
            self.digest = crc32(result, self.digest)
            return result
        self.digest = checksum_of(value, self.digest)
        return self._encode(value, client, number, method)

    def make_error(self, error: BaseException, where: str) -> bytes:
        if self._attempts is not None:
            self._attempts.check_error(error)
        # A result that could not be stored counts as that result, because a replay stores none.
        self.digest = self.digest or checksum_of_error(error)
        if isinstance(error, ClusterError):
            self.cluster_error = f"{type(error).__name__}: {error}"
        return self._make_error(error, where)

    def take_match(self, digest: int) -> bool:
        """Return whether the results since the last call have had this checksum."""
        is_match, self.digest = self.digest == digest, 0
        return is_match


def checksum_of(value: Any, initial: int = 0, *, has_objects: bool = True) -> int:
    """Return the checksum of a result. `initial` is that of the call's earlier results.

    Without `has_objects`, only the arrays and tensors of an object count, as in older journals.
    """
    if type(value) in ATOMS:
        return crc32(_dumps(value, 5), initial)
    if type(value) is blob.EncodedSnapshot:
        value = value.value
    checksum = _Checksum(initial or 1, has_objects=has_objects)
    checksum.add(value, 0, has_data=True)
    return checksum.value


def checksum_of_output(value: Any) -> int:
    """Return the checksum of a generator's item, or of a call's arguments in release 0.3."""
    if type(value) is blob.EncodedSnapshot:
        value = value.value
    checksum = _OutputChecksum(1, has_objects=True)
    checksum.add(value, 0, has_data=True)
    return checksum.value


def checksum_of_call(arguments: Any, of_ref: _RefChecksum) -> tuple[int, list[int | None]]:
    """Return the checksum of a call's arguments, and that of each reference in them."""
    checksum = _CallChecksum(of_ref)
    checksum.add(arguments, 0, has_data=True)
    return checksum.value, checksum.refs


def checksum_of_error(error: BaseException) -> int:
    return crc32(type(error).__name__.encode())


class _Checksum:
    _hidden_prefixes: tuple[str, ...] = ("_",)

    def __init__(self, initial: int, *, has_objects: bool) -> None:
        self.value, self._has_objects = initial, has_objects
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
        if kind in _PLAIN:
            if has_data:
                self._add_data(value)
        elif numpy is not None and issubclass(kind, (numpy.ndarray, numpy.generic)):
            self._add_array(numpy.asarray(value), depth)
        elif self._torch is not None and issubclass(kind, self._torch.Tensor):
            self._add_tensor(value)
        elif self._has_objects and _is_value(kind):
            self._add_data(value.name if isinstance(value, Enum) else str(value))
        elif depth >= _DEPTH_MAX:
            knobs.reached("_DEPTH_MAX")
            _warn_of_depth()
        elif self._has_objects and _is_record(kind):
            self._add_record(value, depth + 1)
        elif id(value) not in self._entered:
            self._entered.add(id(value))
            if issubclass(kind, (list, tuple, dict, set, frozenset)) or (
                kind is deque and self._has_objects
            ):
                self._add_container(value, depth + 1, has_data=has_data)
                self._entered.discard(id(value))
            elif not kind.__module__.startswith(("zray.", "builtins")):
                self._add_object(value, depth + 1)

    def _add_container(self, value: Any, depth: int, *, has_data: bool) -> None:
        members = [*value, *value.values()] if isinstance(value, dict) else [*value]
        is_unordered = isinstance(value, set | frozenset)
        if _PLAIN.issuperset(map(type, members)):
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


class _OutputChecksum(_Checksum):
    """Compares dicts and sets as == does, because a restored set iterates in another order."""

    def _add_container(self, value: Any, depth: int, *, has_data: bool) -> None:
        if isinstance(value, dict) and {*map(type, value)} in _SORTABLE:
            keys = sorted(value)
            value = [*keys, *map(value.__getitem__, keys)]
        elif isinstance(value, dict | set | frozenset):
            members = value.items() if isinstance(value, dict) else value
            value = self._checksums_of(members, depth, has_data=has_data)
        super()._add_container(value, depth, has_data=has_data)

    def _checksums_of(self, members: Iterable[Any], depth: int, *, has_data: bool) -> list[int]:
        """Return the sorted checksums of members that have no order."""
        outer, checksums = self.value, list[int]()
        for member in members:
            self.value = 1
            self.add(member, depth, has_data=has_data)
            checksums.append(self.value)
        self.value = outer
        return sorted(checksums)


class _CallChecksum(_OutputChecksum):
    """Covers more than that of a result, because it selects the reply that a repeated call gets."""

    _hidden_prefixes = ("__",)

    def __init__(self, of_ref: _RefChecksum) -> None:
        super().__init__(1, has_objects=True)
        self._of_ref = of_ref
        self.refs: list[int | None] = []

    def _checksums_of(self, members: Iterable[Any], depth: int, *, has_data: bool) -> list[int]:
        count = len(self.refs)
        checksums = super()._checksums_of(members, depth, has_data=has_data)
        # An unknown value would shift the others, so that no position could be compared.
        found = self.refs[count:]
        self.refs[count:] = [None] * len(found) if None in found else sorted(found, key=str)
        return checksums

    def add(self, value: Any, depth: int, *, has_data: bool) -> None:
        if type(value) is ObjectRef:
            self.refs.append(self._of_ref(value))
        if type(value) in _PLAIN or depth >= _DEPTH_MAX or (parts := _parts_of(value)) is None:
            super().add(value, depth, has_data=has_data)
        elif id(value) not in self._entered:
            self._entered.add(id(value))
            self._add_container(parts, depth + 1, has_data=True)
            self._entered.discard(id(value))


def _parts_of(value: Any) -> list[Any] | None:
    """Return the content of a common object that is neither a container nor a record."""
    if type(value) in (tuple, list, dict):
        return None
    if type(value) is blob.EncodedSnapshot:
        return [value.value]
    if isinstance(value, ActorHandle):  # Only a durable actor has the same id in a later run.
        return [value._class_name, value._key, value._route.durable and value._route.identity]
    if isinstance(value, ActorMethod):
        return [value._name, key_of(value._call_name)]
    if isinstance(value, range | slice):
        return [value.start, value.stop, value.step]
    if isinstance(value, BaseException):
        return [type(value).__name__, *value.args]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, BytesIO | StringIO):
        return [None if value.closed else value.getvalue()]
    if isinstance(value, FunctionType):
        cells = filter(lambda each: each != CellType(), value.__closure__ or ())
        captured = [*(each.cell_contents for each in cells), *(value.__defaults__ or ())]
        return [value.__qualname__, *(each for each in captured if type(each) in _PLAIN)]
    return [value.__qualname__] if isinstance(value, type) else None


@cache
def _warn_of_depth() -> None:
    logging.getLogger("zray").warning(
        "zray: a result or an argument of a journaled actor is nested more than %d deep. If a"
        " repeated call differs only in the deeper parts, zray does not notice that",
        _DEPTH_MAX,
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
