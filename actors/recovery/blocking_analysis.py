"""Finds the calls that cannot block, so that group commit needs no snapshot before them.

The technique is rapid type analysis. Code reaches its globals, its arguments, and the members that
it names in the instance and in each reached class. A call cannot block if it reaches only the
user's code, data, and libraries that compute. Anything unknown may block.

Such a call stores only objects of that kind, so the result holds until another kind of call runs.

The load of the arguments can block too, so the verdict must precede it. The analysis therefore
takes the classes and functions that their pickles name, and only the call itself loads them.
"""

import dis
import gc
import logging
import sys
from collections.abc import Callable, Iterable
from enum import Enum
from functools import lru_cache
from itertools import compress
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, NamedTuple

from zray.actor import METHOD_OPTIONS
from zray.host import interpreter
from zray.protocol import knobs, outcome
from zray.protocol.arguments import StoredValues, unpack_record
from zray.protocol.ids import ObjectId
from zray.protocol.method_names import END_TIMER, KEEP_TIMER
from zray.serialization import blob
from zray.serialization.containers import CONTAINERS
from zray.serialization.lazy_imports import LazyImport
from zray.serialization.named_code import may_name_code, named_in
from zray.serialization.snapshots import immutable_base
from zray.serialization.start_hook import attributes_of

from ..actor_call import ActorCall
from ..methods.background_work import live_work, owned_by
from ..methods.bytecode import has_while_loop
from ..methods.instance import Instance
from ..methods.references import is_users_module
from .recorded_clocks import monotonic as _now

_COMPUTING = frozenset((
    "abc", "annotated_types", "array", "base64", "bisect", "builtins", "collections", "copy",
    "copyreg", "dataclasses", "datetime", "decimal", "enum", "fractions", "functools", "hashlib",
    "heapq", "itertools", "json", "logging", "math", "numpy", "operator", "pydantic",
    "pydantic_core", "random", "re", "reprlib", "statistics", "string", "struct", "time", "torch",
    "types", "typing", "uuid", "zlib", "zoneinfo",
))  # fmt: skip
_DATA_LOADERS = tuple(
    f"zray.serialization.{name}" for name in ("arrays", "enum_members", "sentinels", "tensors")
)
_DISTRIBUTED = ("torch.distributed", "torch.multiprocessing", "torch.nn.parallel", "torch.utils")
_REFLECTION = ("attrgetter", "methodcaller", "__dict__", "__getattribute__", "__globals__")
_BLOCKING_MEMBERS = frozenset(("sleep", *_REFLECTION))
_BLOCKING_GLOBALS = frozenset((
    "sleep", "open", "input", "breakpoint", "eval", "exec", "getattr", "globals", "vars",
    "__import__", "SystemExit", *_REFLECTION,
))  # fmt: skip
_BLOCKING_OPCODES = frozenset(("GET_AWAITABLE", "GET_AITER", "IMPORT_NAME"))
_COMMON_PATH_MEMBERS = ("copy", "info")
"""These members of Path count as computation, because dicts and loggers have the same names."""
_HOOKS = ("__init__", "__ray_", "__zray_", "__getstate__", "__setstate__", "__del__")
"""No expression calls these methods of the actor without naming them."""
_SCHEMA = ("__pydantic_core_schema__", "__pydantic_decorators__", "__pydantic_fields__")
"""These attributes of a pydantic model hold its validators and default factories."""
_CONTAINERS = frozenset((*CONTAINERS, MappingProxyType))
_SLACK = 100_000
"""One search may visit this many more objects than the state has bytes."""
_OVERHEAD_RATIO = 2
"""A new analysis starts once snapshots have taken this multiple of the last one's time."""


class _MayBlockError(Exception):
    """The search has reached something that may block."""


class BlockingAnalysis:
    """The analysis of one actor. Its methods run only between two calls.

    Args:
        read_held: returns the blob of a stored object, or None if the worker must first ask for it.
    """

    def __init__(
        self, instance: Instance, read_held: Callable[[ObjectId], bytes | memoryview | None]
    ) -> None:
        self._instance, self._read_held = instance, read_held
        self._reach: _Reach | None = None
        self._blocking: set[str] = set()
        self.state_bytes = 0
        self.debt_s = 0.0
        """The time that snapshots must take before the next analysis (the ski-rental rule)."""
        self.has_only_computed = False
        """Whether that is proven or declared of the last call."""

    def declaration(self, call: ActorCall) -> bool | None:
        """Return the `may_block` of a call's method."""
        name = call.method if type(call.method) is str else call.target.name
        return _may_block(getattr(type(self._instance.value), name, None))

    def on_unchecked_call(self, call: ActorCall) -> None:
        """Drop the result if a finished call may have stored an object that blocks."""
        self.cannot_block(call, may_begin=False)

    def cannot_block(self, call: ActorCall, *, may_begin: bool = True) -> bool:
        reach, data = self._reach, call.arguments
        is_plain = call.returns >= 0 and data[0] == outcome.PICKLE and not may_name_code(data)
        if is_plain and reach is not None and call.method in reach.methods:
            return True  # The call before it has left `has_only_computed` set.
        if self._only_stores_timer(call):
            self.has_only_computed = True
            return True
        is_declared = call.returns >= 0 and self.declaration(call) is False
        # A declared method may store anything, so the result outlasts only one that is proven too.
        if self._reach is not None or (may_begin and not is_declared and self.debt_s <= 0):
            self._analyze(call)
        self.has_only_computed = is_declared or self._reach is not None
        return self.has_only_computed

    def _only_stores_timer(self, call: ActorCall) -> bool:
        """Return whether a call adds or removes a kept timer, and runs none of the user's code."""
        name = call.method if type(call.method) is str else call.target.name
        try:
            return name == END_TIMER or (name == KEEP_TIMER and not self._code_in(call.arguments))
        except Exception:  # The arguments may name code that fails to load.
            return False

    def _analyze(self, call: ActorCall) -> None:
        name = call.method if type(call.method) is str else call.target.name
        reach, self._reach = self._reach, None
        if name in self._blocking or call.returns < 0 or not interpreter.is_known:
            return
        if reach is not None:
            self._reach = self._extend(reach, name, call.arguments)
            return
        started_at = _now()
        self._reach = self._extend(None, name, call.arguments)
        self.debt_s = (_now() - started_at) * _OVERHEAD_RATIO

    def _extend(self, reach: _Reach | None, name: str, arguments: bytes) -> _Reach | None:
        value, tasks = self._instance.value, self._instance.info.tasks or ()
        try:
            code = self._code_in(arguments)
            if reach is not None and name in reach.methods and not code:
                return reach
            if not hasattr(type(value), name):
                return None
            if reach is None:
                if any(not each.done() for each in tasks) or owned_by(
                    value, live_work(()), is_shared=False
                ):
                    return None  # A method may poll for their results.
                reach = _Reach(self._instance)
            reach.budget = self.state_bytes + _SLACK
            reach.search(code)
            self._blocking.add(name)
            reach.add_method(name)
            self._blocking.remove(name)
        except Exception:  # The search reads the program's objects, which may raise anything.
            return None
        return reach

    def _code_in(self, arguments: bytes) -> list[Any]:
        """Return the code that the arguments of a call name, or raise if their load may wait."""
        if arguments[0] in outcome.VALUES:
            named = named_in(arguments)
        else:
            record = unpack_record(arguments)
            if record.nested:
                raise _MayBlockError
            entries = (None, record.values), *record.entries.values()
            named = [code for entry in entries for code in named_in(self._blob_of(*entry))]
        return named and [e for e in named if getattr(e, "__module__", "") not in _DATA_LOADERS]

    def _blob_of(self, object_id: ObjectId | None, data: Any) -> bytes | memoryview:
        if type(data) is bytes and data[0] in outcome.VALUES:
            return data
        fields: Any = (object_id or b"", data) if type(data) is bytes else data
        stored = StoredValues(*fields)
        if (view := self._read_held(stored.object_id)) is None:
            raise _MayBlockError
        return view[stored.start :]


def _may_block(function: Any) -> bool | None:
    return getattr(getattr(function, METHOD_OPTIONS, None), "may_block", None)


class _Reach:
    """The code that some calls can run: a least fixed point. It keeps none of their data alive."""

    def __init__(self, instance: Instance) -> None:
        self._value_id, self._cls = id(instance.value), type(instance.value)
        self._namespaces: list[Callable[[], Any]] = [lambda: attributes_of(instance.value)]
        self._code: dict[int, Any] = {}
        self._names: set[str] = set()
        self.methods: set[str] = set()
        self.budget = 0

    def add_method(self, name: str) -> None:
        if name not in self.methods:
            self.search([self._cls, *self._add_names([name])])
            self.methods.add(name)

    def search(self, level: list[Any]) -> None:
        """Search breadth-first, or raise _MayBlockError."""
        seen: dict[int, Any] = {self._value_id: None}
        while level:
            self.budget -= len(level)
            if self.budget < 0:
                raise _MayBlockError
            kinds, following = {*map(type, level)} - blob.PLAIN, list[Any]()
            for each in compress(level, map(kinds.__contains__, map(type, level))) if kinds else ():
                if id(each) not in seen and id(each) not in self._code:
                    seen[id(each)] = each
                    following += self._successors(each)
            level = following

    def _successors(self, value: Any) -> Iterable[Any]:
        kind = type(value)
        if kind in _CONTAINERS:
            return gc.get_referents(value)
        if issubclass(kind, logging.Logger):
            return ()
        if issubclass(kind, type | ModuleType):
            self._code[id(value)] = value
            return self._of_class(value) if issubclass(kind, type) else self._of_module(value)
        if kind is FunctionType:
            return self._of_function(value)
        if kind is LazyImport:
            raise _MayBlockError
        if kind is BuiltinFunctionType:
            if value.__name__ in _BLOCKING_GLOBALS:
                raise _MayBlockError
            return [value.__self__]
        is_array = issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ()))
        hidden = [value.tolist()] if is_array and value.dtype.hasobject else ()
        return [kind, *gc.get_referents(value), *hidden]

    def _of_module(self, module: ModuleType) -> list[Any]:
        if not _is_computing(module.__name__):
            return self._add_namespace(lambda: vars(module))
        parts = {name: each for name, each in vars(module).items() if type(each) is ModuleType}
        own = {k: v for k, v in parts.items() if v.__name__ == f"{module.__name__}.{k}"}
        return self._add_namespace(lambda: own)

    def _of_class(self, cls: type) -> list[Any]:
        if cls.__name__ in _BLOCKING_GLOBALS:
            raise _MayBlockError
        if cls.__module__.partition(".")[0] not in _COMPUTING and (base := immutable_base(cls)):
            # An immutable value is data, but a subclass may add I/O, as Path does to PurePath.
            names = {*dir(cls)}.difference(dir(base), _COMMON_PATH_MEMBERS)
            added = {name: open for name in names if name[0] != "_"}
            return self._add_namespace(lambda: added)
        if _is_computing(cls.__module__):
            return []
        # A library's base class may call any method, as torch calls forward().
        bases = {each.__module__ for each in cls.__mro__} - {"builtins", "abc", "typing"}
        has_callbacks = any(map(_is_computing, bases))
        # A function computes the annotations. Its closure has the whole class.
        skipped = ("__annotate", *_HOOKS * (cls in self._cls.__mro__))
        implicit = [
            each
            for name, each in vars(cls).items()
            if name in _SCHEMA or (callable(each) and (has_callbacks or name[:2] == "__"))
            if not name.startswith(skipped)
        ]
        if issubclass(cls, Enum):  # A pickle names only the class of a member.
            implicit += cls.__members__.values()
        return [type(cls), *cls.__bases__, *implicit, *self._add_namespace(lambda: vars(cls))]

    def _of_function(self, function: Any) -> list[Any]:
        if _may_block(function):
            raise _MayBlockError
        wrapped, variables = vars(function).get("__wrapped__"), function.__globals__
        # functools.wraps() gives a wrapper the module of its target.
        module = function.__module__ if wrapped is None else variables.get("__name__")
        if _is_computing(str(module)):
            return [wrapped]
        summary = _summary_of(function.__code__)
        used = (variables.get(name, function.__builtins__.get(name)) for name in summary.globals)
        bound = function.__closure__, function.__defaults__, function.__kwdefaults__
        return [*used, *bound, *self._add_names(summary.members)]

    def _add_namespace(self, read: Callable[[], Any]) -> list[Any]:
        self._namespaces.append(read)
        return [*map(read().get, self._names)]

    def _add_names(self, names: Iterable[str]) -> list[Any]:
        new = {*names} - self._names
        self._names |= new
        return [each for read in self._namespaces if new for each in map(read().get, new)]


@lru_cache(maxsize=knobs.memoized(1024))
def _is_computing(module: str) -> bool:
    """Return True for a library that computes, or False for the user's code, or else raise."""
    if is_users_module(module):
        return False
    if module.partition(".")[0].lstrip("_") not in _COMPUTING or module.startswith(_DISTRIBUTED):
        raise _MayBlockError
    return True


class _Summary(NamedTuple):
    globals: set[str]
    members: set[str]


@lru_cache(maxsize=knobs.memoized(1024))
def _summary_of(code: CodeType) -> _Summary:
    """Return the names that a function and its nested functions use, or raise _MayBlockError."""
    if has_while_loop(code):  # It may poll a clock.
        raise _MayBlockError
    summary = _Summary(set(), set())
    for each in dis.get_instructions(code):
        if each.opname in _BLOCKING_OPCODES:
            raise _MayBlockError
        if each.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            summary.globals.add(each.argval)
        elif each.opcode in dis.hasname:
            summary.members.add(each.argval)
        elif type(each.argval) is CodeType:
            for own, nested in zip(summary, _summary_of(each.argval), strict=True):
                own.update(nested)
    if summary.members & _BLOCKING_MEMBERS:
        raise _MayBlockError
    return summary
