"""One rank of a group, from the meeting with the others to its end.

What    Member has the machine of its group, the memory and the streams that it shares with the
        ranks of its node, and runs steps with them. Whatever ends an operation in its midst ends
        the group, and the others are told why.
Never   knows an operation by name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from threading import Lock

from zray.util.collective.group import Disagreement, Group
from zray.util.collective.intra_node import Circle
from zray.util.collective.process_vm import Reach
from zray.util.collective.segment import Board, Segment
from zray.util.collective.wakeups import Bells


class Member:
    """One rank of a group.

    Args:
        group: its machine.
        ranks: those of its node, in order; this one too.
        segment: the memory of these.
        bells: to the others of them.
        limit_s: how long to wait for a rank.
    """

    def __init__(
        self, group: Group, ranks: Sequence[int], *, segment: Segment, bells: Bells, limit_s: float
    ) -> None:
        self.group = group
        self.ranks = ranks
        self.limit_s = limit_s
        self.on_end: Callable[[], None] = _nobody
        """Called when this rank has ended the group, or has left it."""
        self._places = {rank: place for place, rank in enumerate(ranks)}
        self._segment = segment
        self._bells = bells
        self._lock = Lock()
        """Two threads of a rank take turns."""
        self._is_closed = False
        reach = Reach([bells.process_of(rank) for rank in ranks])
        self._all = self._circle(ranks, segment.board_of_all(self._places[group.rank], reach))
        self.lanes = self._all.lanes
        """What steps of all ranks of the node write to and read."""
        self._pairs: dict[int, Circle] = {}

    def place_of(self, rank: int) -> int:
        """Return the place of a rank among those of this node."""
        return self._places[rank]

    def perform(self, work: Callable[[], None], call: str) -> None:
        """Do an operation.

        Raises:
            CollectiveError: the group has ended, now or earlier.
            Disagreement: another rank calls something else; the group goes on.
        """
        with self._lock:
            if self._segment.ended[0]:
                self._hear_last_words()
            if self.group.has_ended:
                raise self.group.error()
            try:
                work()
            except Disagreement:
                raise
            except BaseException as error:
                self.group.was_interrupted(call, error)
                self._segment.write_last_words(self._places[self.group.rank], self.group.last_words)
                self._segment.ended[0] = 1
                self._close()
                raise

    def _hear_last_words(self) -> None:
        for rank, words in zip(self.ranks, self._segment.all_last_words(), strict=True):
            if words:
                self.group.went(rank, words)

    def together(self, steps: Iterator[None], call: str, *, limit_s: float = 0.0) -> None:
        """Go through steps with all ranks of this node; see Circle.run()."""
        self._all.run(steps, call, limit_s=limit_s or self.limit_s)

    def pair(self, other: int) -> Circle:
        """Return the circle of this rank and one other of its node."""
        found = self._pairs.get(other)
        if found is None:
            own = self.group.rank
            board = self._segment.board_of_two(self._places[own], self._places[other])
            found = self._pairs[other] = self._circle(sorted((own, other)), board)
        return found

    def _circle(self, ranks: Sequence[int], board: Board) -> Circle:
        return Circle(
            self.group,
            ranks,
            board=board,
            segment=self._segment,
            bells=self._bells,
            places=self._places,
        )

    def leave(self) -> None:
        """Need the group no more; the others go on until they need this rank."""
        with self._lock:
            if not self.group.has_ended:
                self.group.left()
                self._segment.write_last_words(self._places[self.group.rank], self.group.last_words)
            self._close()

    def _close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._bells.close()
            self._segment.close()
            self.on_end()


def _nobody() -> None:
    """Nobody has to hear of it."""
