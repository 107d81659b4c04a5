"""Keeps the global state of a Pool's worker from one chunk to the next.

A function of the script travels by value, and brings the driver's globals each time. In the
standard library a process keeps its own. The worker therefore records what its code has changed,
and applies that to each function that arrives. All other globals stay the driver's present ones.
"""

from __future__ import annotations

import contextlib
import hashlib
import sys
from collections.abc import Generator
from functools import partial
from types import ModuleType
from typing import Any

from zray.serialization.reducers import dump_by_value
from zray.serialization.snapshots import is_by_reference

_MISSING = object()


class WorkerGlobals:
    """The changes that one worker has made to globals and to the attributes of classes."""

    def __init__(self) -> None:
        self._variables: dict[str, dict[str, Any]] = {}
        """By module name."""
        self._attributes: list[tuple[type, str, Any]] = []

    @contextlib.contextmanager
    def initializing(self, initializer: Any) -> Generator[None]:
        """Also record changes in place, which is too expensive to do for each chunk."""
        values = {**_own_globals(initializer)}
        values.pop("__builtins__", None)
        classes = [v for v in values.values() if isinstance(v, type) and not is_by_reference(v)]
        attributes = [{**vars(cls)} for cls in classes]
        digests = {name: _digest(value) for name, value in values.items()}
        with self.running(initializer):
            yield
        variables = self._variables.setdefault(values.get("__name__", ""), {})
        for name, value in values.items():
            if _digest(value) != digests[name]:
                variables.setdefault(name, value)
        for cls, before in zip(classes, attributes, strict=True):
            self._attributes += [(cls, *pair) for pair in _changes(before, vars(cls)).items()]

    @contextlib.contextmanager
    def running(self, function: Any) -> Generator[None]:
        """Apply the changes so far, and record the globals that the function assigns."""
        namespace = _own_globals(function)
        variables = self._variables.setdefault(namespace.get("__name__", ""), {})
        namespace.update(variables)
        for cls, name, value in self._attributes:
            setattr(cls, name, value)
        before = {**namespace}
        yield
        variables.update(_changes(before, namespace))


def _own_globals(function: Any) -> dict[str, Any]:
    """Return the globals that have come with a function or method. A module keeps its own."""
    while isinstance(function, partial):
        function = function.func
    namespace: dict[str, Any] = getattr(getattr(function, "__func__", function), "__globals__", {})
    module = sys.modules.get(namespace.get("__name__", ""))
    return {} if module is not None and vars(module) is namespace else namespace


def _changes(before: dict[str, Any], after: Any) -> dict[str, Any]:
    return {name: value for name, value in after.items() if before.get(name, _MISSING) is not value}


def _digest(value: Any) -> bytes | None:
    if isinstance(value, type | ModuleType) or hasattr(value, "__code__"):
        return b""
    try:
        return hashlib.blake2b(dump_by_value(value)).digest()
    except Exception:  # It has arrived in a pickle, so the initializer has changed it.
        return None
