"""The scheduler's view of placement groups: which ones exist, and which have been removed.

Work for a removed group fails at once, however late it arrives. The placement group manager looks
up any group that this node does not know yet.
"""

from collections import OrderedDict

from zray.protocol import knobs

_REMOVED_MAX = knobs.rebuilds(10_000, tiny=1)
"""The number of removed groups to remember. An older one is looked up again."""


class GroupStates:
    """The state of each placement group that this node has seen."""

    def __init__(self) -> None:
        self.known: set[bytes] = set()
        """The groups that are known to exist."""
        self.removed: OrderedDict[bytes, str] = OrderedDict()
        """The removed groups, each with the reason to show to the user."""
        self.unknown: set[bytes] = set()
        """The groups that local work refers to and that must be looked up."""

    def removal_reason(self, group: bytes) -> str:
        """Return why a group was removed, or "" if it may exist. Schedules a lookup if it is
        unknown.
        """
        if group in self.removed:
            return self.removed[group]
        if group not in self.known:
            self.unknown.add(group)
        return ""

    def if_removed(self, group: bytes) -> bytes:
        """Return the group id if the group has been removed, and otherwise b""."""
        return group if group in self.removed else b""

    def mark_known(self, group: bytes) -> None:
        """Record that a group exists, so that its work may wait for it."""
        if group not in self.removed:
            self.known.add(group)
            self.unknown.discard(group)

    def mark_removed(self, group: bytes, reason: str) -> None:
        """Record that a group has been removed. This is final."""
        self.known.discard(group)
        self.unknown.discard(group)
        self.removed[group] = reason
        if len(self.removed) > _REMOVED_MAX:
            knobs.reached("_REMOVED_MAX")
            self.removed.popitem(last=False)

    def check(self) -> None:
        assert not self.known & self.removed.keys(), "a group is both known and removed"
        assert not self.unknown & (self.known | self.removed.keys()), (
            "a known group is being looked up"
        )
