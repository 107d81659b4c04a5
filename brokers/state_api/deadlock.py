"""Detects resource deadlocks: requests that cannot be met even after all tasks have finished.

Tasks release their resources by themselves, whereas actors hold theirs until they are ended.
"""

from collections.abc import Hashable, Iterable, Mapping

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.units import CPU

REPORT_DELAY_S = 2.0
"""The time before a deadlock is reported. The waiting program may be about to end an actor."""
_KEYS_MAX = knobs.rebuilds(1000)
"""Beyond this many keys, the reported ones that no longer wait are forgotten, and may be reported
again."""


class ResourceHolder(Struct, frozen=True):
    """A process that holds resources.

    Args:
        amounts: the units of each resource.
        is_actor: whether it holds them until it is ended.
        is_blocked: whether it is blocked. Its CPUs then already count as free.
    """

    amounts: Mapping[str, int]
    is_actor: bool
    is_blocked: bool


def eventually_free(free: Mapping[str, int], holders: Iterable[ResourceHolder]) -> dict[str, int]:
    """Return the units that will be free once every task that can finish has finished.

    Blocked tasks are assumed to finish as long as any task runs or any actor exists. Otherwise,
    they can only be waiting for each other.
    """
    available = dict(free)
    held = list(holders)
    can_progress = any(holder.is_actor or not holder.is_blocked for holder in held)
    for holder in held:
        if holder.is_actor or (holder.is_blocked and not can_progress):
            continue
        for name, units in holder.amounts.items():
            if not (name == CPU and holder.is_blocked):
                available[name] = available.get(name, 0) + units
    return available


def lacking(needs: Mapping[str, int], available: Mapping[str, int]) -> list[str]:
    """Return the names of the resources that will remain insufficient."""
    return sorted(name for name, units in needs.items() if units > available.get(name, 0))


class DeadlockDebouncer:
    """Debounces deadlock reports, so that each key is reported once, after a delay."""

    def __init__(self) -> None:
        self._since: dict[Hashable, float | None] = {}
        """The time at which each key was first seen, or None once it has been reported."""

    def update(self, now: float, waiting: Iterable[Hashable]) -> list[Hashable]:
        """Take the keys that are deadlocked now, and return those that are due for a report."""
        seen = set(waiting)
        for key in [key for key, since in self._since.items() if since is not None]:
            if key not in seen:
                del self._since[key]
        due = []
        for key in seen:
            since = self._since.setdefault(key, now)
            if since is not None and now - since >= REPORT_DELAY_S:
                self._since[key] = None
                due.append(key)
        if len(self._since) > _KEYS_MAX:
            knobs.reached("_KEYS_MAX")
            self._since = {key: since for key, since in self._since.items() if key in seen}
        return due
