"""Holds back what must follow the RPCs on a stream that the node has stopped reading.

The node pauses the stream of a process whose link is full. That stream may announce an object that
the process's next task takes, or add a reference to an object that another process releases.
"""

from collections.abc import Callable
from typing import NamedTuple

from zray.protocol.ids import ProcessId


class _Held(NamedTuple):
    unread: set[ProcessId]
    action: Callable[[], None]


class UnreadStreams:
    """The actions that wait for paused streams, in their order."""

    def __init__(self) -> None:
        self._held: list[_Held] = []

    def hold(self, processes: set[ProcessId], action: Callable[[], None]) -> None:
        """Keep an action until the stream of each of these processes has been read once."""
        self._held.append(_Held(processes, action))

    def on_read(self, processes: set[ProcessId]) -> list[Callable[[], None]]:
        """Return the actions that are due, now that these streams have been read or closed."""
        for each in self._held:
            each.unread.difference_update(processes)
        due = [each.action for each in self._held if not each.unread]
        self._held = [each for each in self._held if each.unread]
        return due
