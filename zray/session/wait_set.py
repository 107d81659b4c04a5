"""What somebody waits for of many outcomes.

What    A Watch has the keys that are awaited, and those that have come.
Never   looks for them: Session tells it of each.
"""

from collections import deque

from zray.protocol.purposes import Purpose

from .reference_counter import Key


class Watch:
    """Keys that somebody waits for, and those of them that have come, in the order they came.

    Args:
        purpose: Purpose.PLACE where a value on another node, or on disk, has come; else it is
            brought here first.
    """

    __slots__ = ("arrived", "closed", "keys", "purpose")

    def __init__(self, purpose: int = Purpose.GET) -> None:
        self.purpose = purpose
        self.keys: set[Key] = set()
        """Not here yet."""
        self.arrived: deque[Key] = deque()
        self.closed = False
        """Nobody looks any more. Set without the lock: a collected generator does it, too."""

    def has(self, count: int) -> bool:
        """Whether as many have come, or had come before."""
        return len(self.arrived) >= count
