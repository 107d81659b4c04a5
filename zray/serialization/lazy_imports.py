"""Resolves the lazy imports (PEP 810) of code that zray pickles, hashes or searches.

A global may be a placeholder until code first uses it. zray resolves those that a function uses, so
pickles and checksums do not depend on what the program has run so far. An import that fails stays
lazy, and the receiver tries it again if the function ever uses it.
"""

import contextlib
import gc
import logging
import sys
import types
from collections.abc import Generator, Iterable
from functools import reduce
from importlib import import_module
from typing import Any

LazyImport: Any = types.LazyImportType
"""The type of the placeholders."""


def declared_modules() -> list[str]:
    """Return the dotted names that lazy imports have declared, and that nothing has loaded yet."""
    return sorted({*sys.lazy_modules}.difference(sys.modules))


@contextlib.contextmanager
def _deferring_failure(name: str) -> Generator[None]:
    """Leave an import's error to the code that uses the import, which may never run."""
    try:
        yield
    except Exception, SystemExit:
        logging.getLogger("zray").debug("zray: the import of %s stays lazy", name, exc_info=True)


def resolve_globals(namespace: dict[str, Any], names: Iterable[str]) -> None:
    """Resolve the lazy imports that have these names, as their first use would."""
    for name in names:
        value: Any = namespace.get(name)
        if type(value) is LazyImport:
            with _deferring_failure(name):
                namespace[name] = value.resolve()


def resolve_imports(function: types.FunctionType) -> None:
    """Resolve the lazy imports that a function uses."""
    cloudpickle: Any = import_module("cloudpickle.cloudpickle")
    code, namespace = function.__code__, function.__globals__
    resolve_globals(namespace, names := cloudpickle._extract_code_globals(code))
    # After `lazy import a.b`, the package imports b only when code reads that attribute.
    for package in map(namespace.get, names):
        if type(package) is types.ModuleType and "__path__" in vars(package):
            prefix = f"{package.__name__}."
            for module in (each for each in declared_modules() if each.startswith(prefix)):
                parts = module.removeprefix(prefix).split(".")
                if all(each in code.co_names for each in parts):
                    with _deferring_failure(module):
                        reduce(getattr, parts, package)


def reduce_lazy_import(placeholder: Any) -> tuple[Any, ...]:
    """Reduce a placeholder to its import statement."""
    name = repr(placeholder).split("'")[1]
    if LazyImport in map(type, gc.get_referents(placeholder)):  # It is an attribute of another one.
        module, _dot, attribute = name.rpartition(".")
        return declare_import, (f"from {module} import {attribute}", attribute)
    return declare_import, (f"import {name}", name.partition(".")[0])


def declare_import(statement: str, variable: str) -> Any:
    """Return a new placeholder for an import statement. Stored pickles name this function."""
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(f"lazy {statement}", namespace)
    return namespace[variable]
