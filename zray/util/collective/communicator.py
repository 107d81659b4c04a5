"""The communicator: one rank's state, shared memory and sockets.

Any exception in the middle of an operation aborts the group, because the ranks are then out of
step. The rank writes the reason to shared memory for the others.
"""

from collections.abc import Callable, Iterator, Sequence
from threading import Lock

from zray.util.collective.group import CallMismatchError, GroupState
from zray.util.collective.intra_node import LocalGroup
from zray.util.collective.process_vm import ProcessVmReader
from zray.util.collective.segment import ControlBlock, Segment
from zray.util.collective.wakeups import Wakeups


class Communicator:
    """One rank of a group.

    Args:
        ranks: the ranks on this node in order, including this one.
        limit_s: the time to wait for another rank.
    """

    def __init__(
        self,
        group: GroupState,
        ranks: Sequence[int],
        *,
        segment: Segment,
        wakeups: Wakeups,
        limit_s: float,
    ) -> None:
        self.group = group
        self.ranks = ranks
        self.limit_s = limit_s
        self.on_end: Callable[[], None] = _noop
        """Called when this rank has aborted or left the group."""
        self._local_ranks = {rank: index for index, rank in enumerate(ranks)}
        self._segment = segment
        self._wakeups = wakeups
        self._lock = Lock()
        """Serializes the operations of this rank's threads."""
        self._is_closed = False
        peer_reader = ProcessVmReader([wakeups.pid_of(rank) for rank in ranks])
        self._all = self._subgroup(
            ranks, segment.group_block(self._local_ranks[group.rank], peer_reader)
        )
        self.lanes = self._all.lanes
        """The lanes for operations among all ranks of this node."""
        self._pairs: dict[int, LocalGroup] = {}

    def local_rank_of(self, rank: int) -> int:
        return self._local_ranks[rank]

    def perform(self, work: Callable[[], None], call: str) -> None:
        """Run an operation.

        Raises:
            CollectiveError: the group has failed, now or earlier.
            CallMismatchError: another rank made a different call. The group remains usable.
        """
        with self._lock:
            if self._segment.aborted[0]:
                self._read_exit_reasons()
            if self.group.has_ended:
                raise self.group.error()
            try:
                work()
            except CallMismatchError:
                raise
            except BaseException as error:
                self.group.on_interrupted(call, error)
                self._segment.write_exit_reason(
                    self._local_ranks[self.group.rank], self.group.exit_reason
                )
                self._segment.aborted[0] = 1
                self._close()
                raise

    def _read_exit_reasons(self) -> None:
        for rank, reason in zip(self.ranks, self._segment.exit_reasons(), strict=True):
            if reason:
                self.group.on_rank_lost(rank, reason)

    def run_steps(self, steps: Iterator[None], call: str, *, limit_s: float = 0.0) -> None:
        """Run steps with all ranks of this node."""
        self._all.run(steps, call, limit_s=limit_s or self.limit_s)

    def pair(self, other: int) -> LocalGroup:
        """Return the subgroup of this rank and one other rank on its node."""
        subgroup = self._pairs.get(other)
        if subgroup is None:
            own_rank = self.group.rank
            block = self._segment.pair_block(self._local_ranks[own_rank], self._local_ranks[other])
            subgroup = self._pairs[other] = self._subgroup(sorted((own_rank, other)), block)
        return subgroup

    def _subgroup(self, ranks: Sequence[int], block: ControlBlock) -> LocalGroup:
        return LocalGroup(
            self.group,
            ranks,
            block=block,
            segment=self._segment,
            wakeups=self._wakeups,
            local_ranks=self._local_ranks,
        )

    def leave(self) -> None:
        """Leave the group. The other ranks continue until an operation needs this one."""
        with self._lock:
            if not self.group.has_ended:
                self.group.on_left()
                self._segment.write_exit_reason(
                    self._local_ranks[self.group.rank], self.group.exit_reason
                )
            self._close()

    def _close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._wakeups.close()
            self._segment.close()
            self.on_end()


def _noop() -> None:
    pass
