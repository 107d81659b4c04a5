"""Inspects the modules that a driver has imported: which are the user's, and what code they run."""

import contextlib
import marshal
import os
import sys
import time
import warnings
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source
from itertools import accumulate
from types import CodeType, FunctionType
from typing import Any

from zray.host import source_finder
from zray.host.boot_clock import boot_time
from zray.host.paths import modified_at
from zray.host.source_finder import is_installed
from zray.serialization.lazy_imports import declared_modules
from zray.serialization.module_sources import find_module, is_library
from zray.serialization.source_records import Source

_PYC_HEADER_BYTES = 16
_BESIDE_ZRAY = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))


def own_modules(folder: str) -> dict[str, str]:
    """Return the file of each imported module that no installer has put in its place.

    A lazy import counts from its declaration, because only a worker may ever resolve it.

    Args:
        folder: the script's folder. Its modules count whatever else it contains.
    """
    has_installer = cache(_has_installer)
    files = {}
    loaded = {name: _attributes_of(module) for name, module in sys.modules.copy().items()}
    for name, attributes in (_declared() | loaded).items():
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


def _declared() -> dict[str, dict[str, Any]]:
    """Return the attributes that the lazily imported modules and their packages would have."""
    found: dict[str, dict[str, Any]] = {}
    for declared in declared_modules():
        for name in accumulate(declared.split("."), "{}.{}".format):
            if name in sys.stdlib_module_names or (spec := find_module(name)) is None:
                break
            is_package = spec.submodule_search_locations is not None
            found[name] = {"__name__": name, "__file__": spec.has_location and spec.origin}
            found[name] |= {"__path__": ()} if is_package else {}
    return found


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
    reloader: Any = getattr(magics.get("AutoreloadMagics"), "_reloader", None)
    if not (hasattr(reloader, "modules_mtimes") and hasattr(reloader, "failed")):
        if "AutoreloadMagics" in magics:
            text = "zray cannot follow this IPython's %autoreload: call importlib.reload() instead"
            warnings.warn(text, stacklevel=1)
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
    """Return the end of the clock tick in which this process has started."""
    try:
        with open("/proc/self/stat", "rb") as file:
            ticks = int(file.read().rpartition(b")")[2].split()[19])
    except OSError:
        return 0.0
    age_s = boot_time() - (ticks + 1) / os.sysconf("SC_CLK_TCK")
    return time.time() - age_s


def is_edited(current: Source, started_at: float) -> bool:
    """Return whether anything shows that a file has other code than its module has run.

    The import hook has the text of each import since `import zray`. For any other module whose file
    has changed since the start of this process, the bytecode cache has the imported code. Without
    that cache, the evidence is the text at `import zray`, and the code of the module's functions.
    """
    name, path = current.name, current.path
    if (text := source_finder.texts.get(path)) is not None:
        return not current.is_same_code(Source(name, path, text))
    attributes = _attributes_of(sys.modules.get(name))
    if type(attributes.get("__loader__")) is not SourceFileLoader:
        return False  # Another loader, such as pytest's, has a cache of its own.
    try:
        if os.stat(path).st_ctime <= started_at:
            return False
        with warnings.catch_warnings(action="ignore"):
            code = compile(current.text, path, "exec", dont_inherit=True)
    except OSError:
        return False
    except SyntaxError, ValueError:
        return True
    is_earlier, cached = name in source_finder.EARLIER_MODULES, cache_from_source(path)
    is_replaced = is_earlier and modified_at(cached) > source_finder.STARTED_AT
    if not (sys.dont_write_bytecode or is_replaced):
        with contextlib.suppress(OSError, EOFError, ValueError), open(cached, "rb") as file:
            return bool(code != marshal.loads(file.read()[_PYC_HEADER_BYTES:]))
    if (text := source_finder.earlier_texts.get(path)) not in (None, current.text):
        return not current.is_same_code(Source(name, path, text or b""))
    return not _code_in(code).issuperset(_loaded_code(attributes))


def _code_in(code: CodeType) -> set[CodeType]:
    return {code}.union(*(_code_in(each) for each in code.co_consts if type(each) is CodeType))


def _loaded_code(attributes: dict[str, Any]) -> list[CodeType]:
    """Return the code of the functions and methods that a module's file has defined."""
    values = [*attributes.values()]
    values += [x for each in values if issubclass(type(each), type) for x in vars(each).values()]
    codes = (each.__code__ for each in values if type(each) is FunctionType)
    return [each for each in codes if each.co_filename == attributes.get("__file__")]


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
