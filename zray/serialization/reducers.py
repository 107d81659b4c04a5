"""Reducers for types that plain pickle handles badly or not at all, and zray's cloudpickle.

The table of register_serializer() also holds the reducers of torch tensors, Arrow tables, ZeroMQ
frames and the state of web applications. It is private, so the user's own pickle and copy modules
are unaffected.
This module imports cloudpickle only when a value needs it, and no other library before the program
has imported it.
"""

import io
import pickle
import sys
from collections import ChainMap
from collections.abc import Callable, Container
from enum import Enum
from functools import cache, lru_cache, partial, update_wrapper
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any, ClassVar

from zray.compat.moved_modules import forward

from . import (
    class_state,
    code_objects,
    enum_members,
    library_classes,
    main_module,
    sentinels,
    tensors,
    type_statements,
)
from .annotation_filter import HOLDER_MODULES, AnnotationFilter, TrialFilter, is_annotate
from .annotations import annotations_of
from .definitions import REDUCERS, check_globals, reduce_singleton, reduce_url
from .lazy_imports import resolve_imports
from .snapshots import is_by_reference

Reducer = Callable[[Any], Any]
BufferCallback = Callable[[pickle.PickleBuffer], Any]

_PART_BYTES_MIN = 64 * 1024

custom_reducers: dict[type[Any], Reducer] = {}
"""The reducers by exact type."""


def register_serializer(
    cls: type[Any], *, serializer: Callable[[Any], Any], deserializer: Callable[[Any], Any]
) -> None:
    """Pickle instances of exactly `cls` with a pair of functions, in this process.

    The deserializer is sent with each value, so readers need no registration.

    Args:
        cls: the type. Instances of its subclasses are not affected.
        serializer: converts an instance to a value that can be pickled.
        deserializer: converts the serializer's result back to an instance.

    Raises:
        TypeError: `cls` is not a class, or one of the functions is not callable.
    """
    candidate: Any = cls
    if not isinstance(candidate, type):
        raise TypeError(f"register_serializer needs a class, not {cls!r}")
    if not all(map(callable, (serializer, deserializer))):
        raise TypeError("register_serializer needs a callable serializer and deserializer")

    def reduce(value: Any) -> tuple[Any, ...]:
        return _deserialize, (deserializer, serializer(value))

    custom_reducers[cls] = reduce


def deregister_serializer(cls: type[Any]) -> None:
    """Undo register_serializer() for `cls`. Do nothing if no serializer is registered."""
    custom_reducers.pop(cls, None)


def _deserialize(deserializer: Callable[[Any], Any], payload: Any) -> Any:
    return deserializer(payload)


reducers_of_refs: dict[type[Any], Callable[[Any, list[Any]], tuple[Any, ...]]] = {}
"""Reducers by exact type that also append the value's ObjectRefs to a list."""


def dump_by_value(
    value: Any, buffer_callback: BufferCallback | None = None, pickler: Any = None
) -> bytes:
    """Pickle a value with cloudpickle, which includes lambdas, closures and code of __main__.

    Args:
        buffer_callback: takes the out-of-band buffers.
        pickler: a pickler factory to use in place of by_value_pickler().
    """
    install_library_reducers()
    file = io.BytesIO()
    (pickler or by_value_pickler())(file, protocol=5, buffer_callback=buffer_callback).dump(value)
    return file.getvalue()


def install_library_reducers() -> None:
    """Install the reducers that a by-value pickler needs for the imported libraries."""
    install_tensor_reducer()
    install_frame_reducer()
    _install_state_reducer()  # Required for correctness. The Arrow reducer only saves space.


@cache
def by_value_pickler(*, persistent: bool = False) -> Any:
    """Return a subclass of cloudpickle's Pickler that uses the custom reducers.

    Args:
        persistent: the pickle is a remote function or an actor class, whose globals persist.
    """
    import cloudpickle

    base: Any = cloudpickle.Pickler
    table: Any = base.dispatch_table
    reduce_code = table[CodeType]

    def keep_name(code: CodeType) -> Any:
        return _rebuild_code, code_objects.reduce(code, reduce_code)

    class ByValuePickler(base):  # type: ignore[misc]
        """cloudpickle's Pickler, in which zray's reducers take precedence."""

        # This must be a class attribute, because the C base class reads it only in __init__.
        dispatch_table: ClassVar[Any] = ChainMap[Any, Any](
            custom_reducers,
            {**REDUCERS, type(lru_cache(len)): _reduce_cached, CodeType: keep_name},
            table,
        )

        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self.sentinels: dict[int, Any] = {}
            self.type_parameters: dict[int, Any] = {}
            self.annotations = AnnotationFilter(new_trial)

        def reducer_override(self, value: Any) -> Any:
            kind = type(value)
            if kind is FunctionType:
                return _reduce_function(value, super().reducer_override, self.annotations)
            if not issubclass(kind, type):
                is_custom = kind in custom_reducers
                return NotImplemented if is_custom else _reduce_instance(self, value)
            if "__pydantic_complete__" in vars(value) and not is_by_reference(value):
                library_classes.complete_model(value)
            if (reduced := super().reducer_override(value)) is NotImplemented:
                return reduced
            self.sentinels |= sentinels.reductions(value)
            return class_state.amend_reduction(
                value, reduced, self.annotations, persistent=persistent
            )

    return ByValuePickler


@cache
def _trial_pickler() -> Any:
    base: Any = by_value_pickler()

    class TrialPickler(base):  # type: ignore[misc]
        """Tests whether a value can be pickled, apart from its annotations."""

        def __init__(self, trusted: Container[Any]) -> None:
            super().__init__(SimpleNamespace(write=id), 5, buffer_callback=lambda _buffer: False)
            self.annotations, self.trusted = TrialFilter(new_trial), trusted

        def reducer_override(self, value: Any) -> Any:
            is_trusted = issubclass(type(value), type) and value in self.trusted
            if is_trusted or type(value) in type_statements.KINDS:
                return tuple, ()
            return super().reducer_override(value)

    return TrialPickler


def new_trial(trusted: Container[Any] = ()) -> Any:
    """Return a pickler for the trials of an AnnotationFilter, which skips the trusted classes."""
    return _trial_pickler()(trusted)


def _reduce_instance(pickler: Any, value: Any) -> Any:
    """Reduce a value that is no class or function, or return NotImplemented."""
    if issubclass(kind := type(value), Enum):
        return enum_members.reduce_in_message(value) or NotImplemented
    if tensors.has_default_pickle(value):
        return tensors.reduce_tensor(value)
    if kind in type_statements.KINDS:
        reduced = type_statements.reduce(value, pickler.annotations.filter, pickler.type_parameters)
        return reduced or NotImplemented
    reduced = pickler.sentinels.get(id(value)) or reduce_singleton(value)
    if (module := kind.__module__) in HOLDER_MODULES:
        reduced = pickler.annotations.reduce_holder(value)
    elif module == library_classes.PLACEHOLDER_MODULE:
        reduced = library_classes.reduce_placeholder(value)
    elif issubclass(kind, tuple):
        reduced = reduce_url(value)
    return reduced or NotImplemented


def _reduce_function(function: FunctionType, reduce: Reducer, annotations: AnnotationFilter) -> Any:
    """Amend cloudpickle's reduction of a function with its annotations and type parameters."""
    if not is_by_reference(function):
        if is_annotate(function):
            return annotations.reduce_annotate(function)
        resolve_imports(function)
    try:
        reduced = reduce(function)
    except Exception:  # cloudpickle reads __annotations__, which may raise.
        reduced = reduce(copy_function(function))
    if reduced is NotImplemented:
        return reduced
    check_globals(function)
    _attributes, slots = reduced[2]
    slots["__annotations__"] = annotations.filter_all(slots["__annotations__"])
    annotations.filter_globals(function.__code__, slots["__globals__"])
    if function.__type_params__:
        slots["__type_params__"] = function.__type_params__
    return _with_main_registration(function, reduced)


def copy_function(function: FunctionType) -> FunctionType:
    """Return a copy of a function, with its annotations evaluated.

    pickle cannot find the copy under its name, and so pickles it by value.
    """
    twin = FunctionType(
        function.__code__,
        function.__globals__,
        function.__name__,
        function.__defaults__,
        function.__closure__,
    )
    twin.__kwdefaults__ = function.__kwdefaults__
    update_wrapper(twin, function)
    del twin.__wrapped__  # type: ignore[attr-defined]
    twin.__annotations__ = annotations_of(function)
    return twin


def _rebuild_code(
    make: Any, parts: tuple[Any, ...], filename: str, source: bytes, is_main: bool, python: str = ""
) -> CodeType:
    """Return a code object. Stored pickles name this function, and those of 0.1 lack `python`."""
    return code_objects.rebuild(make, parts, filename, source, is_main, python)


def _reduce_cached(function: Any) -> Any:
    """Reduce an lru_cache function of __main__ by value, with an empty cache."""
    if getattr(function, "__module__", None) != "__main__":
        return function.__reduce__()
    parameters = function.cache_parameters()
    return _rebuild_cached, (function.__wrapped__, parameters["maxsize"], parameters["typed"])


def _rebuild_cached(function: Any, maxsize: int | None, typed: bool) -> Any:
    cached = lru_cache(maxsize, typed)(function)
    cached.__annotations__ = annotations_of(function)  # A received function has no __annotate__.
    return cached


def _with_main_registration(function: FunctionType, reduced: Any) -> Any:
    """Amend cloudpickle's reduction of a function, so that loading registers it in __main__."""
    is_top_level = function.__module__ == "__main__" and function.__qualname__.isidentifier()
    if not is_top_level or type(reduced) is not tuple or len(reduced) < class_state.REDUCTION_LEN:
        return reduced
    make, arguments, state, items, pairs, fill = reduced
    return make, arguments, (fill, state), items, pairs, _comes


def _comes(function: FunctionType, state: tuple[Any, Any]) -> None:
    fill, attributes = state
    fill(function, attributes)
    main_module.register(function)


def install_reducers_for(inband: bytes) -> bool:
    """Install the reducers for the types in this pickle; return whether any was missing.

    They are installed only after such a value has appeared, so that other programs pay nothing.
    """
    installed = False
    arrow = sys.modules.get("pyarrow")
    if arrow is not None and b"pyarrow.lib" in inband and arrow.Table not in custom_reducers:
        custom_reducers[arrow.Table] = custom_reducers[arrow.RecordBatch] = _reduce_table
        installed = True
    return (b"starlette.datastructures" in inband and _install_state_reducer()) or installed


def _install(module: str, name: str, reducer: Reducer) -> bool:
    """Install a class's reducer if its module is imported; return whether it was missing."""
    kind = getattr(sys.modules.get(module), name, None)
    if kind is None or kind in custom_reducers:
        return False
    custom_reducers[kind] = reducer
    return True


def _reduce_frame(frame: Any) -> Any:
    """Reduce a frame to bytes. The sender does not copy a large one before it is stored."""
    return bytes, (pickle.PickleBuffer(frame.buffer),)


def _reduce_state(state: Any) -> Any:
    """Reduce a State by its values. Unpickling an empty one would recurse in __getattr__."""
    return type(state), (state._state,)


def _reduce_table(table: Any) -> Any:
    """Reduce a slice of an Arrow table to its own bytes. pyarrow would pickle the whole table."""
    whole_bytes = table.get_total_buffer_size()
    if whole_bytes <= _PART_BYTES_MIN or table.nbytes * 2 > whole_bytes:
        return table.__reduce_ex__(5)
    arrow: Any = sys.modules["pyarrow"]
    sink = arrow.BufferOutputStream()
    with arrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write(table)
    buffer = pickle.PickleBuffer(sink.getvalue())
    return _rebuild_table, (buffer, isinstance(table, arrow.RecordBatch))


def _rebuild_table(buffer: Any, is_batch: bool) -> Any:
    import pyarrow as arrow

    reader = arrow.ipc.open_stream(arrow.py_buffer(buffer))
    return reader.read_next_batch() if is_batch else reader.read_all()


install_tensor_reducer = partial(_install, "torch", "Tensor", tensors.reduce_tensor)
install_frame_reducer = partial(_install, "zmq", "Frame", _reduce_frame)
_install_state_reducer = partial(_install, "starlette.datastructures", "State", _reduce_state)
forward(__name__, "zray.compat.legacy_pickles", "_rebuild_tensor")
