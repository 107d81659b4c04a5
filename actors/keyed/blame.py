"""Records in the journal which call of a shard the next crash counts against."""

from ..recovery.commits import Commits
from .run_queue import RunQueue
from .suspects import Suspects
from .turn import Turn


class Blame:
    """The crash attribution of one incarnation."""

    def __init__(self, commits: Commits, queue: RunQueue, suspects: Suspects) -> None:
        self._commits, self._queue, self.suspects = commits, queue, suspects
        self.in_thread: dict[Turn, None] = {}
        """The turns that have started a job in an executor. A crash may be their fault."""

    def record(self, turn: Turn | None) -> None:
        """Record what a crash counts against from now on: the running turn, or the waiting ones."""
        if turn is None and self.in_thread:
            turn = next(reversed(self.in_thread))
        if turn is not None or not self._queue.turns:
            self._commits.blame(None if turn is None else turn.call_id)
        elif (turn := self._queue.turn_of(self.suspects.only_call)) is not None:
            self._commits.blame(turn.call_id)
        else:
            self._commits.blame(self.suspects.blamed_id)
