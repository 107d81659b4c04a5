"""Functions that only the stored pickles of earlier releases refer to."""

# pyright: reportUnusedFunction=false

from contextlib import suppress
from types import CellType, FunctionType
from typing import Any

from zray.serialization import class_cache, functions, stored_code, tensors
from zray.serialization.class_state import set_class_state
from zray.serialization.snapshots import NotCacheableError, Snapshot

_loaded: dict[bytes, tuple[bytes, Any, Snapshot | None]] = {}


def class_of(digest: bytes, data: bytes | None = None) -> Any:
    """Return the class or function with this digest; the GCS has its pickle if `data` is None."""
    known, loaded, snapshot = _loaded.get(digest, (data, None, None))
    if snapshot is not None and snapshot.is_unchanged():
        return loaded
    data = known or stored_code.fetch(digest)
    loaded, snapshot = functions.load(data), None
    if isinstance(loaded, type):
        with suppress(NotCacheableError):  # Without a snapshot, each use loads the class again.
            snapshot = class_cache.take_snapshot(loaded)[0]
    class_cache.cache_put(_loaded, digest, (data, loaded, snapshot))
    return loaded


def value_of(digest: bytes) -> Any:
    """Return an instance without attributes of the class with this digest."""
    return object.__new__(class_of(digest))


def _comes(cls: type[Any], state: tuple[Any, Any]) -> None:
    setter, (attributes, slots) = state
    set_class_state(cls, (attributes, slots, setter, (), True))


def split_closure_call(
    counts: tuple[int, int], names: tuple[str, ...], args: tuple[Any, ...]
) -> tuple[FunctionType, tuple[Any, ...]]:
    """Split a template and its cells, defaults and globals from the arguments of a call."""
    template, *values = args
    cells, defaults = counts[0], sum(counts)
    end = defaults + len(names)
    function = _from_template(template, names, values[defaults:end])
    _fill(function, (values[:cells], tuple(values[cells:defaults])))
    return function, tuple(values[end:])


def one_of(digest: bytes, names: tuple[str, ...], values: list[Any], *state: Any) -> FunctionType:
    """Return a function from a stored template, its globals, and optionally cells and defaults."""
    function = _from_template(class_of(digest), names, values)
    if state:
        _fill(function, state)
    return function


def _from_template(template: Any, names: tuple[str, ...], values: list[Any]) -> FunctionType:
    namespace = template.__globals__ | dict(zip(names, values, strict=True))
    closure = tuple(CellType() for _cell in template.__closure__ or ())
    function = FunctionType(template.__code__, namespace, None, None, closure)
    function.__qualname__, function.__module__ = template.__qualname__, template.__module__
    function.__annotations__ = template.__annotations__
    return function


def _fill(function: FunctionType, state: tuple[Any, ...]) -> None:
    cells, defaults = state
    for cell, value in zip(function.__closure__ or (), cells, strict=True):
        cell.cell_contents = value
    function.__defaults__ = defaults or None


def _rebuild_tensor(buffer: Any, dtype: str, shape: tuple[int, ...], requires_grad: bool) -> Any:
    return tensors.rebuild_tensor(buffer, (dtype, shape, None, requires_grad))
