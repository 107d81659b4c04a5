"""Keeps the latest memory use and utilization of this node's NVIDIA GPUs.

A child process (nvml_sampler.py) reads the figures, and the event loop only reads its pipe. A
thread would not do: while it is stuck in the driver, the node could neither exit nor restart, and a
crash in NVML would end the node. Workers fork from the zygote, which never loads NVML.
"""

import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from zray.host import installation
from zray.protocol import knobs

if TYPE_CHECKING:
    from ..processes.loop import Loop

_AGE_MAX_S = knobs.tunes(10.0)
"""The age at which a sample counts as unknown."""
_NO_EXTRA = "the node lacks the extra nvidia: run `pip install nvidia-ml-py`, and restart it"
_NO_UUID = (
    "the node cannot tell which GPU has this index: list UUIDs in CUDA_VISIBLE_DEVICES, or set"
    " CUDA_DEVICE_ORDER=PCI_BUS_ID if the models differ"
)


def unknown_usage(note: str) -> dict[str, Any]:
    """Return the usage columns of a device without figures. The note gives the reason."""
    columns = ("uuid", "memory_used_bytes", "memory_total_bytes", "utilization_percent")
    return {**dict.fromkeys(columns), "usage_note": note}


class DeviceUsage:
    """The sampler process of a node, and its last sample.

    Args:
        uuids: the UUID of each NVIDIA device by its id, or "". Without a UUID, no process starts.
    """

    def __init__(self, loop: Loop, uuids: Mapping[str, str]) -> None:
        self._loop = loop
        self._uuids = uuids
        self._sample: dict[str, dict[str, Any]] = {}
        self._sampled_at = float("-inf")
        self._note = "NVIDIA's driver has not answered yet"
        """The reason for unknown figures, if the last sample is too old."""
        self._pipe = -1
        self._partial_line = b""
        self._process: subprocess.Popen[bytes] | None = None
        if known := [uuid for uuid in uuids.values() if uuid]:
            self._start(known)

    def columns(self, device: str) -> dict[str, Any]:
        """Return the usage columns of a device's row. An unknown figure is None."""
        if device not in self._uuids:
            return unknown_usage("the device is only declared, or is not NVIDIA's")
        if not (uuid := self._uuids[device]):
            return unknown_usage(_NO_UUID)
        is_fresh = self._loop.now - self._sampled_at < _AGE_MAX_S
        return unknown_usage(self._note) | {"uuid": uuid} | (self._sample[uuid] if is_fresh else {})

    def close(self) -> None:
        """Kill the sampler without waiting for it, because it may be stuck in the driver."""
        if self._process is not None and self._pipe >= 0:
            self._loop.unwatch(self._pipe)
            self._process.kill()
            os.close(self._pipe)
            self._pipe = -1

    def _start(self, uuids: list[str]) -> None:
        if importlib.util.find_spec("pynvml") is None:
            self._note = _NO_EXTRA
            return
        entry = ["-P", "-m", f"{__package__}.nvml_sampler"]
        if installation.inherited_snapshot() is not None:
            entry = installation.run_module(entry[-1])
        # The samples get a pipe of their own, because any imported module may print.
        reader, writer = os.pipe()
        command = [sys.executable, *entry, str(writer), *uuids]
        try:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[writer])
        except OSError as error:
            os.close(reader)
            self._note = f"the process that reads NVML did not start: {error}"
            return
        finally:
            os.close(writer)
        self._pipe = reader
        os.set_blocking(reader, False)
        self._loop.watch(reader, self._read)

    def _read(self) -> None:
        if not (data := os.read(self._pipe, 1 << 16)):
            self._sampled_at = float("-inf")
            self._note = "the process that reads NVML has ended: see `zray-node logs --node`"
            self.close()
            return
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if lines:
            self._sampled_at, self._sample = json.loads(lines[-1])
            self._note = f"NVIDIA's driver has not answered for {_AGE_MAX_S:g} s"
