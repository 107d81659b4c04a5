"""Bin packing of requests into devices, because a fraction belongs to a single device.

The node's pool, the placement group planner and the autoscaler all use these functions, so they
agree on what fits. `free` always lists the free units of each device of one resource.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from . import knobs
from .accelerators import DEVICE_RESOURCES, DEVICES_MAX
from .units import RESOURCE_UNITS

SEARCH_STEPS_MAX = knobs.waits(5000)
"""The steps of one backtracking search. Requests for which it finds no packing stay pending."""


class Budget:
    """The steps that backtracking may still take. Bin packing is NP-hard, and a node must reply."""

    def __init__(self) -> None:
        self.steps = SEARCH_STEPS_MAX


def idle_devices(amounts: Mapping[str, int]) -> dict[str, tuple[int, ...]]:
    """Return `free` for each resource whose amount is a whole number of devices."""
    return {
        name: (RESOURCE_UNITS,) * (units // RESOURCE_UNITS)
        for name, units in amounts.items()
        if name in DEVICE_RESOURCES
        and not units % RESOURCE_UNITS
        and units <= DEVICES_MAX * RESOURCE_UNITS
    }


def count_fitting(free: Sequence[int], units: int) -> int:
    """Return how many requests of this size fit."""
    if units <= RESOURCE_UNITS:
        return sum(each // units for each in free)
    return free.count(RESOURCE_UNITS) // (units // RESOURCE_UNITS)


def lacking_devices(devices: Mapping[str, Sequence[int]], request: Mapping[str, int]) -> list[str]:
    """Return the resources of a request that the single devices have no room for."""
    return [
        name
        for name, units in request.items()
        if units and name in devices and not count_fitting(devices[name], units)
    ]


def choices(free: Sequence[int], units: int) -> Iterator[tuple[int, ...]]:
    """Yield the indexes of the devices for a request: the best fit, and then the alternatives.

    A fraction prefers the fullest device, which keeps whole devices free. Of several devices with
    the same free units, only the first is an alternative.
    """
    if units <= RESOURCE_UNITS:
        yield from ((free.index(each),) for each in sorted(set(free)) if each >= units)
    elif count_fitting(free, units):
        whole = [index for index, each in enumerate(free) if each == RESOURCE_UNITS]
        yield tuple(whole[: units // RESOURCE_UNITS])


def _minus(free: Sequence[int], units: int, chosen: tuple[int, ...]) -> tuple[int, ...]:
    left = list(free)
    for index in chosen:
        left[index] -= min(units, RESOURCE_UNITS)
    return tuple(left)


def pack(
    free: Sequence[int], requests: Sequence[int], budget: Budget
) -> list[tuple[int, ...]] | None:
    """Return the devices of each request, or None if no packing is found.

    This is best-fit decreasing with backtracking, which is exact until the budget is spent.
    """
    if not requests:
        return []
    if count_fitting(free, min(requests)) < len(requests):
        return None
    order = sorted(range(len(requests)), key=lambda index: -requests[index])
    sizes = [requests[index] for index in order]
    result: list[tuple[int, ...]] = [()] * len(requests)
    stack = [(tuple(free), choices(free, sizes[0]))]
    seen: set[tuple[int, ...]] = set()
    while stack and budget.steps > 0:
        depth, (before, alternatives) = len(stack) - 1, stack[-1]
        if (chosen := next(alternatives, None)) is None:
            stack.pop()
            budget.steps -= 1
            continue
        result[order[depth]] = chosen
        if len(stack) == len(sizes):
            return result
        left = _minus(before, sizes[depth], chosen)
        state = tuple(sorted(left))
        if state not in seen and count_fitting(left, sizes[-1]) >= len(sizes) - len(stack):
            seen.add(state)
            stack.append((left, choices(left, sizes[depth + 1])))
    if stack:
        knobs.reached("SEARCH_STEPS_MAX")
    return None


class DeviceBins(NamedTuple):
    """The devices of one resource on one node, with the requests that a plan has put there."""

    initial: tuple[int, ...]
    requests: tuple[int, ...]
    free: tuple[int, ...]

    @classmethod
    def of(cls, devices: Mapping[str, Sequence[int]]) -> dict[str, DeviceBins]:
        """Return bins without requests for each resource."""
        return {name: cls(tuple(free), (), tuple(free)) for name, free in devices.items()}

    def add(self, requests: Sequence[int], budget: Budget) -> DeviceBins | None:
        """Return the bins with more requests, or None. Earlier requests may move to make room."""
        free, together = self.free, (*self.requests, *requests)
        for units in requests:
            if (chosen := next(choices(free, units), None)) is None:
                return self._repack(together, budget)
            free = _minus(free, units, chosen)
        return DeviceBins(self.initial, together, free)

    def _repack(self, requests: tuple[int, ...], budget: Budget) -> DeviceBins | None:
        if budget.steps <= 0 or (packed := pack(self.initial, requests, budget)) is None:
            return None
        free = self.initial
        for units, chosen in zip(requests, packed, strict=True):
            free = _minus(free, units, chosen)
        return DeviceBins(self.initial, requests, free)
