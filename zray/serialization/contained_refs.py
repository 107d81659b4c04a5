"""Collects the ObjectRefs that are encountered while a value is pickled.

The pickling function opens a collector, and ObjectRef.__reduce__ calls record(). The function thus
learns which objects it must keep alive for the pickle. Collectors are per thread and they nest, so
a __reduce__ that calls zray.put() collects into its own list.

A collector is tied to its function's frame. If an asynchronous exception skips stop(), the
collector is ignored after that function has ended.

dump_fast() is too frequent to pay for start() and stop(), so record() finds it on the call stack.
"""

import sys
from threading import get_ident
from types import CodeType, FrameType
from typing import Any, NamedTuple


class _Collector(NamedTuple):
    """The references that one function collects while it pickles.

    The function never sees this object, because it would keep its own frame and locals alive.
    """

    refs: list[Any]
    function: FrameType
    outer: _Collector | None
    """The collector of an enclosing function."""


open_collectors: dict[int, _Collector] = {}
"""The innermost collector of each thread."""
implicit_collectors: set[CodeType] = set()
"""The functions that collect without start(). Each pops its own frame from `implicit_refs`."""
implicit_refs: dict[FrameType, list[Any]] = {}


def start() -> list[Any]:
    """Open a collector for the calling function, and return the list that it fills."""
    ident = get_ident()
    function = sys._getframe(1)
    outer = open_collectors.get(ident)
    while outer is not None and not _is_on_stack(outer.function, function):
        outer = outer.outer
    refs: list[Any] = []
    open_collectors[ident] = _Collector(refs, function, outer)
    return refs


def stop(refs: list[Any]) -> list[Any]:
    """Close the collector whose list start() has returned, and return that list."""
    ident = get_ident()
    collector = open_collectors.get(ident)
    while collector is not None and collector.refs is not refs:
        collector = collector.outer  # An inner collector that was never closed.
    if collector is None or collector.outer is None:
        open_collectors.pop(ident, None)
    else:
        open_collectors[ident] = collector.outer
    return refs


def record(ref: Any) -> bool:
    """Add `ref` to the innermost collector on the call stack. Return False if there is none."""
    opened: dict[FrameType, list[Any]] = {}
    collector = open_collectors.get(get_ident())
    while collector is not None:
        opened.setdefault(collector.function, collector.refs)
        collector = collector.outer
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        is_implicit = frame.f_code in implicit_collectors
        refs = implicit_refs.setdefault(frame, []) if is_implicit else opened.get(frame)
        if refs is not None:
            refs.append(ref)
            return True
        frame = frame.f_back
    return False


def innermost() -> CodeType | None:
    """Return the code of the function that collects the references of this thread's pickle."""
    collector = open_collectors.get(get_ident())
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code in implicit_collectors or (collector and frame is collector.function):
            return frame.f_code
        frame = frame.f_back
    return None


def _is_on_stack(function: FrameType, frame: FrameType | None) -> bool:
    """Return whether `frame` is the frame of a function or of one of its callees."""
    while frame is not None and frame is not function:
        frame = frame.f_back
    return frame is not None
