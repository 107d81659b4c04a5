"""Picklers that have the code of the program's own classes sent ahead, once.

What    dump_sending() pickles by reference, in C. What takes other code along goes by value, with
        dump_sending_by_value().
Never   imports cloudpickle before a value needs it.
"""

from __future__ import annotations

import copyreg
import pickle
from functools import lru_cache
from types import FunctionType
from typing import Any

from . import arrays, made_anew, own_code
from .reducers import (
    BufferCallback,
    by_value_pickler,
    custom_reducers,
    dump_by_value,
    learn_reducers,
    reducers_of_refs,
)

INBAND_BUFFER_BYTES_MAX = 4096
"""Buffers below this are copied into the pickle: a buffer of its own costs 1 us on each side."""

Sent = tuple[bytes, tuple[memoryview, ...], tuple[Any, ...]]
"""A pickle, the buffers that stay outside of it, and the references in it."""


class _GoesByValueError(Exception):
    """There is code in it that can't be sent ahead."""


class Output:
    """What a pickler writes to: the pickle in parts, and large buffers as they are."""

    __slots__ = ("buffers", "copied_bytes", "parts", "write")

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.write = self.parts.append
        self.buffers: list[memoryview] = []
        self.copied_bytes = 0
        """Of the buffers that went into the pickle."""

    def keep(self, buffer: pickle.PickleBuffer) -> bool:
        """Take a large buffer; True: it is small, and pickle is to copy it."""
        flat = buffer.raw()
        if len(flat) < INBAND_BUFFER_BYTES_MAX:
            self.copied_bytes += len(flat)
            return True
        self.buffers.append(flat)
        return False


class _SendingPickler(pickle.Pickler):
    """Pickles in C, notes references, and has the code of the program's classes sent ahead."""

    def __init__(self) -> None:
        self.output = Output()
        super().__init__(self.output, 5, buffer_callback=self.output.keep)
        self.refs: list[Any] = []
        self.classes: dict[type[Any], own_code.Named | None] = {}
        """Those of the program that were met in this value: each is looked at once."""
        self.may_name_main = False
        """Whether something was pickled in its own way, which may be by name."""

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is FunctionType:
            if value.__module__ == "__main__":
                named = own_code.function_by_hash(value) or made_anew.one_by_hash(value)
            elif "<" in value.__qualname__:
                named = made_anew.one_by_hash(value)
            else:
                return NotImplemented
            if named is None:
                raise _GoesByValueError
            return named
        if kind in custom_reducers:
            return custom_reducers[kind](value)
        if kind in arrays.reducers:
            return arrays.reducers[kind](value) or NotImplemented
        if kind in reducers_of_refs:
            return reducers_of_refs[kind](value, self.refs)
        is_class = isinstance(value, type)
        cls = value if is_class else kind
        is_own = cls.__module__ == "__main__" or "<locals>" in cls.__qualname__
        if is_own and (is_class or kind not in copyreg.dispatch_table):
            if cls not in self.classes:
                self.classes[cls] = own_code.named(cls)
            known = self.classes[cls]
            if known is not None and is_class:
                return own_code.class_of, known[0]
            if known is not None and known[1]:
                return own_code.value_of, known[0], value.__dict__ or None
            if is_class:
                raise _GoesByValueError
        if not is_class:
            self.may_name_main = True
        return NotImplemented


_idle: list[_SendingPickler] = []
"""To make a pickler takes longer than to pickle a small value. Who takes one has it for itself."""
_REUSED_BYTES_MAX = 4096
"""One that has written more, beside arrays, may keep a large table of what it has met."""


def dump_sending(value: Any) -> Sent | None:
    """Pickle a value with classes of __main__, whose code travels once; None: that can't be."""
    try:
        pickler = _idle.pop()
    except IndexError:
        pickler = _SendingPickler()
    try:
        pickler.dump(value)
    except _GoesByValueError:
        return None
    output = pickler.output
    parts = output.parts
    inband = parts[0] if len(parts) == 1 else b"".join(parts)
    if pickler.may_name_main:
        if b"__main__" in inband or learn_reducers(inband):
            return None
        pickler.may_name_main = False
    sent: Sent = inband, (), ()
    if output.buffers or pickler.refs:
        sent = inband, tuple(output.buffers), tuple(pickler.refs)
        output.buffers, pickler.refs = [], []
    if len(inband) - output.copied_bytes <= _REUSED_BYTES_MAX:
        # It must not keep anything alive, nor be taken by whoever runs as what it kept goes.
        output.copied_bytes = 0
        parts.clear()
        pickler.classes.clear()
        pickler.clear_memo()
        _idle.append(pickler)
    return sent


def dump_sending_by_value(value: Any, keep: BufferCallback) -> bytes:
    """Pickle a value with the code that it needs, but for classes whose code can be sent ahead.

    Args:
        value: what to pickle.
        keep: takes large buffers.
    """
    return dump_by_value(value, keep, _by_value_pickler())


@lru_cache(maxsize=1)
def _by_value_pickler() -> Any:
    base: Any = by_value_pickler()

    class SendingByValuePickler(base):  # type: ignore[misc]
        """One that names the classes of the program by the hash of their code."""

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, type) and value.__module__ == "__main__":
                named = own_code.by_hash(value)
                if named is not None:
                    return named
            return super().reducer_override(value)

    return SendingByValuePickler
