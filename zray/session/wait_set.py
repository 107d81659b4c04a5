"""A set of objects that a caller waits for. The session updates it as outcomes arrive."""

from collections import deque

from zray.protocol.purposes import Purpose

from .reference_counter import RefKey


class WaitSet:
    """The keys that are still awaited, and those that have arrived, in order of arrival.

    Args:
        purpose: with Purpose.PLACE, a remote or spilled value counts as arrived. Otherwise it is
            fetched first.
    """

    __slots__ = ("arrived", "closed", "keys", "purpose")

    def __init__(self, purpose: int = Purpose.GET) -> None:
        self.purpose = purpose
        self.keys: set[RefKey] = set()
        self.arrived: deque[RefKey] = deque()
        self.closed = False
        """The caller has stopped waiting. A generator's finalizer sets this without the lock."""

    def has_at_least(self, count: int) -> bool:
        return len(self.arrived) >= count
