"""The fingerprint that release 0.2 has stored in a journal instead of the source of its modules.

Only the first replay of such a journal computes it, so the hash must never change.

The fingerprint hashes the bytecode of the class's methods and of the user's functions and classes
that they refer to, transitively. Comments, docstrings and line numbers do not count. A library
counts by its name and version.

Global variables count only if they are literal constants of an importable module. The globals of
by-value code are part of its pickle, which a replay loads unchanged.
"""

import dis
import hashlib
import importlib.util
import sys
from collections.abc import Iterator
from functools import cache, cached_property, partial, partialmethod, reduce
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from zray.host.source_finder import is_installed
from zray.serialization.module_sources import is_library

_CONSTANTS = (int, float, complex, bool, str, bytes, tuple, type(None))
_WRAPPERS = (
    staticmethod,
    classmethod,
    MethodType,
    property,
    cached_property,
    partial,
    partialmethod,
)
_WRAPPED = ("__func__", "fget", "fset", "fdel", "func")
_IMPORT_NAME = dis.opmap["IMPORT_NAME"]


def fingerprint_of(cls: type) -> bytes:
    walk = _Walk(cls)
    walk.pending.append(cls)
    while walk.pending:
        walk.visit(walk.pending.pop())
    return walk.hash.digest()


def changed_class(cls: type, fingerprints: dict[str, bytes]) -> str:
    """Return the name of a class whose code differs from a journal's, or "" if none does.

    Args:
        fingerprints: that of `cls` under "", and that of each importable class in the state.
    """
    for name, fingerprint in fingerprints.items():
        module, _colon, qualified = name.partition(":")
        found: Any = cls
        try:
            if name:
                found = reduce(getattr, qualified.split("."), importlib.import_module(module))
                found = getattr(found, "__wrapped__", found)
        except ImportError, AttributeError:
            return f"{module}.{qualified}"
        if fingerprint_of(found) != fingerprint:
            return f"{module}.{qualified}" if name else cls.__name__
    return ""


class _Walk:
    def __init__(self, root: type) -> None:
        self.hash = hashlib.blake2b(digest_size=16)
        self.pending: list[Any] = []
        self._seen: dict[int, Any] = {}
        self._own_package = root.__module__.partition(".")[0]
        """The class's own package is user code, even if it is installed like a library."""

    def _add(self, *parts: object) -> None:
        self.hash.update(ascii(parts).encode())

    def _is_users(self, module_name: str) -> bool:
        """Return whether a module holds user code. A library's version goes into the hash."""
        package = module_name.partition(".")[0]
        if package == "zray" or (package in sys.stdlib_module_names and is_library(package)):
            return False
        if package != self._own_package and is_library(package):
            self._add(package, vars(sys.modules[package]).get("__version__"))
            return False
        return True

    def visit(self, value: Any) -> None:
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        kind = type(value)
        if kind is FunctionType:
            self._visit_function(value)
        elif issubclass(kind, type):
            self._visit_class(value)
        elif issubclass(kind, _WRAPPERS):
            self.pending += [getattr(value, name, None) for name in _WRAPPED]
        elif kind.__name__ in ("ActorClass", "_lru_cache_wrapper"):
            self.pending.append(value.__wrapped__)
        elif kind not in _CONSTANTS:
            self.pending.append(kind)

    def _visit_class(self, cls: type) -> None:
        if not self._is_users(cls.__module__):
            return
        self.pending += cls.__bases__
        module = _importable_module(cls)
        for name, member in sorted(vars(cls).items()):
            if type(member) is FunctionType or isinstance(member, _WRAPPERS):
                self._add(name)
                self.pending.append(member)
            elif not name.startswith("_") or isinstance(member, type):
                self._visit_variable(module, name, member)

    def _visit_function(self, function: FunctionType) -> None:
        for cell in function.__closure__ or ():  # A library's decorator may wrap a user's method.
            try:
                self.pending.append(cell.cell_contents)
            except ValueError:
                continue  # The cell is still empty.
        namespace = function.__globals__
        module_name = namespace.get("__name__") or function.__module__ or "__main__"
        if not self._is_users(module_name):
            return
        module = sys.modules.get(module_name)
        if module_name == "__main__" or getattr(module, "__dict__", None) is not namespace:
            module = None
        names: dict[str, None] = {}
        for code in _nested_code(function.__code__):
            constants = [each for each in code.co_consts if type(each) is not CodeType]
            if constants[:1] == [function.__doc__]:
                constants[0] = None
            self._add(code.co_code, code.co_names, [*map(_in_order, constants)])
            names.update(dict.fromkeys(code.co_names))
            self._visit_imports(code)
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self._visit_variable(module, "", default)
        self._visit_names(namespace, module, names, set())

    def _visit_names(
        self,
        namespace: dict[str, Any],
        module: ModuleType | None,
        names: dict[str, None],
        entered: set[str],
    ) -> None:
        for name in [name for name in names if name in namespace and not name.startswith("__")]:
            value = namespace[name]
            if type(value) is not ModuleType:
                self._visit_variable(module, name, value)
            elif value.__name__ not in entered and self._is_users(value.__name__):
                entered.add(value.__name__)
                self._visit_names(vars(value), value, names, entered)

    def _visit_variable(self, module: ModuleType | None, name: str, value: Any) -> None:
        if type(value) not in _CONSTANTS:
            self.pending.append(value)
        elif module is not None:
            # A value such as time.time() differs between processes, and a counter within one.
            literals, assigned = _module_constants(module)
            if ascii(value) in literals and name not in assigned:
                self._add(name, value)

    def _visit_imports(self, code: CodeType) -> None:
        """Hash the user's modules that a function imports. They may not be loaded yet."""
        if _IMPORT_NAME not in code.co_code[::2]:
            return
        for instruction in dis.get_instructions(code):
            name = instruction.argval if instruction.opcode == _IMPORT_NAME else ""
            package = name.partition(".")[0]
            spec = _find_spec(package) if package not in ("", "zray") else None
            if spec is None or not spec.has_location or is_installed(spec.origin):
                continue
            spec = _find_spec(name)
            if spec is not None and spec.has_location:
                with open(spec.origin, "rb") as file:
                    self._add(name, file.read())


def _find_spec(name: str) -> Any:
    try:
        return importlib.util.find_spec(name)
    except ImportError, ValueError:
        return None  # The import will fail in the same way in every incarnation.


def _importable_module(cls: type) -> ModuleType | None:
    module = sys.modules.get(cls.__module__)
    is_there = getattr(module, cls.__qualname__.partition(".")[0], None) is not None
    return module if is_there and cls.__module__ != "__main__" else None


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _nested_code(constant)


def _in_order(constant: Any) -> Any:
    return sorted(map(ascii, constant)) if type(constant) is frozenset else constant


@cache
def _module_constants(module: ModuleType) -> tuple[set[str], set[str]]:
    """Return the literals of a module's source, and the names that its functions assign to."""
    get_code = getattr(module.__loader__, "get_code", None)
    try:
        code = get_code and get_code(module.__name__)
    except ImportError, OSError, SyntaxError:
        code = None  # The file was removed or is being edited.
    literals, assigned = set[str](), set[str]()
    for each in _nested_code(code) if code else ():
        for constant in each.co_consts:
            members = constant if type(constant) is tuple else ()
            literals.update(map(ascii, (constant, *members)))
        for instruction in dis.get_instructions(each):
            if instruction.opname in ("STORE_GLOBAL", "STORE_ATTR"):
                assigned.add(instruction.argval)
    return literals, assigned
