"""Saves the state of an instance for a checkpoint, and restores it into any version of its class.

The instance is reduced as pickle would do it, so __getstate__ and __setstate__ are honoured. Three
things differ from an ordinary pickle:

- The instance's class is not stored. The reader supplies it, which is how new code gets old state.
- Other classes are found by their qualified names among those that the reader's class uses. The
  stored definition of a by-value class (stored_code.py) is only the fallback.
- Arrays and tensors keep their views and gradients (aliasing.py).

Format 1 is the tag b"S1", the lengths of the memory table's pickle and of the state's pickle as two
little-endian u64, those two pickles, and the table's regions. A state of plain attributes is the
state's pickle alone.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import struct
import sys
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from zray.errors import SerializationError

from . import aliasing, contained_refs, functions, stored_code
from .blob import PLAIN
from .fingerprint import ClassName, is_users_class, name_of_class
from .reducers import by_value_pickler, custom_reducers, dump_by_value, install_tensor_reducer
from .snapshots import is_by_reference

START_HOOK = "__zray_start__"
UNSET: Any = object()
"""The earlier value of a transient attribute that did not exist before."""
_TAG = b"S1"
_HEADER = struct.Struct("<2sQQ")
_NEW: Any = copyreg.__newobj__  # type: ignore[attr-defined]
"""The function with which pickle creates an instance without calling __init__."""


class EncodedState(NamedTuple):
    """A state that is ready to be written. Its parts may view the instance's own arrays."""

    parts: list[bytes | memoryview]
    nbytes: int
    refs: tuple[Any, ...] = ()
    has_graph: bool = False
    """Whether a tensor's autograd graph was left out."""


# Stored checkpoints name these four functions. _Unpickler replaces them.


def _own_class() -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def _new_instance(*_arguments: Any) -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def _own_instance() -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def _stored_class(_name: ClassName | None, _digest: bytes) -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


class _NewInstance(NamedTuple):
    """Pickles as the creation of the instance, ahead of anything that refers to it."""

    arguments: tuple[Any, ...]

    def __reduce__(self) -> Any:
        return _new_instance, self.arguments


class StateCodec:
    """Encodes and decodes the instances of one class.

    Args:
        classes: the user's classes that `cls` refers to, by name (fingerprint.py).
    """

    def __init__(self, cls: type, classes: Mapping[ClassName, type]) -> None:
        self.cls = cls
        self.classes = dict(classes)
        """Also has each top-level class of an earlier state, so that it is loaded only once."""
        self.imported: dict[type, None] = {}
        """The user's importable classes that a state has had, and that `cls` does not refer to."""
        self._definitions: WeakKeyDictionary[type, tuple[bytes, list[Any]]] = WeakKeyDictionary()

    def encode(self, value: Any, transient: Mapping[str, Any] = {}) -> EncodedState:
        """Encode the state of an instance.

        Args:
            transient: the attributes that are not part of the state, each with the value to save
                in its place, or UNSET.

        Raises:
            SerializationError: a part of the state cannot be pickled.
        """
        refs = contained_refs.start()  # __getstate__ may pickle references by itself.
        try:
            reduced = value.__reduce_ex__(5)
            if type(reduced) is not tuple or reduced[0] is not _NEW:
                return self._dump((value,), None, refs)  # The class has a custom reduction.
            _make, (_cls, *arguments), *contents = reduced
            state, items, pairs = (*contents, None, None, None)[:3]
            if transient:
                state = _without(state, transient)
            content = (_NewInstance((*arguments,)), state, [*(items or ())], [*(pairs or ())])
            is_plain = type(state) is dict and PLAIN.issuperset(map(type, state.values()))
            if is_plain and not (arguments or items or pairs):
                data = pickle.dumps(content, 5)  # Some actors checkpoint on every call.
                return EncodedState([data], len(data), (*refs,))
            return self._dump(content, value, refs)
        except Exception as error:  # From pickle, or from the user's __getstate__.
            raise SerializationError(f"{type(error).__name__}: {error}") from error
        finally:
            contained_refs.stop(refs)

    def _dump(self, content: Any, instance: Any, refs: list[Any]) -> EncodedState:
        install_tensor_reducer()
        file, table = io.BytesIO(), aliasing.MemoryTable()
        _pickler()(file, self, instance, table, refs).dump(content)
        description, regions = table.finish()
        head, body = pickle.dumps(description, 5), file.getvalue()
        parts = [_HEADER.pack(_TAG, len(head), len(body)) + head, body, *regions]
        return EncodedState(parts, sum(map(len, parts)), (*refs,), table.has_graph)

    def reduce_class(self, cls: type, refs: list[Any]) -> Any:
        """Return the reduction of a by-value class, and add the references that it captures."""
        if cls not in self._definitions:
            digest, data, captured = functions.export(cls)
            stored_code.add(digest, data)
            self._definitions[cls] = digest, captured
        digest, captured = self._definitions[cls]
        refs += captured
        name = name_of_class(cls)
        if "<locals>" not in cls.__qualname__:  # A factory's classes all have the same name.
            self.classes.setdefault(name, cls)
        return _stored_class, (name if self.classes.get(name) is cls else None, digest)

    def load_class(self, name: ClassName | None, digest: bytes) -> Any:
        """Invert reduce_class()."""
        cls = None if name is None else self.classes.get(name)
        if cls is None:
            cls = stored_code.load_class(name, digest)
            if name is not None:
                self.classes[name] = cls
        return cls

    def decode(self, encoded: bytes | memoryview) -> Any:
        """Return an instance of this codec's class with the state that encode() has saved."""
        data, views = memoryview(encoded), []
        if data[:2] == _TAG:
            _tag, head_bytes, body_bytes = _HEADER.unpack_from(data)
            head, data = data[_HEADER.size :][:head_bytes], data[_HEADER.size + head_bytes :]
            views = aliasing.load_views(pickle.loads(head), data[body_bytes:])
            data = data[:body_bytes]
        return build_instance(_Unpickler(io.BytesIO(data), self, views).load())


def _without(state: Any, transient: Mapping[str, Any]) -> Any:
    """Replace the transient attributes of a state: a dict, or a pair with a dict for slots."""
    if type(state) is tuple and len(state) == 2:
        return tuple(_without(part, transient) for part in state)
    if type(state) is not dict:
        return state
    saved = {name: transient.get(name, value) for name, value in state.items()}
    return {name: value for name, value in saved.items() if value is not UNSET}


@cache
def _pickler() -> Any:
    base: Any = by_value_pickler()

    class StatePickler(base):  # type: ignore[misc]
        def __init__(
            self,
            file: io.BytesIO,
            codec: StateCodec,
            instance: Any,
            table: aliasing.MemoryTable,
            refs: list[Any],
        ) -> None:
            super().__init__(file, protocol=5)
            self.codec, self.instance, self.table, self.refs = codec, instance, table, refs
            self.array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
            self.torch: Any = sys.modules.get("torch")

        def reducer_override(self, value: Any) -> Any:
            kind = type(value)
            if kind is self.array_type:
                return self.table.reduce_array(value)
            if self.torch is not None and issubclass(kind, self.torch.Tensor):
                return self.table.reduce_tensor(value, self.torch)
            if value is self.instance:
                return _own_instance, ()
            if value is self.codec.cls:
                return _own_class, ()
            if issubclass(kind, type) and value.__module__ != "builtins":
                if not is_by_reference(value):
                    return self.codec.reduce_class(value, self.refs)
                if name_of_class(value) not in self.codec.classes and is_users_class(value):
                    self.codec.imported[value] = None
            elif kind.__module__.startswith("pandas") and kind not in custom_reducers:
                # Frames share memory until they are written to, but their pickles omit the
                # bookkeeping for that. They must come back with separate memory.
                return pickle.loads, (dump_by_value(value),)
            return super().reducer_override(value)

    return StatePickler


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, codec: StateCodec, views: list[Any]) -> None:
        super().__init__(file)
        cls: Any = codec.cls
        instances: list[Any] = []

        def new_instance(*arguments: Any) -> Any:
            instances.append(cls.__new__(cls, *arguments))
            return instances[0]

        self._classes = codec.classes
        self._replacements: dict[Any, Any] = {
            _own_class: lambda: cls,
            _new_instance: new_instance,
            _own_instance: lambda: instances[0],
            _stored_class: codec.load_class,
            aliasing.saved_view: views.__getitem__,
        }

    def find_class(self, module: str, name: str, /) -> Any:
        loaded = self._classes.get((module, name)) or super().find_class(module, name)
        is_ours = module in (__name__, aliasing.__name__)
        return self._replacements.get(loaded, loaded) if is_ours else loaded


def run_start_hook(value: Any) -> dict[str, Any] | None:
    """Run __zray_start__, and return the attributes that it has set, for StateCodec.encode().

    Returns None if the class has no such method.
    """
    if not hasattr(type(value), START_HOOK):
        return None
    before = _attributes_of(value)
    getattr(value, START_HOOK)()
    after = _attributes_of(value)
    earlier = {name: before.get(name, UNSET) for name in after}
    return {name: old for name, old in earlier.items() if old is not after[name]}


def _attributes_of(value: Any) -> dict[str, Any]:
    names: list[str] = copyreg._slotnames(type(value))  # type: ignore[attr-defined]
    slots = {name: getattr(value, name) for name in names if hasattr(value, name)}
    return {**getattr(value, "__dict__", {}), **slots}


def build_instance(content: tuple[Any, ...]) -> Any:
    """Apply an unpickled state to its new instance, as pickle would."""
    if len(content) == 1:
        return content[0]
    value, state, items, pairs = content
    if state is not None and hasattr(value, "__setstate__"):
        value.__setstate__(state)
    elif state is not None:
        attributes, slots = state if type(state) is tuple else (state, None)
        if attributes:
            vars(value).update(attributes)
        for name, each in (slots or {}).items():
            setattr(value, name, each)
    if items:
        value.extend(items)
    for key, each in pairs:
        value[key] = each
    return value
