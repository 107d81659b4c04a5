"""Tasks with refs inside of their arguments whose values are about to come: ``f.remote([g(x)])``.

What    Such a task will get() them, mostly. Begun at once it would wait in a worker, and another
        one would be started in its place: a hundred of them for a thousand tasks. So it lingers
        here, as long as such values keep coming, and takes them along.
Never   makes a task depend on these refs: it leaves without the values that are late, and with
        none that is an error or large. Reads a clock: the shell says when to look.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count

from zray.protocol import outcome

from .held import HeldTask
from .references import Key, References
from .shared_argument import Slots

_REFS_MAX = 16
"""A task with more asks for all of them at once, and may want the first before the last is made."""
_LOOKS = 4
"""So often the oldest one is seen before all are taken for tasks that wait for long ones."""
_LATE_MAX = 1024
_PAUSE_MAX = 4096


class Lingering:
    """Those of one process. Methods need the session's lock.

    Args:
        references: of the process.
    """

    def __init__(self, references: References) -> None:
        self._references = references
        self.tasks: dict[int, HeldTask] = {}
        """By number, the oldest first. Those that have left stay until the next look."""
        self._oldest = (0, 0)
        """Its number, and how often it was seen."""
        self._late: set[Key] = set()
        """What tasks have lingered for in vain."""
        self._pause = 0
        """So many tasks do not linger: those before them did in vain, time and again."""
        self._next_pause = 0

    def slots_for(self, keys: Sequence[Key]) -> Slots:
        """Return what a task with these refs inside lingers for, in places that no argument has."""
        if len(keys) > _REFS_MAX:
            return {}
        results, adopted = self._references.results, self._references.adopted
        coming = [k for k in keys if type(k) is int and k not in results and k not in adopted]
        if not coming or not self._late.isdisjoint(coming):
            return {}
        if self._pause:
            self._pause -= 1
            return {}
        return {key: [place] for key, place in zip(coming, count(-1, -1), strict=False)}

    def look(self) -> None:
        """See after every LINE_S whether the oldest one still lingers; in the end all leave."""
        for number in [number for number, held in self.tasks.items() if not held.is_waiting]:
            del self.tasks[number]
            self._next_pause = 0
        oldest = next(iter(self.tasks), 0)
        looks = self._oldest[1] + 1 if oldest == self._oldest[0] else 1
        self._oldest = oldest, looks
        if not oldest or looks < _LOOKS:
            return
        if len(self._late) > _LATE_MAX:
            self._late.clear()
        for held in self.tasks.values():
            self._late.update(held.slots)
            held.complete(outcome.arguments(held.blob, held.filled))
            held.slots.clear()
        self.tasks.clear()
        self._pause, self._next_pause = self._next_pause, min(4 * self._next_pause + 4, _PAUSE_MAX)
