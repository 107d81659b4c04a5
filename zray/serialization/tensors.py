"""Pickles PyTorch CPU tensors as out-of-band buffers.

torch's own reduction copies the whole storage into the pickle. This one sends only the memory that
the tensor spans, without a copy, and the receiver gets the same dtype, shape and strides. As with
torch's own, gradients are not sent and two views of one storage arrive as separate tensors.
"""

from __future__ import annotations

import pickle
import sys
from typing import Any

_ZERO_COPY_BYTES_MIN = 64 * 1024
"""A smaller tensor is copied into torch's own memory, the only kind that resize_() can grow."""

_Layout = tuple[str, tuple[int, ...], tuple[int, ...] | None, bool]
"""The dtype, the shape, the strides (None: contiguous) and requires_grad."""


class _Memory:
    """Exposes a tensor's memory to numpy. Tensor.numpy() would make the storage non-resizable."""

    def __init__(self, tensor: Any, nbytes: int) -> None:
        self.tensor = tensor
        self.__array_interface__ = {
            "version": 3,
            "shape": (nbytes,),
            "typestr": "|u1",
            "data": (tensor.data_ptr(), False),
        }


def reduce_tensor(tensor: Any) -> Any:
    """Reduce a strided CPU tensor to its memory and its layout; leave any other to torch."""
    import numpy as np

    if not _is_plain(tensor):
        return tensor.__reduce_ex__(5)
    shape, strides = tuple(tensor.shape), tensor.stride()
    layout = str(tensor.dtype).removeprefix("torch."), shape, strides, tensor.requires_grad
    if not tensor.numel():
        return rebuild_tensor, (b"", layout)
    span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
    itemsize = tensor.element_size()
    if (tensor.storage_offset() + span) * itemsize > tensor.untyped_storage().nbytes():
        return tensor.__reduce_ex__(5)  # The program has freed the storage.
    if span > 2 * tensor.numel():
        # The span of a column is mostly gaps, so only the elements are sent.
        return scatter_tensor, (_without_broadcasts(tensor.detach()).contiguous(), layout)
    memory: Any = np.asarray(_Memory(tensor.detach(), span * itemsize))
    return rebuild_tensor, (pickle.PickleBuffer(memory), layout)


def has_hooks(tensor: Any) -> bool:
    return bool(tensor._backward_hooks)


def _is_plain(tensor: Any) -> bool:
    """Return whether the memory and the layout describe a tensor completely."""
    torch: Any = sys.modules["torch"]
    return (
        tensor.is_cpu
        and tensor.layout == torch.strided
        and not (tensor.is_nested or tensor.is_quantized or tensor.is_conj() or tensor.is_neg())
        and not (tensor.__dict__ or has_hooks(tensor) or any(getattr(tensor, "names", ())))
        and bool(tensor.data_ptr() or not tensor.numel())
    )


def _without_broadcasts(tensor: Any) -> Any:
    """Return a view in which each expanded dimension has one element."""
    strides = tensor.stride()
    shape = [size if stride else 1 for size, stride in zip(tensor.shape, strides, strict=True)]
    return tensor.as_strided(shape, strides)


def rebuild_tensor(buffer: Any, layout: _Layout) -> Any:
    """Return a tensor over the reader's own buffer. Stored pickles name this function."""
    import numpy as np
    import torch  # type: ignore[import-not-found,unused-ignore]

    dtype, shape, strides, requires_grad = layout
    array = np.frombuffer(buffer, np.uint8)
    # torch has no read-only tensors, and would write through to a read-only buffer.
    flat = torch.from_numpy(array if array.flags.writeable else array.copy())
    if array.nbytes < _ZERO_COPY_BYTES_MIN:
        flat = flat.clone()
    tensor = torch.empty(0, dtype=getattr(torch, dtype), device="cpu")
    tensor.set_(flat.untyped_storage(), 0, shape, strides or ())
    return tensor.requires_grad_() if requires_grad else tensor


def scatter_tensor(elements: Any, layout: _Layout) -> Any:
    """Return a tensor with gaps between these elements. Stored pickles name this function."""
    _dtype, shape, strides, requires_grad = layout
    tensor = elements.new_empty_strided(shape, strides)
    _without_broadcasts(tensor).copy_(elements)
    return tensor.requires_grad_() if requires_grad else tensor
