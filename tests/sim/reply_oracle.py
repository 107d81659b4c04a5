"""The oracle for journaled actors: compares the callers' replies with the recovered state.

Callers number their calls. Each call appends a row and returns its position. When an incarnation
starts, every reply that a caller has received must match the position of its row, and each caller's
rows must appear exactly once and in order. The oracle reads neither journals nor node state.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.world import World

Row = tuple[str, int]
"""A caller and the sequence number of its call."""


class ReplyOracle:
    """The replies of all journaled actors in one run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.replies: dict[bytes, dict[Row, int]] = {}
        """By actor, the position that callers have received for each row."""
        self._by_name: dict[str, dict[Row, int]] = {}
        self.recoveries = 0
        """The number of incarnations that started with recovered rows."""
        self.over: set[bytes] = set()
        """The actors whose driver is dead. A late incarnation of one is killed at once."""

    def holds_name(self, actor: bytes, name: str) -> None:
        """Expect a revived actor to have the rows of the earlier actors with its name."""
        self.replies[actor] = self._by_name.setdefault(name, {})

    def replied(self, actor: bytes, row: Row, position: int) -> None:
        """Record a reply, and assert that it agrees with the earlier ones."""
        replies = self.replies.setdefault(actor, {})
        known = replies.setdefault(row, position)
        name = self.world.name(actor)
        again = self._may_run_again(row)
        assert known == position or again, (
            f"{name} returned position {position} for {row}, but {known} earlier"
        )
        others = [
            each
            for each, other_position in replies.items()
            if other_position == position and each != row
        ]
        assert not others, f"{name} returned position {position} for both {row} and {others}"

    def begins(self, actor: bytes, rows: list[Row]) -> None:
        """Assert that a new incarnation has recovered every acknowledged row."""
        if actor in self.over:
            return
        name = self.world.name(actor)
        self.recoveries += bool(rows)
        self.world.log(f"{name} starts with {len(rows)} rows")
        for row, position in self.replies.get(actor, {}).items():
            assert rows[position : position + 1] == [row], (
                f"{name} restarts without {row}, which it acknowledged at {position}: {rows}"
            )
        self.check(actor, rows)

    def check(self, actor: bytes, rows: list[Row]) -> None:
        """Assert that each caller's calls appear exactly once and in order."""
        last: dict[str, int] = {}
        for caller, number in rows:
            follows = number == last.get(caller, 0) + 1
            again = number == 1 and self._may_run_again((caller, number))
            assert follows or again, (
                f"{self.world.name(actor)} has {number} of {caller}"
                f" after {last.get(caller, 0)}: {rows}"
            )
            last[caller] = number

    def _may_run_again(self, row: Row) -> bool:
        """Return whether a fault may have rerun the task after its idempotency keys expired."""
        loss_oracle = self.world.loss_oracle
        return row[0].startswith("task") and loss_oracle is not None and bool(loss_oracle.exposed)
