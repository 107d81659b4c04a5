"""Detects a node's devices by the vendor table in zray/protocol/accelerators.py.

A device counts if this process may open its device file and its vendor's variables include it. CUDA
gives no index to the other GPUs, so the indexes here skip them too. Each MIG instance is a device.
An unresponsive driver delays detection by at most GPU_QUERY_TIMEOUT_S.
"""

import logging
import os
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from zray.errors import OptionError
from zray.protocol.accelerators import VENDORS, Probe, Vendor
from zray.protocol.units import GPU
from zray.store.available_memory import read_text

_log = logging.getLogger(__name__)

GPU_QUERY_TIMEOUT_S = 3.0
_SMI_LINE = r"(?m)^(?:GPU \d+: (?P<model>.*) \(UUID: |(?:.*UUID: )?(?=GPU-|MIG-))(?P<uuid>[^\s)]+)"
"""Matches a GPU or a MIG instance in `nvidia-smi -L`. A Jetson's UUID has no prefix."""


class VisibleDevices(NamedTuple):
    """The devices of one resource that a node offers."""

    vendor: Vendor
    variables: tuple[str, ...]
    """The variables that a worker sets to the ids of the devices that it holds."""
    ids: tuple[str, ...]
    nvidia_uuids: dict[str, str]
    """The UUID of each id that names a real NVIDIA device, or "" if that UUID is unknown."""


class _Gpu(NamedTuple):
    uuid: str
    """The UUID is empty if the driver has not reported it."""
    model: str = ""
    instances: tuple[str, ...] | None = None
    """The UUIDs of the GPU's MIG instances, or None if nvidia-smi has not described the GPU."""


def find_devices(
    resource: str, count: int | None, environ: Mapping[str, str], root: Path
) -> VisibleDevices:
    """Return `count` devices of a resource, or all detected ones if `count` is None.

    The count may exceed the detected number. Raises OptionError if it exceeds the devices that a
    variable names. Without a driver, each entry of a variable counts as a device.
    """
    vendor, gpus = _detect_vendor(resource, environ, root)
    # An empty variable hides all GPUs, but the other runtimes treat it as unset.
    lists = {
        name: _entries(environ[name], is_rocr=name == vendor.outer_variable)
        for name in (*vendor.variables, vendor.outer_variable)
        if name in environ and (resource == GPU or environ[name].strip())
    }
    inner = next((name for name in vendor.variables if name in lists), None)
    applied = [name for name in (vendor.outer_variable, inner) if name and name in lists]
    # NVIDIA does not define CUDA's indexes on a machine with MIG instances.
    has_mig = any(gpu.instances for gpu in gpus)
    selected = {gpu.uuid if has_mig else str(index): gpu for index, gpu in enumerate(gpus)}
    for name in applied:
        selected = _select(lists[name], [*selected.values()], is_rocr=name == vendor.outer_variable)
        if gpus and len(selected) < len(lists[name]):
            _log.warning(
                f"{name}={environ[name]} has an entry that names no usable GPU, or repeats one."
                f" The node uses only these entries: {','.join(selected) or 'none'}"
            )
    # By default CUDA puts the fastest model first, and only CUDA knows which model that is.
    is_pci_order = (
        environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID" or len({gpu.model for gpu in gpus}) < 2
    )
    uuids = _uuids_by_id(selected, is_pci_order=is_pci_order)
    ids = tuple(uuids)
    if count is not None and count > len(ids):
        if applied:
            shortest = min(applied, key=lambda name: len(lists[name]))
            if count > (shown := len(ids if gpus else lists[shortest])):
                raise _count_error(resource, count, shortest, shown, environ)
            ids = lists[applied[-1]]
        else:  # The further indexes name no GPU, so no two ids share one.
            ids += tuple(map(str, range(len(gpus), len(gpus) + count)))
    # Workers narrow the innermost list, because a change of the outer one renumbers the devices.
    variables = (vendor.outer_variable,) if applied and inner is None else vendor.variables
    ids = ids[:count]
    real = {each: uuids[each] for each in ids if each in uuids and vendor.name == "NVIDIA"}
    return VisibleDevices(vendor, variables, ids, real)


def _count_error(
    resource: str, count: int, variable: str, shown: int, environ: Mapping[str, str]
) -> OptionError:
    given = f"num_gpus={count}" if resource == GPU else f"resources={ {resource: count} }"
    return OptionError(
        f"{given}, but {variable} shows {shown} {resource}s: its value is {environ[variable]!r},"
        " and only the entries that name distinct, usable devices count. Ask for no more than"
        " those, or correct or unset the variable",
        option="num_gpus" if resource == GPU else "resources",
    )


def _uuids_by_id(selected: Mapping[str, _Gpu], *, is_pci_order: bool) -> dict[str, str]:
    """Return the UUID of each device by its id. MIG instances take the place of their GPU."""
    uuids: dict[str, str] = {}
    for entry, gpu in selected.items():
        if entry.isdecimal() and not is_pci_order:
            uuids[entry] = ""  # The index may name another GPU than `gpu`.
        elif gpu.instances:
            uuids |= {instance: instance for instance in gpu.instances}
        else:
            uuids[entry] = gpu.uuid
    return uuids


def _detect_vendor(
    resource: str, environ: Mapping[str, str], root: Path
) -> tuple[Vendor, list[_Gpu]]:
    """Return the first vendor whose driver lists devices, and those devices.

    If no driver does, the variables decide. An outer variable counts least, because Slurm sets
    ROCR_VISIBLE_DEVICES beside CUDA_VISIBLE_DEVICES for the GPUs of any vendor.
    """
    vendors = [vendor for vendor in VENDORS if vendor.resource == resource]
    for vendor in vendors:
        for probe in vendor.probes:
            if gpus := _PROBES[probe](environ, root):
                return vendor, gpus
    by_own = [vendor for vendor in reversed(vendors) if environ.get(vendor.variables[0])]
    by_outer = [vendor for vendor in vendors if environ.get(vendor.outer_variable)]
    return (by_own or by_outer or vendors)[0], []


def _entries(text: str, *, is_rocr: bool) -> tuple[str, ...]:
    """Return the distinct entries of a variable, up to the first one that hides the rest."""
    entries: list[str] = []
    for entry in (part.strip() for part in text.split(",")):
        if not entry or entry in ("-1", "NoDevFiles") or (is_rocr and entry in entries):
            break
        entries.append(entry)
    return tuple(dict.fromkeys(entries))


def _select(entries: Sequence[str], gpus: list[_Gpu], *, is_rocr: bool) -> dict[str, _Gpu]:
    """Return the distinct devices that the entries of a variable name, by entry.

    ROCm's runtime ignores the case of a UUID, and ends the list at a repeated device.
    """
    if not any(entry.isdecimal() for entry in entries):
        gpus = _fill_uuids(gpus, entries)
    names = [gpu.uuid.upper() if is_rocr else gpu.uuid for gpu in gpus]
    selected: dict[str, _Gpu] = {}
    seen: set[int] = set()
    for entry in entries:
        if entry.startswith("MIG-") and (instance := _instance_of(entry, gpus)):
            selected[instance] = _Gpu(instance)
            continue
        index = _index_of(entry.upper() if is_rocr else entry, names)
        if index is None or (is_rocr and index in seen):
            break  # The runtimes also end the list at the first entry that names no device.
        if index not in seen:
            seen.add(index)
            selected[entry] = gpus[index]
    return selected


def _fill_uuids(gpus: list[_Gpu], entries: Sequence[str]) -> list[_Gpu]:
    """Give the GPUs without a UUID the entries that name no other GPU, which nothing can verify."""
    gpus = list(gpus)
    for entry in (entry for entry in entries if entry.startswith("GPU-")):
        uuids = [gpu.uuid for gpu in gpus]
        is_known = any(each.startswith(entry) or entry.startswith(each) for each in uuids if each)
        if "" in uuids and not is_known:
            gpus[uuids.index("")] = _Gpu(entry)
    return gpus


def _instance_of(entry: str, gpus: list[_Gpu]) -> str | None:
    """Return the UUID of the MIG instance that an entry names, or None if it names none or several.

    An entry is trusted if nvidia-smi has listed nothing, or if it has the older form
    MIG-GPU-UUID/GI/CI, which current drivers accept but do not list.
    """
    if "/" in entry or all(gpu.instances is None for gpu in gpus):
        return entry
    instances = [instance for gpu in gpus for instance in gpu.instances or ()]
    index = _index_of(entry, instances)
    return None if index is None else instances[index]


def _index_of(entry: str, uuids: list[str]) -> int | None:
    """Return the index of the device that an entry names, or None if it names none or several."""
    if entry.isdecimal():
        return int(entry) if int(entry) < len(uuids) else None
    matches = [index for index, uuid in enumerate(uuids) if uuid.startswith(entry)]
    return matches[0] if len(matches) == 1 else None


def _nvidia_procfs_gpus(environ: Mapping[str, str], root: Path) -> list[_Gpu]:
    """Return the driver's usable GPUs in PCI address order.

    In a container, the driver may also list GPUs of the host whose device files are absent.
    nvidia-smi can take seconds, so it runs only if procfs lacks the UUID of a GPU or MIG instance.
    """
    driver, control_file = root / "proc/driver/nvidia", root / "dev/nvidiactl"
    if control_file.exists() and not _may_open(control_file):
        return []
    gpus: list[_Gpu] = []
    for information in sorted(driver.glob("gpus/*/information")):
        lines = (line.partition(":") for line in read_text(information).splitlines())
        fields = {key.strip(): value.strip() for key, _, value in lines}
        is_excluded = "Yes" in (fields.get("GPU Excluded"), fields.get("Blacklisted"))
        if not is_excluded and _may_open(root / f"dev/nvidia{fields.get('Device Minor', '?')}"):
            uuid = fields.get("GPU UUID", "")  # It has question marks until the GPU's first use.
            gpus.append(_Gpu("" if "?" in uuid else uuid, fields.get("Model", "")))
    has_mig = any(driver.glob("capabilities/gpu*/mig/gi*"))
    names_mig = "MIG-" in environ.get("CUDA_VISIBLE_DEVICES", "")
    if gpus and (has_mig or names_mig or not all(gpu.uuid for gpu in gpus)):
        if listed := _nvidia_smi_gpus(environ, root):
            return listed
        if has_mig and not names_mig:
            _log.warning(
                "a GPU has MIG instances, but `nvidia-smi -L` is missing or has not listed them."
                " The node offers that GPU as one device, and CUDA uses only its first instance."
                " List the UUIDs of the instances in CUDA_VISIBLE_DEVICES"
            )
    return gpus


def _may_open(device_file: Path) -> bool:
    """Return whether the file's mode and the cgroup allow an open(), which itself could hang."""
    return os.access(device_file, os.R_OK | os.W_OK)


def _nvidia_smi_gpus(environ: Mapping[str, str], _root: Path) -> list[_Gpu]:
    """Return the GPUs that nvidia-smi lists. WSL and gVisor have no other source."""
    gpus: list[_Gpu] = []
    for line in re.finditer(_SMI_LINE, _nvidia_smi_list(environ)):
        if not line["uuid"].startswith("MIG-"):
            gpus.append(_Gpu(line["uuid"], line["model"] or "", ()))
        elif gpus:
            gpus[-1] = gpus[-1]._replace(instances=(*(gpus[-1].instances or ()), line["uuid"]))
    return gpus


def _nvidia_smi_list(environ: Mapping[str, str]) -> str:
    """Return the output of `nvidia-smi -L`, or "" if that program is missing or hangs.

    The exit code is ignored, because nvidia-smi still lists the other GPUs if one has failed.
    """
    import shutil

    program = shutil.which("nvidia-smi", path=environ.get("PATH", ""))
    if program is None:
        return ""
    query = [program, "-L"]
    try:
        child = subprocess.Popen(
            query, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    except OSError:
        return ""
    try:
        listed, _ = child.communicate(timeout=GPU_QUERY_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        _log.warning(f"`nvidia-smi -L` has not answered within {GPU_QUERY_TIMEOUT_S:g} s")
        child.kill()
        # A child that is stuck in the driver survives SIGKILL, so do not wait for long.
        try:
            child.wait(timeout=1.0)
        except subprocess.TimeoutExpired:
            pass
        if child.stdout is not None:
            child.stdout.close()
        return ""
    return listed.decode(errors="replace")


def _kfd_gpus(_environ: Mapping[str, str], root: Path) -> list[_Gpu]:
    """Return AMD's GPUs in the order of the KFD topology, which also lists CPUs."""
    if not _may_open(root / "dev/kfd"):
        return []
    gpus: list[_Gpu] = []
    nodes = (root / "sys/class/kfd/kfd/topology/nodes").glob("[0-9]*")
    for node in sorted(nodes, key=lambda path: int(path.name)):
        lines = (line.partition(" ") for line in read_text(node / "properties").splitlines())
        fields = {key: int(value) for key, _, value in lines if value.isdecimal()}
        device_file = root / f"dev/dri/renderD{fields.get('drm_render_minor')}"
        if fields.get("simd_count") and _may_open(device_file):
            gpus.append(_Gpu(f"GPU-{fields.get('unique_id', 0):016x}"))
    return gpus


_PROBES: dict[Probe, Callable[[Mapping[str, str], Path], list[_Gpu]]] = {
    "nvidia-procfs": _nvidia_procfs_gpus,
    "nvidia-smi": _nvidia_smi_gpus,
    "kfd-sysfs": _kfd_gpus,
}
