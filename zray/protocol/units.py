"""Resource amounts as fixed-point integers: a unit is 1/10000 of a CPU, GPU or other resource.

Sums of units are exact, whereas sums of floats drift. Conversion rounds down, so a request never
counts as more than the user asked for.
"""

import math
from typing import Any

from . import knobs

RESOURCE_UNITS = 10_000
RESOURCE_UNITS_MAX = knobs.raises(2**62)
"""The largest amount of a resource, in units of 1/10000, so that sums fit the integers of a
message. A larger amount is rejected."""

CPU = "CPU"
GPU = "GPU"
MEMORY = "memory"
STORE = "object_store_memory"
"""The size of a node's object store in bytes, reported as a resource for programs that query it."""


def to_units(amount: float) -> int:
    """Return `amount` in units, rounded down.

    Raises:
        ValueError: the amount is negative, not finite, too large, or nonzero but below one unit.
    """
    if not 0 <= amount < math.inf:
        raise ValueError(f"{amount} is not a finite number >= 0")
    if isinstance(amount, int):
        units = amount * RESOURCE_UNITS
    else:
        # The epsilon corrects binary rounding: 0.0003 * 10000 is 2.9999999999999996.
        units = math.floor(amount * RESOURCE_UNITS + 1e-6)
    if units == 0 and amount > 0:
        raise ValueError(f"{amount} is smaller than {1 / RESOURCE_UNITS}, the smallest share")
    if units > RESOURCE_UNITS_MAX:
        knobs.reached("RESOURCE_UNITS_MAX")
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
