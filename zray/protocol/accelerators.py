"""The table of accelerator vendors, and the names of devices.

A node names a GPU by its entry in the vendor's variable, such as "0", and any other device with
its resource as a prefix, such as "TPU:0".
"""

from collections.abc import Iterable
from typing import Literal, NamedTuple

from . import knobs
from .units import GPU

NOSET_PREFIX = "RAY_EXPERIMENTAL_NOSET_"
"""If a variable's name with this prefix is true, a worker leaves that variable unchanged."""
OVERRIDE_ON_ZERO = "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"
"""This variable decides whether a worker hides all devices from work that holds none."""
DEVICES_MAX = knobs.tunes(1024)
"""A custom resource that is named after a device type counts as a plain amount above this."""

Probe = Literal["nvidia-procfs", "nvidia-smi", "kfd-sysfs"]


class Vendor(NamedTuple):
    """The detection and the environment variables of one vendor's devices."""

    name: str
    resource: str
    variables: tuple[str, ...]
    """The synonyms that list the visible devices. The runtime reads the first one that is set."""
    outer_variable: str = ""
    """A list that the driver applies first. The entries of `variables` are indexes into it."""
    probes: tuple[Probe, ...] = ()
    """The detection methods in zray/host/accelerators.py. Without any, users declare a count."""
    noset_suffix: str = ""
    """The rest of the NOSET variable's name, if Ray does not derive it from `variables`."""
    no_devices: str = ""
    """The value of `variables` that hides all devices."""

    @property
    def noset_variable(self) -> str:
        """The variable that makes a worker leave all variables of this vendor unchanged."""
        return NOSET_PREFIX + (self.noset_suffix or self.variables[0])


VENDORS = (
    Vendor("NVIDIA", GPU, ("CUDA_VISIBLE_DEVICES",), probes=("nvidia-procfs", "nvidia-smi")),
    Vendor(
        "AMD",
        GPU,
        ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"),
        outer_variable="ROCR_VISIBLE_DEVICES",
        probes=("kfd-sysfs",),
        no_devices="-1",  # Older releases of HIP treat an empty variable as unset.
    ),
    Vendor("Google", "TPU", ("TPU_VISIBLE_CHIPS",)),
    Vendor("Intel Gaudi", "HPU", ("HABANA_VISIBLE_MODULES",)),
    Vendor("Huawei Ascend", "NPU", ("ASCEND_RT_VISIBLE_DEVICES",)),
    Vendor("Rebellions", "RBLN", ("RBLN_DEVICES",), noset_suffix="RBLN_RT_VISIBLE_DEVICES"),
    Vendor("AWS", "neuron_cores", ("NEURON_RT_VISIBLE_CORES",)),
)
DEVICE_RESOURCES = frozenset(vendor.resource for vendor in VENDORS)


def device_kind(device: str) -> str:
    """Return the resource of a device: "TPU:0" is a TPU, and a name without a prefix a GPU."""
    kind, colon, _name = device.partition(":")
    return kind if colon and kind in DEVICE_RESOURCES else GPU


def devices_of(kind: str, devices: Iterable[str]) -> list[str]:
    """Return the devices of one kind, named as that kind's environment variable expects."""
    return [each.removeprefix(f"{kind}:") for each in devices if device_kind(each) == kind]
