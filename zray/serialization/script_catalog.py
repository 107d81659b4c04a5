"""Sends the top-level classes and functions of a script along with a durable actor's class.

A worker cannot import the script, and a stored state may name a definition that the actor's class
does not refer to, such as the class of an earlier argument. Each definition is a pickle of its own,
which the worker loads only if a stored value names it (bindings.py).
"""

import hashlib
import io
import pickle
import sys
from functools import cache
from types import FunctionType
from typing import Any

from zray.protocol import knobs

from . import bindings, main_module
from .bindings import Catalog
from .lazy_imports import resolve_globals
from .reducers import by_value_pickler

_DEFINITION_BYTES_MAX = knobs.counts(256 << 10)
"""The catalog lists a larger class or function without its pickle. An actor whose state needs it
keeps the stored version, and warns."""
_STATELESS = ("zray.options.", "zray.remote_function", "zray.topics.")
"""The modules of zray whose objects hold no reference."""


class _Attached:
    """Pickles as a class, and brings a catalog."""

    def __init__(self, cls: type, catalog: Catalog) -> None:
        self.__wrapped__, self._catalog = cls, catalog

    def __reduce__(self) -> tuple[Any, ...]:
        return _with_catalog, (self.__wrapped__, *self._catalog)


def attach(cls: type, *, refresh: bool = True) -> Any:
    """Return an object that unpickles as `cls`. A worker passes on the catalog that it has got."""
    catalog = bindings.catalogs.get(cls)
    if main_module.is_installed():
        catalog = catalog or (bindings.active.catalog if bindings.active else None)
    elif refresh or catalog is None:
        catalog = bindings.catalogs[cls] = _collect()
    return cls if catalog is None else _Attached(cls, catalog)


def _with_catalog(cls: type, *fields: Any) -> type:
    """Register the catalog of a class. Stored pickles name this function."""
    if bindings.load.kind == bindings.LIVE or cls not in bindings.catalogs:
        bindings.catalogs[cls] = Catalog(*fields)
    return cls


def _collect() -> Catalog:
    script = vars(sys.modules["__main__"])
    resolve_globals(script, [*script])  # The script may import a class that it once defined.
    variables = script.copy()
    values = {name: bindings.unwrap(value) for name, value in variables.items()}
    pickles = {
        name: _pickle(value)
        for name, value in values.items()
        if issubclass(type(value), type | FunctionType) and not name.startswith("__")
    }
    digest = hashlib.blake2b(pickle.dumps(pickles, 5), digest_size=8).digest()
    classes = [each for each in values.values() if _is_script_class(each)]
    members = [each for cls in classes for each in vars(cls).values() if _is_script_class(each)]
    nested = sorted({each.__qualname__ for each in members if "." in each.__qualname__})
    return Catalog(digest, bindings.script_name(), pickles, nested)


def _is_script_class(value: Any) -> bool:
    return issubclass(type(value), type) and value.__module__ == "__main__"


def _pickle(definition: Any) -> bytes | None:
    file = _BoundedFile()
    try:
        _pickler()(file, protocol=5).dump(definition)
    except Exception:  # Most definitions are never needed. The actor warns if this one is.
        return None
    return file.getvalue()


class _BoundedFile(io.BytesIO):
    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > _DEFINITION_BYTES_MAX:
            knobs.reached("_DEFINITION_BYTES_MAX")
            raise pickle.PicklingError("the definition captures large data")
        return super().write(data)


@cache
def _pickler() -> Any:
    base: Any = by_value_pickler(persistent=True)

    class CatalogPickler(base):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            module = type(value).__module__
            if module.startswith("zray.") and not module.startswith(_STATELESS):
                raise pickle.PicklingError("a catalog must keep no object or actor alive")
            return super().reducer_override(value)

    return CatalogPickler
