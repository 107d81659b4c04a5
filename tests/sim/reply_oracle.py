"""The oracle for journaled actors: compares the callers' replies with the recovered state.

Callers number their calls. Each call appends a row and returns its position. When an incarnation
starts, every reply that a caller has received must match the position of its row, and each caller's
rows must appear exactly once and in order. The oracle reads neither journals nor node state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.world import World

Row = tuple[str, int]
"""A caller and the sequence number of its call."""


class Ledger:
    """The replies of all journaled actors in one run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.replies: dict[bytes, dict[Row, int]] = {}
        """By actor, the position that callers have received for each row."""
        self.lives = 0
        """The number of incarnations that started with recovered rows."""
        self.over: set[bytes] = set()
        """The actors whose driver is dead. A late incarnation of one is killed at once."""

    def replied(self, actor: bytes, row: Row, position: int) -> None:
        """Record a reply, and assert that it agrees with the earlier ones."""
        replies = self.replies.setdefault(actor, {})
        known = replies.setdefault(row, position)
        name = self.world.name(actor)
        again = self._may_run_again(row)
        assert known == position or again, (
            f"{name} returned position {position} for {row}, but {known} earlier"
        )
        others = [each for each, its in replies.items() if its == position and each != row]
        assert not others, f"{name} returned position {position} for both {row} and {others}"

    def begins(self, actor: bytes, rows: list[Row]) -> None:
        """Assert that a new incarnation has recovered every acknowledged row."""
        if actor in self.over:
            return
        name = self.world.name(actor)
        self.lives += bool(rows)
        self.world.tell(f"{name} begins with {len(rows)} rows")
        for row, position in self.replies.get(actor, {}).items():
            assert rows[position : position + 1] == [row], (
                f"{name} restarts without {row}, which it acknowledged at {position}: {rows}"
            )
        self.check(actor, rows)

    def check(self, actor: bytes, rows: list[Row]) -> None:
        """Assert that each caller's calls appear exactly once and in order."""
        last: dict[str, int] = {}
        for who, number in rows:
            follows = number == last.get(who, 0) + 1
            again = number == 1 and self._may_run_again((who, number))
            assert follows or again, (
                f"{self.world.name(actor)} has {number} of {who} behind {last.get(who, 0)}: {rows}"
            )
            last[who] = number

    def _may_run_again(self, row: Row) -> bool:
        """Return whether a fault may have rerun the task after its idempotency keys expired."""
        losses = self.world.losses
        return row[0].startswith("task") and losses is not None and bool(losses.exposed)
