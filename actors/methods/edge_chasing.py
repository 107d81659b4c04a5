"""Finds cycles of waits between actors, by edge chasing (Chandy, Misra and Haas).

A running call that waits for other actors, and that has calls queued behind it, sends a *probe*
along the calls that it waits for. Each receiver passes the probe to the call that keeps that one
from ending, and from there along that call's own waits. If a probe comes back to a call in the
queue of its sender, all calls on its path wait for ever: none of them stops waiting before the next
one ends. That queued call then fails, so it has certainly not run.

Every call in a cycle that has a queue behind it sends probes. Only those of the highest id may pass
the others, so one call fails for each cycle.
"""

from collections.abc import Sequence
from enum import Enum, auto

from zray.protocol.rows import Waiter


class Verdict(Enum):
    """The action that a worker takes on a deadlock probe."""

    DROP = auto()
    PASS_ON = auto()
    DEADLOCK = auto()


def verdict_of(path: Sequence[Waiter], holder: bytes, *, may_fail: bool) -> Verdict:
    """Decide about a probe for a call that cannot end before `holder` does.

    Args:
        may_fail: whether that call is queued behind the holder, and has never run.
    """
    origin = path[0].call
    if may_fail and holder >= origin:
        return Verdict.DEADLOCK if holder == origin else Verdict.DROP
    return Verdict.DROP if any(each.call == holder for each in path) else Verdict.PASS_ON
