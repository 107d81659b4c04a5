"""The communicator: one rank's state, shared memory and sockets.

Any exception in the middle of an operation aborts the group, because the ranks are then out of
step. The rank writes the reason to shared memory for the others.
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
        ranks: the ranks on this node in order, including this one.
        limit_s: the time to wait for another rank.
    """

    def __init__(
        self, group: Group, ranks: Sequence[int], *, segment: Segment, bells: Bells, limit_s: float
    ) -> None:
        self.group = group
        self.ranks = ranks
        self.limit_s = limit_s
        self.on_end: Callable[[], None] = _nobody
        """Called when this rank has aborted or left the group."""
        self._places = {rank: index for index, rank in enumerate(ranks)}
        self._segment = segment
        self._bells = bells
        self._lock = Lock()
        """Serializes the operations of this rank's threads."""
        self._is_closed = False
        peer_reader = Reach([bells.process_of(rank) for rank in ranks])
        self._all = self._circle(ranks, segment.board_of_all(self._places[group.rank], peer_reader))
        self.lanes = self._all.lanes
        """The lanes for operations among all ranks of this node."""
        self._pairs: dict[int, Circle] = {}

    def place_of(self, rank: int) -> int:
        return self._places[rank]

    def perform(self, work: Callable[[], None], call: str) -> None:
        """Run an operation.

        Raises:
            CollectiveError: the group has failed, now or earlier.
            CallMismatchError: another rank made a different call. The group remains usable.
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
        for rank, reason in zip(self.ranks, self._segment.all_last_words(), strict=True):
            if reason:
                self.group.went(rank, reason)

    def together(self, steps: Iterator[None], call: str, *, limit_s: float = 0.0) -> None:
        """Run steps with all ranks of this node."""
        self._all.run(steps, call, limit_s=limit_s or self.limit_s)

    def pair(self, other: int) -> Circle:
        """Return the subgroup of this rank and one other rank on its node."""
        subgroup = self._pairs.get(other)
        if subgroup is None:
            own_rank = self.group.rank
            block = self._segment.board_of_two(self._places[own_rank], self._places[other])
            subgroup = self._pairs[other] = self._circle(sorted((own_rank, other)), block)
        return subgroup

    def _circle(self, ranks: Sequence[int], block: Board) -> Circle:
        return Circle(
            self.group,
            ranks,
            board=block,
            segment=self._segment,
            bells=self._bells,
            places=self._places,
        )

    def leave(self) -> None:
        """Leave the group. The other ranks continue until an operation needs this one."""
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
    pass
