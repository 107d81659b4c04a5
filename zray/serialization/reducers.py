"""Reducers for types that plain pickle handles badly or not at all, and zray's cloudpickle.

The table of register_serializer() also holds the reducers of torch tensors, Arrow tables and the
state of web applications. It is private, so the user's own pickle and copy modules are unaffected.
This module imports cloudpickle only when a value needs it, and no other library before the program
has imported it.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections import ChainMap
from collections.abc import Callable
from functools import lru_cache, update_wrapper
from types import CodeType, FunctionType
from typing import Any, ClassVar

from zray.errors import SerializationError

from . import class_state, main_module, sentinels, sources, tensors
from .annotations import annotations_of
from .definitions import REDUCERS

Reducer = Callable[[Any], Any]
BufferCallback = Callable[[pickle.PickleBuffer], Any]

_PART_BYTES_MIN = 64 * 1024
_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"

custom_reducers: dict[type[Any], Reducer] = {}
"""Exact type -> reducer."""


def register_serializer(
    cls: type[Any], *, serializer: Callable[[Any], Any], deserializer: Callable[[Any], Any]
) -> None:
    """Pickle instances of exactly `cls` through a pair of functions, in this process.

    The deserializer travels with each value, so readers need no registration.

    Args:
        cls: the type; instances of its subclasses are not affected.
        serializer: takes an instance, returns something that can be pickled.
        deserializer: takes what the serializer returned, returns the instance.

    Raises:
        TypeError: `cls` is no class, or one of the functions is not callable.
    """
    given: Any = cls
    if not isinstance(given, type):
        raise TypeError(f"register_serializer needs a class, not {cls!r}")
    if not all(map(callable, (serializer, deserializer))):
        raise TypeError("register_serializer needs a callable serializer and deserializer")

    def reduce(value: Any) -> tuple[Any, ...]:
        return _deserialize, (deserializer, serializer(value))

    custom_reducers[cls] = reduce


def deregister_serializer(cls: type[Any]) -> None:
    """Undo register_serializer for `cls`; do nothing where none is registered."""
    custom_reducers.pop(cls, None)


def _deserialize(deserializer: Callable[[Any], Any], payload: Any) -> Any:
    return deserializer(payload)


reducers_of_refs: dict[type[Any], Callable[[Any, list[Any]], tuple[Any, ...]]] = {}
"""Exact type -> what pickles it and appends the references in it to the list."""


def dump_by_value(value: Any, keep: BufferCallback | None = None, pickler: Any = None) -> bytes:
    """Pickle with cloudpickle: code of __main__, lambdas and closures travel with the value.

    Args:
        value: what to pickle.
        keep: takes large buffers.
        pickler: creates the pickler, if by_value_pickler() is not to be used.
    """
    learn_tensors()
    _learn_state()  # Without it such a value can't be read; one of another kind is only larger.
    file = io.BytesIO()
    (pickler or by_value_pickler())(file, protocol=5, buffer_callback=keep).dump(value)
    return file.getvalue()


@lru_cache(maxsize=2)
def by_value_pickler(*, persistent: bool = False) -> Any:
    """Return a subclass of cloudpickle's Pickler that uses the table.

    Args:
        persistent: the pickle is a remote function or an actor class, whose globals persist.
    """
    import cloudpickle

    base: Any = cloudpickle.Pickler
    table: Any = base.dispatch_table
    reduce_code = table[CodeType]

    def keep_name(code: CodeType) -> Any:
        make, parts = reduce_code(code)
        return _rebuild_code, (make, parts, code.co_filename, *sources.publish(code), _PYTHON)

    class ByValuePickler(base):  # type: ignore[misc]
        """cloudpickle's Pickler with our table before its own."""

        # A class attribute: the C base reads it once, when an instance is made.
        dispatch_table: ClassVar[Any] = ChainMap[Any, Any](
            custom_reducers,
            {**REDUCERS, type(lru_cache(len)): _reduce_cached, CodeType: keep_name},
            table,
        )

        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self.sentinels: dict[int, Any] = {}

        def reducer_override(self, value: Any) -> Any:
            try:
                reduced = super().reducer_override(value)
            except Exception:
                # cloudpickle reads __annotations__, which may raise from Python 3.14 on.
                if not isinstance(value, FunctionType):
                    raise
                reduced = super().reducer_override(twin_of(value))
            if reduced is NotImplemented:
                if self.sentinels and type(value) not in custom_reducers:
                    return self.sentinels.get(id(value), reduced)
                return reduced
            if isinstance(value, type):
                self.sentinels |= sentinels.reductions(value)
                return class_state.amend_reduction(value, reduced, persistent=persistent)
            return _noted(value, reduced) if isinstance(value, FunctionType) else reduced

    return ByValuePickler


def twin_of(function: FunctionType) -> FunctionType:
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
    make: Callable[..., Any],
    parts: tuple[Any, ...],
    filename: str,
    source: bytes,
    is_main: bool,
    python: str = _PYTHON,
) -> Any:
    """Make a code object and restore its file name, which some cloudpickles replace.

    Pickles of zray 0.1.0 call this function without `python`.
    """
    if python != _PYTHON:  # Bytecode of another version crashes the interpreter, or worse.
        raise SerializationError(
            f"code from {filename} was pickled by Python {python}, and this process runs Python"
            f" {_PYTHON}: use Python {python} here too"
        )
    sources.bring(filename, source, is_main)
    return make(*parts).replace(co_filename=filename)


def _reduce_cached(function: Any) -> Any:
    """A cached function of __main__ by value, with an empty cache: its own way is by name."""
    if getattr(function, "__module__", None) != "__main__":
        return function.__reduce__()
    parameters = function.cache_parameters()
    return _rebuild_cached, (function.__wrapped__, parameters["maxsize"], parameters["typed"])


def _rebuild_cached(function: Any, maxsize: int | None, typed: bool) -> Any:
    return lru_cache(maxsize, typed)(function)


def _noted(function: FunctionType, reduced: Any) -> Any:
    """Return what cloudpickle has reduced a function to, so that __main__ has it when it comes."""
    is_found = function.__module__ == "__main__" and function.__qualname__.isidentifier()
    if not is_found or type(reduced) is not tuple or len(reduced) < class_state.REDUCTION_LEN:
        return reduced
    make, arguments, state, items, pairs, fill = reduced
    return make, arguments, (fill, state), items, pairs, _comes


def _comes(function: FunctionType, state: tuple[Any, Any]) -> None:
    fill, attributes = state
    fill(function, attributes)
    main_module.note(function)


def learn_reducers(inband: bytes) -> bool:
    """Install the reducers for what this pickle contains; True where one was not there before.

    Done after the first table was met, so that programs without tables pay nothing.
    """
    learned = False
    arrow = sys.modules.get("pyarrow")
    if arrow is not None and b"pyarrow.lib" in inband and arrow.Table not in custom_reducers:
        custom_reducers[arrow.Table] = custom_reducers[arrow.RecordBatch] = _reduce_table
        learned = True
    return (b"starlette.datastructures" in inband and _learn_state()) or learned


def learn_tensors() -> bool:
    """Install the reducer of tensors if torch is imported; return whether it was missing."""
    kind = getattr(sys.modules.get("torch"), "Tensor", None)
    if kind is None or kind in custom_reducers:
        return False
    custom_reducers[kind] = tensors.reduce_tensor
    return True


def _learn_state() -> bool:
    """Install the reducer for the state of web applications; True where it was not there before."""
    kind = getattr(sys.modules.get("starlette.datastructures"), "State", None)
    if kind is None or kind in custom_reducers:
        return False
    custom_reducers[kind] = _reduce_state
    return True


def _reduce_state(state: Any) -> Any:
    """By its values: one that has none yet, as pickle makes it, looks for them in itself."""
    return type(state), (state._state,)


def _reduce_table(table: Any) -> Any:
    """A part of a larger table by its own bytes: pyarrow pickles all that it was cut from."""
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


def _rebuild_tensor(  # pyright: ignore[reportUnusedFunction]
    buffer: Any, dtype: str, shape: tuple[int, ...], requires_grad: bool
) -> Any:
    """Read a contiguous tensor from a pickle that an earlier release has stored."""
    return tensors.rebuild_tensor(buffer, (dtype, shape, None, requires_grad))
