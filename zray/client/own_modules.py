"""Inspects the modules that a driver has imported: which are the user's, and what code they run."""

from __future__ import annotations

import ast
import os
import sys
import time
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from types import CodeType, FunctionType
from typing import Any

from zray.host.paths import modified_at
from zray.serialization.module_sources import is_installed, is_library

_LITERALS = (bool, int, float, str, bytes, tuple, list, dict, set)
_BESIDE_ZRAY = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def own_modules(folder: str) -> dict[str, str]:
    """Return the file of each imported module that no installer has put in its place.

    Args:
        folder: the script's folder. Its modules count whatever else it contains.
    """
    has_installer = cache(_has_installer)
    files = {}
    for name, module in sys.modules.copy().items():
        attributes = _attributes_of(module)
        path, package = attributes.get("__file__"), name.partition(".")[0]
        if type(path) is not str or is_installed(path) or attributes.get("__name__") != name:
            continue
        # A library may generate modules, as torch.compile() does.
        if package in ("zray", "__main__", "__mp_main__") or is_library(package):
            continue
        root = path = os.path.abspath(path)
        for _ in range(name.count(".") + 1 + ("__path__" in attributes)):
            root = os.path.dirname(root)
        if os.path.isfile(path) and (root == folder or not has_installer(root)):
            files[name] = path
    return files


def _attributes_of(module: object) -> dict[str, Any]:
    try:  # getattr() would load a lazy module.
        attributes: dict[str, Any] = object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}
    return attributes


def _has_installer(root: str) -> bool:
    """Return whether an entry of sys.path is zray's checkout, or a target of `pip install`."""
    try:
        return root == _BESIDE_ZRAY or any(each.endswith(".dist-info") for each in os.listdir(root))
    except OSError:
        return False


def autoreloaded(since: float) -> dict[str, str]:
    """Return the files, modified after a time, whose present text IPython's %autoreload runs.

    It patches the functions of most modules in place, without an import.
    """
    magics = getattr(getattr(ipython(), "magics_manager", None), "registry", {})
    if (reloader := getattr(magics.get("AutoreloadMagics"), "_reloader", None)) is None:
        return {}
    files = {}
    for name, modified in reloader.modules_mtimes.copy().items():
        path = _attributes_of(sys.modules.get(name)).get("__file__") if modified > since else None
        is_own = path and not is_installed(path) and path not in reloader.failed
        if is_own and modified_at(str(path)) == modified:
            files[name] = os.path.abspath(str(path))
    return files


def ipython() -> Any:
    """Return the IPython shell or kernel that runs this program, or None."""
    return getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()


def process_started_at() -> float:
    try:
        with open("/proc/self/stat", "rb") as file:
            ticks = int(file.read().rpartition(b")")[2].split()[19])
    except OSError:
        return 0.0
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age_s - 1  # The kernel rounds both times.


def runs_text(name: str, text: bytes) -> bool:
    """Return whether a module has the functions and the literal constants of a text.

    Python keeps no source, so only this comparison shows an edit between an import and init().
    """
    attributes = _attributes_of(sys.modules.get(name))
    path = attributes.get("__file__", "")
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(text)
            compiled = set(_nested_code(compile(tree, path, "exec", dont_inherit=True)))
    except (SyntaxError, ValueError, RecursionError):
        return False
    codes = (each.__code__ for each in _functions(attributes, name))
    if any(code.co_filename == path and code not in compiled for code in codes):
        return False
    return _has_constants(tree, attributes)


def _functions(attributes: dict[str, Any], module: str) -> Iterator[FunctionType]:
    """Yield the functions among some attributes, behind their decorators, and in their classes."""
    members = [*attributes.values()]
    for cls in [each for each in members if isinstance(each, type) and each.__module__ == module]:
        members += vars(cls).values()
    for each in members:
        is_method = type(each) in (staticmethod, classmethod, property)
        inner = (getattr(each, "__func__", None) or each.fget) if is_method else None
        for candidate in (each, inner, _attributes_of(each).get("__wrapped__")):
            if type(candidate) is FunctionType:
                yield candidate


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _nested_code(each)


def _has_constants(scope: ast.Module | ast.ClassDef, attributes: Mapping[str, Any]) -> bool:
    """Return whether the names that a module or class binds once have their literal values."""
    nodes = [*ast.walk(scope)]
    if any(isinstance(each, ast.alias) and each.name == "*" for each in nodes):
        return True
    stores = Counter(
        each.id for each in nodes if isinstance(each, ast.Name) and type(each.ctx) is ast.Store
    )
    for statement in scope.body:
        match statement:
            case ast.ClassDef(name) if isinstance(cls := attributes.get(name), type):
                if not _has_constants(statement, vars(cls)):
                    return False
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                if value and stores[name] == 1 and _differs(attributes.get(name), value):
                    return False
            case _:
                pass
    return True


def _differs(actual: Any, node: ast.expr) -> bool:
    try:
        literal = ast.literal_eval(node)
        is_cache = literal in ([], {}, None)  # The program fills it.
        return not is_cache and type(actual) in _LITERALS and actual != literal
    except (ValueError, TypeError, RuntimeError):  # It is no literal, or it contains an array.
        return False


def latest_version(definition: Any) -> Any:
    """Return the function or class that has replaced one in its reloaded module, or else itself."""
    found: Any = sys.modules.get(definition.__module__)
    for part in getattr(definition, "__qualname__", "?").split("."):
        found = getattr(found, part, None)
    if type(found).__module__.startswith("zray."):
        found = getattr(found, "__wrapped__", None)  # It is decorated with @zray.remote.
    if isinstance(found, type) and isinstance(definition, type):
        return found
    # functools.wraps() gives a wrapper the name of a function that the module has unwrapped.
    are_functions = type(found) is type(definition) is FunctionType
    is_same = are_functions and found.__code__.co_qualname == definition.__code__.co_qualname
    return found if is_same else definition
