"""Hashes a global of the script, so that a Pool or an Executor notices when the driver changes it.

A digest covers the content of the value, and the code and attributes of the by-value functions and
classes in it. It leaves out what a read may create, such as the result of a cached property. It
also leaves out the globals that those functions use, which have digests of their own.
"""

import sys
from collections.abc import Callable
from functools import cached_property, lru_cache, partial
from importlib import import_module
from types import CellType, CodeType, FunctionType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from zray.protocol import knobs
from zray.serialization.content_hash import ContentHasher
from zray.serialization.lazy_imports import resolve_globals
from zray.serialization.snapshots import is_by_reference

_CODE = (FunctionType, classmethod, staticmethod, property)
_GENERATED = ("_abc_impl", "_value2member_map_", "_hashable_values_", "_unhashable_values_")
"""The class attributes that abc and enum fill while the program uses the class."""


class Digest(NamedTuple):
    """The hash of one value, and what the value refers to."""

    hash: int
    uses: list[tuple[dict[str, Any], str]]
    """The globals that the value's functions use, each as its namespace and its name."""
    namespaces: dict[int, dict[str, Any]]
    """The dicts of globals of those functions, by their id()."""
    has_refs: bool
    """Whether the value contains an ObjectRef or the handle of an actor."""


def digest_of(value: Any) -> Digest:
    """Return the digest of a value. Only digests of one process are comparable."""
    hasher = _Hasher()
    total = hasher.hash(value)
    for cls in hasher.classes:  # The list grows during the loop.
        total += hasher.hash(_content_of_class(cls))
    return Digest(total, hasher.uses, hasher.namespaces, bool(hasher.handles))


class _Hasher(ContentHasher):
    """A ContentHasher that also looks into by-value code, and lists the globals of that code."""

    def __init__(self) -> None:
        self.handles: list[Any] = []
        self.classes: list[type] = []
        self.uses: list[tuple[dict[str, Any], str]] = []
        self.namespaces: dict[int, dict[str, Any]] = {}
        super().__init__(partial(_identify_handle, self.handles), is_strict=True)

    def _form_of(self, kind: type) -> Callable[[Any], Any]:
        if kind is FunctionType:
            return self._of_function
        if issubclass(kind, type):
            return self._of_class
        if kind is WeakKeyDictionary:  # functools.singledispatch caches its lookups in one.
            return lambda _cache: None
        if kind is getattr(sys.modules.get("pandas"), "DataFrame", None):
            return ContentHasher(self._of_handle).hash  # A read may merge the blocks of a frame.
        if kind.__module__.startswith("scipy.sparse.") and hasattr(kind, "tocsr"):
            return _of_sparse_matrix
        form = super()._form_of(kind)
        if kind.__module__ == "builtins":
            return form
        self._of_class(kind)
        members = (each for base in kind.__mro__ for each in vars(base).items())
        cached = {name for name, member in members if isinstance(member, cached_property)}
        return partial(_without_cached, form, cached) if cached else form

    def _of_class(self, cls: type) -> int:
        """Return the id() of a class, because an equal definition is another class to Python."""
        if not is_by_reference(cls) and all(cls is not each for each in self.classes):
            self.classes.append(cls)
        return id(cls)

    def _of_function(self, function: FunctionType) -> Any:
        name = function.__module__, function.__qualname__
        if is_by_reference(function) or function.__code__.co_name == "__annotate__":
            return name
        cloudpickle: Any = import_module("cloudpickle.cloudpickle")
        namespace, used = function.__globals__, cloudpickle._extract_code_globals(function.__code__)
        resolve_globals(namespace, used)
        self.namespaces[id(namespace)] = namespace
        self.uses += [(namespace, each) for each in used if each in namespace]
        cells = [each.cell_contents for each in function.__closure__ or () if each != CellType()]
        defaults = function.__defaults__, function.__kwdefaults__
        return name, _hash_of_code(function.__code__), defaults, cells, vars(function)


@lru_cache(maxsize=knobs.memoized(256))
def _hash_of_code(code: CodeType) -> int:
    return ContentHasher(id, is_strict=True).hash(code)


def _identify_handle(found: list[Any], handle: Any) -> int:
    found.append(handle)
    return hash(handle)


def _of_sparse_matrix(matrix: Any) -> Any:
    """Return the canonical form of a scipy matrix, because a read may sort its indices."""
    rows = matrix.tocsr(copy=True)
    rows.sum_duplicates()
    return rows.shape, rows.data, rows.indices.astype("i8"), rows.indptr.astype("i8")


def _without_cached(form: Callable[[Any], Any], cached: set[str], value: Any) -> Any:
    """Return the content of an instance without the results of its cached properties."""

    def strip(part: Any) -> Any:
        if type(part) is not dict:
            return part
        return {name: each for name, each in part.items() if name not in cached} or None

    content = form(value)
    return (*map(strip, content),) if type(content) is tuple else strip(content)


def _content_of_class(cls: type) -> Any:
    """Return the bases and the attributes of a class, without the data that Python keeps there."""
    attributes = {
        name: _functions_of(member)
        for name, member in [*vars(cls).items()]
        if isinstance(member, _CODE) or not (name.endswith("__") or name.startswith(_GENERATED))
    }
    return cls.__bases__, attributes


def _functions_of(member: Any) -> Any:
    return member.func if isinstance(member, cached_property) else member
