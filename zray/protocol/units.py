"""Resource amounts as fixed-point integers: a unit is 1/10000 of a CPU, GPU or other resource.

Sums of units are exact, whereas sums of floats drift. Conversion rounds down, so a request never
counts as more than the user asked for.
"""

import math
from collections.abc import Iterable
from typing import Any

RESOURCE_UNITS = 10_000
RESOURCE_UNITS_MAX = 2**62
"""Amounts stay below this, so that their sums fit the integers of a message header."""

CPU = "CPU"
GPU = "GPU"
MEMORY = "memory"
STORE = "object_store_memory"
"""The size of a node's object store in bytes, reported as a resource for programs that query it."""

VISIBLE_DEVICES_VARIABLES = {
    GPU: "CUDA_VISIBLE_DEVICES",
    "TPU": "TPU_VISIBLE_CHIPS",
    "HPU": "HABANA_VISIBLE_MODULES",
    "NPU": "ASCEND_RT_VISIBLE_DEVICES",
    "RBLN": "RBLN_DEVICES",
    "neuron_cores": "NEURON_RT_VISIBLE_CORES",
}
"""The resources that are devices, each with the variable that lists a process's visible devices."""


def device_kind(device: str) -> str:
    """Return the resource of a device: "TPU:0" is a TPU, and a name without a prefix a GPU."""
    kind, colon, _name = device.partition(":")
    return kind if colon and kind in VISIBLE_DEVICES_VARIABLES else GPU


def devices_of(kind: str, devices: Iterable[str]) -> list[str]:
    """Return the devices of one kind, named as that kind's environment variable expects."""
    return [each.removeprefix(f"{kind}:") for each in devices if device_kind(each) == kind]


def to_units(amount: float) -> int:
    """Return `amount` in units, rounded down.

    Raises:
        ValueError: the amount is negative, not finite, too large, or nonzero but below one unit.
    """
    if not math.isfinite(amount) or amount < 0:
        raise ValueError(f"{amount} is not a finite number >= 0")
    if isinstance(amount, int):
        units = amount * RESOURCE_UNITS
    else:
        # The epsilon corrects binary rounding: 0.0003 * 10000 is 2.9999999999999996.
        units = math.floor(amount * RESOURCE_UNITS + 1e-6)
    if units == 0 and amount > 0:
        raise ValueError(f"{amount} is smaller than {1 / RESOURCE_UNITS}, the smallest share")
    if units > RESOURCE_UNITS_MAX:
        raise ValueError(f"{amount} is larger than {RESOURCE_UNITS_MAX // RESOURCE_UNITS}")
    return units


def is_amounts(value: Any) -> bool:
    """Check a dict that maps resource names to units."""
    if type(value) is not dict:
        return False
    for name, units in value.items():
        if type(name) is not str or type(units) is not int or not 0 <= units <= RESOURCE_UNITS_MAX:
            return False
    return True
