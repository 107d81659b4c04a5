"""Reduces an object to the content that content_hash.py covers.

The content is usually what pickle would send. Equal arrays, tensors, tables and frames have
different pickles if their strides, chunks or blocks differ, so those get a canonical form. Journals
store the hashes, so a change to a form needs a new kind of checksum.
"""

import dataclasses
import pickle
import sys
from collections import OrderedDict
from collections.abc import Callable
from enum import Enum, auto
from functools import cache, cached_property, lru_cache, partial
from io import IOBase, TextIOWrapper
from operator import attrgetter, methodcaller
from struct import calcsize
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

from xxhash import xxh3_64_intdigest

from zray.errors import ZrayError
from zray.protocol import knobs

from . import blob, code_objects, reducers, tensors
from .containers import SETS
from .device_memory import bytes_at
from .lazy_imports import resolve_globals
from .module_sources import is_users_class
from .snapshots import is_by_reference

ATOMS = frozenset((int, float, complex, bool, type(None), str, bytes, bytearray))
Form = Callable[[Any], Any]
_DENSE = frozenset("?bhilqnpBHILQNPefdFDSU")
"""The codes of the dtypes that export a buffer, and have no padding."""
_PICKLE_HOOKS = ("__reduce_ex__", "__reduce__", "__getstate__", "__getnewargs__", "__slots__")
_OFFSET_CODES: dict[str, Any] = {
    "StringArray": "i",
    "BinaryArray": "i",
    "LargeStringArray": "q",
    "LargeBinaryArray": "q",
}
_WIDE = 16
"""A frame with more columns is read by dtype, because pandas is slow to return one column."""
_reduce, _state = methodcaller("__reduce_ex__", 5), methodcaller("__getstate__")


class Coverage(Enum):
    """The parts of an object that count as its content."""

    LEGACY = auto()
    """As COMPLETE, but without the dataclass fields with compare=False, and without the code of
    local functions other than lambdas. Hashes from before cluster version 8 have this coverage."""
    COMPLETE = auto()
    """All that pickle would send, except the cached properties of dataclasses and libraries."""
    UNCACHED = auto()
    """As COMPLETE, but without any cached property."""
    STRICT = auto()
    """All that pickle would send, with by-value code and the memory layout of arrays and frames."""


def form_of(kind: type, coverage: Coverage) -> Form:
    """Return the function that returns the content of an instance."""
    return _form_of(kind, coverage, reducers.custom_reducers.get(kind))


@lru_cache(maxsize=knobs.memoized(256))
def _form_of(kind: Any, coverage: Coverage, custom: Form | None) -> Form:
    is_strict = coverage is Coverage.STRICT
    if kind is _class("numpy", "ndarray"):
        return _of_strided_array if is_strict else _of_array
    if is_strict and kind is _class("pandas", "DataFrame"):
        return _state  # It has whole blocks, whereas pandas builds a Series for each column.
    for module, name, form in _LIBRARY_FORMS:
        if issubclass(kind, _class(module, name)):
            return form
    if kind is FunctionType:
        return partial(_of_function, coverage=coverage)
    if issubclass(kind, type):
        return _of_class if is_strict else attrgetter("__name__")
    if custom is None:
        for base, form in _STANDARD_FORMS:
            if issubclass(kind, base):
                return form
    return _form_of_instance(kind, coverage, custom)


def _form_of_instance(kind: Any, coverage: Coverage, custom: Form | None) -> Form:
    """Return the class's reducer, or a shortcut if pickle would only send the attributes."""
    reduce = custom or reducers.by_value_pickler().dispatch_table.get(kind)
    ignored = _ignored_attributes(kind, coverage)
    if reduce is None and not (coverage is Coverage.STRICT and "<locals>" in kind.__qualname__):
        has_hooks = any(vars(base).get(x) for base in kind.__mro__[:-1] for x in _PICKLE_HOOKS)
        if kind.__new__ is object.__new__ and kind.__dictoffset__ and not has_hooks:
            return (lambda value: _without(ignored, vars(value))) if ignored else vars
        if ignored and not kind.__dictoffset__ and dataclasses.is_dataclass(kind):
            names = {each.name for each in dataclasses.fields(kind)} - ignored
            return lambda value: {name: getattr(value, name, None) for name in sorted(names)}
        if issubclass(kind, tuple) and hasattr(kind, "_fields") and not kind.__dictoffset__:
            return tuple
    form = partial(_of_reduction, reduce or _reduce, ignored)
    return partial(_of_module, form) if issubclass(kind, _class("torch.nn", "Module")) else form


@lru_cache(maxsize=knobs.memoized(256))
def is_client(kind: Any) -> bool:
    """Return whether a library's class is a context manager without ==, such as an HTTP session."""
    is_resource = hasattr(kind, "__exit__") or hasattr(kind, "__aexit__")
    has_content = kind.__eq__ is not object.__eq__ or issubclass(kind, IOBase)
    return is_resource and not (has_content or is_users_class(kind))


def _class(module: str, name: str) -> Any:
    """Return a class for issubclass(), without importing its library."""
    return getattr(sys.modules.get(module), name, ())


def _ignored_attributes(kind: Any, coverage: Coverage) -> set[str]:
    """Return the names of the fields and cached properties that a coverage leaves out."""
    is_strict = coverage is Coverage.STRICT
    fields = () if is_strict else getattr(kind, "__dataclass_fields__", {}).values()
    uncompared = {each.name for each in fields if coverage is Coverage.LEGACY and not each.compare}
    ignores_all = fields or coverage is Coverage.UNCACHED
    return uncompared | {
        name
        for base in kind.__mro__
        for name, member in vars(base).items()
        if type(member) is cached_property and (ignores_all or not is_users_class(base))
    }


def _without(ignored: set[str], attributes: Any) -> dict[str, Any]:
    return {name: each for name, each in attributes.items() if name not in ignored}


def _of_reduction(reduce: Form, ignored: set[str], value: Any) -> Any:
    reduced = reduce(value)
    if type(reduced) is str:
        return reduced
    padded: Any = (*reduced, None, None, None)
    make, arguments, state, items, pairs = padded[:5]
    if ignored and type(state) is dict:
        state = _without(ignored, state)
    if pairs is not None:
        is_unordered = isinstance(value, dict) and not isinstance(value, OrderedDict)
        pairs = dict(pairs) if is_unordered else [*pairs]
    return None if make is type(value) else make, state, [*(items or ())] or None, pairs, *arguments


def _of_snapshot(snapshot: blob.EncodedSnapshot) -> Any:
    data = blob.to_bytes(snapshot.encoded())
    try:
        return blob.decode(data)
    except ZrayError:  # Only its reader may have what it needs.
        return data


# -- Code ----------------------------------------------------------------------------------------


def _of_class(cls: type) -> Any:
    attributes = vars(cls).items() if "<locals>" in cls.__qualname__ else ()
    return cls.__name__, [each for each in attributes if type(each[1]) in (FunctionType, *ATOMS)]


def _of_function(function: Any, *, coverage: Coverage) -> Any:
    """Return the name of a function, and the values that the program has bound to it."""
    name, code = f"{function.__module__}.{function.__qualname__}", function.__code__
    is_strict = coverage is Coverage.STRICT
    if not (is_strict or "<" in code.co_qualname) or is_by_reference(function):
        return name
    cells = [each.cell_contents for each in function.__closure__ or () if each != CellType()]
    bound = name, function.__defaults__, function.__kwdefaults__, cells
    if not is_strict:  # Only the code tells apart the local functions of one name.
        has_code = coverage is not Coverage.LEGACY or code.co_name == "<lambda>"
        return *bound, code if has_code else None
    resolve_globals(function.__globals__, code.co_names)
    used, array = map(function.__globals__.get, code.co_names), _class("numpy", "ndarray")
    return *bound, code, vars(function), [x for x in used if type(x) in ATOMS or type(x) is array]


# -- Arrays and tables ---------------------------------------------------------------------------


def _of_array(array: Any) -> Any:
    dtype = array.dtype
    if dtype.char in _DENSE:
        dense = array if array.flags.c_contiguous else array.copy()
        return xxh3_64_intdigest(dense, _seed_of(dtype, array.shape))
    if dtype.names:
        return [(name, array[name]) for name in dtype.names]
    if dtype.char in "gG":  # A long double has padding.
        rounded = array.astype(complex)
        return rounded, (array - rounded).astype(complex)
    if dtype.char in "mM":
        return dtype.str, array.view("i8")
    return array.shape, array.ravel().tolist()


@lru_cache(maxsize=knobs.memoized(256))
def _seed_of(dtype: Any, shape: tuple[int, ...]) -> int:
    return xxh3_64_intdigest(f"{dtype.str}{shape}".encode())


def _of_strided_array(array: Any) -> Any:
    return ("transposed", array.T) if array.flags.fnc else _of_array(array)


def _of_scalar(scalar: Any) -> Any:
    is_dense = scalar.dtype.char in _DENSE
    return scalar.item() if is_dense else sys.modules["numpy"].asarray(scalar)


def _of_tensor(tensor: Any) -> Any:
    torch, attributes, tensor = sys.modules["torch"], vars(tensor) or None, tensor.detach()
    if tensor.is_nested:
        return tensor.unbind()
    if tensor.is_meta:
        elements = None
    elif tensor.is_quantized:
        elements = tensor.dequantize()
    elif tensor.layout != torch.strided:
        sparse = tensor.to_sparse().coalesce()
        elements = sparse.indices(), sparse.values()
    else:
        dense = tensor.cpu().resolve_conj().resolve_neg().contiguous()
        if vars(dense) or not tensors.has_memory(dense):
            elements = dense.__reduce_ex__(5)[1]
        else:
            data = bytes_at(dense, dense.data_ptr(), dense.nbytes) if dense.nbytes else b""
            elements = xxh3_64_intdigest(data)
    return str(tensor.dtype), elements, attributes, *tensor.shape


def _of_module(form: Form, module: Any) -> Any:
    """Number the hooks of a torch module by their rank, because a process counter gives the ids."""
    content = form(module)
    if type(content) is not tuple or type(state := content[1]) is not dict:
        return content
    tables = {
        name: table
        for name in _ordered_attributes_of_modules()
        if (table := state.get(name)) and all(type(key) is int for key in table)
    }
    ids = sorted({key for each in tables.values() for key in each})
    ranked = {k: [(ids.index(key), hook) for key, hook in v.items()] for k, v in tables.items()}
    return content[0], state | ranked, *content[2:]


@cache
def _ordered_attributes_of_modules() -> list[str]:
    """Return the names of the OrderedDicts that torch itself puts into the pickle of a module."""
    state = _state(_class("torch.nn", "Module")())
    return [name for name, value in state.items() if type(value) is OrderedDict]


def _of_storage(storage: Any) -> Any:
    torch = sys.modules["torch"]
    return torch.empty(0, dtype=torch.uint8).set_(storage.untyped().cpu())


def _of_arrow_table(table: Any) -> Any:
    return table.schema.names, table.schema.metadata, [*map(_of_arrow_array, table.columns)]


def _of_arrow_array(array: Any) -> Any:
    arrow, kind, nulls = sys.modules["pyarrow"], array.type, None
    if isinstance(array, arrow.ChunkedArray):
        array = array.chunk(0) if array.num_chunks == 1 else array.combine_chunks()
    if array.null_count:  # The memory under a null is not initialized.
        nulls, array = array.is_null(), array.drop_null()
    elements = _arrow_elements(arrow, array) if len(array) else None
    if nulls is None and type(elements) is int:  # An atom spares the walk a level.
        return f"{kind} {elements}"
    return str(kind), nulls, elements


def _arrow_elements(arrow: Any, array: Any) -> Any:
    start, stop = array.offset, array.offset + len(array)
    if code := _OFFSET_CODES.get(type(array).__name__):
        _validity, offsets, data = array.buffers()
        ends = memoryview(offsets)[: (stop + 1) * calcsize(code)].cast(code)[start:]
        text = memoryview(data or b"")[ends[0] : ends[-1]]
        rebased = sys.modules["numpy"].asarray(ends) - ends[0] if ends[0] else ends
        return xxh3_64_intdigest(text, xxh3_64_intdigest(rebased))
    if isinstance(array, arrow.NumericArray | arrow.FixedSizeBinaryArray):
        width = array.type.byte_width
        return xxh3_64_intdigest(memoryview(array.buffers()[1])[start * width : stop * width])
    if isinstance(array, arrow.BooleanArray):
        return array.to_numpy(zero_copy_only=False)
    if isinstance(array, arrow.DictionaryArray):
        return array.dictionary_decode()
    if isinstance(array, arrow.ExtensionArray):
        return array.storage
    if isinstance(array, arrow.StructArray | arrow.FixedSizeListArray):
        return array.flatten()
    if type(array) in (arrow.ListArray, arrow.LargeListArray):
        return array.value_lengths(), array.flatten()
    return array.to_pylist()


def _of_frame(frame: Any) -> Any:
    if len(frame.columns) <= _WIDE:
        columns = [_of_column(each) for _name, each in frame.items()]
    else:
        columns, by_dtype = [], dict[Any, list[int]]()
        for at, dtype in enumerate(frame.dtypes.tolist()):
            if isinstance(dtype, _class("numpy", "dtype")):
                by_dtype.setdefault(dtype, []).append(at)
            else:
                columns.append(_of_column(frame.iloc[:, at]))
        for each in by_dtype.values():
            columns.append((each, _of_array(frame.take(each, axis=1).to_numpy().T)))
    return *_of_index(frame.columns), *_of_index(frame.index), frame.attrs or None, *columns


def _of_series(series: Any) -> Any:
    return series.name, _of_index(series.index), series.attrs or None, _of_column(series)


def _of_index(index: Any) -> Any:
    if index.nlevels > 1:
        return None, [*map(index.get_level_values, range(index.nlevels))]
    if isinstance(index, _class("pandas", "RangeIndex")):  # It would cache its values.
        return index.name, _of_array(
            sys.modules["numpy"].arange(index.start, index.stop, index.step)
        )
    return index.name, _of_column(index)


def _of_column(column: Any) -> Any:
    if isinstance(column.dtype, sys.modules["numpy"].dtype):
        return _of_array(column.values)
    return _of_extension_array(column.array)


def _of_extension_array(array: Any) -> Any:
    pandas, dtype = sys.modules["pandas"], array.dtype
    if isinstance(array, pandas.arrays.ArrowExtensionArray):
        return _of_arrow_array(array.__arrow_array__())
    if isinstance(array, pandas.Categorical):
        return array.categories, array.ordered, array.codes
    if isinstance(array, pandas.arrays.SparseArray):
        return array.fill_value, array.sp_index, array.sp_values
    if isinstance(array, pandas.arrays.PeriodArray) or dtype.kind in "mM":
        return str(dtype), array.astype("i8")
    nulls = array.isna()
    return str(dtype), nulls, array[~nulls].to_numpy()


_STANDARD_FORMS: tuple[tuple[Any, Form], ...] = (
    # Its generator may have changed the value since.
    (blob.EncodedSnapshot, _of_snapshot),
    (Enum, attrgetter("name", "value")),
    (CodeType, code_objects.content_of),
    (slice, attrgetter("start", "stop", "step")),
    (ModuleType, attrgetter("__name__")),
    (pickle.PickleBuffer, lambda buffer: xxh3_64_intdigest(buffer.raw())),
    (SETS, lambda members: ({*members}, getattr(members, "__dict__", None))),
    (ZrayError, lambda error: getattr(error, "cause", None)),  # The rest names processes.
    (TextIOWrapper, lambda _file: None),  # cloudpickle would read the file.
)
_LIBRARY_FORMS: tuple[tuple[str, str, Form], ...] = (
    ("pathlib", "PurePath", str),
    ("uuid", "UUID", str),
    ("decimal", "Decimal", str),
    ("datetime", "date", str),
    ("numpy", "generic", _of_scalar),
    ("torch", "Tensor", _of_tensor),
    ("torch.utils.hooks", "RemovableHandle", lambda _handle: None),
    ("torch", "TypedStorage", _of_storage),
    ("torch", "UntypedStorage", _of_storage),
    ("pyarrow", "Table", _of_arrow_table),
    ("pyarrow", "RecordBatch", _of_arrow_table),
    ("pyarrow", "Array", _of_arrow_array),
    ("pyarrow", "ChunkedArray", _of_arrow_array),
    ("pandas", "DataFrame", _of_frame),
    ("pandas", "Series", _of_series),
    ("pandas", "Index", _of_index),
    ("pandas.api.extensions", "ExtensionArray", _of_extension_array),
)


def pickled_content(value: Any) -> Any:
    """Return what pickle would send, for a value that its canonical form does not support."""
    return _of_reduction(_reduce, set(), value)
