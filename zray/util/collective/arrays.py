"""Flat, contiguous views of the user's numpy arrays and torch tensors.

This module never imports torch: a caller that passes a tensor has already done so.
"""

import sys
from typing import Any

import numpy as np

from zray.util.collective.buffers import BYTES, Array

_NUMERIC_KINDS = "biufc"
"""The kinds of numpy dtypes that can be reduced."""
_BFLOAT16 = "torch.bfloat16"


class FlatArray:
    """A one-dimensional view of a user's array, or a copy if the array is not contiguous.

    Args:
        tensor: a numpy array, or a torch tensor on the CPU.
        is_written: whether the operation writes to the array.
        is_reduced: whether the elements must be numbers.

    Raises:
        TypeError: the value is not an array, or its dtype is not supported.
        ValueError: the array must be written, but is read-only or has overlapping elements.
    """

    def __init__(self, tensor: Any, *, is_written: bool, is_reduced: bool = False) -> None:
        self._tensor: Any = None
        array: Array = tensor
        if type(tensor) is not np.ndarray:
            array, self._tensor = _as_numpy(tensor)
        dtype = array.dtype
        if dtype.hasobject or (is_reduced and dtype.kind not in _NUMERIC_KINDS):
            raise TypeError(f"an array of {dtype} can't be {'reduced' if is_reduced else 'sent'}")
        if is_written and not array.flags.writeable:
            raise ValueError("the array is read-only, and the result goes there: pass a copy")
        strides = array.strides if self._tensor is None else self._tensor.stride()
        if is_written and _has_overlap(array.shape, strides):
            raise ValueError(
                "the array has overlapping elements, and the result goes there: pass a copy"
            )
        self.dtype: np.dtype[Any] | str = dtype
        """The element type that all ranks must agree on."""
        if self._tensor is not None and str(self._tensor.dtype) == _BFLOAT16:
            self.dtype = "bfloat16"
        self.shape: tuple[int, ...] = array.shape
        self._array = array
        is_contiguous = array.flags.c_contiguous
        self.values: Array = (array if is_contiguous else np.ascontiguousarray(array)).reshape(-1)
        self._is_copy = not is_contiguous

    @property
    def bytes(self) -> Array:
        return self.values.view(BYTES)

    def write_back(self) -> None:
        """Copy the result to the user's array, if `values` is a copy."""
        if self._is_copy:
            self._array[...] = self.values.reshape(self.shape)
        if self._tensor is not None:
            self._tensor.copy_(sys.modules["torch"].from_numpy(self._array))


def _has_overlap(shape: tuple[int, ...], strides: tuple[int, ...]) -> bool:
    """Return whether several elements share memory, as after torch's expand()."""
    if 0 not in strides or 0 in shape:  # Empty numpy arrays can have zero strides too.
        return False
    return any(length > 1 and not stride for length, stride in zip(shape, strides, strict=True))


def _as_numpy(value: Any) -> tuple[Array, Any]:
    """Return the value as a numpy array, and also the tensor if the array is a copy of it."""
    if isinstance(value, np.ndarray):
        return value.view(np.ndarray), None
    torch: Any = sys.modules.get("torch")
    if torch is None or not isinstance(value, torch.Tensor):
        raise TypeError(
            f"an operation takes arrays of numpy or tensors of torch, not {type(value).__name__}"
        )
    if value.device.type != "cpu":
        raise TypeError(f"the tensor is on {value.device}: zray reduces on the CPU, so pass .cpu()")
    tensor = value.detach()
    if str(tensor.dtype) == _BFLOAT16:  # numpy has no such type.
        return tensor.float().numpy(), tensor
    if tensor.is_conj() or tensor.is_neg():  # These tensors are lazy views.
        return tensor.resolve_conj().resolve_neg().numpy(), tensor
    return tensor.numpy(), None
