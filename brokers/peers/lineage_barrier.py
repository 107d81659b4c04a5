"""A reference leaves its node when another one has the lineage behind it.

What    Lineage is copied in rounds: what has gathered is written, then another node has it. What a
        process says to those of other nodes, behind a reference that it has shared, waits for the
        round with that. A node that stands still is waited for until its lease is over: then
        another one gets the copy.
Never   holds up who has shared nothing; writes or sends anything.
"""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

from zray.protocol.ids import ProcessId

Said = TypeVar("Said")
"""What a process has said."""


class LineageFence(Generic[Said]):
    """What the processes of one node have said, and may not leave yet."""

    def __init__(self) -> None:
        self.until: dict[ProcessId, int] = {}
        """Processes that have shared references, and the round that they wait for."""
        self._begun = self._over = 0
        """The last round that was written, and the last one that is copied."""
        self._waiting: dict[ProcessId, deque[tuple[int, int, Said]]] = {}
        """In order: the round, how long it is, and what."""
        self._nbytes: dict[ProcessId, int] = {}

    @property
    def is_open(self) -> bool:
        """Whether nobody waits."""
        return not self._waiting

    @property
    def is_copying(self) -> bool:
        """Whether a round is under way."""
        return self._begun > self._over

    def shared(self, process: ProcessId) -> None:
        """A process has passed on a reference: what is behind that is written in the next round."""
        self.until[process] = self._begun + 1

    def met(self, process: ProcessId) -> None:
        """A process has references from others of this node: these may have just shared them."""
        if self.until:
            self.until[process] = max(self.until.values())

    def keep(self, process: ProcessId, said: Said, nbytes: int) -> None:
        """Keep what a process in `until` says to other nodes."""
        waiting = self._waiting.setdefault(process, deque())
        waiting.append((self.until[process], nbytes, said))
        self._nbytes[process] = self.nbytes(process) + nbytes

    def nbytes(self, process: ProcessId) -> int:
        """Return how much waits of a process."""
        return self._nbytes.get(process, 0)

    def begins(self) -> None:
        """All that has gathered is written."""
        self._begun += 1

    def ends(self) -> None:
        """Another node has it, or nobody could."""
        self._over = self._begun

    def ready(self) -> list[Said]:
        """Return what may leave, in order for each process."""
        ready: list[Said] = []
        for process, until in list(self.until.items()):
            waiting = self._waiting.get(process)
            while waiting and waiting[0][0] <= self._over:
                _round, nbytes, said = waiting.popleft()
                self._nbytes[process] -= nbytes
                ready.append(said)
            if not waiting:
                self._waiting.pop(process, None)
                self._nbytes.pop(process, None)
                if until <= self._over:
                    del self.until[process]
        return ready

    def hear_out(self, process: ProcessId) -> list[Said]:
        """Return all that a dead process has said: nobody is to hear of its death before that."""
        self.until.pop(process, None)
        self._nbytes.pop(process, None)
        return [said for _round, _nbytes, said in self._waiting.pop(process, ())]
