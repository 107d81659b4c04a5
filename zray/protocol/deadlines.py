"""The deadline of a task or an actor call, as it travels between processes.

Only the processes of one node share a clock. A receiver on another node therefore counts the
timeout from the arrival of the message. That is too late by the time in transit, so the submitter
also cancels the work when its own clock reaches the deadline (zray/client/deadlines.py).

A deadline that an actor call has inherited applies only while its reference is held. Only the
submitter knows that, so it alone enforces such a deadline. The worker passes it on to nested work.
The tasks of a journaled actor are treated in the same way.
"""

from collections.abc import Sequence
from math import inf
from typing import Any

from .ids import NodeId

Deadline = tuple[NodeId, float, float, float]
"""The submitter's node, the deadline on its monotonic clock, the seconds that were left, and the
*slack*: the time after the deadline until the work's own timeout, which is 0 unless the deadline is
one that an actor call has inherited. Records of release 0.3 and earlier have no slack."""


def local_time(deadline: Sequence[Any], node: NodeId, arrived_at: float) -> float:
    """Return the deadline on the monotonic clock of the receiver's node."""
    origin, at, timeout_s = deadline[:3]
    local_at: float = at if origin == node else arrived_at + timeout_s
    return local_at


def slack_of(deadline: Sequence[Any]) -> float:
    slack_s: float = deadline[3] if len(deadline) > 3 else 0.0
    return slack_s


def without_inherited(deadline: Deadline) -> Deadline | None:
    """Return the deadline of the call's own timeout, if it has one."""
    origin, at, timeout_s, slack_s = deadline
    return None if slack_s == inf else (origin, at + slack_s, timeout_s + slack_s, 0.0)
