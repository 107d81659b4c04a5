"""Resolves each module `ray.x` to `zray.x`, or to a module of shims.

`ray.x` is the same object as `zray.x`, so no module is loaded twice and pickles name only zray.
`ray` itself is a separate module, because its version is one of Ray's.
"""

import importlib
import importlib.util
import sys
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import zray
from zray.alias import activation, shims, variables
from zray.alias.import_hooks import importlib_callers

_LIBRARIES = ("air", "data", "llm", "rllib", "serve", "train", "tune", "workflow")
_SHIM_MODULES = {
    name.rsplit(".", depth)[0] for name in shims.MODULES for depth in range(name.count(".") + 1)
}
"""The modules that have shims, and all their parent packages."""


def initialize_alias(name: str) -> None:
    """Make the package `ray` an alias of zray. The package calls this while it is imported."""
    module = sys.modules[name]
    _add_shims(module)
    vars(module).update(
        __path__=[],  # An uninstalled Ray may have left directories next to the alias.
        __all__=list(zray.__all__),
        __dir__=lambda: sorted({*vars(module), *dir(zray)}),
    )
    if name == "ray":
        activation.install_as_ray()
        variables.export_job_config()
        # The path finder would load the files of zray.util again as ray.util.*, so it comes later.
        if _FINDER not in sys.meta_path:
            sys.meta_path.insert(0, _FINDER)


class _Finder:
    """Finder and loader for the submodules of `ray`."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        if not name.startswith("ray."):
            return None
        if _is_in_zray(name):
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        callers = importlib_callers()
        is_probe = "_find_and_load" not in callers
        # A few shims live in ray.data and ray.train, but a probe must not find these libraries.
        if name in _SHIM_MODULES and not (is_probe and _is_library(name)):
            return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]
        if is_probe:
            return None
        # `from ray import tune` replaces an error that names the module with its own.
        missing = None if "_handle_fromlist" in callers else name
        raise ModuleNotFoundError(_why_missing(name), name=missing)

    def create_module(self, _spec: ModuleSpec) -> None:
        return None  # Python would overwrite the __spec__ of a module returned here.

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if not _is_in_zray(name):
            _add_shims(module)
            return
        target = importlib.import_module(f"z{name}")
        for attribute, value in shims.MODULES.get(name, {}).items():
            vars(target).setdefault(attribute, value)
        # Another thread that waits for this import already holds the placeholder.
        vars(module)["__getattr__"] = partial(getattr, target)
        sys.modules[name] = target
        for child in _SHIM_MODULES:
            if child.rpartition(".")[0] == name:
                importlib.import_module(child)  # zray's module cannot import it on first use.


_FINDER = _Finder()


def _is_in_zray(name: str) -> bool:
    if f"z{name}" in sys.modules:
        return True
    parent = sys.modules.get("z" + name.rpartition(".")[0])
    if not hasattr(parent, "__path__") or _reason_in_zray(name):
        return False
    return importlib.util.find_spec(f"z{name}") is not None


def _reason_in_zray(name: str) -> str:
    parent, _dot, last = name.rpartition(".")
    return str(getattr(sys.modules.get(f"z{parent}"), "_NOT_HERE", {}).get(last, ""))


def _is_library(name: str) -> bool:
    return name.split(".")[1] in _LIBRARIES


def _why_missing(name: str) -> str:
    reason = _reason_in_zray(name)
    if _is_library(name):
        reason = "Tune, Train, Data, Serve and RLlib are not provided"
    return f"{name} is not available, because `ray` is an alias of zray here" + (
        f": {reason}" if reason else ""
    )


def _add_shims(module: ModuleType) -> None:
    values = shims.MODULES.get(module.__name__, {})
    names = [*values, *shims.REEXPORTS.get(module.__name__, {})]
    vars(module).update(values, __all__=[name for name in names if not name.startswith("_")])
    vars(module)["__getattr__"] = partial(_load_attribute, module)


def _load_attribute(module: ModuleType, attribute: str) -> Any:
    """Resolve an attribute of `ray` or of a module of shims when it is first used."""
    name = f"{module.__name__}.{attribute}"
    if attribute.startswith("__"):
        raise AttributeError(f"module {module.__name__!r} has no attribute {attribute!r}")
    if module.__name__ == "ray" and attribute in zray._MODULE_OF:
        value = getattr(zray, attribute)
    elif (target := shims.REEXPORTS.get(module.__name__, {}).get(attribute)) is not None:
        value = getattr(importlib.import_module(target), attribute)
    elif _FINDER.find_spec(name) is not None:
        value = importlib.import_module(name)
    else:
        raise AttributeError(_why_missing(name))
    vars(module)[attribute] = value
    return value
