"""Room for what may begin here now, and who makes room for what was lost.

What    A task that waits keeps what it holds, but for its CPUs. Only what has run before and was
        lost may have that as well: perhaps the task waits for just this, and neither would ever
        end. One that waits for an object that does not come makes room after a second, any other
        one after half a minute.
Never   gives away what somebody uses who does not wait.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ..resources.node_resources import Grant
from .state import Books
from .types import WorkerState

OBJECT_S = 1.0
"""Who has waited for an object for so long makes room: it seems that no node has it."""
ANYTHING_S = 30.0
"""Who has waited for anything else does: for a task, say, that waits for the object in turn."""


class Room:
    """That of one node.

    Args:
        books: of its scheduler.
    """

    def __init__(self, books: Books) -> None:
        self._books = books
        self.awaits_object: Callable[[bytes], bool] = lambda _process: False
        """Set by the node: whether a process waits for an object that is not here."""
        self.awaits_memory: Callable[[bytes], bool] = lambda _process: False
        """Set by the node: whether it waits for nothing but room for what is on its way here."""
        self._keeping: dict[bytes, bool] = {}
        """Workers that wait and keep their CPUs, and whether they did not wait for memory when
        look() saw them last."""

    def has(self, amounts: Mapping[str, int], *, was_lost: bool) -> bool:
        """Return whether take() would return something."""
        resources = self._books.resources
        return resources.fits(amounts) or (
            was_lost and resources.fits_beside(amounts, self._held_by_waiting())
        )

    def take(self, amounts: Mapping[str, int], *, was_lost: bool) -> Grant | None:
        """Take these amounts, or nothing and return None."""
        grant = self._books.resources.acquire(amounts)
        if grant is None and was_lost:
            return self._books.resources.acquire_beside(amounts, self._held_by_waiting())
        return grant

    def waits(self, worker: WorkerState) -> None:
        """The task of a worker waits: others may have its CPUs.

        Not where memory is full and the task waits for it: whoever began in its place would need
        memory for arguments of its own, until each had a part of them and none could run.
        """
        if worker.grant is None:
            return
        if self.awaits_memory(worker.process):
            self._keeping[worker.process] = False
        else:
            self._books.resources.lend(worker.grant)

    def look(self) -> bool:
        """Have those lend their CPUs who wait for something else by now; whether any did.

        Whoever is seen so for the first time may have what it needs, and be about to say so.
        """
        lent = False
        for process, was_else in list(self._keeping.items()):
            worker = self._books.workers.get(process)
            if worker is None or not worker.blocked or worker.grant is None:
                del self._keeping[process]
            elif self.awaits_memory(process):
                self._keeping[process] = False
            elif was_else:
                del self._keeping[process]
                self._books.resources.lend(worker.grant)
                lent = True
            else:
                self._keeping[process] = True
        return lent

    def _held_by_waiting(self) -> list[Grant]:
        now = self._books.now
        return [
            worker.grant
            for worker in self._books.workers.values()
            if worker.blocked
            and worker.grant is not None
            and now - worker.blocked_at >= OBJECT_S
            and (now - worker.blocked_at >= ANYTHING_S or self.awaits_object(worker.process))
        ]
