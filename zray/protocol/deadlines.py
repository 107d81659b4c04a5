"""The deadline of a task or an actor call, as it travels between processes.

Only the processes of one node share a clock. A receiver on another node therefore counts the
timeout from the arrival of the message. That is too late by the time in transit, so the submitter
also cancels the work when its own clock reaches the deadline (zray/client/deadlines.py).
"""

from collections.abc import Sequence
from typing import Any

from .ids import NodeId

Deadline = tuple[NodeId, float, float]
"""The submitter's node, the deadline on its monotonic clock, and the seconds that were left."""


def local_time(deadline: Sequence[Any], node: NodeId, arrived_at: float) -> float:
    """Return the deadline on the monotonic clock of the receiver's node."""
    origin, at, timeout_s = deadline
    local_at: float = at if origin == node else arrived_at + timeout_s
    return local_at
