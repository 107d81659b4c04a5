"""The pickler of functions and classes, under the name that Ray's programs import.

What    cloudpickle's own names: values that are pickled with them travel between any programs. A
        ref that is in one keeps its object for as long as the session lasts, since nobody can know
        who still has the bytes; zray.internal.free() gives it up.
Never   changes what a pickle is: zray's own arguments and results have more than this
        (zray/serialization).
"""

from __future__ import annotations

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

_kept: list[ObjectRef[Any]] = []
"""Each of a list of refs that were pickled here."""


def dump(
    obj: Any,
    file: Any,
    protocol: int | None = None,
    *,
    buffer_callback: Callable[[Any], Any] | None = None,
) -> None:
    """Write a value to a file as cloudpickle does; objects of the refs in it are kept."""
    found = contained_refs.start()
    try:
        cloudpickle.dump(obj, file, protocol, buffer_callback)
    finally:
        contained_refs.stop(found)
    _keep(found)


def dumps(
    obj: Any,
    protocol: int | None = None,
    buffer_callback: Callable[[Any], Any] | None = None,
) -> bytes:
    """Return a value as cloudpickle writes it; objects of the refs in it are kept."""
    found = contained_refs.start()
    try:
        data: bytes = cloudpickle.dumps(obj, protocol, buffer_callback)
    finally:
        contained_refs.stop(found)
    _keep(found)
    return data


def _keep(refs: list[ObjectRef[Any]]) -> None:
    if refs:
        # A value that has them: other processes find their objects from now on.
        keeper = api.put(refs)
        if _kept and _kept[-1].client is not keeper.client:
            _kept.clear()  # That session has ended.
        _kept.append(keeper)


def __getattr__(name: str) -> NoReturn:
    """Say why a name that Ray has is missing here."""
    why = ": zray.util.inspect_serializability() finds what can't be pickled"
    why = why if name == "dumps_debug" else ""
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}{why}", name=name)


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
