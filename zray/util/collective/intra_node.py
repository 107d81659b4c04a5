"""Runs the steps of an operation (shm_algorithms.py), with a barrier between them.

Each rank publishes its round number in shared memory. A waiting rank spins briefly and then sleeps,
and the last rank to arrive wakes the sleepers. If a rank dies or times out, the group fails.
"""

import os
import time
from collections.abc import Iterator, Sequence

from zray.util.collective.group import GroupState
from zray.util.collective.segment import ControlBlock, Segment, encode_text, fence
from zray.util.collective.wakeups import Wakeups

_SPIN_S = 60e-6
"""The time to spin. A wakeup takes 10 to 40 us, and most ranks arrive within this time."""


class LocalGroup:
    """The ranks of one node that run an operation together: all of them, or a pair.

    Args:
        block: the memory that these ranks share.
        segment: the memory of all ranks on the node.
        local_ranks: the index of each rank on the node.
    """

    def __init__(
        self,
        group: GroupState,
        ranks: Sequence[int],
        *,
        block: ControlBlock,
        segment: Segment,
        wakeups: Wakeups,
        local_ranks: dict[int, int],
    ) -> None:
        self.lanes = block.lanes
        self._group = group
        self._ranks = ranks
        self._block = block
        self._segment = segment
        self._wakeups = wakeups
        self._local_ranks = local_ranks
        self._others = [(rank, local_ranks[rank]) for rank in ranks if rank != group.rank]

    def run(self, steps: Iterator[None], call: str, *, limit_s: float) -> None:
        """Run the steps of an operation. At the first barrier, all ranks compare their `call`.

        Raises:
            CollectiveError: a rank is lost, or did not arrive within `limit_s`.
            CallMismatchError: a rank made a different call.
        """
        block = self._block
        encoded = encode_text(call)
        block.write_call(encoded)
        next(steps)
        self._barrier(call, limit_s)
        if not block.all_calls_match(encoded):
            self._group.check_agreement(self._ranks, block.calls())
        for _ in steps:
            self._barrier(call, limit_s)

    def _barrier(self, call: str, limit_s: float) -> None:
        block, asleep = self._block, self._segment.asleep
        rounds = block.rounds
        block.lanes.round = target_round = block.lanes.round + 1
        fence()
        rounds[block.lanes.local_rank] = target_round
        fence()
        if min(rounds) >= target_round:
            fence()  # On aarch64 a read of the lanes could otherwise pass the read of the rounds.
            for rank, index in self._others:
                if asleep[index]:
                    self._wakeups.wake(rank)
            return
        began = time.perf_counter()
        while time.perf_counter() - began < _SPIN_S:
            if min(rounds) >= target_round:
                fence()
                return
            os.sched_yield()
        self._sleep(target_round, call, began + limit_s, limit_s)

    def _sleep(self, target_round: int, call: str, deadline: float, limit_s: float) -> None:
        """Sleep until all ranks have arrived. Raise if one is lost or the deadline passes."""
        rounds, asleep, wakeups = self._block.rounds, self._segment.asleep, self._wakeups
        own_index = self._local_ranks[self._group.rank]
        asleep[own_index] = 1
        try:
            while True:
                # The last rank writes its round before it reads `asleep`, so no wakeup is lost.
                fence()
                if min(rounds) >= target_round:
                    fence()
                    return
                missing = [
                    rank
                    for rank, round_ in zip(self._ranks, rounds, strict=True)
                    if round_ < target_round
                ]
                for rank in missing:
                    if rank in wakeups.disconnected:
                        self._group.on_rank_lost(
                            rank, self._segment.exit_reason(self._local_ranks[rank])
                        )
                        raise self._group.error()
                left_s = deadline - time.perf_counter()
                if left_s <= 0:
                    self._group.on_timeout(missing, call, limit_s=limit_s)
                    raise self._group.error()
                wakeups.sleep(left_s)
        finally:
            asleep[own_index] = 0
