"""cloudpickle under Ray's import path, with support for ObjectRefs.

The output is an ordinary pickle that any program can load, unlike zray's own format for arguments
and results (zray/serialization). Pickling an ObjectRef pins its object until the session ends,
because zray cannot track copies of the bytes. zray.internal.free() releases it. A ref in a pickle
of any other pickler is a weak reference.
"""

from collections.abc import Callable
from typing import Any, NoReturn

import cloudpickle
from cloudpickle import (
    CloudPickler,
    Pickler,
    load,
    loads,
    register_pickle_by_value,
    unregister_pickle_by_value,
)

from zray import api
from zray.refs import ObjectRef
from zray.serialization import contained_refs

_pinned: list[ObjectRef[Any]] = []
"""Refs to stored lists of the refs that were pickled here."""


def dump(
    obj: Any,
    file: Any,
    protocol: int | None = None,
    *,
    buffer_callback: Callable[[Any], Any] | None = None,
) -> None:
    """Pickle a value to a file, and pin the objects of any ObjectRefs in it."""
    refs = contained_refs.start()
    try:
        cloudpickle.dump(obj, file, protocol, buffer_callback)
    finally:
        contained_refs.stop(refs)
    _pin(refs)


def dumps(
    obj: Any,
    protocol: int | None = None,
    buffer_callback: Callable[[Any], Any] | None = None,
) -> bytes:
    """Pickle a value to bytes, and pin the objects of any ObjectRefs in it."""
    refs = contained_refs.start()
    try:
        data: bytes = cloudpickle.dumps(obj, protocol, buffer_callback)
    finally:
        contained_refs.stop(refs)
    _pin(refs)
    return data


def _pin(refs: list[ObjectRef[Any]]) -> None:
    if refs:
        # Storing the refs in a value also makes their objects visible to other processes.
        list_ref = api.put(refs)
        if _pinned and _pinned[-1].client is not list_ref.client:
            _pinned.clear()  # The earlier refs belong to a closed session.
        _pinned.append(list_ref)


def __getattr__(name: str) -> NoReturn:
    """Explain why a name from Ray is missing."""
    hint = ": zray.util.inspect_serializability() finds what can't be pickled"
    hint = hint if name == "dumps_debug" else ""
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}{hint}", name=name)


__all__ = [
    "CloudPickler",
    "Pickler",
    "dump",
    "dumps",
    "load",
    "loads",
    "register_pickle_by_value",
    "unregister_pickle_by_value",
]
