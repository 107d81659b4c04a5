"""The checksums of the values that a journaled actor has stored with put().

A reference has a new id in each attempt of a call, so only its value shows whether a repeat passes
the same argument. The checksum is computed when the reference is first passed to a journaled actor,
because most stored values never are.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from zray import errors
from zray.refs import ObjectRef

from .checksums import checksum_of_call

_checksums = WeakKeyDictionary[ObjectRef[Any], int | None]()


def on_put(ref: ObjectRef[Any]) -> None:
    _checksums[ref] = None


def checksum_of_put(ref: ObjectRef[Any]) -> int | None:
    """Return the checksum of a reference's value, or None unless this process has stored it."""
    if ref not in _checksums:
        return None
    if _checksums[ref] is None:
        try:
            value = ref.client.objects.value(ref.key, ref.client.results[ref.key])
        except errors.SerializationError as error:
            value = type(error)  # The receiver may have what this process lacks to unpickle it.
        _checksums[ref], _nested = checksum_of_call(value, lambda _ref: None)
    return _checksums[ref]
