"""The record that a dead worker leaves of its tasks that must not run twice."""

from typing import NamedTuple


class AtMostOnceRecord(NamedTuple):
    """The progress of a dead worker, as its node reads it from shared memory."""

    client: bytes
    """The submitter of the worker's last batch, whose first task number is ``first``."""
    first: int
    started: int
    """All items below this index have started. Those before the range may have run on another
    worker."""
    is_running: bool
    """Whether the last item that started was still running."""
    outcomes: list[tuple[bytes, int, int, bytes]]
    """(client, first task number of the batch, item, packed outcomes) for each finished task."""
