"""The arrays of users, as the operations need them: flat, in one piece of memory.

What    Flat is a view where the memory is in one piece and in order; else it is a copy, which
        bring_back() writes to where it came from. Tensors of torch are seen through numpy.
Never   imports torch: who passes a tensor has done so.
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from zray.util.collective.buffers import BYTES, Array

_NUMBERS = "biufc"
"""Kinds of numpy's types that can be reduced."""
_BFLOAT16 = "torch.bfloat16"


class Flat:
    """One array of a user.

    Args:
        given: an array of numpy, or a tensor of torch in the memory of the CPU.
        is_written: whether the operation writes to it.
        is_reduced: whether its elements have to be numbers.

    Raises:
        TypeError: it is something else, or has elements that are Python objects.
        ValueError: it would have to be written, and is read-only or lies over itself.
    """

    def __init__(self, given: Any, *, is_written: bool, is_reduced: bool = False) -> None:
        self._tensor: Any = None
        array: Array = given
        if type(given) is not np.ndarray:
            array, self._tensor = _seen(given)
        dtype = array.dtype
        if dtype.hasobject or (is_reduced and dtype.kind not in _NUMBERS):
            raise TypeError(f"an array of {dtype} can't be {'reduced' if is_reduced else 'sent'}")
        if is_written and not array.flags.writeable:
            raise ValueError("the array is read-only, and the result goes there: pass a copy")
        strides = array.strides if self._tensor is None else self._tensor.stride()
        if is_written and _lies_over_itself(array.shape, strides):
            raise ValueError(
                "the array has several elements in one place of memory, and the result goes there:"
                " pass a copy"
            )
        self.dtype: np.dtype[Any] | str = dtype
        """What the elements are, by which ranks know that they have the same."""
        if self._tensor is not None and str(self._tensor.dtype) == _BFLOAT16:
            self.dtype = "bfloat16"
        self.shape: tuple[int, ...] = array.shape
        self._array = array
        is_whole = array.flags.c_contiguous
        self.values: Array = (array if is_whole else np.ascontiguousarray(array)).reshape(-1)
        self._is_copy = not is_whole

    @property
    def bytes(self) -> Array:
        """The same memory, as bytes."""
        return self.values.view(BYTES)

    def bring_back(self) -> None:
        """Write the result to where the user has it, if it is not there."""
        if self._is_copy:
            self._array[...] = self.values.reshape(self.shape)
        if self._tensor is not None:
            self._tensor.copy_(sys.modules["torch"].from_numpy(self._array))


def _lies_over_itself(shape: tuple[int, ...], strides: tuple[int, ...]) -> bool:
    """Return whether an array repeats what it has, as those of expand() do."""
    if 0 not in strides or 0 in shape:  # Numpy has such strides where there are no elements.
        return False
    return any(length > 1 and not stride for length, stride in zip(shape, strides, strict=True))


def _seen(given: Any) -> tuple[Array, Any]:
    """Return what numpy sees of an array or a tensor, and the tensor if that is a copy of it."""
    if isinstance(given, np.ndarray):
        return given.view(np.ndarray), None
    torch: Any = sys.modules.get("torch")
    if torch is None or not isinstance(given, torch.Tensor):
        raise TypeError(
            f"an operation takes arrays of numpy or tensors of torch, not {type(given).__name__}"
        )
    if given.device.type != "cpu":
        raise TypeError(f"the tensor is on {given.device}: zray reduces on the CPU, so pass .cpu()")
    tensor = given.detach()
    if str(tensor.dtype) == _BFLOAT16:  # numpy has no such type.
        return tensor.float().numpy(), tensor
    if tensor.is_conj() or tensor.is_neg():  # Its memory has something else than it shows.
        return tensor.resolve_conj().resolve_neg().numpy(), tensor
    return tensor.numpy(), None
