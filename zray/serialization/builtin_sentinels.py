"""Keeps the identity of each built-in `sentinel` (PEP 661) across processes and runs.

pickle looks a sentinel up by its name in its module. That fails for a sentinel of the script, of a
class body or of a function, and for one whose variable has another name. zray sends such a sentinel
with its *paths*: the dotted names that lead to it in its module. The receiver looks the paths up in
its own table and its own copy of the module. If both lack them, the receiver creates the sentinel.

A sentinel in a local variable has no path. A program numbers those in the order in which it first
sends them, so that its next run gives them the same paths. A worker gives them random paths,
because different workers must not confuse theirs.
"""

import gc
import importlib
import os
import sys
from collections import Counter
from collections.abc import Iterator
from types import FunctionType
from typing import Any, NamedTuple

from zray.protocol import knobs

from . import bindings, main_module
from .snapshots import is_by_reference

_NUMBERED_MAX = knobs.tunes(256)
"""A program numbers this many sentinels without a path. Later ones get random paths."""
_LOCAL = "<locals>."


class _Identity(NamedTuple):
    """The arguments of load()."""

    module: str
    name: str
    text: str
    """The sentinel's repr()."""
    paths: tuple[str, ...]
    """The first path is the main one. The others are variables that may hold another value."""
    is_imported: bool
    """Whether every process imports the module, and has the sentinel there."""


_by_path: dict[tuple[str, str], Any] = {}
_by_id: dict[int, tuple[Any, _Identity]] = {}
"""The sentinels that this process has sent or received. A sentinel has no weak references."""
_numbered: Counter[tuple[str, str]] = Counter()
_sweep_at = _NUMBERED_MAX


def reduce(value: Any) -> tuple[Any, ...] | None:
    """Return the reduction of a sentinel, or None if pickle finds it under its name."""
    if id(value) not in _by_id:
        name = str(value.__module__)
        module = sys.modules.get(name)
        is_imported = name != "__main__" and module is not None and is_by_reference(module)
        if is_imported and bindings.resolve(module, value.__name__) is value:
            return None
        paths = [path for path, each in _paths_in(name).items() if each is value]
        is_imported &= bool(paths)
        paths.sort(key=lambda path: path.rpartition(".")[2] != value.__name__)
        paths = paths or [_new_local_path(name, value.__name__)]
        _add(value, _Identity(name, value.__name__, repr(value), (*paths,), is_imported))
    return load, (*_by_id[id(value)][1],)


def load(module: str, name: str, text: str, paths: tuple[str, ...], is_imported: bool) -> Any:
    """Return this process's sentinel with these paths. Stored pickles name this function."""
    found = _match(name, [_by_path.get((module, path)) for path in paths])
    if found is None and not paths[0].startswith(_LOCAL):
        if is_imported:
            importlib.import_module(module)
        found = _match(name, [*map(_paths_in(module).get, paths)])
    if found is None:
        if is_imported:
            raise bindings.missing_name(paths[0], f"module {module}")
        made: Any = sentinel(name, repr=text)
        made.__module__ = module
        found = _by_path.setdefault((module, paths[0]), made)  # Another thread may load it too.
    if id(found) not in _by_id:
        _add(found, _Identity(module, name, text, paths, is_imported))
    return found


def _match(name: str, candidates: list[Any]) -> Any:
    """Return the sentinel at the main path, or else one with this name at another path."""
    main, *others = candidates
    return main or next((each for each in others if each and each.__name__ == name), None)


def _add(value: Any, identity: _Identity) -> None:
    if len(_by_id) >= _sweep_at:
        _forget_unused()
    _by_id[id(value)] = value, identity
    _by_path.update({(identity.module, path): value for path in identity.paths})
    if identity.module == "__main__" and identity.name in identity.paths:
        main_module.sentinels[identity.name] = value


def _forget_unused() -> None:
    """Drop the local sentinels that only the tables have. A function may create one per call."""
    global _sweep_at
    for address, entry in _by_id.copy().items():
        module, _name, _text, (path, *_others), _is_imported = entry[1]
        # The three references are those of the two tables and of the argument.
        if path.startswith(_LOCAL) and sys.getrefcount(entry[0]) <= 3:
            _by_id.pop(address, None)
            _by_path.pop((module, path), None)
    _sweep_at = max(_NUMBERED_MAX, 2 * len(_by_id))


def _new_local_path(module: str, name: str) -> str:
    while not main_module.is_installed() and _numbered.total() < _NUMBERED_MAX:
        _numbered[module, name] += 1
        path = f"{_LOCAL}{name}#{_numbered[module, name]}"
        if (module, path) not in _by_path:
            return path
    return f"{_LOCAL}{name}#{os.urandom(8).hex()}"


def _paths_in(module: str) -> dict[str, Any]:
    """Return the sentinels of a module by path, the outermost first.

    A scope leads to a sentinel by each of its variables, and by the sentinel's own name if no other
    sentinel of the scope has that name. A path thus survives the renaming of a variable.
    """
    paths: dict[str, Any] = {}
    scopes: list[tuple[str, dict[str, Any], tuple[int, ...]]]
    scopes = [("", {**getattr(sys.modules.get(module), "__dict__", {})}, ())]
    for prefix, variables, outer in scopes:  # The list grows during the loop.
        own = {k: v for k, v in variables.items() if type(v) is sentinel and v.__module__ == module}
        names = Counter(each.__name__ for each in {*own.values()})
        unique = {each.__name__: each for each in own.values() if names[each.__name__] == 1}
        paths |= {f"{prefix}{name}": each for name, each in (unique | own).items()}
        for name, value in variables.items():
            inner = bindings.unwrap(value)
            if id(inner) not in outer and (members := dict(_members_of(inner, module))):
                scopes.append((f"{prefix}{name}.", members, (*outer, id(inner))))
    return paths


def _members_of(value: Any, module: str) -> Iterator[tuple[str, Any]]:
    """Yield the attributes of a module's class, or the sentinels that its function holds."""
    if type(value) in (classmethod, staticmethod):
        value = value.__func__
    if issubclass(type(value), type) and value.__module__ == module:
        yield from vars(value).copy().items()
    elif type(value) is FunctionType and value.__module__ == module:
        held = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
        held += gc.get_referents(*value.__closure__ or ())
        if "__wrapped__" in vars(value):
            yield "__wrapped__", vars(value)["__wrapped__"]
        for index, each in enumerate(each for each in held if type(each) is sentinel):
            yield f"{each.__name__}#{index}", each
