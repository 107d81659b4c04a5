"""Detects the CPUs, memory and GPUs that this process may use.

CPUs are limited by the affinity mask and the cgroup quota, and memory by the host and the cgroup
limit. Both cgroup v1 and v2 are read, from the process's own group up to the root. The allocation
of a Slurm job limits both too.

A missing or malformed file sets no limit. The `root` parameters let tests substitute a fake file
system.
"""

import os
import resource
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zray.errors import OptionError
from zray.host.accelerators import find_devices
from zray.host.slurm_allocation import Allocation
from zray.options.validators import WrongValueError, amount, custom_resources
from zray.protocol.accelerators import DEVICE_RESOURCES, DEVICES_MAX
from zray.protocol.units import CPU, GPU, MEMORY, to_units
from zray.store.available_memory import cgroup_directories, read_text


@dataclass(frozen=True, slots=True)
class NodeResources:
    """A node's resources in units of 1/10000, and the names of its devices.

    In ``gpu_ids``, other devices follow the GPUs, in the form "TPU:0".
    """

    total: Mapping[str, int]
    gpu_ids: tuple[str, ...]
    device_variables: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The variables that workers set, by the name of each vendor that the node has devices of."""
    nvidia_uuids: dict[str, str] = field(default_factory=dict)
    """The UUID of each id that names a real NVIDIA device, or "" if that UUID is unknown."""


def node_resources(
    *,
    num_cpus: float | None = None,
    num_gpus: float | None = None,
    memory: float | None = None,
    resources: Mapping[str, float] | None = None,
    object_store_bytes: int = 0,
    environ: Mapping[str, str] = os.environ,
    root: str | Path = "/",
) -> NodeResources:
    """Return a node's resources, detecting those that are not given.

    Args:
        num_cpus: the CPUs to offer, which may exceed the real number.
        num_gpus: a whole number of GPUs. It may exceed the detected number, for tests, unless
            a variable such as CUDA_VISIBLE_DEVICES lists the GPUs.
        memory: the bytes that tasks and actors may request.
        resources: the amounts of custom resources, by name.
        object_store_bytes: the size of the object store, which is subtracted from detected memory.

    Raises OptionError for an invalid amount, or for more GPUs than are visible.
    """
    offered: dict[str, Any] = {
        "num_cpus": num_cpus if num_cpus is not None else detect_cpus(root=root, environ=environ),
        "memory": memory
        if memory is not None
        else max(0, detect_memory_bytes(root=root, environ=environ) - object_store_bytes),
    }
    custom = _validated("resources", resources or {})
    devices = {
        name: find_devices(name, count, environ, Path(root))
        for name, count in _device_counts(num_gpus, custom).items()
        if count != 0
    }
    gpu_ids = devices[GPU].ids if GPU in devices else ()
    total = {
        CPU: to_units(_validated("num_cpus", offered["num_cpus"])),
        MEMORY: to_units(_validated("memory", offered["memory"])),
        GPU: to_units(len(gpu_ids)),
        **{name: to_units(share) for name, share in custom.items()},
    }
    others = [f"{name}:{each}" for name in devices if name != GPU for each in devices[name].ids]
    variables = {each.vendor.name: each.variables for each in devices.values() if each.ids}
    present = {name: units for name, units in total.items() if units}
    uuids = devices[GPU].nvidia_uuids if GPU in devices else {}
    return NodeResources(present, (*gpu_ids, *others), variables, uuids)


def detect_cpus(
    *, root: str | Path = "/", cpu_count: int | None = None, environ: Mapping[str, str] = os.environ
) -> int:
    """Return the number of CPUs that this process may use, at least 1.

    A cgroup quota of 2.5 CPUs counts as 2, because a third busy process would throttle all three.
    ``cpu_count`` overrides the affinity mask.
    """
    if cpu_count is None:
        cpu_count = os.process_cpu_count() or 1
    quotas: list[float] = [cpu_count, Allocation.of(environ).cpus or cpu_count]
    for group in cgroup_directories(Path(root), "cpu"):
        text = read_text(group / "cpu.max") or " ".join(
            (read_text(group / "cpu.cfs_quota_us"), read_text(group / "cpu.cfs_period_us"))
        )
        quota, _, period = text.partition(" ")
        if _is_count(quota) and _is_count(period):
            quotas.append(int(quota) / int(period))
    return max(1, int(min(quotas)))


def has_spare_cpus(*, root: str | Path = "/") -> bool:
    """Return whether a waiting process may spin: it has several CPUs, and no quota on them."""
    count = len(os.sched_getaffinity(0))
    return count > 1 and detect_cpus(root=root, cpu_count=count) == count


def detect_memory_bytes(*, root: str | Path = "/", environ: Mapping[str, str] = os.environ) -> int:
    """Return the least of the host's memory, the cgroup limits and Slurm's allocation."""
    limits = [int(text) for text in _meminfo_total(Path(root)) if _is_count(text)]
    limits = [kibibytes * 1024 for kibibytes in limits]
    if not limits:
        import psutil

        limits = [int(psutil.virtual_memory().total)]
    for group in cgroup_directories(Path(root), "memory"):
        text = read_text(group / "memory.max") or read_text(group / "memory.limit_in_bytes")
        # An unlimited cgroup v1 reports 2**63 minus a page, which `min` ignores.
        if _is_count(text):
            limits.append(int(text))
    return min(*limits, Allocation.of(environ).memory_bytes or sys.maxsize)


def mappable_bytes() -> int:
    """Return the largest file that can be created and mapped (ulimit -f, -v), or sys.maxsize."""
    limits = (resource.getrlimit(each)[0] for each in (resource.RLIMIT_AS, resource.RLIMIT_FSIZE))
    return min((each for each in limits if each != resource.RLIM_INFINITY), default=sys.maxsize)


def _device_counts(num_gpus: float | None, custom: Mapping[str, float]) -> dict[str, int | None]:
    """Return the declared number of devices by resource. None asks for detection."""
    if num_gpus is not None and _validated("num_gpus", num_gpus) != int(num_gpus):
        raise OptionError(f"a node's num_gpus={num_gpus} must be a whole number", option="num_gpus")
    others = {
        name: int(count)
        for name, count in custom.items()
        if name in DEVICE_RESOURCES and count == int(count) <= DEVICES_MAX
    }
    return {GPU: None if num_gpus is None else int(num_gpus), **others}


def _validated(name: str, value: Any) -> Any:
    """Validate an argument of `node_resources`, or raise an OptionError that names it."""
    check = custom_resources if name == "resources" else amount
    # The rule that an amount above one GPU must be whole applies only to requests.
    checked_as = "" if name == "num_gpus" else name
    try:
        return check(checked_as, value)
    except WrongValueError as wrong:
        raise OptionError(f"node option {name}={value!r}: {wrong}", option=name) from None


def _meminfo_total(root: Path) -> Iterator[str]:
    """Yield the host's memory in KiB, if /proc reports it."""
    for line in read_text(root / "proc/meminfo").splitlines():
        if line.startswith("MemTotal:"):
            yield line.split()[1]


def _is_count(text: str) -> bool:
    """Return whether this is a positive number. "max", "-1" and "" mean no limit."""
    return text.isdigit() and int(text) > 0
