"""Binds the names of by-value classes and functions to the code of one actor (late binding).

cloudpickle identifies a by-value class by a random id, so each run of a script has its own classes,
and a stored enum member of one run differs from the same member in the next. A class therefore also
travels with a Label, which has its name. Bindings is the symbol table in which a journaled actor
looks that name up, for its state, its timers, its archived objects and its arguments alike:

1. The definitions that the actor's class refers to. They are *pinned*: no other run replaces them,
   and a warning names the class of an argument that has other code.
2. The classes that the actor has received or loaded so far. An argument updates their methods.
3. For stored values, the other definitions of the creator's script (script_catalog.py).

A journaled actor marks the labels that it sends, and its callers bind those to their own script.
"""

import contextlib
import gc
import itertools
import json
import logging
import os
import sys
import threading
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping
from enum import Enum, EnumType
from functools import cache, lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary, WeakSet

from zray.errors import SerializationError
from zray.host.stdlib_patches import patch

from . import main_module, older_pickles, sources
from .lazy_imports import resolve_imports
from .snapshots import is_by_reference

_log = logging.getLogger("zray")
_RUN = os.urandom(8)
_WRAPPERS = frozenset(("ActorClass", "RemoteFunction", "_lru_cache_wrapper"))
LIVE, STORED, EXACT = b"", b"s", b"e"
"""The kinds of load: a message, a stored value, and a definition that needs no catalog."""


class Name(NamedTuple):
    """The name of a class or function. Two scripts may both define `__main__.Config`."""

    module: str
    qualname: str
    script: str = ""
    """The file name of the defining script, or "" for the actor's own program."""


class Label(NamedTuple):
    """The name of a by-value class, and the process that has defined it."""

    module: str
    qualname: str
    script: str
    run: bytes
    """The process's random id, and from release 0.4 on a checksum of the class's layout."""

    def is_rival_of(self, other: Label) -> bool:
        """Return whether one program has two classes of this name, and they need to stay apart.

        A notebook has another class each time that a cell runs. With the same layout that is one
        class, because equal values would otherwise differ until a restore merges them.
        """
        layout = self.run[len(_RUN) :]
        return other.run.startswith(self.run[: len(_RUN)]) and (not layout or other.run != self.run)


class Catalog(NamedTuple):
    """The top-level definitions of a script, as script_catalog.py collects them."""

    digest: bytes
    script: str
    pickles: dict[str, bytes | None]
    """None stands for a definition that could not be pickled."""
    nested: list[str]
    """The qualified names of the classes inside its classes."""


class _Load(threading.local):
    kind = LIVE
    is_labelled = False
    """Whether make_class() is creating a class."""


load = _Load()
active: Bindings | None = None
"""The symbol table of the journaled actor that is running in this process."""
catalogs: WeakKeyDictionary[type, Catalog] = WeakKeyDictionary()
"""The catalog that has come with each actor class."""
labels: WeakKeyDictionary[type, Label | None] = WeakKeyDictionary()
rebound: WeakSet[Any] = WeakSet()
"""The classes and functions that the pickle of another one has been bound to."""
unlabelled_names: dict[str, str] = {}
"""The names of the classes that a journal has stored without a Label, by cloudpickle's ids."""
_pinned: WeakKeyDictionary[type, dict[str, set[int]]] = WeakKeyDictionary()
"""The code of each pinned class, before its actor could assign to any variable."""
_scopes = itertools.count()


class Bindings:
    """The symbol table of one version of an actor class."""

    def __init__(self, cls: type) -> None:
        self.catalog = catalogs.get(cls)
        self.scope = b"%d" % next(_scopes)
        """Distinguishes what a cache has loaded under this table."""
        definitions = [*reachable_from(cls)]
        classes = [each for each in definitions if isinstance(each, type)]
        _pinned.update({cls: _code_of(vars(cls)) for cls in classes if cls not in _pinned})
        self.pinned = _by_unique_name(definitions, _full_name)
        self.ambiguous = {*map(_full_name, definitions)} - self.pinned.keys()
        self._unlabelled = _by_unique_name(classes, short_name)
        self._loaded: dict[Name, Any] = {}

    def name_of(self, label: Label) -> Name:
        name = Name(label.module, label.qualname)
        return name if name in self.pinned else self._own(name._replace(script=label.script))

    def _own(self, name: Name) -> Name:
        is_own = self.catalog is not None and name.script == self.catalog.script
        return name._replace(script="") if is_own else name

    def known(self, name: Name) -> Any:
        """Return the definition of a name if it is loaded, or None."""
        pinned = self.pinned.get(Name(name.module, name.qualname))
        return self._loaded.get(self._own(name)) if pinned is None else pinned

    def add(self, name: Name, definition: Any) -> None:
        self._loaded.setdefault(self._own(name), definition)

    def find(self, name: Name) -> Any:
        """Return the current definition of a name, or None."""
        if (found := self.known(name)) is not None:
            return found
        if name.module != "__main__":
            return resolve(sys.modules.get(name.module), name.qualname)
        outer, _dot, inner = name.qualname.partition(".")
        if inner:
            return resolve(self.find(name._replace(qualname=outer)), inner)
        if self.catalog is None or self._own(name).script or not self.catalog.pickles.get(outer):
            return None
        with using(self, EXACT):
            found = older_pickles.loads(self.catalog.pickles[outer] or b"")
        self.add(name, found)
        return found

    def find_unlabelled(self, name: Name) -> Any:
        """Look up a local class, or one of an earlier release. Neither has its qualified name."""
        found = self.find(name)
        found = found if isinstance(found, type) else self._unlabelled.get(name)
        if found is not None or self.catalog is None:
            return found
        nested = [each for each in self.catalog.nested if each.endswith(f".{name.qualname}")]
        return self.find(name._replace(qualname=nested[0])) if len(nested) == 1 else None

    def find_function(self, module: str, code: CodeType) -> FunctionType | None:
        """Look up a function that is stored by value, by the name in its code."""
        name = Name(module, code.co_qualname)
        is_closure = code.co_freevars not in ((), ("__class__",))
        own = None if is_closure or name in self.ambiguous else self.find(name)
        if type(own) is not FunctionType or "<" in name.qualname:
            return None
        if own.__code__.co_qualname != name.qualname:
            return None  # The name stands for a decorator's wrapper.
        rebound.add(own)
        return own

    def check_missing(self, name: Name, *, is_required: bool) -> None:
        """Decide whether the stored definition may stand in for a name that find() lacks."""
        if self.catalog is None or name.module != "__main__" or name.script:
            return
        if name.qualname.partition(".")[0] in self.catalog.pickles and "." not in name.qualname:
            _warn_of_old_definition(name.qualname)
        elif is_required:
            raise missing_name(name.qualname, "the script")


@cache
def _warn_of_old_definition(name: str) -> None:
    _log.warning(
        "zray: a stored value keeps the old code of %s, because the new code uses a global that is"
        " large, a reference or not picklable. To change that, use %s in a method of the actor",
        *(name, name),
    )


def missing_name(name: str, place: str) -> SerializationError:
    return SerializationError(
        f"a value refers to {name}, which {place} does not define in the running code. No state is"
        f" lost: define it there, or add `{name} = <its new name>`, and create the actor again"
    )


def activate(table: Bindings | None) -> None:
    global active
    active = table


@contextlib.contextmanager
def using(table: Bindings | None, kind: bytes = LIVE) -> Generator[None]:
    """Bind the names that are unpickled here in this table. Stored code fetches no source text."""
    outer, outer_kind = active, load.kind
    activate(table)
    load.kind = kind
    try:
        with sources.without_fetch() if kind else contextlib.nullcontext():
            if kind:
                _bind_unlabelled_classes()
            yield
    finally:
        activate(outer)
        load.kind = outer_kind


# -- Names ---------------------------------------------------------------------------------------


def unwrap(value: Any) -> Any:
    """Return the class or function behind @zray.remote or a cache, or else the value itself."""
    return getattr(value, "__wrapped__", value) if type(value).__name__ in _WRAPPERS else value


def resolve(owner: Any, qualname: str) -> Any:
    for part in qualname.split("."):
        owner = unwrap(getattr(owner, part, None))
    return owner


def script_name() -> str:
    return os.path.basename(vars(sys.modules["__main__"]).get("__file__") or "<interactive>")


def short_name(definition: Any) -> Name:
    return Name(definition.__module__, definition.__qualname__)


def _full_name(definition: Any) -> Name:
    label = labels.get(definition) if isinstance(definition, type) else None
    return short_name(definition) if label is None else Name(label.module, label.qualname)


def _by_unique_name(definitions: list[Any], name_of: Callable[[Any], Name]) -> dict[Name, Any]:
    """Index definitions by name. A decorator's wrapper has the name of the function inside it."""
    wrapped = {id(vars(each).get("__wrapped__")) for each in definitions}
    found: dict[Name, list[Any]] = {}
    for each in definitions:
        if id(each) not in wrapped:
            found.setdefault(name_of(each), []).append(each)
    return {name: each[0] for name, each in found.items() if len(each) == 1}


def variables_of(function: FunctionType) -> list[Any]:
    """Return the values that a by-value pickle of a function contains."""
    resolve_imports(function)
    namespace = function.__globals__
    names = sorted(_cloudpickle()._extract_code_globals(function.__code__))
    return [
        *(namespace[name] for name in names if name in namespace),
        *gc.get_referents(*function.__closure__ or ()),
        *(function.__defaults__, function.__kwdefaults__, *vars(function).values()),
    ]


def reachable_from(*roots: Any, skipped: tuple[type, ...] = ()) -> Iterator[Any]:
    """Yield the by-value classes and functions among some values and all that they refer to."""
    pending, skipped = [*roots], (ModuleType, *skipped)
    seen: dict[int, Any] = {}
    while pending:
        value = unwrap(pending.pop())
        kind = type(value)
        if id(value) in seen or issubclass(kind, skipped):
            continue
        seen[id(value)] = value
        if kind is FunctionType or issubclass(kind, type):
            if not is_by_reference(value):
                yield value
                is_class = kind is not FunctionType
                pending += (
                    (*value.__bases__, *vars(value).values()) if is_class else variables_of(value)
                )
        elif not str(kind.__module__).startswith(("zray.", "logging")):  # They reach the runtime.
            pending += filter(gc.is_tracked, gc.get_referents(value))


def code_checksums(cls: type) -> set[int]:
    """Return a checksum for each function and constant of __main__ that a class refers to.

    They detect an edit in a notebook, which has no file. Line numbers and cell names do not count.
    """
    parts: list[Any] = []
    for each in (each for each in reachable_from(cls) if each.__module__ == "__main__"):
        if type(each) is FunctionType:
            parts.append(_without_positions(each.__code__))
            values = _globals_and_defaults(each)
        else:
            values = {name: value for name, value in vars(each).items() if name[:2] != "__"}
        parts += [(each.__qualname__, *pair) for pair in values.items() if _is_constant(pair[1])]
    return {zlib.crc32(ascii(part).encode()) for part in parts}


def _globals_and_defaults(function: FunctionType) -> dict[Any, Any]:
    resolve_imports(function)
    names = _cloudpickle()._extract_code_globals(function.__code__)
    values = {name: function.__globals__.get(name) for name in names}
    return values | dict(enumerate(function.__defaults__ or ())) | (function.__kwdefaults__ or {})


def _code_of(attributes: Mapping[str, Any]) -> dict[str, set[int]]:
    """Hash the methods and the plain data of a class, and those of its helpers, by name."""
    parts = [(name, value) for name, value in attributes.items() if name[:2] != "__"]
    for method, each in attributes.items():
        if type(each) is FunctionType and each.__module__ == "__main__":
            parts.append(("<methods>", method))
    for each in reachable_from(*attributes.values(), skipped=(type,)):
        if each.__module__ != "__main__":
            continue
        name, values = each.__code__.co_qualname, _globals_and_defaults(each).items()
        parts.append((f"{name}()", ascii(_without_positions(each.__code__))))
        parts += [(f"{name}.{key}", value) for key, value in values if value is not None]
    code: dict[str, set[int]] = {}
    checksums: dict[int, int] = {}  # Many methods may use one large global.
    for address, value in {id(value): value for _name, value in parts}.items():
        with contextlib.suppress(TypeError, ValueError, RecursionError):  # It is no plain data.
            checksums[address] = hash(json.dumps(value, sort_keys=True))
    for name, value in parts:
        if id(value) in checksums:
            code.setdefault(name, set()).add(checksums[id(value)])
    return code


def _is_constant(value: Any) -> bool:
    if type(value) is tuple:
        return all(map(_is_constant, value))
    return type(value) in (bool, int, float, str, bytes)


def _without_positions(value: Any) -> Any:
    if type(value) is CodeType:
        constants = [*map(_without_positions, value.co_consts)]
        return value.co_qualname, value.co_code, value.co_names, constants
    return sorted(map(ascii, value)) if type(value) is frozenset else value


# -- The pickles of classes ----------------------------------------------------------------------


def label_reduction(cls: type, make: Any, arguments: Any, *, is_local: bool) -> tuple[Any, Any]:
    """Return the function and the arguments that create a class, with its label if it has one."""
    label = labels.get(cls)
    module = sys.modules.get(cls.__module__)
    if label is None and is_local and resolve(module, cls.__qualname__) is cls:
        run = _RUN + _layout_of(cls)
        label = labels[cls] = Label(cls.__module__, cls.__qualname__, script_name(), run)
    *_rest, class_id, _extra = arguments
    if label is None and class_id in unlabelled_names:
        label = labels[cls] = Label("__main__", unlabelled_names[class_id], "", b"")
    if label is None:
        return make, arguments
    script = None
    if active is not None and active.known(name := active.name_of(label)) is cls:
        script = "" if name in active.pinned else label.script
    return make_class, (make, arguments, (*label,), script)


def _layout_of(cls: type) -> bytes:
    """Return a checksum of the bases, slots, fields and enum members of a class."""
    parts = [[each.__qualname__ for each in cls.__mro__]]
    for name in ("__slots__", "_fields", "__dataclass_fields__", "__members__"):
        value = getattr(cls, name, ())
        parts.append([*map(str, value)] if isinstance(value, tuple | list | Mapping) else [])
    return zlib.crc32(ascii(parts).encode()).to_bytes(4, "big")


def _is_superseded(loaded: type, own: Any, label: Label) -> bool:
    """Return whether a program's present class of a name replaces the one of earlier replies."""
    if not isinstance(own, type) or main_module.is_installed():
        return False
    if isinstance(loaded, EnumType) and isinstance(own, EnumType):
        return loaded.__members__.keys() <= own.__members__.keys()
    return not label.run.startswith(_RUN) or _layout_of(own) == _layout_of(loaded)


def present_definitions(classes: list[type]) -> list[tuple[str, str, Any]]:
    """Return (module, qualname, definition) for the names to which a program has bound a load."""
    names = () if main_module.is_installed() else map(_full_name, classes)
    return [(module, name, resolve(sys.modules.get(module), name)) for module, name, _ in names]


def is_any_redefined(definitions: list[tuple[str, str, Any]]) -> bool:
    return any(
        resolve(sys.modules.get(module), name) is not was for module, name, was in definitions
    )


def make_class(make: Any, arguments: Any, fields: tuple[Any, ...], script: str | None) -> Any:
    """Return the class that a label names here, or create it. Stored pickles name this function.

    Args:
        script: set by a journaled actor. A process of this script, or of any script if it is "",
            uses its own class of that name.
    """
    label, table = Label(*fields), active
    *_rest, class_id, _extra = arguments
    same = _cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_ID.get(class_id)
    members = arguments[3] if make is _cloudpickle()._make_skeleton_enum else {}
    own = None
    if table is not None:
        # A journaled actor may have written the value with older code than the catalog has.
        may_be_old = load.kind == STORED or (load.kind == LIVE and script is not None)
        own = _in_table(table, label, members, may_be_old=may_be_old)
    elif script is not None:
        own = resolve(sys.modules.get(label.module), label.qualname)
        own = own if script in ("", script_name()) or _is_same_enum(own, members) else None
        own = own if same is None or _is_superseded(same, own, label) else None
    if same is not None and own is same:
        return same
    if isinstance(own, type):
        rebound.add(own)
        return own
    load.is_labelled = True
    try:
        cls = make(*arguments)
    finally:
        load.is_labelled = False
    labels.setdefault(cls, label)
    if table is not None:
        table.add(table.name_of(label), cls)
    return cls


def _in_table(table: Bindings, label: Label, members: dict[str, Any], *, may_be_old: bool) -> Any:
    name = table.name_of(label)
    own = table.find(name) if may_be_old else table.known(name)
    if own is None and members and name.script and load.kind != EXACT:
        # The script may have another file name now.
        own = table.find(name._replace(script=""))
        own = own if _is_same_enum(own, members) else None
    other = labels.get(own) if isinstance(own, type) and name not in table.pinned else None
    return None if other is not None and label.is_rival_of(other) else own


def _is_same_enum(own: Any, members: dict[str, Any]) -> bool:
    return isinstance(own, EnumType) and repr(
        {each.name: each.value for each in cast("Any", own)}
    ) == repr(members)


def _enum_conflict(own: type, members: dict[str, Any]) -> SerializationError | None:
    """Return an error if a member, which release 0.2 stored by value, would arrive as another."""
    current: Any = own.__members__ if isinstance(own, EnumType) else {}
    for name, value in members.items():
        names = [each for each, member in current.items() if (member.value == value) is True]
        if names and name not in names:
            return SerializationError(
                f"{own.__name__}({value!r}) was stored as {name}, and is {names[0]} in the new"
                " code: run it once with the earlier values of the members"
            )
    return None


def may_update(
    cls: type, class_id: str | None, attributes: Mapping[str, Any], *, is_from_actor: bool
) -> bool:
    """Return whether the pickle with this id may replace the attributes of a complete class."""
    if load.kind:
        return False
    if cls not in rebound or class_id in (None, tracker_id(cls)):
        return True
    if is_from_actor:
        return False
    if cls not in _pinned and not issubclass(cls, Enum):
        return True
    if cls not in (compared := _compared_with(class_id)):
        compared.add(cls)
        own, sent = _pinned.get(cls) or _code_of(vars(cls)), _code_of(attributes)
        # In a cycle of the pickle, a function has no variables yet.
        if any(own[name] != sent[name] for name in own.keys() & sent.keys()):
            _log.warning(
                "zray: an actor with a journal has received another version of the class %s, and"
                " runs its own version instead. Call zray.upgrade() to give it the new one",
                cls.__qualname__,
            )
    return False


@lru_cache
def _compared_with(_class_id: str) -> WeakSet[type]:
    """Return the classes whose code was compared with that of a received class."""
    return WeakSet()


@cache
def _bind_unlabelled_classes() -> None:
    """Bind the classes in the stored pickles of earlier releases, which call only cloudpickle."""
    original = _cloudpickle()._lookup_class_or_track

    def bind(class_id: str, skeleton: Any) -> Any:
        if not isinstance(skeleton, type):  # cloudpickle tracks a TypeVar in the same table.
            return original(class_id, skeleton)
        is_known = class_id in _cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_ID
        if active is not None and load.kind == STORED and not (load.is_labelled or is_known):
            own = active.find(short_name(skeleton))
            if isinstance(own, type):
                members = skeleton if issubclass(skeleton, Enum) else ()
                if conflict := _enum_conflict(own, {each.name: each.value for each in members}):
                    raise conflict
                rebound.add(own)
                return own
        return original(class_id, skeleton)

    patch("cloudpickle.cloudpickle._lookup_class_or_track", bind)


def tracker_id(definition: Any) -> str:
    """Return the random id by which cloudpickle knows a class or type parameter in any process."""
    class_id: str = _cloudpickle()._get_or_create_tracker_id(definition)
    return class_id


def track(class_id: str | None, definition: Any) -> Any:
    """Return this process's definition with a tracker_id(), or else give this one that id."""
    return _cloudpickle()._lookup_class_or_track(class_id, definition)


@cache
def _cloudpickle() -> Any:
    from cloudpickle import cloudpickle

    return cloudpickle
