"""Pickles arguments and results.

dump_fast() uses the C pickler, and names by-value classes and the code of by-value functions by
their digests (class_cache.py, closures.py). It returns None if it cannot prove that the receiver
will get what cloudpickle would give. dump_with_cloudpickle() then pickles the whole value. The two
never mix, so the objects in one value keep their identities.
"""

import copyreg
import pickle
import sys
from enum import Enum
from types import FunctionType, MethodType
from typing import Any

from zray.protocol import knobs

from . import arrays, class_cache, closures, enum_members, tensors
from .contained_refs import implicit_collectors, implicit_refs
from .definitions import reduce_singleton
from .device_memory import DeviceMemory, to_device
from .reducers import (
    BufferCallback,
    custom_reducers,
    dump_by_value,
    install_frame_reducer,
    install_reducers_for,
    install_tensor_reducer,
    reducers_of_refs,
)
from .snapshots import NotCacheableError, is_by_reference

INBAND_BUFFER_BYTES_MAX = knobs.tunes(4096)
"""Smaller buffers are copied into the pickle. An out-of-band buffer costs 1 us on each side."""

Buffer = memoryview | DeviceMemory
"""The flat bytes of an out-of-band buffer."""
Pickled = tuple[bytes, tuple[Buffer, ...], tuple[Any, ...]]
"""A pickle, its out-of-band buffers, and the references in it."""

_LOADERS = frozenset(
    (
        *(arrays.array, class_cache.load_class, class_cache.included_class),
        *(closures.make_function, closures.set_function_state, enum_members.load),
        *(tensors.rebuild_tensor, tensors.tensor_over, to_device),
    )
)
_LATE_REDUCERS = {"torch": install_tensor_reducer, "zmq.sugar.frame": install_frame_reducer}
"""The installers of reducers, by the module of their type."""


class _Placeholder(bytearray):
    """An empty buffer that stands for a device's memory, because pickle takes only host memory."""

    memory: DeviceMemory


class Output:
    """A pickler's destination: the parts of the pickle, and the out-of-band buffers."""

    __slots__ = ("buffers", "copied_bytes", "parts", "write")

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.write = self.parts.append
        self.buffers: list[Buffer] = []
        self.copied_bytes = 0
        """The total size of the buffers that were copied into the pickle."""

    def take_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        """Take a large buffer out of band; return True if it is small and pickle must copy it."""
        flat = buffer.raw()
        if type(flat.obj) is _Placeholder:
            self.buffers.append(flat.obj.memory)
        elif len(flat) < INBAND_BUFFER_BYTES_MAX:
            self.copied_bytes += len(flat)
            return True
        else:
            self.buffers.append(flat)
        return False


class _FastPickler(pickle.Pickler):
    """Pickles in C, collects ObjectRefs, and names by-value code by its digest."""

    def __init__(self) -> None:
        self.output = Output()
        super().__init__(self.output, 5, buffer_callback=self.output.take_buffer)
        self.refs: list[Any] = []
        self.definitions = class_cache.Definitions()
        self.function_ids: list[int] = []
        self.namespaces: dict[int, dict[str, Any]] = {}
        """The dict that stands for each function's globals in the pickle, by id(globals)."""
        self.may_name_main = False
        """Whether an object has reduced itself, which it may do to a name in __main__."""

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is FunctionType:
            if value in _LOADERS or is_by_reference(value):
                return NotImplemented
            self.function_ids.append(id(value))
            namespace = self.namespaces.setdefault(id(value.__globals__), {})
            return closures.reduce_function(value, namespace)
        if kind in custom_reducers:
            return custom_reducers[kind](value)
        if kind in arrays.reducers:
            return arrays.reducers[kind](value) or NotImplemented
        if kind in reducers_of_refs:
            return reducers_of_refs[kind](value, self.refs)
        if issubclass(kind, type):
            return NotImplemented if is_by_reference(value) else self.definitions.reduce(value)
        # pickle looks a method up by its name, and cloudpickle sends the function itself.
        if kind is MethodType and getattr(value.__self__, value.__name__, None) != value:
            raise NotCacheableError
        is_member = type(kind) is not type and issubclass(kind, Enum)
        if is_member and (by_name := enum_members.reduce_in_message(value)):
            return by_name
        if kind is DeviceMemory and len(value) >= INBAND_BUFFER_BYTES_MAX:
            (placeholder := _Placeholder()).memory = value
            return value.reduce_with(pickle.PickleBuffer(placeholder))
        module = kind.__module__
        if module in _LATE_REDUCERS and _LATE_REDUCERS[module]():
            return self.reducer_override(value)
        if type(kind) is not type and tensors.has_default_pickle(value):  # Tensor has a metaclass.
            return tensors.reduce_tensor(value)
        if module == "__main__" and kind not in copyreg.dispatch_table:
            reduced = value.__reduce_ex__(5)
            if isinstance(reduced, str):
                raise NotCacheableError  # The receiver has another __main__.
            return reduced
        self.may_name_main = True
        return reduce_singleton(value) or NotImplemented


_idle: list[_FastPickler] = []
"""Creating a pickler costs more than pickling a small value, so finished picklers are reused."""
_REUSED_BYTES_MAX = knobs.tunes(4096, tiny=16)
"""A pickler that has written more than this, not counting arrays, may keep a large memo."""


def dump_fast(value: Any) -> Pickled | None:
    """Pickle a value with the C pickler; return None if the value needs cloudpickle."""
    try:
        pickler = _idle.pop()
    except IndexError:
        pickler = _FastPickler()
    try:
        pickler.dump(value)
    except NotCacheableError:
        return None
    finally:
        if implicit_refs:
            pickler.refs += implicit_refs.pop(sys._getframe(), ())
    if pickler.definitions:
        if pickler.definitions.is_shared_with(pickler, pickler.function_ids):
            return None
        pickler.definitions.clear()
    output = pickler.output
    parts = output.parts
    inband = parts[0] if len(parts) == 1 else b"".join(parts)
    if pickler.may_name_main:
        if b"__main__" in inband or install_reducers_for(inband):
            return None
        pickler.may_name_main = False
    pickled: Pickled = inband, (), ()
    if output.buffers or pickler.refs:
        pickled = inband, tuple(output.buffers), tuple(pickler.refs)
        output.buffers, pickler.refs = [], []
    if len(inband) - output.copied_bytes <= _REUSED_BYTES_MAX:
        # Clearing may run finalizers that pickle, so the pickler becomes idle only afterwards.
        output.copied_bytes = 0
        parts.clear()
        if pickler.function_ids:
            pickler.function_ids.clear()
            pickler.namespaces.clear()
        pickler.clear_memo()
        _idle.append(pickler)
    return pickled


implicit_collectors.add(dump_fast.__code__)


def dump_with_cloudpickle(value: Any, buffer_callback: BufferCallback) -> bytes:
    """Pickle a value and all its by-value code with cloudpickle."""
    return dump_by_value(value, buffer_callback)
