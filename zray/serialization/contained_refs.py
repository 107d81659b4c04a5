"""The ObjectRefs met while a value is pickled.

What    ObjectRef.__reduce__ calls note(); who pickles opens a collector around it and is told
        which references the bytes contain, so that their holds travel with them. Collectors are
        per thread and nest: a __reduce__ that calls zray.put collects into its own list.
Never   holds a reference beyond its stop(); collects for a function that has ended, though an
        exception from outside came before its stop().
"""

from __future__ import annotations

import sys
from threading import get_ident
from types import FrameType
from typing import Any, NamedTuple

from zray.errors import SerializationError


class _Collector(NamedTuple):
    """References that a function collects while it pickles.

    Only known here: a function that had it would keep its own frame alive, and all values in that.
    """

    found: list[Any]
    function: FrameType
    hidden: _Collector | None
    """That of a function further out."""


open_collectors: dict[int, _Collector] = {}
"""By thread. Empty nearly always, which is what makes the common case free: blob.encode pickles
without a collector and opens one only after note() has refused."""


def start() -> list[Any]:
    """Open a collector for the function that calls this, until it calls stop().

    Returns the references as they are met, in order.
    """
    ident = get_ident()
    function = sys._getframe(1)
    hidden = open_collectors.get(ident)
    while hidden is not None and not _runs(hidden.function, function):
        hidden = hidden.hidden
    found: list[Any] = []
    open_collectors[ident] = _Collector(found, function, hidden)
    return found


def stop(found: list[Any]) -> list[Any]:
    """Close the collector that start() has returned this of, and return it."""
    ident = get_ident()
    collector = open_collectors.get(ident)
    while collector is not None and collector.found is not found:
        collector = collector.hidden  # One further in, which nobody has stopped.
    if collector is None or collector.hidden is None:
        open_collectors.pop(ident, None)
    else:
        open_collectors[ident] = collector.hidden
    return found


def note(ref: Any) -> None:
    """Record that `ref` is being pickled by this thread.

    Raises:
        SerializationError: nobody collects, so the bytes would name an object that nothing holds.
    """
    collector = open_collectors.get(get_ident())
    if collector is None or not _runs(collector.function, sys._getframe(1)):
        raise SerializationError(
            f"{ref!r} was pickled outside of zray, where nothing would keep its object alive: "
            "pass it as an argument, return it, put it inside a value given to zray.put, or"
            " pickle it with zray.cloudpickle, which keeps the object as long as this session"
        )
    collector.found.append(ref)


def _runs(function: FrameType, frame: FrameType | None) -> bool:
    """Tell whether `frame` belongs to a function or to one that it has called."""
    while frame is not None and frame is not function:
        frame = frame.f_back
    return frame is not None
