"""Detects a node's devices by the vendor table in zray/protocol/accelerators.py.

A device counts if its device file exists and its vendor's variables include it. An unresponsive
driver delays detection by at most GPU_QUERY_TIMEOUT_S.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from zray.errors import OptionError
from zray.protocol.accelerators import VENDORS, Probe, Vendor
from zray.protocol.units import GPU
from zray.store.available_memory import read_text

GPU_QUERY_TIMEOUT_S = 3.0


class VisibleDevices(NamedTuple):
    """The devices of one resource that a node offers."""

    vendor: Vendor
    variables: tuple[str, ...]
    """The variables that a worker sets to the ids of the devices that it holds."""
    ids: tuple[str, ...]


def find_devices(
    resource: str, count: int | None, environ: Mapping[str, str], root: Path
) -> VisibleDevices:
    """Return `count` devices of a resource, or all detected ones if `count` is None.

    The count may exceed the detected number. Raises OptionError if it exceeds a variable's list.
    """
    vendor, uuids = _detect_vendor(resource, environ, root)
    # An empty variable hides all GPUs, but the other runtimes treat it as unset.
    lists = {
        name: _entries(environ[name], is_rocr=name == vendor.outer_variable)
        for name in (*vendor.variables, vendor.outer_variable)
        if name in environ and (resource == GPU or environ[name].strip())
    }
    inner = next((name for name in vendor.variables if name in lists), None)
    applied = [name for name in (vendor.outer_variable, inner) if name and name in lists]
    ids = tuple(map(str, range(len(uuids))))
    for name in applied:
        if count is not None and count > len(lists[name]):
            given = f"num_gpus={count}" if resource == GPU else f"resources={ {resource: count} }"
            raise OptionError(
                f"{given}, but {name} shows {len(lists[name])} {resource}s: ask for no more than"
                " those, or unset it",
                option="num_gpus" if resource == GPU else "resources",
            )
        ids, uuids = _select(lists[name], uuids, is_rocr=name == vendor.outer_variable)
    if count is not None and count > len(ids):
        ids = lists[applied[-1]] if applied else tuple(map(str, range(count)))
    # Workers narrow the innermost list, because a change of the outer one renumbers the devices.
    variables = (vendor.outer_variable,) if applied and inner is None else vendor.variables
    return VisibleDevices(vendor, variables, ids[:count])


def _detect_vendor(
    resource: str, environ: Mapping[str, str], root: Path
) -> tuple[Vendor, list[str]]:
    """Return the first vendor whose driver lists devices, and their UUIDs.

    If no driver does, the variables decide. An outer variable counts least, because Slurm sets
    ROCR_VISIBLE_DEVICES beside CUDA_VISIBLE_DEVICES for the GPUs of any vendor.
    """
    vendors = [vendor for vendor in VENDORS if vendor.resource == resource]
    for vendor in vendors:
        for probe in vendor.probes:
            if uuids := _PROBES[probe](environ, root):
                return vendor, uuids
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


def _select(
    entries: Sequence[str], uuids: list[str], *, is_rocr: bool
) -> tuple[tuple[str, ...], list[str]]:
    """Return the entries that name distinct devices, and the UUIDs of those devices.

    ROCm's runtime ignores the case of a UUID, and ends the list at a repeated device.
    """
    names = [each.upper() for each in uuids] if is_rocr else uuids
    selected: dict[int | str, str] = {}
    for entry in entries:
        device = _device_of(entry.upper() if is_rocr else entry, names)
        if device is None or (is_rocr and device in selected):
            break  # The runtimes also end the list at the first entry that names no device.
        selected.setdefault(device, entry)
    return tuple(selected.values()), [uuids[at] if isinstance(at, int) else at for at in selected]


def _device_of(entry: str, uuids: list[str]) -> int | str | None:
    """Return the index of the GPU that an entry names, or None if it names none or several."""
    if entry.startswith("MIG-"):
        return entry  # The driver does not list MIG slices, so the entry is trusted.
    if entry.isdecimal():
        return int(entry) if int(entry) < len(uuids) else None
    matches = [index for index, uuid in enumerate(uuids) if uuid.startswith(entry)]
    return matches[0] if len(matches) == 1 else None


def _nvidia_procfs_gpus(_environ: Mapping[str, str], root: Path) -> list[str]:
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


def _nvidia_smi_gpus(environ: Mapping[str, str], _root: Path) -> list[str]:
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


def _kfd_gpus(_environ: Mapping[str, str], root: Path) -> list[str]:
    """Return the UUIDs of AMD's GPUs in the order of the KFD topology, which also lists CPUs."""
    if not os.access(root / "dev/kfd", os.R_OK | os.W_OK):
        return []
    uuids: list[str] = []
    nodes = (root / "sys/class/kfd/kfd/topology/nodes").glob("[0-9]*")
    for node in sorted(nodes, key=lambda path: int(path.name)):
        lines = (line.partition(" ") for line in read_text(node / "properties").splitlines())
        fields = {key: int(value) for key, _, value in lines if value.isdecimal()}
        device_file = root / f"dev/dri/renderD{fields.get('drm_render_minor')}"
        if fields.get("simd_count") and device_file.exists():
            uuids.append(f"GPU-{fields.get('unique_id', 0):016x}")
    return uuids


_PROBES: dict[Probe, Callable[[Mapping[str, str], Path], list[str]]] = {
    "nvidia-procfs": _nvidia_procfs_gpus,
    "nvidia-smi": _nvidia_smi_gpus,
    "kfd-sysfs": _kfd_gpus,
}
