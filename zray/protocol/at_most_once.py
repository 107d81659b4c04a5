"""What a dead worker had noted of tasks that must not run twice.

What    NotedTasks, as its node reads them.
Never   reads memory.
"""

from __future__ import annotations

from typing import NamedTuple


class NotedTasks(NamedTuple):
    """What a dead worker had noted."""

    client: bytes
    """Whose range it was at last, and the number of its first task."""
    first: int
    begun: int
    """Items of it below this one have begun, those before its range perhaps not here."""
    is_running: bool
    """The last of those had not ended."""
    outcomes: list[tuple[bytes, int, int, bytes]]
    """Client, first number of the batch, item, and the packed outcomes of each that has ended."""
