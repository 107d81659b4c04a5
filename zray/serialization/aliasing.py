"""Saves numpy arrays and torch tensors so that those which share memory share it again.

pickle gives each array its own copy. An actor whose layers are views of one flat vector would
therefore stop learning after a restore, without any error. Here a pickle holds only an index into a
table. The table merges overlapping address ranges into *regions*, saves each region once, and
describes every array as a view of one. That covers slices, transposes, strided views, and memory
that numpy and torch share. A region of a GPU's memory is restored on the same kind of device.

Tensors keep their gradients. An autograd graph cannot be saved, so a backward pass through a
restored intermediate result raises ReplayError instead of producing no gradient.
"""

import ctypes
import pickle
import sys
from collections.abc import Collection, Sequence
from functools import cache
from operator import methodcaller
from typing import Any, NamedTuple

from zray.errors import ReplayError
from zray.protocol import knobs

from . import device_memory, tensors
from .device_memory import DeviceMemory, bytes_at
from .tensors import _set_tensor_state

NOT_A_PLAIN_PICKLE = "this pickle is part of an actor's checkpoint, which only zray can load"

_ALIGNMENT_BYTES = 64
"""A region keeps its address modulo this, because vectorized sums depend on the alignment."""
_DEVICE_ALIGNMENT_BYTES = 256
"""The same for a region on a device. cuBLAS selects its kernels by alignments up to this."""
_COPIED_BYTES_MAX = knobs.tunes(64 << 10, tiny=64)
"""Smaller regions are concatenated, so that a million small arrays are not a million writes."""


class _View(NamedTuple):
    """One array or tensor. Its strides are in bytes for an array, and in elements for a tensor."""

    region: int
    offset: int
    dtype: Any
    """A numpy dtype, or the name of a torch dtype."""
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    flag: bool
    """Whether an array is writable, or a tensor requires a gradient."""


class _Region(NamedTuple):
    nbytes: int
    padding: int
    has_tensor: bool
    is_one_array: bool
    """The region is exactly one array that owns its memory, and may therefore be resized."""
    device: str = ""
    """The device of a region that is not in the host's memory, such as "cuda:0"."""

    def row(self) -> tuple[Any, ...]:
        """Return the stored form, which for the host's memory is that of state format 2."""
        return tuple(self) if self.device else self[:-1]


class _Span(NamedTuple):
    device: str
    low: int
    high: int
    position: int


class _Union(NamedTuple):
    """The addresses that overlapping spans cover, and those spans in the order of their starts."""

    device: str
    low: int
    high: int
    members: list[_Span]

    @property
    def positions(self) -> list[int]:
        return [each.position for each in self.members]


def saved_view(position: int) -> Any:
    """Stand for an entry of the table in a pickle. The unpickler replaces this function."""
    raise pickle.UnpicklingError(NOT_A_PLAIN_PICKLE)


class MemoryTable:
    """The arrays and tensors of one pickle. They must not change until the parts are written.

    Args:
        bytearrays: the ids of the bytearrays in the pickle. Their arrays are saved as views.
    """

    def __init__(self, bytearrays: Collection[int] = ()) -> None:
        self._bytearrays = bytearrays
        self.has_hooks = False
        """Whether a tensor has a hook for its gradient, which no pickle has."""
        self._values: list[Any] = []
        self._views: list[_View] = []
        self._spans: list[_Span] = []
        self.has_graph = False
        """Whether a tensor depends on an autograd graph, which the table does not save."""

    @property
    def has_devices(self) -> bool:
        """Whether a tensor of the table is on a device."""
        return any(each.device for each in self._spans)

    def _add(
        self, value: Any, view: _View, strides: Sequence[int], itemsize: int, device: str = ""
    ) -> Any:
        low = high = view.offset
        for size, stride in zip(view.shape, strides, strict=True):
            if stride < 0:
                low += (size - 1) * stride
            else:
                high += (size - 1) * stride
        position = len(self._values)
        self._values.append(value)
        self._views.append(view)
        self._spans.append(_Span(device, low, high + itemsize, position))
        return saved_view, (position,)

    def reduce_array(self, array: Any) -> Any:
        """Return the reduction of an ndarray, or NotImplemented to leave it to numpy."""
        if not array.nbytes:
            return NotImplemented
        address, base = _address_of(array), array.base
        if self._bytearrays and id(owner := _owner_of(array)) in self._bytearrays:
            offset = address - ctypes.addressof(ctypes.c_char.from_buffer(owner))
            layout = array.shape, array.dtype, offset, array.strides
            return _view_of_bytearray, (owner, layout, array.flags.writeable)
        if not array.dtype.hasobject:
            view = _View(0, address, array.dtype, array.shape, array.strides, array.flags.writeable)
            return self._add(array, view, array.strides, array.itemsize)
        if type(base) is type(array) and base.flags.c_contiguous and base.dtype == array.dtype:
            first = (address - _address_of(base)) // array.itemsize
            return _view_of_objects, (base, first, array.shape, array.strides)
        return NotImplemented

    def reduce_tensor(self, tensor: Any, torch: Any) -> Any:
        """Return the reduction of any tensor, with its gradient and attributes."""
        is_default = tensors.has_default_pickle(tensor)
        if tensor.grad_fn is not None:
            reduced = self._reduce_intermediate(tensor)
            return tensors.with_state(tensor, reduced) if is_default else reduced
        self.has_hooks |= tensors.has_hooks(tensor)
        if not is_default:
            reduced = tensor.__reduce_ex__(5)
            if len(reduced) > 2 or tensor.grad is None:
                return reduced
            return *reduced, (tensor.grad, {}), None, None, _set_tensor_state
        if type(tensor) is torch.Tensor:
            reduced = self._add_tensor(tensor) or tensors.reduce_tensor(tensor)[:2]
        else:
            reduced = tensors.reduce_subclass(tensor)
        return tensors.with_state(tensor, reduced, tensor.grad)

    def _add_tensor(self, tensor: Any) -> Any:
        """Add a tensor as a view of a region, or return None if the table cannot describe it."""
        if tensor.is_conj() or tensor.is_neg():
            # Each of these operations toggles a flag of the view, and copies nothing.
            toggle = methodcaller("conj") if tensor.is_conj() else sys.modules["torch"]._neg_view
            toggled = tensors.Call(toggle, (toggle(tensor.detach()),))
            return methodcaller("requires_grad_", tensor.requires_grad), (toggled,)
        device = device_memory.device_of(tensor)
        if device is None or not _is_strided(tensor, sys.modules["torch"]):
            return None
        size, strides = tensor.element_size(), tensor.stride()
        dtype = str(tensor.dtype).removeprefix("torch.")
        view = _View(0, tensor.data_ptr(), dtype, (*tensor.shape,), strides, tensor.requires_grad)
        return self._add(tensor, view, [stride * size for stride in strides], size, device)

    def _reduce_intermediate(self, tensor: Any) -> Any:
        base = tensor._base
        if base is not None and base.is_leaf and base.requires_grad and base.dtype == tensor.dtype:
            first = tensor.storage_offset() - base.storage_offset()
            view = tensors.Call(_view_of_leaf, (base, first, (*tensor.shape,), tensor.stride()))
            is_conjugated = tensor.is_conj() != base.is_conj()
            return (methodcaller("conj"), (view,)) if is_conjugated else view.__reduce__()
        self.has_graph = True
        return _without_graph, (tensor.detach(),)

    def viewed_bytearrays(self) -> set[int]:
        """Return the ids of the bytearrays that arrays view, and that no tensor views with them."""
        viewed, with_tensors = set[int](), set[int]()
        for members in (each.positions for each in _merged(self._spans)):
            arrays = [self._values[at] for at in members if type(self._views[at].dtype) is not str]
            owners = (id(each) for each in map(_owner_of, arrays) if type(each) is bytearray)
            (viewed if len(arrays) == len(members) else with_tensors).update(owners)
        return viewed - with_tensors

    def finish(self) -> tuple[Any, list[bytes | memoryview]]:
        """Return the description for load_views(), and the bytes of all regions in order."""
        regions: list[_Region] = []
        parts: list[bytes | memoryview] = []
        small: list[bytes | memoryview] = []
        for union in _merged(self._spans):
            low, high, members = union.low, union.high, union.positions
            first = self._values[members[0]]
            has_tensor = any(type(self._views[each].dtype) is str for each in members)
            is_one_array = len(members) == 1 and not has_tensor and first.flags.c_contiguous
            alignment = _DEVICE_ALIGNMENT_BYTES if union.device else _ALIGNMENT_BYTES
            padding = 0 if is_one_array else low % alignment
            for each in members:
                view = self._views[each]
                offset = view.offset - low + padding
                self._views[each] = view._replace(region=len(regions), offset=offset)
            regions.append(_Region(high - low, padding, has_tensor, is_one_array, union.device))
            if high - low <= _COPIED_BYTES_MAX:
                small.append(
                    self._read(union) if union.device else ctypes.string_at(low, high - low)
                )
            else:
                data = self._read(union) if union.device else bytes_at(first, low, high - low).data
                parts += (b"".join(small), data)
                small.clear()
        parts.append(b"".join(small))
        return ([each.row() for each in regions], [*map(tuple, self._views)]), parts

    def _read(self, union: _Union) -> memoryview:
        """Copy a region from its device. Its tensors may have different storages over it."""
        import numpy as np

        copy, done = np.empty(union.high - union.low, np.uint8).data, union.low
        for span in union.members:
            if span.high > done:
                memory = DeviceMemory(
                    self._values[span.position], done - span.low, span.high - done
                )
                memory.copy_to(copy[done - union.low : span.high - union.low])
                done = span.high
        return copy


def _address_of(array: Any) -> int:
    address: int = array.__array_interface__["data"][0]
    return address


def _owner_of(array: Any) -> Any:
    base = array.base
    while isinstance(base, type(array)):
        base = base.base
    return base.obj if type(base) is memoryview else base


def _is_strided(tensor: Any, torch: Any) -> bool:
    """Return whether an address and strides describe a tensor completely."""
    return (
        tensor.layout == torch.strided
        and not (tensor.is_nested or tensor.is_quantized or tensor.is_conj() or tensor.is_neg())
        and bool(tensor.numel() and tensor.data_ptr())
    )


def _merged(spans: list[_Span]) -> list[_Union]:
    """Merge overlapping spans. These belong to one allocation, so their union is readable."""
    merged: list[_Union] = []
    for span in sorted(spans):
        if merged and span.device == (last := merged[-1]).device and span.low < last.high:
            last.members.append(span)
            merged[-1] = last._replace(high=max(last.high, span.high))
        else:
            merged.append(_Union(span.device, span.low, span.high, [span]))
    return merged


# -- Views of a live array -------------------------------------------------------------------------


class Layout(NamedTuple):
    """The place of an array or a tensor in memory. Its strides are in bytes."""

    address: int
    shape: Sequence[int]
    strides: Sequence[int]
    itemsize: int
    dtype: bytes
    """A pickle."""
    is_tensor: bool
    flag: bool
    """Whether an array is writable, or a tensor requires a gradient."""

    @property
    def span(self) -> range:
        ends = [(size - 1) * each for size, each in zip(self.shape, self.strides, strict=True)]
        low = self.address + sum(each for each in ends if each < 0)
        return range(low, low + sum(map(abs, ends)) + self.itemsize)

    def contains(self, other: Layout) -> bool:
        return other.span.start in self.span and other.span.stop <= self.span.stop

    def relative_to(self, base: Layout) -> Layout:
        return self._replace(address=self.address - base.address)


def layout_of(value: Any) -> Layout | None:
    """Return None for any value but a bytearray, or an array or a tensor of numbers."""
    np, torch, kind = sys.modules.get("numpy"), sys.modules.get("torch"), type(value)
    if np and kind is bytearray:
        return layout_of(np.frombuffer(value, np.uint8))
    if np and issubclass(kind, (np.ndarray, np.void)):
        if value.dtype.hasobject or not value.nbytes:
            return None
        place = _address_of(value), value.shape, value.strides, value.itemsize
        return Layout(*place, pickle.dumps(value.dtype), False, value.flags.writeable)
    if torch is None or not issubclass(kind, getattr(torch, "Tensor", ())):
        return None
    if torch.nn.parameter.is_lazy(value) or not _is_strided(value, torch):
        return None
    size = value.element_size()
    place = value.data_ptr(), (*value.shape,), [each * size for each in value.stride()], size
    return Layout(*place, pickle.dumps(value.dtype), True, value.requires_grad)


def overlapping(layouts: Sequence[Layout]) -> list[list[int]]:
    """Return the positions of each group that shares memory, unless all of it is read-only."""
    ranges = (each.span for each in layouts)
    spans = [_Span("", each.start, each.stop, at) for at, each in enumerate(ranges)]
    return [
        members
        for members in (each.positions for each in _merged(spans))
        if len(members) > 1 and any(layouts[at].is_tensor or layouts[at].flag for at in members)
    ]


def view_of(array: Any, base: Layout, view: Layout) -> Any:
    """Return a view of an array, relative to its start, or None if its layout is not `base`."""
    if type(array) is bytearray:
        array = sys.modules["numpy"].frombuffer(array, "u1")
    own = layout_of(array)
    if own is None or ([*own.shape], [*own.strides]) != ([*base.shape], [*base.strides]):
        return None
    if not own.relative_to(own).contains(view):
        return None
    dtype, shape = pickle.loads(view.dtype), view.shape
    if own.is_tensor and view.is_tensor and array.dtype == dtype:
        first = array.storage_offset() + view.address // view.itemsize
        strides = [each // view.itemsize for each in view.strides]
        return (array if view.flag else array.detach()).as_strided(shape, strides, first)
    if own.is_tensor and not array.is_cpu:
        return None
    memory = bytes_at(array, own.address + view.span.start, len(view.span))
    if view.is_tensor:
        strides = [each // view.itemsize for each in view.strides]
        return sys.modules["torch"].from_numpy(memory).view(dtype).as_strided(shape, strides)
    made = type(memory)(shape, dtype, memory, view.address - view.span.start, view.strides)
    made.flags.writeable = view.flag
    return made[()] if dtype.names and not shape else made


# -- Loading ---------------------------------------------------------------------------------------


def load_views(description: Any, data: memoryview) -> list[Any]:
    """Return the arrays and tensors of a table, in new memory."""
    rows, views = description
    regions = [_Region(*row) for row in rows]
    sources: list[memoryview] = []
    for region in regions:
        sources.append(data[: region.nbytes])
        data = data[region.nbytes :]
    memories: dict[int, tuple[Any, Any]] = {}
    values = []
    for view in map(_View._make, views):
        region, source = regions[view.region], sources[view.region]
        if region.is_one_array:
            values.append(_own_array(view, source))
            continue
        if view.region not in memories:
            memories[view.region] = _allocate(region, source)
        values.append(_view(view, *memories[view.region]))
    return values


def _own_array(view: _View, source: memoryview) -> Any:
    import numpy as np

    array = np.empty(view.shape, view.dtype)
    array.reshape(-1).view(np.uint8)[:] = np.frombuffer(source, np.uint8)
    array.flags.writeable = view.flag
    return array


def _allocate(region: _Region, source: memoryview) -> tuple[Any, Any]:
    """Return a copy of a region as an array of bytes and as a torch storage, or None for either."""
    import numpy as np

    nbytes, storage = region.padding + region.nbytes, None
    if region.device:
        return None, device_memory.to_device(
            source, region.device, region.padding
        ).untyped_storage()
    if region.has_tensor:
        import torch  # type: ignore[import-not-found,unused-ignore]

        storage = torch.empty(nbytes, dtype=torch.uint8, device="cpu").untyped_storage()
        memory = bytes_at(storage, storage.data_ptr(), nbytes)
    else:
        memory = np.empty(nbytes + _ALIGNMENT_BYTES, np.uint8)
        memory = memory[-_address_of(memory) % _ALIGNMENT_BYTES :][:nbytes]
    memory[region.padding :] = np.frombuffer(source, np.uint8)
    return memory, storage


def _view(view: _View, memory: Any, storage: Any) -> Any:
    if type(view.dtype) is not str:
        array = type(memory)(view.shape, view.dtype, memory, view.offset, view.strides)
        array.flags.writeable = view.flag
        return array
    import torch  # type: ignore[import-not-found,unused-ignore]

    tensor = torch.empty(0, dtype=getattr(torch, view.dtype), device=storage.device)
    first, misalignment = divmod(view.offset, tensor.element_size())
    # torch counts an offset in elements, and frombuffer() allows any number of bytes.
    tensor.set_(
        storage[misalignment:] if misalignment else storage, first, view.shape, view.strides
    )
    return tensor.requires_grad_(view.flag)


# Stored checkpoints name the following functions.


def _view_of_objects(base: Any, first: int, shape: Any, strides: Any) -> Any:
    from numpy.lib.stride_tricks import as_strided

    return as_strided(base.reshape(-1)[first:], shape, strides)


def _view_of_bytearray(owner: bytearray, layout: Any, is_writable: bool) -> Any:
    import numpy as np

    shape, dtype, offset, strides = layout
    array: Any = np.ndarray(shape, dtype, np.frombuffer(owner, np.uint8), offset, strides)
    array.flags.writeable = is_writable
    return array


def _view_of_leaf(base: Any, first: int, shape: Any, strides: Any) -> Any:
    return base.as_strided(shape, strides, base.storage_offset() + first)


def _without_graph(tensor: Any) -> Any:
    return _lost_graph().apply(tensor.requires_grad_())


@cache
def _lost_graph() -> Any:
    import torch  # type: ignore[import-not-found,unused-ignore]

    function: Any = torch.autograd.Function

    class LostGraph(function):  # type: ignore[misc]
        @staticmethod
        def forward(_context: Any, tensor: Any) -> Any:
            return tensor.clone()

        @staticmethod
        def backward(_context: Any, _gradient: Any) -> Any:
            reason = "a checkpoint cannot hold an autograd graph"
            raise ReplayError(
                f"this tensor was restored without its history, because {reason}: call"
                ' backward() in the method that computes the tensor, or use recovery="replay"',
                reason=reason,
            )

    return LostGraph
