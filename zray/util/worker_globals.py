"""Keeps the globals of a Pool or an Executor in a worker, while the cluster has version 7.

Under that version a driver sends each call with new copies of the globals that it uses, because a
worker of release 0.6 cannot read the log of global_log.py. The worker replaces those copies with
the ones that it has got first. It raises UserError if the driver has changed one since.
"""

import contextlib
from collections.abc import Generator
from typing import Any

from zray.util.global_digests import digest_of
from zray.util.global_log import changed_error

_Name = tuple[str, str]
"""The name of a module, and the name of one of its globals."""


class WorkerGlobals:
    """One worker's globals. The pickles and the task functions of release 0.6 use this class."""

    def __init__(self) -> None:
        self._hashes: dict[_Name, int] = {}
        self._values: dict[_Name, Any] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return WorkerGlobals, ()

    @contextlib.contextmanager
    def calling(self, function: Any, arguments: Any) -> Generator[Any]:
        """Yield the function, after giving its copy of the script the worker's globals."""
        digest = digest_of((function, arguments))
        namespaces, uses, seen = digest.namespaces, digest.uses, set[_Name]()
        for variables, variable in uses:  # The list grows during the loop.
            if (name := (variables.get("__name__", ""), variable)) not in seen:
                seen.add(name)
                digest = digest_of(variables[variable])
                if self._hashes.setdefault(name, digest.hash) != digest.hash:
                    raise changed_error(variable)
                namespaces |= digest.namespaces
                uses += digest.uses
        for (module, variable), value in self._values.items():
            for variables in namespaces.values():
                if variables.get("__name__", "") == module:
                    variables[variable] = value
        try:
            yield function
        finally:
            for variables in namespaces.values():
                for variable, value in variables.items():
                    # A function stays with its call, because it reads that call's globals.
                    if not (variable.endswith("__") or hasattr(value, "__globals__")):
                        self._values[variables.get("__name__", ""), variable] = value
