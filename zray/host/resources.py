"""Detects the CPUs, memory and GPUs that this process may use.

CPUs are limited by the affinity mask and the cgroup quota, and memory by the host and the cgroup
limit. Both cgroup v1 and v2 are read, from the process's own group up to the root. A GPU counts if
its device file exists and CUDA_VISIBLE_DEVICES includes it.

A missing or malformed file sets no limit, and an unresponsive GPU driver delays detection by at
most GPU_QUERY_TIMEOUT_S. The `root` parameters let tests substitute a fake file system.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zray.errors import OptionError
from zray.options.validators import WrongValueError, amount, custom_resources
from zray.protocol.units import CPU, GPU, MEMORY, VISIBLE_DEVICES_VARIABLES, to_units
from zray.store.available_memory import cgroup_directories, read_text

GPU_QUERY_TIMEOUT_S = 3.0
_DEVICES_MAX = 1024
"""A custom resource that is named after a device type counts as a plain amount above this."""


@dataclass(frozen=True, slots=True)
class NodeResources:
    """A node's resources in units of 1/10000, and its GPUs' CUDA_VISIBLE_DEVICES entries.

    In ``gpu_ids``, other devices follow the GPUs, in the form "TPU:0".
    """

    total: Mapping[str, int]
    gpu_ids: tuple[str, ...]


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
            CUDA_VISIBLE_DEVICES is set.
        memory: the bytes that tasks and actors may request.
        resources: the amounts of custom resources, by name.
        object_store_bytes: the size of the object store, which is subtracted from detected memory.

    Raises OptionError for an invalid amount, or for more GPUs than are visible.
    """
    offered: dict[str, Any] = {
        "num_cpus": num_cpus if num_cpus is not None else detect_cpus(root=root),
        "memory": memory
        if memory is not None
        else max(0, detect_memory_bytes(root=root) - object_store_bytes),
    }
    gpu_ids = detect_gpus(environ=environ, root=root) if num_gpus != 0 else ()
    if num_gpus is not None:
        gpu_ids = _requested_gpus(_validated("num_gpus", num_gpus), gpu_ids, environ)
    custom = _validated("resources", resources or {})
    total = {
        CPU: to_units(_validated("num_cpus", offered["num_cpus"])),
        MEMORY: to_units(_validated("memory", offered["memory"])),
        GPU: to_units(len(gpu_ids)),
        **{name: to_units(share) for name, share in custom.items()},
    }
    others = [device for name in custom for device in _devices(name, custom[name], environ)]
    present = {name: units for name, units in total.items() if units}
    return NodeResources(present, (*gpu_ids, *others))


def detect_cpus(*, root: str | Path = "/", cpu_count: int | None = None) -> int:
    """Return the number of CPUs that this process may use, at least 1.

    A cgroup quota of 2.5 CPUs counts as 2, because a third busy process would throttle all three.
    ``cpu_count`` overrides the affinity mask.
    """
    if cpu_count is None:
        # macOS has no affinity.
        affinity = getattr(os, "sched_getaffinity", None)
        cpu_count = len(affinity(0)) if affinity else os.cpu_count() or 1
    quotas: list[float] = [cpu_count]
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


def detect_memory_bytes(*, root: str | Path = "/") -> int:
    """Return the host's memory or the lowest cgroup limit, whichever is less."""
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
    return min(limits)


def mappable_bytes() -> int:
    """Return the largest file that can be created and mapped (ulimit -f, -v), or sys.maxsize."""
    limits = (resource.getrlimit(each)[0] for each in (resource.RLIMIT_AS, resource.RLIMIT_FSIZE))
    return min((each for each in limits if each != resource.RLIM_INFINITY), default=sys.maxsize)


def detect_gpus(
    *, environ: Mapping[str, str] = os.environ, root: str | Path = "/"
) -> tuple[str, ...]:
    """Return the GPUs of this process as entries for CUDA_VISIBLE_DEVICES, in its order."""
    visible = _visible_gpus(environ)
    if visible == ():
        return ()
    uuids = _driver_gpus(Path(root)) or _nvidia_smi_gpus(environ)
    if visible is None:
        return tuple(str(index) for index in range(len(uuids)))
    entries: dict[int | str, str] = {}
    for entry in visible:
        device = _device_of(entry, uuids)
        # CUDA ends the list at the first entry that names no device, and so does this.
        if device is None:
            break
        entries.setdefault(device, entry)
    return tuple(entries.values())


def _requested_gpus(
    count: float, detected: tuple[str, ...], environ: Mapping[str, str]
) -> tuple[str, ...]:
    """Return ids for the number of GPUs that the user has specified."""
    if count != int(count):
        raise OptionError(f"a node's num_gpus={count} must be a whole number", option="num_gpus")
    visible = _visible_gpus(environ)
    if visible is not None and count > len(visible):
        raise OptionError(
            f"num_gpus={int(count)}, but CUDA_VISIBLE_DEVICES shows {len(visible)} GPUs: ask for "
            "no more than those, or unset it",
            option="num_gpus",
        )
    if count <= len(detected):
        return detected[: int(count)]
    return visible[: int(count)] if visible else tuple(str(i) for i in range(int(count)))


def _devices(kind: str, count: float, environ: Mapping[str, str]) -> list[str]:
    """Return the device ids for a custom resource, or [] if it is a plain amount."""
    if kind not in VISIBLE_DEVICES_VARIABLES or count != int(count) or count > _DEVICES_MAX:
        return []
    names = [each.strip() for each in environ.get(VISIBLE_DEVICES_VARIABLES[kind], "").split(",")]
    if names == [""]:
        names = [str(index) for index in range(int(count))]
    if count > len(names):
        raise OptionError(
            f"resources={{{kind!r}: {int(count)}}}, but"
            f" {VISIBLE_DEVICES_VARIABLES[kind]} shows {len(names)}: ask for"
            " no more than those, or unset it",
            option="resources",
        )
    return [f"{kind}:{name}" for name in names[: int(count)]]


def _visible_gpus(environ: Mapping[str, str]) -> tuple[str, ...] | None:
    """Return the distinct entries of CUDA_VISIBLE_DEVICES, or None if it is not set."""
    text = environ.get("CUDA_VISIBLE_DEVICES")
    if text is None:
        return None
    entries: list[str] = []
    for entry in (part.strip() for part in text.split(",")):
        if not entry or entry in ("-1", "NoDevFiles"):
            break
        entries.append(entry)
    return tuple(dict.fromkeys(entries))


def _device_of(entry: str, uuids: list[str]) -> int | str | None:
    """Return the index of the GPU that an entry names, or None if it names none or several."""
    if entry.startswith("MIG-"):
        return entry  # The driver does not list MIG slices, so the entry is trusted.
    if entry.isdecimal():
        return int(entry) if int(entry) < len(uuids) else None
    matches = [index for index, uuid in enumerate(uuids) if uuid.startswith(entry)]
    return matches[0] if len(matches) == 1 else None


def _driver_gpus(root: Path) -> list[str]:
    """Return the UUIDs of the driver's GPUs in PCI address order, without a subprocess.

    In a container, the driver may also list GPUs of the host whose device files are absent.
    """
    uuids: list[str] = []
    for information in sorted((root / "proc/driver/nvidia/gpus").glob("*/information")):
        lines = (line.partition(":") for line in read_text(information).splitlines())
        fields = {key.strip(): value.strip() for key, _, value in lines}
        if (root / f"dev/nvidia{fields.get('Device Minor', '?')}").exists():
            uuids.append(fields.get("GPU UUID", ""))
    return uuids


def _nvidia_smi_gpus(environ: Mapping[str, str]) -> list[str]:
    """Return the UUIDs that nvidia-smi lists, for systems such as WSL without driver files."""
    import shutil

    program = shutil.which("nvidia-smi", path=environ.get("PATH", ""))
    if program is None:
        return []
    query = [program, "--query-gpu=uuid", "--format=csv,noheader"]
    try:
        child = subprocess.Popen(
            query, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    except OSError:
        return []
    try:
        listed, _ = child.communicate(timeout=GPU_QUERY_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        child.kill()
        # A child that is stuck in the driver survives SIGKILL, so do not wait for long.
        try:
            child.wait(timeout=1.0)
        except subprocess.TimeoutExpired:
            pass
        if child.stdout is not None:
            child.stdout.close()
        return []
    return listed.decode(errors="replace").split() if child.returncode == 0 else []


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
