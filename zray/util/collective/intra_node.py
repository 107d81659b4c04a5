"""Ranks of one node, as they go through the steps of an operation together.

What    Circle runs steps (shm_algorithms.py): it writes in shared memory that this rank has come,
        wakes who sleeps if it is the last, and else waits a moment awake, then asleep.
Never   waits for ever: a rank that dies, or does not come within the limit, ends the group.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence

from zray.util.collective.group import Group
from zray.util.collective.segment import Board, Segment, fence, packed
from zray.util.collective.wakeups import Bells

_AWAKE_S = 60e-6
"""Waking a process takes 10 to 40 us. Most ranks come within this time of each other."""


class Circle:
    """Some ranks of one node.

    Args:
        group: the machine of this rank.
        ranks: their numbers, in order.
        board: what they share.
        segment: that of all ranks of the node.
        bells: to all of them.
        places: of the ranks of the node, by number.
    """

    def __init__(
        self,
        group: Group,
        ranks: Sequence[int],
        *,
        board: Board,
        segment: Segment,
        bells: Bells,
        places: dict[int, int],
    ) -> None:
        self.lanes = board.lanes
        self._group = group
        self._ranks = ranks
        self._board = board
        self._segment = segment
        self._bells = bells
        self._places = places
        self._others = [(rank, places[rank]) for rank in ranks if rank != group.rank]

    def run(self, steps: Iterator[None], call: str, *, limit_s: float) -> None:
        """Go through the steps of an operation.

        Args:
            steps: between which the ranks meet.
            call: what is called, in words that are the same for all.
            limit_s: how long to wait for another rank.

        Raises:
            CollectiveError: a rank is gone or late.
            Disagreement: one calls something else.
        """
        board = self._board
        words = packed(call)
        board.write_call(words)
        next(steps)
        self._meet(call, limit_s)
        if not board.is_called_by_all(words):
            self._group.check_agreement(self._ranks, board.calls())
        for _ in steps:
            self._meet(call, limit_s)

    def _meet(self, call: str, limit_s: float) -> None:
        """Return when all ranks are here."""
        board, asleep = self._board, self._segment.asleep
        rounds = board.rounds
        board.lanes.round = wanted = board.lanes.round + 1
        fence()
        rounds[board.lanes.place] = wanted
        fence()
        if min(rounds) >= wanted:
            fence()  # On aarch64 a read of the lanes could otherwise pass the read of the rounds.
            for rank, place in self._others:
                if asleep[place]:
                    self._bells.ring(rank)
            return
        began = time.perf_counter()
        while time.perf_counter() - began < _AWAKE_S:
            if min(rounds) >= wanted:
                fence()
                return
            os.sched_yield()
        self._sleep(wanted, call, began + limit_s, limit_s)

    def _sleep(self, wanted: int, call: str, deadline: float, limit_s: float) -> None:
        """Sleep until all ranks are here; raises where one is gone, or the time is over."""
        rounds, asleep, bells = self._board.rounds, self._segment.asleep, self._bells
        own = self._places[self._group.rank]
        asleep[own] = 1
        try:
            while True:
                # Who comes last looks who sleeps after it has written its round.
                fence()
                if min(rounds) >= wanted:
                    fence()
                    return
                away = [
                    rank
                    for rank, round_ in zip(self._ranks, rounds, strict=True)
                    if round_ < wanted
                ]
                for rank in away:
                    if rank in bells.gone:
                        self._group.went(rank, self._segment.last_words(self._places[rank]))
                        raise self._group.error()
                left_s = deadline - time.perf_counter()
                if left_s <= 0:
                    self._group.was_late(away, call, limit_s=limit_s)
                    raise self._group.error()
                bells.sleep(left_s)
        finally:
            asleep[own] = 0
