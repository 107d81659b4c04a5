"""Pickles PyTorch's strided tensors as out-of-band buffers.

torch's own reduction copies the whole storage into the pickle. This one sends only the tensor's own
elements, and the receiver gets the same class, dtype, shape, strides and attributes on the same
kind of device. As with torch's own, gradients and hooks are not sent, and two views of one storage
arrive as separate tensors.
"""

import copyreg
import pickle
import sys
from collections.abc import Callable, Hashable
from operator import methodcaller
from typing import Any, NamedTuple

from . import device_memory
from .device_memory import DeviceMemory, bytes_at

_ZERO_COPY_BYTES_MIN = 64 * 1024
"""A smaller tensor is copied into torch's own memory, the only kind that resize_() can grow."""

_Layout = tuple[str, tuple[int, ...], tuple[int, ...] | None, bool]
"""The dtype, the shape, the strides (None: contiguous) and requires_grad."""


class _Copy(NamedTuple):
    """A copy of a view, with zeros in its gaps."""

    tensor: Any
    source: Hashable


class Call(NamedTuple):
    """Unpickles as the result of a function."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


def reduce_tensor(tensor: Any) -> Any:
    """Reduce a strided tensor to its elements and its layout; leave any other to torch."""
    is_plain = type(tensor) is sys.modules["torch"].Tensor
    reduced = _reduce_elements(tensor) if is_plain else reduce_subclass(tensor)
    return tensor.__reduce_ex__(5) if reduced is None else with_state(tensor, reduced)


def has_default_pickle(value: Any) -> bool:
    """Return whether a value is a Tensor, a Parameter, or a subclass with Tensor's own pickle."""
    kind: Any = type(value)
    torch: Any = sys.modules.get("torch")
    base: Any = getattr(torch, "Tensor", None)
    if kind is base:
        return True
    if base not in kind.__mro__ or kind in copyreg.dispatch_table:
        return False
    return kind is torch.nn.Parameter or (
        kind.__reduce_ex__ is base.__reduce_ex__
        and kind.__torch_dispatch__ is base.__torch_dispatch__
        and value.__reduce_ex__(5)[0] is _with_type()  # __torch_function__ may intercept it.
    )


def reduce_subclass(tensor: Any) -> tuple[Any, Any]:
    """Reduce a Parameter or another subclass, without its state, to a plain view of its memory."""
    torch, kind, seen = sys.modules["torch"], type(tensor), list[Any]()
    if kind is torch.nn.Parameter:
        return kind, (tensor.data, tensor.requires_grad)
    # Tensor's own __torch_function__ turns that of the subclass off.
    torch.Tensor.__torch_function__(
        lambda: seen.extend((tensor.detach(), tensor.requires_grad)), ()
    )
    plain, requires_grad = seen
    made = Call(methodcaller("as_subclass", kind), (plain,))
    # In the other order, which torch's pickle has, the result would be no leaf.
    with_gradient = torch.Tensor.__torch_function__, (methodcaller("requires_grad_"), (), (made,))
    return with_gradient if requires_grad else made.__reduce__()


def with_state(tensor: Any, reduced: tuple[Any, Any], gradient: Any = None) -> tuple[Any, ...]:
    """Add a tensor's class and attributes, and a gradient, to the reduction of its elements."""
    torch, kind, attributes = sys.modules["torch"], type(tensor), tensor.__getstate__()
    if kind is not torch.Tensor and kind is not torch.nn.Parameter:
        state = None
        if type(attributes) is not dict or kind.__setstate__ is not torch.Tensor.__setstate__:
            state, attributes = attributes, None
        reduced = _with_type(), (reduced[0], kind, reduced[1], state)
    if gradient is None and not attributes:
        return reduced
    # pickle sets a state after it has created the tensor, so the attributes may refer to that.
    return *reduced, (gradient, attributes or {}), None, None, _set_tensor_state


def _with_type() -> Any:
    """Return torch's loader of subclasses and attributes, which files of torch.save() name too."""
    return sys.modules["torch"]._tensor._rebuild_from_type_v2


def with_separate_rows(value: Any) -> Any:
    """Return a batch's result as it is, or as copies of its rows if each would pickle them all."""
    is_tensor = getattr(sys.modules.get("torch"), "Tensor", None) in type(value).__mro__
    if is_tensor and not has_default_pickle(value) and value.ndim:
        return [row.clone() for row in value]
    return value


def has_hooks(tensor: Any) -> bool:
    return bool(tensor._backward_hooks)


def has_memory(tensor: Any) -> bool:
    """Return whether a tensor is strided, and has its elements in memory that zray can copy."""
    torch = sys.modules["torch"]
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized or tensor.is_meta:
        return False
    if any(getattr(tensor, "names", ())):
        return False
    if not tensor.numel():
        return hasattr(torch, tensor.device.type)
    # A program may free a storage, and the tensors of some devices have none.
    end = (tensor.storage_offset() + _span(tensor)) * tensor.element_size()
    return bool(tensor.data_ptr() and end <= tensor.untyped_storage().nbytes())


def source_of(buffer: memoryview) -> Hashable | None:
    """Return the address and layout of the view that a buffer is a copy of, or else None."""
    owner = getattr(getattr(buffer.obj, "base", None), "owner", None)
    return owner.source if type(owner) is _Copy else None


def _reduce_elements(tensor: Any) -> Any:
    """Return the reduction of a tensor without its class and state, or None to use torch's."""
    device = device_memory.device_of(tensor)
    if tensor.is_quantized and tensor.untyped_storage().nbytes() > tensor.nbytes:
        return tensor.clone().__reduce_ex__(5)  # The view would bring its whole storage.
    if device is None or not has_memory(tensor):
        return None
    if has_hooks(tensor):
        sys.modules["torch.utils.hooks"].warn_if_has_hooks(tensor)
    dtype = str(tensor.dtype).removeprefix("torch.")
    layout = dtype, tuple(tensor.shape), tensor.stride(), tensor.requires_grad
    owner = tensor = tensor.detach()
    span = _span(tensor)
    nbytes = span * tensor.element_size()
    # The gaps hold other data, such as the rows of the other callers of a batch.
    if span and (_has_gaps(tensor) or tensor.is_conj() or tensor.is_neg()):
        elements = _without_broadcasts(tensor)
        if span > 2 * elements.numel():
            return scatter_tensor, (elements.resolve_conj().resolve_neg().contiguous(), layout)
        # Small gaps travel as zeros, so that readers can use the buffer in place.
        owner = _Copy(_with_empty_gaps(tensor, span), (tensor.data_ptr(), layout))
        tensor = owner.tensor
    if device:
        return tensor_over, (DeviceMemory(tensor, 0, nbytes), layout)
    if not nbytes:
        return rebuild_tensor, (b"", layout)
    memory = bytes_at(owner, tensor.data_ptr(), nbytes)
    return rebuild_tensor, (pickle.PickleBuffer(memory), layout)


def _with_empty_gaps(tensor: Any, span: int) -> Any:
    """Return a flat copy of the memory that a tensor spans, with zeros for foreign elements."""
    if tensor.element_size() == 1 and not tensor.is_neg():
        tensor = tensor.view(sys.modules["torch"].uint8)  # torch cannot copy dtypes such as int4.
    # Overlapping dimensions merge, or else sliding windows would copy each element many times.
    sizes, strides = list[int](), list[int]()
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if strides and stride % strides[-1] == 0 and stride <= strides[-1] * sizes[-1]:
            sizes[-1] += (size - 1) * stride // strides[-1]
        elif stride and size > 1:
            sizes.append(size)
            strides.append(stride)
    flat = tensor.new_zeros(span)
    flat.as_strided(sizes, strides).copy_(tensor.as_strided(sizes, strides))
    return flat


def _span(tensor: Any) -> int:
    """Return the number of a storage's elements from a tensor's first element to its last."""
    if tensor.is_contiguous():
        return int(tensor.numel())
    dimensions = zip(tensor.shape, tensor.stride(), strict=True)
    return 1 + sum((size - 1) * stride for size, stride in dimensions)


def _has_gaps(tensor: Any) -> bool:
    """Return whether the memory that a tensor spans has elements that are not its own."""
    if tensor.is_contiguous():
        return False
    covered = 1
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size > 1 and stride > covered:
            return True
        covered += (size - 1) * stride
    return False


def _without_broadcasts(tensor: Any) -> Any:
    """Return a view in which each expanded dimension has one element."""
    strides = tensor.stride()
    shape = [size if stride else 1 for size, stride in zip(tensor.shape, strides, strict=True)]
    return tensor.as_strided(shape, strides)


# Stored pickles name the following functions.


def rebuild_tensor(buffer: Any, layout: _Layout) -> Any:
    """Return a CPU tensor over the reader's own buffer."""
    import numpy as np
    import torch  # type: ignore[import-not-found,unused-ignore]

    array = np.frombuffer(buffer, np.uint8)
    # torch has no read-only tensors, and would write through to a read-only buffer.
    flat = torch.from_numpy(array if array.flags.writeable else array.copy())
    return tensor_over(flat.clone() if array.nbytes < _ZERO_COPY_BYTES_MIN else flat, layout)


def tensor_over(flat: Any, layout: _Layout) -> Any:
    """Return a tensor over the storage of a tensor of bytes, on its device."""
    dtype, shape, strides, requires_grad = layout
    tensor = flat.new_empty(0, dtype=getattr(sys.modules["torch"], dtype))
    tensor.set_(flat.untyped_storage(), 0, shape, strides or ())
    return tensor.requires_grad_() if requires_grad else tensor


def scatter_tensor(elements: Any, layout: _Layout) -> Any:
    """Return a tensor with gaps between these elements."""
    _dtype, shape, strides, requires_grad = layout
    tensor = elements.new_empty_strided(shape, strides)
    _without_broadcasts(tensor).copy_(elements)
    return tensor.requires_grad_() if requires_grad else tensor


def _set_tensor_state(tensor: Any, state: tuple[Any, dict[str, Any]]) -> None:
    gradient, attributes = state
    if gradient is not None:
        tensor.grad = gradient
    vars(tensor).update(attributes)


_set_tensor_state.__module__ = "zray.serialization.aliasing"  # A process of 0.6 has it only there.
