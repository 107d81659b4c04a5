"""Decides whether any node could ever satisfy a resource request.

Requests are compared with total resources. A request that only exceeds the free resources waits.
"""

from collections.abc import Mapping, Sequence

from zray import errors
from zray.protocol.units import CPU, GPU, MEMORY, RESOURCE_UNITS

Units = Mapping[str, int]


def is_feasible(request: Units, nodes: Sequence[Units]) -> bool:
    """Return whether any node's totals cover the request. Amounts are in units."""
    for total in nodes:
        for name, units in request.items():
            if units > total.get(name, 0):
                break
        else:
            return True
    return False


def infeasibility_error(
    request: Units, total: Units, requester: str, *, actor: bool
) -> errors.UnschedulableError | None:
    """Return the error for a request that a standalone node can never satisfy, or None.

    Args:
        total: the node's total resources, in units like the request.
        requester: the name of the task or actor.
    """
    lacking = next((name for name, units in request.items() if units > total.get(name, 0)), None)
    if lacking is None:
        return None
    requested, capacity = _amounts(request), _amounts(total)
    if lacking not in total and lacking not in (CPU, GPU, MEMORY):
        return errors.UnknownResourceError(
            f"{requester} asks for resource {lacking!r}, which no node has; there are:"
            f" {', '.join(sorted(total))}. Offer it: zray.init(resources={{{lacking!r}: ...}}), or"
            f" `zray-node start --resources`",
            request=requested,
            capacity=capacity,
        )
    kind = errors.ActorUnschedulableError if actor else errors.TaskUnschedulableError
    return kind(
        f"{requester} asks for {requested[lacking]:g} {lacking}, and the node has"
        f" {capacity.get(lacking, 0):g} in all: it could never run. Ask for less, or start the node"
        " with more",
        request=requested,
        capacity=capacity,
    )


def _amounts(units: Units) -> dict[str, float]:
    return {name: count / RESOURCE_UNITS for name, count in units.items()}
