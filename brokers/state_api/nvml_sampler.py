"""The process that reads the usage of a node's GPUs from NVML, NVIDIA's management library.

Its arguments are the descriptor of a pipe, and UUIDs, because NVML's indexes differ from CUDA's.
Each second it writes a line of JSON with time.monotonic() and the known columns by UUID. It ends
when the node closes the pipe.
"""

import importlib
import json
import os
import select
import signal
import sys
import time
from typing import Any

_INTERVAL_MS = 1000


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    nvml: Any = importlib.import_module("pynvml")
    descriptor, uuids = int(sys.argv[1]), sys.argv[2:]
    pipe = select.poll()
    pipe.register(descriptor, select.POLLERR)
    is_initialized = False
    while True:
        began_at = time.monotonic()
        try:
            if not is_initialized:
                nvml.nvmlInit()
                is_initialized = True
            sample = {uuid: _columns(nvml, uuid) for uuid in uuids}
        except nvml.NVMLError as error:
            sample = {uuid: {"usage_note": f"NVML did not start: {error}"} for uuid in uuids}
        os.write(descriptor, json.dumps([began_at, sample]).encode() + b"\n")
        if pipe.poll(_INTERVAL_MS):
            return


def _columns(nvml: Any, uuid: str) -> dict[str, Any]:
    """Return the figures that NVML has of a device, and a note on the others."""
    columns: dict[str, Any] = {"usage_note": ""}
    for read in (_memory, _utilization):
        try:
            columns |= read(nvml, uuid)
        except nvml.NVMLError as error:
            columns["usage_note"] = f"NVML reports: {error}"
    return columns


def _memory(nvml: Any, uuid: str) -> dict[str, Any]:
    handle = nvml.nvmlDeviceGetHandleByUUID(uuid)
    try:
        # Like nvidia-smi, version 2 does not count the driver's reserved memory as used.
        memory = nvml.nvmlDeviceGetMemoryInfo(handle, version=nvml.nvmlMemory_v2)
    except nvml.NVMLError:  # An older driver has only version 1.
        memory = nvml.nvmlDeviceGetMemoryInfo(handle)
    return {"memory_used_bytes": memory.used, "memory_total_bytes": memory.total}


def _utilization(nvml: Any, uuid: str) -> dict[str, Any]:
    handle = nvml.nvmlDeviceGetHandleByUUID(uuid)
    return {"utilization_percent": nvml.nvmlDeviceGetUtilizationRates(handle).gpu}


if __name__ == "__main__":
    main()
