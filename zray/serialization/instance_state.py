"""The codec of stored values: checkpoints, the states of keys, and the arguments of timers.

The instance is reduced as pickle would do it, so __getstate__ and __setstate__ are honoured. Three
things differ from an ordinary pickle:

- The instance's class is not stored. The reader supplies it, which is how new code gets old state.
- Other classes, functions, methods, enum members and sentinels are stored by name
  (stored_names.py), and the reader binds them to its own code (bindings.py). No load asks the GCS.
- Arrays and tensors keep their views and gradients (aliasing.py).

Format 2 is the tag b"S2", the lengths of the memory table's pickle and of the state's pickle as two
little-endian u64, those two pickles, and the table's regions. A state of built-in types is the
state's pickle alone. Format 3 (b"S3") adds regions on a device, and is written only for a state
that has one. Format 1 has the same layout, with functions by value and absolute namespaces.
"""

import contextlib
import copyreg
import io
import pickle
import re
import struct
import sys
from collections.abc import Callable, Collection, Mapping
from enum import Enum
from functools import cache, partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

from msgspec import Struct

from zray.errors import SerializationError

from . import (
    aliasing,
    bindings,
    blob,
    contained_refs,
    earlier_run,
    enum_members,
    foreign_code,
    older_pickles,
    sentinels,
    stored_names,
)
from .annotation_filter import AnnotationFilter
from .definitions import reduce_singleton
from .reducers import (
    by_value_pickler,
    custom_reducers,
    dump_by_value,
    install_tensor_reducer,
    new_trial,
)
from .snapshots import is_by_reference
from .start_hook import START_HOOK, UNSET, Transient

_TAG_3, _TAG, _TAG_1 = _TAGS = b"S3", b"S2", b"S1"
REDUCE_STORED = "_reduce_stored"
"""The method with which one of zray's own types replaces __reduce__ in stored values."""
_STORED = "zray.stored_collections"
PersistentIds = Callable[[Any], Any] | None
"""The hook of pickle that replaces an object with an id, or the one that loads such an id."""
Memo = dict[int, tuple[int, Any]]
"""The memo of a pickler: each object of a pickle, by its id()."""
_HEADER = struct.Struct("<2sQQ")
_BYTEARRAY = re.compile(pickle.BYTEARRAY8 + rb".{5}\x00{3}", re.DOTALL)
"""The opcode and the length of a bytearray in a pickle."""
_NEW: Any = copyreg.__newobj__  # type: ignore[attr-defined]
"""The function with which pickle creates an instance without calling __init__."""


class EncodedState(Struct, frozen=True):
    """A state that is ready to be written. Its parts may view the instance's own arrays."""

    parts: list[bytes | memoryview]
    nbytes: int
    refs: tuple[Any, ...] = ()
    has_graph: bool = False
    """Whether a tensor's autograd graph was left out."""
    kinds: Collection[type] = ()
    """The types in it, except the built-in scalars and containers."""


# Stored checkpoints name these four functions. _Unpickler replaces them.


def _own_class() -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def _new_instance(*_arguments: Any) -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def _own_instance() -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


def _stored_class(_name: tuple[str, str] | None, _digest: bytes) -> Any:
    raise pickle.UnpicklingError(aliasing.NOT_A_PLAIN_PICKLE)


_LOADERS = frozenset((_new_instance, stored_names.named, enum_members.load))
"""The functions that most states have. They need no check of their names."""


class _NewInstance(NamedTuple):
    """Pickles as the creation of the instance, ahead of anything that refers to it."""

    arguments: tuple[Any, ...]

    def __reduce__(self) -> Any:
        return _new_instance, self.arguments


_BUILT_IN_HEAD = b"\x80\x05(c" + __name__.encode() + b"\n_new_instance\n)R"
_BUILT_IN_TAIL = b"]]t."
"""These opcodes turn the pickle of a state into that of (_NewInstance(()), state, [], []). Pickling
and finding that function would take longer than a small state does."""


class _NotBuiltInError(Exception):
    """A state has a value that needs a reducer."""


class _BuiltInPickler(pickle.Pickler):
    """pickle calls the override for any value but the built-in scalars and containers."""

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        file: Any = SimpleNamespace(write=self.parts.append)
        super().__init__(file, 5)
        self.takes_collections = False
        """Whether a stored collection counts as built in, because only its header is pickled."""

    def reducer_override(self, value: Any) -> Any:
        kind = value if issubclass(type(value), type) else type(value)
        if self.takes_collections and _is_collection(kind):
            return NotImplemented if kind is value else getattr(value, REDUCE_STORED)()
        raise _NotBuiltInError


def _is_collection(kind: type) -> bool:
    return kind.__module__ == _STORED and REDUCE_STORED in vars(kind)


_idle_picklers: list[_BuiltInPickler] = []
_REUSED_BYTES = 1024
"""The memo of a pickler never shrinks, so one that has written more is slower than a new one."""


def _dump_built_in(state: Any, memo: Memo | None = None, *, is_item: bool = False) -> bytes | None:
    """Return None if a value needs a reducer."""
    try:
        pickler = _idle_picklers.pop()
    except IndexError:
        pickler = _BuiltInPickler()
    pickler.takes_collections = not is_item
    try:
        pickler.dump(state)
    except _NotBuiltInError, RecursionError:
        return None
    parts = pickler.parts
    if is_item:
        data = b"".join(parts)
    else:
        parts[-1] = parts[-1].removesuffix(pickle.STOP)
        data = b"".join((_BUILT_IN_HEAD, *parts, _BUILT_IN_TAIL))
    if memo is not None:
        memo.update(pickler.memo.copy())
    if len(data) < _REUSED_BYTES:
        parts.clear()
        pickler.clear_memo()
        _idle_picklers.append(pickler)
    return data


def _load_built_in(encoded: bytes | memoryview) -> Any:
    body = memoryview(encoded)[len(_BUILT_IN_HEAD) : -len(_BUILT_IN_TAIL)]
    return pickle.loads(b"".join((body, pickle.STOP)))


def is_reloaded(state: bytes, stored: bytes) -> bool:
    """Return whether a load alone has turned a stored state into this one, by reordering sets.

    The check repeats that load, so it covers only built-in types, which run no user code.
    """
    if len(state) != len(stored) or not stored.startswith(_BUILT_IN_HEAD):
        return False
    has_sets = pickle.EMPTY_SET in stored or pickle.FROZENSET in stored
    return has_sets and _dump_built_in(_load_built_in(stored)) == state


class StateCodec:
    """Encodes and decodes the instances of one class.

    Args:
        table: the symbol table, if several codecs share one.
    """

    def __init__(self, cls: type, table: bindings.Bindings | None = None) -> None:
        self.cls, self.table = cls, table or bindings.Bindings(cls)
        self.names = stored_names.StoredNames(self.table, is_migrating=hasattr(cls, "__setstate__"))
        self._needed_reducers = False
        """Whether the last state did. That decides which pickler runs first, but not the bytes."""

    def encode(
        self, value: Any, transient: Transient | None = None, memo: Memo | None = None
    ) -> EncodedState:
        """Encode the state of an instance, without its transient attributes.

        Args:
            memo: gets the objects of the state.

        Raises:
            SerializationError: a part of the state cannot be pickled.
        """
        if transient is None or not transient.replaced:
            return self._encode(value, transient.substitutes if transient else {}, memo)
        can_save = partial(self._can_save, value)
        transient.update(value, can_save, has_failed=False)
        try:
            encoded = self._encode(value, transient.substitutes, memo)
        except SerializationError:
            transient.update(value, can_save, has_failed=True)
            encoded = self._encode(value, transient.substitutes, memo)
        transient.on_saved(value)
        return encoded

    def refuse_undeclared(self, value: Any, transient: Transient) -> None:
        """Raise SerializationError if __zray_start__ has created an attribute that may be data."""
        transient.refuse_undeclared(value, partial(self._can_save, value))

    def _can_save(self, instance: Any, attribute: Any) -> bool:
        kind = type(attribute)
        try:
            encoded = self.dumps(attribute, instance)
            if hasattr(kind, "__getattr__") and not hasattr(kind, "__setstate__"):
                self._load(b"".join(encoded.parts))  # A proxy recurses while it is unpickled.
        except SerializationError, RecursionError:
            return False
        return True

    def _encode(self, value: Any, transient: Mapping[str, Any], memo: Memo | None) -> EncodedState:
        refs = contained_refs.start()  # __getstate__ may pickle references by itself.
        try:
            reduced = value.__reduce_ex__(5)
            if type(reduced) is not tuple or reduced[0] is not _NEW:
                return self._dump((value,), None, refs, memo=memo)  # It has a custom reduction.
            arguments, (state, items, pairs) = reduced[1][1:], (reduced + (None,) * 3)[2:5]
            if transient:
                state = _without(state, transient)
            may_be_built_in = not (arguments or items or pairs)
            is_likely = may_be_built_in and not self._needed_reducers
            data = _dump_built_in(state, memo) if is_likely else None
            if data is None:
                content = (_NewInstance(arguments), state, [*(items or ())], [*(pairs or ())])
                encoded = self._dump(content, value, refs, memo=memo)
                self._needed_reducers = not all(map(_is_collection, encoded.kinds))
                if self._needed_reducers or not (
                    may_be_built_in and (data := _dump_built_in(state, memo))
                ):
                    return encoded
            return EncodedState([data], len(data), (*refs,))
        except Exception as error:  # From pickle, or from the user's __getstate__.
            raise SerializationError(f"{type(error).__name__}: {error}") from error
        finally:
            contained_refs.stop(refs)

    def _dump(
        self,
        content: Any,
        instance: Any,
        refs: list[Any],
        bytearrays: Collection[int] = (),
        persistent_id: PersistentIds = None,
        memo: Memo | None = None,
    ) -> EncodedState:
        install_tensor_reducer()
        file, table, ref_count = io.BytesIO(), aliasing.MemoryTable(bytearrays), len(refs)
        pickler = _pickler()(file, self, instance, table, refs)
        if persistent_id is not None:
            pickler.persistent_id = persistent_id
        pickler.dump(content)
        body = file.getvalue()
        may_share = pickler.array_type in pickler.kinds and _BYTEARRAY.search(body)
        if may_share and not bytearrays:
            # pickle has no hook for a bytearray, so only a second pass can refer to one.
            viewed = table.viewed_bytearrays()
            if shared := viewed and viewed & pickler.memo.copy().keys():
                del refs[ref_count:]
                return self._dump(content, instance, refs, shared, persistent_id, memo)
        if memo is not None:
            memo.update(pickler.memo.copy())
        if table.has_hooks and instance is not None:
            self._refuse_hooks()
        description, regions = table.finish()
        head = pickle.dumps(description, 5)
        tag = _TAG_3 if table.has_devices else _TAG
        parts = [_HEADER.pack(tag, len(head), len(body)) + head, body, *regions]
        kinds = pickler.kinds - {_NewInstance}
        return EncodedState(parts, sum(map(len, parts)), (*refs,), table.has_graph, kinds)

    def _refuse_hooks(self) -> None:
        """Raise for the hooks of tensors, unless the class may register them again."""
        if not (hasattr(self.cls, START_HOOK) or hasattr(self.cls, "__setstate__")):
            raise SerializationError(
                f"a saved state lacks the hooks of its tensors, so a restart of {self.cls.__name__}"
                f" would lose them. Call register_hook() in {START_HOOK}"
            )

    def dumps(
        self,
        value: Any,
        instance: Any = None,
        persistent_id: PersistentIds = None,
        memo: Memo | None = None,
    ) -> EncodedState:
        """Encode any value, or raise SerializationError. `instance` is left out of it."""
        refs = contained_refs.start()
        try:
            return self._dump(value, instance, refs, (), persistent_id, memo)
        except Exception as error:
            if instance is not None:  # The search for the member at fault is slow.
                raise SerializationError(str(error)) from error
            from .inspect import pickling_error

            raise pickling_error({"value": value}, "a stored value", error) from error
        finally:
            contained_refs.stop(refs)

    def loads(self, encoded: bytes | memoryview, persistent_load: PersistentIds = None) -> Any:
        """Return the value of dumps(), or of a blob that an earlier release has stored."""
        with bindings.using(self.table, bindings.STORED):
            if encoded[:1] == pickle.PROTO:
                value = _Format1Unpickler(io.BytesIO(encoded), self, []).load()
            elif encoded[:2] not in (_TAG, _TAG_3):
                value = blob.decode(encoded)
            else:
                value = self._load(encoded, persistent_load)
        return foreign_code.checked(value)

    def dump_item(self, value: Any, instance: Any = None, memo: Memo | None = None) -> EncodedState:
        """Do as dumps() does for load_item(). A value of built-in types gets a plain pickle."""
        is_plain = type(value) in blob.PLAIN
        data = pickle.dumps(value, 5) if is_plain else _dump_built_in(value, memo, is_item=True)
        return EncodedState([data], len(data)) if data else self.dumps(value, instance, memo=memo)

    def load_item(self, data: bytes) -> Any:
        return pickle.loads(data) if data[:1] == pickle.PROTO else self.loads(data)

    @staticmethod
    def is_pickle_of(data: bytes, item: Any) -> bool:
        """Return True if an item is of built-in types, and dump_item() gives these bytes."""
        return data[:1] == pickle.PROTO and _dump_built_in(item, is_item=True) == data

    def decode(self, encoded: bytes | memoryview) -> Any:
        """Return an instance of this codec's class with the state that encode() has saved.

        Raises:
            SerializationError: the state names something that the code no longer defines, or has
                code of another Python that can't be compiled.
        """
        if encoded[: len(_BUILT_IN_HEAD)] == _BUILT_IN_HEAD:
            cls: Any = self.cls
            return build_instance((cls.__new__(cls), _load_built_in(encoded), (), ()))
        tag = bytes(encoded[:2])
        if tag not in _TAGS:
            return foreign_code.checked(build_instance(self._load(encoded)))
        is_earlier = tag == _TAG_1 and not earlier_run.is_loading()  # A key loads after the resume.
        with (
            bindings.using(self.table, bindings.STORED),
            earlier_run.loading() if is_earlier else contextlib.nullcontext(),
        ):
            content = self._load(encoded)
        return foreign_code.checked(build_instance(content))  # __setstate__ may replace old code.

    def _load(self, encoded: bytes | memoryview, persistent_load: PersistentIds = None) -> Any:
        data, views = memoryview(encoded), []
        tag = bytes(data[:2])
        if tag in _TAGS:
            _tag, head_bytes, body_bytes = _HEADER.unpack_from(data)
            head, data = data[_HEADER.size :][:head_bytes], data[_HEADER.size + head_bytes :]
            views = aliasing.load_views(pickle.loads(head), data[body_bytes:])
            data = data[:body_bytes]
        kind = _Format1Unpickler if tag == _TAG_1 else _Unpickler
        unpickler: Any = kind(io.BytesIO(data), self, views)
        if persistent_load is not None:
            unpickler.persistent_load = persistent_load
        return unpickler.load()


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
            self.torch: Any = sys.modules.get("torch")  # Another thread may be importing it.
            self.tensor_type: Any = getattr(self.torch, "Tensor", ())
            self.kinds: set[type] = set()
            self.annotations = AnnotationFilter(partial(new_trial, codec.names))
            self.unsearched = [codec.cls]
            """The classes so far whose sentinels are not in `sentinels` yet."""

        def reduce_object(self, value: object) -> Any:
            while id(value) not in self.sentinels and self.unsearched:
                cls = self.unsearched.pop(0)
                for name, each in sentinels.named_objects(cls).items():
                    reduced = sentinels.load_sentinel, (cls, name, object, dict[str, Any]())
                    self.sentinels.setdefault(id(each), reduced)
            return self.sentinels.get(id(value))

        def reducer_override(self, value: Any) -> Any:
            kind = type(value)
            if kind is FunctionType and value in _LOADERS:
                return NotImplemented
            self.kinds.add(kind)
            if kind is self.array_type:
                return self.table.reduce_array(value)
            if issubclass(kind, self.tensor_type):
                return self.table.reduce_tensor(value, self.torch)
            if value is self.instance:
                return _own_instance, ()
            if value is self.codec.cls:
                return _own_class, ()
            reduced = None
            if kind is FunctionType or (issubclass(kind, type) and value.__module__ != "builtins"):
                if kind is not FunctionType:
                    self.unsearched.append(value)
                if not is_by_reference(value):
                    reduced = self.codec.names.reduce(value, self.refs)
                elif kind is FunctionType:
                    return NotImplemented
            elif kind is object:
                reduced = self.reduce_object(value)
            elif kind is MethodType:
                reduced = reduce_singleton(value) or stored_names.reduce_method(value)
            elif kind in custom_reducers:
                return NotImplemented
            elif issubclass(kind, Enum):
                reduced = enum_members.reduce_member(value)
            elif REDUCE_STORED in kind.__dict__:
                reduced = getattr(value, REDUCE_STORED)()
            elif kind.__module__.startswith("pandas"):
                # Frames share memory until they are written to, but their pickles omit the
                # bookkeeping for that. They must come back with separate memory.
                return pickle.loads, (dump_by_value(value),)
            return reduced or super().reducer_override(value)

    return StatePickler


class _Unpickler(older_pickles.Unpickler):
    def __init__(self, file: io.BytesIO, codec: StateCodec, views: list[Any]) -> None:
        super().__init__(file)
        cls: Any = codec.cls
        instances: list[Any] = []

        def new_instance(*arguments: Any) -> Any:
            instances.append(cls.__new__(cls, *arguments))
            return instances[0]

        self._table = codec.table
        self._replacements: dict[Any, Any] = {
            _own_class: lambda: cls,
            _new_instance: new_instance,
            _own_instance: lambda: instances[0] if instances else None,
            _stored_class: codec.names.load_unlabelled,
            stored_names.unlabelled: codec.names.load_unlabelled,
            stored_names.named: codec.names.load,
            sentinels.load_sentinel: sentinels.load_stored,
            aliasing.saved_view: views.__getitem__,
        }

    def find_class(self, module: str, name: str, /) -> Any:
        try:
            loaded = super().find_class(module, name)
        except (AttributeError, ModuleNotFoundError) as error:
            if isinstance(error, ImportError) and not f"{module}.".startswith(f"{error.name}."):
                raise  # The module exists, and one of its own imports has failed.
            raise bindings.missing_name(name, f"module {module}") from error
        is_ours = module in (__name__, aliasing.__name__, sentinels.__name__, stored_names.__name__)
        if is_ours:
            return self._replacements.get(loaded, loaded)
        pinned = self._table.pinned.get(bindings.Name(module, name))
        # An object such as typing.Annotated has the name of the function that it wraps.
        if pinned is None or not isinstance(bindings.unwrap(loaded), type | FunctionType):
            return loaded
        return pinned


class _Format1Unpickler(_Unpickler):
    """Also binds the functions and methods that format 1 has by value, by their code's names."""

    def find_class(self, module: str, name: str, /) -> Any:
        loaded, table = super().find_class(module, name), self._table

        def make(code: Any, namespace: dict[str, Any], *rest: Any) -> Any:
            own = table.find_function(namespace.get("__name__", ""), code)
            return own or loaded(code, namespace, *rest)

        def fill(function: FunctionType, state: Any) -> None:
            if function not in bindings.rebound:
                loaded(function, state)

        replacements = {"_make_function": make, "_function_setstate": fill, "_comes": fill}
        is_loader = module.startswith(("cloudpickle.", "zray."))
        return replacements.get(name, loaded) if is_loader else loaded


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
