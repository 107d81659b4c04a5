"""Import hooks for modules that have moved, and for modules of Ray that zray lacks.

Both hooks are in one finder at the end of sys.meta_path, so they cost a normal import nothing.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any

from zray.compat.moved_modules import MOVED


class _Finder:
    """Finder and loader for the modules that no other finder has found."""

    def find_spec(self, name: str, _path: Any = None, _target: Any = None) -> ModuleSpec | None:
        """Redirect a moved module, and explain a missing one that its package lists in _NOT_HERE.

        Raises:
            ModuleNotFoundError: for example for ``from zray import serve``. A probe with
                importlib.util.find_spec() gets None instead.
        """
        if name in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        package, _dot, last = name.rpartition(".")
        if package.startswith("zray"):
            reasons = getattr(sys.modules.get(package), "_NOT_HERE", {})
            if last in reasons and "_find_and_load" in (callers := importlib_callers()):
                # `from package import name` replaces an error that names the module with its own.
                module = None if "_handle_fromlist" in callers else name
                raise ModuleNotFoundError(f"{package} has no {last}: {reasons[last]}", name=module)
        return None

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        # The import system returns whatever sys.modules holds when this method ends.
        name = placeholder.__name__
        sys.modules[name] = importlib.import_module(MOVED[name])


def importlib_callers() -> list[str]:
    """Return the functions of the import system that have directly called the finder."""
    names: list[str] = []
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_code.co_filename == "<frozen importlib._bootstrap>":
        names.append(frame.f_code.co_name)
        frame = frame.f_back
    return names


def install() -> None:
    """Install the hooks."""
    sys.meta_path.append(_Finder())


def as_package(name: str, *submodules: str) -> None:
    """Make a module importable as its own submodules, as in ``zray.dag.input_node``.

    Args:
        name: the name of the calling module.
        submodules: the submodules that Ray has under that name.
    """
    module = sys.modules[name]
    module.__path__ = []  # Python looks for submodules only in packages.
    for submodule in submodules:
        sys.modules[f"{name}.{submodule}"] = module
        setattr(module, submodule, module)
