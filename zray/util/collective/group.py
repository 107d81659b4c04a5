"""A rank's view of its group: a sans-IO state machine for failures and mismatched calls.

The first failure is final, and every later operation raises the same CollectiveError.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from zray.errors import CollectiveError

LEFT = "has left the group"
"""The exit reason of a rank that leaves voluntarily."""
MISMATCH_PREFIX = "refused: "
"""The prefix of a call text through which a leader relays a mismatch from other nodes."""


class CallMismatchError(ValueError):
    """The ranks made different calls. No array was changed, and the group remains usable."""


class GroupState:
    """The state of a group, as one of its ranks sees it."""

    def __init__(self, name: str, rank: int, size: int) -> None:
        self.name = name
        self.rank = rank
        self.size = size
        self.lost_rank = -1
        """The rank that caused the failure, or -1 while the group is usable."""
        self.reason = ""

    # -- events ----------------------------------------------------------------------------------

    def on_timeout(self, ranks: Iterable[int], call: str, *, limit_s: float) -> None:
        """Record that some ranks did not reach an operation in time."""
        first, *others = sorted(ranks)
        also_late = f", nor did {_format_ranks(others)}" if others else ""
        self._fail(first, f"did not come to {call} within {limit_s:g} s{also_late}")

    def on_interrupted(self, call: str, error: BaseException) -> None:
        """Record that this rank has abandoned an operation."""
        cause = f"{type(error).__name__}: {error}".removesuffix(": ")
        self._fail(self.rank, f"left {call} with {cause}")

    def on_rank_lost(self, rank: int, exit_reason: str) -> None:
        """Record that another rank is gone. An empty reason means that it died."""
        blamed, _, reason = exit_reason.partition(" ")
        if reason:
            self._fail(int(blamed), reason)
        else:
            self._fail(rank, "has died")

    def on_left(self) -> None:
        """Record that this rank has left."""
        self._fail(self.rank, LEFT)

    def _fail(self, rank: int, reason: str) -> None:
        if self.lost_rank < 0:
            self.lost_rank, self.reason = rank, reason

    # -- queries ---------------------------------------------------------------------------------

    @property
    def has_ended(self) -> bool:
        return self.lost_rank >= 0

    @property
    def exit_reason(self) -> str:
        """The text that this rank leaves for the others: the failed rank and the reason."""
        return f"{self.lost_rank} {self.reason}"

    def error(self) -> CollectiveError:
        return CollectiveError(
            f"the group {self.name!r} has ended: rank {self.lost_rank} {self.reason}. To go on,"
            " call init_collective_group() again in all ranks",
            group_name=self.name,
            rank=self.lost_rank,
        )

    def check_agreement(self, ranks: Sequence[int], calls: Sequence[str]) -> None:
        """Raise CallMismatchError, naming a rank whose call differs from the most common one."""
        for call in calls:
            if call.startswith(MISMATCH_PREFIX):
                raise CallMismatchError(call.removeprefix(MISMATCH_PREFIX))
        ((usual, _count), *others) = Counter(calls).most_common()
        if not others:
            return
        odd = next(rank for rank, call in zip(ranks, calls, strict=True) if call != usual)
        typical = next(rank for rank, call in zip(ranks, calls, strict=True) if call == usual)
        raise CallMismatchError(
            f"in the group {self.name!r} rank {odd} calls {calls[ranks.index(odd)]}, and rank"
            f" {typical} {usual}: all ranks call the same operations in the same order, with arrays"
            " of one shape and type"
        )


def _format_ranks(ranks: Sequence[int]) -> str:
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {', '.join(map(str, ranks))}"
