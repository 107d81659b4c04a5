"""Finds the calls that cannot block, so that group commit needs no snapshot before them.

The technique is rapid type analysis. Code reaches its globals, its arguments, and the members that
it names in the instance and in each reached class. A call cannot block if it reaches only the
user's code, data, and libraries that compute. Anything unknown may block.

Such a call stores only objects of that kind, so the result holds until another kind of call runs.
"""

from __future__ import annotations

import dis
import gc
import io
import logging
import pickle
import sys
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import compress, repeat
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any, NamedTuple

from zray.protocol import knobs, outcome
from zray.serialization import blob, class_cache
from zray.serialization.start_hook import attributes_of

from ..actor_call import ActorCall
from ..methods.background_work import live_work, owned_by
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
_ARRAY_LOADERS = ("zray.serialization.arrays", "zray.serialization.tensors")
_DISTRIBUTED = ("torch.distributed", "torch.multiprocessing", "torch.nn.parallel", "torch.utils")
_REFLECTION = ("attrgetter", "methodcaller", "__dict__", "__getattribute__", "__globals__")
_BLOCKING_MEMBERS = frozenset(("sleep", *_REFLECTION))
_BLOCKING_GLOBALS = frozenset((
    "sleep", "open", "input", "breakpoint", "eval", "exec", "getattr", "globals", "vars",
    "__import__", "SystemExit", *_REFLECTION,
))  # fmt: skip
_BLOCKING_OPCODES = frozenset(("GET_AWAITABLE", "GET_AITER", "IMPORT_NAME"))
_HOOKS = ("__init__", "__ray_", "__zray_", "__getstate__", "__setstate__", "__del__")
"""No expression calls these methods of the actor without naming them."""
_SCHEMA = ("__pydantic_core_schema__", "__pydantic_decorators__", "__pydantic_fields__")
"""These attributes of a pydantic model hold its validators and default factories."""
_CONTAINERS = frozenset((list, tuple, dict, set, frozenset, MappingProxyType))
_SLACK = 100_000
"""One search may visit this many more objects than the state has bytes."""
_OVERHEAD_RATIO = 2
"""A new analysis starts once snapshots have taken this multiple of the last one's time."""


class _MayBlockError(Exception):
    """The search has reached something that may block."""


class BlockingAnalysis:
    """The analysis of one actor. Its methods run only between two calls."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._reach: _Reach | None = None
        self._blocking: set[str] = set()
        self.state_bytes = 0
        self.debt_s = 0.0
        """The time that snapshots must take before the next analysis (the ski-rental rule)."""

    @property
    def has_result(self) -> bool:
        """Whether the last call is known to have only computed."""
        return self._reach is not None

    def on_unchecked_call(self, call: ActorCall) -> None:
        """Drop the result if a finished call may have stored an object that blocks."""
        if self._reach is not None:
            self.cannot_block(call)

    def cannot_block(self, call: ActorCall) -> bool:
        reach, self._reach, data = self._reach, None, call.arguments
        name = call.method if type(call.method) is str else call.target.name
        if name in self._blocking or call.returns < 0 or data[0] not in outcome.VALUES:
            return False
        has_objects = pickle.STACK_GLOBAL in data or pickle.EXT2 in data
        if reach is not None and name in reach.methods and not has_objects:
            self._reach = reach
            return True
        if (reach is None and self.debt_s > 0) or len(data) > self.state_bytes + _SLACK:
            return False
        started_at, is_new = _now(), reach is None
        self._reach = self._extend(reach, name, data)
        if is_new:
            self.debt_s = (_now() - started_at) * _OVERHEAD_RATIO
        return self._reach is not None

    def _extend(self, reach: _Reach | None, name: str, arguments: bytes) -> _Reach | None:
        value, tasks = self._instance.value, self._instance.info.tasks or ()
        if not hasattr(type(value), name):
            return None
        try:
            if reach is None:
                if any(not each.done() for each in tasks) or owned_by(
                    value, live_work(()), is_shared=False
                ):
                    return None  # A method may poll for their results.
                reach = _Reach(self._instance)
            reach.budget = self.state_bytes + _SLACK
            reach.add_arguments(arguments)
            self._blocking.add(name)
            reach.add_method(name)
            self._blocking.remove(name)
        except Exception:  # The call itself reports arguments that do not load.
            return None
        return reach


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
            self._search([self._cls, *self._add_names([name])])
            self.methods.add(name)

    def add_arguments(self, data: bytes) -> None:
        """Load a copy of the arguments, and check each class or function before it runs."""
        if pickled := blob.pickle_in(data):
            self._search(class_cache.classes_in(pickled))
            self._search([_Unpickler(pickled, self._search).load()])

    def _search(self, level: list[Any]) -> None:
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
        if _is_computing(cls.__module__):
            return []
        # A library's base class may call any method, as torch calls forward().
        bases = {each.__module__ for each in cls.__mro__} - {"builtins", "abc", "typing"}
        has_callbacks, skipped = any(map(_is_computing, bases)), _HOOKS * (cls in self._cls.__mro__)
        implicit = [
            each
            for name, each in vars(cls).items()
            if name in _SCHEMA or (callable(each) and (has_callbacks or name[:2] == "__"))
            if not name.startswith(skipped)
        ]
        return [type(cls), *cls.__bases__, *implicit, *self._add_namespace(lambda: vars(cls))]

    def _of_function(self, function: Any) -> list[Any]:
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


class _Unpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, check: Callable[[list[Any]], None]) -> None:
        super().__init__(io.BytesIO(pickled), buffers=repeat(b""))
        self._check = check

    def find_class(self, module: str, name: str, /) -> Any:
        if module in _ARRAY_LOADERS:
            return lambda *_arguments: None  # This skips the copy of an array.
        if module not in sys.modules:
            raise _MayBlockError
        self._check([found := super().find_class(module, name)])
        return found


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
    summary, instructions = _Summary(set(), set()), [*dis.get_instructions(code)]
    for_loops = {each.offset for each in instructions if each.opname == "FOR_ITER"}
    for each in instructions:
        # A `while` loop may poll a clock.
        is_while = "BACKWARD" in each.opname and each.argval not in for_loops
        if is_while or each.opname in _BLOCKING_OPCODES:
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
