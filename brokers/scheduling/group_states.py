"""The scheduler's view of placement groups: which ones exist, and which have been removed.

Work for a removed group fails at once, however late it arrives. The placement group manager looks
up any group that this node does not know yet.
"""

from __future__ import annotations

from collections import OrderedDict

_GONE_MAX = 10_000
"""The number of removed groups to remember. An older one is looked up again."""


class GroupStates:
    """The state of each placement group that this node has seen."""

    def __init__(self) -> None:
        self.known: set[bytes] = set()
        """The groups that are known to exist."""
        self.gone: OrderedDict[bytes, str] = OrderedDict()
        """The removed groups, each with the reason to show to the user."""
        self.unknown: set[bytes] = set()
        """The groups that local work refers to and that must be looked up."""

    def why_gone(self, group: bytes) -> str:
        """Return why a group was removed, or "" if it may exist. Schedules a lookup if it is
        unknown.
        """
        if group in self.gone:
            return self.gone[group]
        if group not in self.known:
            self.unknown.add(group)
        return ""

    def gone_of(self, group: bytes) -> bytes:
        """Return the group id if the group has been removed, and otherwise b""."""
        return group if group in self.gone else b""

    def is_there(self, group: bytes) -> None:
        """Record that a group exists, so that its work may wait for it."""
        if group not in self.gone:
            self.known.add(group)
            self.unknown.discard(group)

    def is_gone(self, group: bytes, reason: str) -> None:
        """Record that a group has been removed. This is final."""
        self.known.discard(group)
        self.unknown.discard(group)
        self.gone[group] = reason
        if len(self.gone) > _GONE_MAX:
            self.gone.popitem(last=False)

    def check(self) -> None:
        assert not self.known & self.gone.keys(), "a group is both known and removed"
        assert not self.unknown & (self.known | self.gone.keys()), (
            "a known group is being looked up"
        )
