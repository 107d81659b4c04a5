"""Which waits for resources can't end by themselves, and when that is to be said.

What    free_in_time() says what is free at a node when all has ended that ends by itself: tasks do,
        actors stay until somebody ends them. Endless remembers since when something waits for more
        than that, and names it once.
Never   reads a clock, or speaks.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping

from zray._records import frozen
from zray.protocol.units import CPU

PATIENCE_S = 2.0
"""An actor may be about to be ended by the program that waits."""
_TOLD_MAX = 1000


@frozen
class Holder:
    """A process that holds resources.

    Args:
        amounts: units by name.
        is_actor: it holds them until it is ended.
        waits: it waits for others, and has lent its CPUs, which count as free.
    """

    amounts: Mapping[str, int]
    is_actor: bool
    waits: bool


def free_in_time(free: Mapping[str, int], holders: Iterable[Holder]) -> dict[str, int]:
    """Return the units that are free when all tasks have ended, where they can.

    Tasks that wait end when others do. Where none runs and no actor is there that could be what
    they wait for, they wait for each other.
    """
    found = dict(free)
    held = list(holders)
    goes_on = any(holder.is_actor or not holder.waits for holder in held)
    for holder in held:
        if holder.is_actor or (holder.waits and not goes_on):
            continue
        for name, units in holder.amounts.items():
            if not (name == CPU and holder.waits):
                found[name] = found.get(name, 0) + units
    return found


def lacking(needs: Mapping[str, int], in_time: Mapping[str, int]) -> list[str]:
    """Return the names of what there will not be enough of."""
    return sorted(name for name, units in needs.items() if units > in_time.get(name, 0))


class Endless:
    """What waits without an end, by any key."""

    def __init__(self) -> None:
        self._since: dict[Hashable, float | None] = {}
        """None: it was named."""

    def look(self, now: float, waiting: Iterable[Hashable]) -> list[Hashable]:
        """Take all that waits without an end now; return what has for long and was not named."""
        seen = set(waiting)
        for key in [key for key, since in self._since.items() if since is not None]:
            if key not in seen:
                del self._since[key]
        due = []
        for key in seen:
            since = self._since.setdefault(key, now)
            if since is not None and now - since >= PATIENCE_S:
                self._since[key] = None
                due.append(key)
        while len(self._since) > _TOLD_MAX:
            del self._since[next(iter(self._since))]
        return due
