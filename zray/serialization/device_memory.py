"""Copies the bytes of tensors between an accelerator, such as a GPU, and the host's memory."""

import pickle
import sys
from collections.abc import Callable
from typing import Any

from zray.errors import OutOfMemoryError, SerializationError
from zray.protocol import version

HOST = "cpu"
_SINCE = 8
"""The first cluster version whose processes all load the bytes of a device."""


def device_of(tensor: Any) -> str | None:
    """Return a tensor's device, such as "cuda:0", or "" for the host.

    The result is None for a device while the cluster may have processes that cannot load its bytes.
    """
    device = tensor.device
    if device.type == HOST:
        return ""
    return str(device) if version.in_use() >= _SINCE else None


class _Memory:
    """Exposes a range of addresses to numpy, and keeps its owner alive."""

    def __init__(self, owner: Any, address: int, nbytes: int) -> None:
        self.owner = owner
        self.__array_interface__ = {
            "version": 3,
            "shape": (nbytes,),
            "typestr": "|u1",
            "data": (address, False),
        }


def bytes_at(owner: Any, address: int, nbytes: int) -> Any:
    """Return an array that views host memory. Tensor.numpy() would make a storage non-resizable."""
    import numpy as np

    return np.asarray(_Memory(owner, address, nbytes))


def _host_tensor(view: memoryview) -> Any:
    """Return a tensor over a buffer. torch.frombuffer() would warn of a read-only one."""
    import numpy as np

    array = np.frombuffer(view, np.uint8)
    return sys.modules["torch"].from_numpy(bytes_at(array, array.ctypes.data, len(array)))


class DeviceMemory:
    """A range of a device's memory. It unpickles as a tensor of bytes on the same kind of device.

    In a blob, it takes the place of an out-of-band buffer, so that its bytes go straight from the
    device to the object store.
    """

    __slots__ = ("flat",)

    def __init__(self, tensor: Any, start: int, nbytes: int) -> None:
        """Refer to `nbytes` bytes, from `start` bytes after the first element of a tensor."""
        first = tensor.storage_offset() * tensor.element_size() + start
        flat = tensor.new_empty(0, dtype=sys.modules["torch"].uint8)
        self.flat = flat.set_(tensor.untyped_storage(), first, (nbytes,))

    def __len__(self) -> int:
        return int(self.flat.numel())

    def __reduce__(self) -> tuple[Any, ...]:
        return self.reduce_with(pickle.PickleBuffer(self.to_host()))

    def reduce_with(self, buffer: pickle.PickleBuffer) -> tuple[Callable[..., Any], Any]:
        """Return the reduction in which `buffer` stands for the bytes."""
        return to_device, (buffer, str(self.flat.device))

    def copy_to(self, dest: memoryview) -> None:
        """Copy the bytes into host memory of the same length, and wait for the copy."""
        if len(dest):
            _host_tensor(dest).copy_(self.flat)

    def to_host(self) -> memoryview:
        """Return a copy of the bytes in the host's memory."""
        import numpy as np

        copy: Any = np.empty(len(self), np.uint8)
        self.copy_to(copy.data)
        return memoryview(copy)


def to_device(buffer: Any, device: str, padding: int = 0) -> Any:
    """Return a tensor of bytes on a device, with a copy of a buffer after `padding` bytes.

    Stored pickles name this function.

    Raises:
        SerializationError: this process has no device of that kind.
        OutOfMemoryError: the device is full.
    """
    source = memoryview(buffer)
    flat = allocate(padding + len(source), device)
    if len(source):
        flat[padding:].copy_(_host_tensor(source))
    return flat


def allocate(nbytes: int, device: str) -> Any:
    """Return an uninitialized tensor of bytes on a device, or raise as to_device() does.

    A process without a device of that index, such as "cuda:1", uses its current device.
    """
    import torch  # type: ignore[import-not-found,unused-ignore]

    kind, _colon, index = device.partition(":")
    if int(index or 0) >= count_devices(kind, f"a tensor was on the device {device}"):
        device = kind
    try:
        return torch.empty(nbytes, dtype=torch.uint8, device=device)
    except torch.OutOfMemoryError as error:
        raise OutOfMemoryError(
            f"the device {device} has no memory for a tensor of {nbytes} bytes: drop tensors that"
            " this process does not need, or send tensor.cpu()"
        ) from error


def count_devices(kind: str, need: str) -> int:
    """Return the number of this process's devices of a kind, such as "cuda".

    Raises:
        SerializationError: there is none. Its message begins with `need`.
    """
    module = getattr(sys.modules["torch"], kind, None)
    if module is None or not module.is_available():
        raise SerializationError(
            f"{need}, and this process has no {kind} device: give its task or actor one, as with"
            " num_gpus=1, or move the tensor to the host with .cpu() before you send or store it"
        )
    return int(module.device_count())
