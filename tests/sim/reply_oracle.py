"""What callers were told by actors with journals, held against what these actors are.

What    Callers number their calls, and an actor answers where the row of a call lies. Whenever a
        life begins, each reply that somebody has got must be where its row lies, and the rows of
        each caller are its calls, once and in order.
Never   looks into a journal, or into the books of a node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.world import World

Row = tuple[str, int]
"""Caller, and the number of its call."""


class Ledger:
    """All rows of a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.replies: dict[bytes, dict[Row, int]] = {}
        """By actor, what callers have got."""
        self.lives = 0
        """That have begun with rows of a life before."""
        self.over: set[bytes] = set()
        """Actors whose driver is dead: a life that begins all the same is killed at once."""

    def replied(self, actor: bytes, row: Row, position: int) -> None:
        """A caller has its reply."""
        replies = self.replies.setdefault(actor, {})
        known = replies.setdefault(row, position)
        name = self.world.name(actor)
        again = self._may_run_again(row)
        assert known == position or again, f"{name} says of {row} {position}, and said {known}"
        others = [each for each, its in replies.items() if its == position and each != row]
        assert not others, f"{name} says {position} of {row}, and of {others}"

    def begins(self, actor: bytes, rows: list[Row]) -> None:
        """A life of an actor is as the one before it was."""
        if actor in self.over:
            return
        name = self.world.name(actor)
        self.lives += bool(rows)
        self.world.tell(f"{name} begins with {len(rows)} rows")
        for row, position in self.replies.get(actor, {}).items():
            assert rows[position : position + 1] == [row], (
                f"{name} begins without {row}, which it has answered with {position}: {rows}"
            )
        self.check(actor, rows)

    def check(self, actor: bytes, rows: list[Row]) -> None:
        """Each caller's calls are there once, and in order."""
        last: dict[str, int] = {}
        for who, number in rows:
            follows = number == last.get(who, 0) + 1
            again = number == 1 and self._may_run_again((who, number))
            assert follows or again, (
                f"{self.world.name(actor)} has {number} of {who} behind {last.get(who, 0)}: {rows}"
            )
            last[who] = number

    def _may_run_again(self, row: Row) -> bool:
        """Where a link has ended a task may run when the actors have forgotten its calls."""
        losses = self.world.losses
        return row[0].startswith("task") and losses is not None and bool(losses.exposed)
