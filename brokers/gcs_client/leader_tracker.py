"""Where the GCS is: which voter leads, in which term, and who else may lead tomorrow.

What    Whereabouts hears this from the GCS process beside this node, and from other nodes. Of two
        things that it hears the one of the later term counts, whoever says it.
Never   asks anybody, or takes "nobody leads" from a node that does not lead: it may only be cut
        off from those who do.
Spec    docs/explanation/cluster.md, "Who has the GCS".
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any


class Whereabouts:
    """What one node knows of it.

    Args:
        own: where others reach this node, "tcp://HOST:PORT".
    """

    def __init__(self, own: str) -> None:
        self.own = own
        self.term = 0
        """Counts up with each leader; 0: nobody has said."""
        self.leader = ""
        """Address of the node beside which it leads; "": nobody is known to."""
        self.voters: list[str] = []
        """Addresses of all nodes with a vote."""
        self._tries = 0

    @property
    def is_here(self) -> bool:
        """Whether the GCS process beside this node leads."""
        return self.leader == self.own

    @property
    def fields(self) -> list[Any]:
        """What other nodes are told."""
        return [self.term, self.leader, self.voters]

    def heard(self, term: int, leader: str, voters: Sequence[str], *, of: str = "") -> bool:
        """Take what somebody says; return whether anything is new.

        Args:
            term: see above.
            leader: see above.
            voters: see above.
            of: address of the node that says it; this one's where its own GCS process does.
        """
        if term < self.term:
            return False
        if not leader:
            if self.leader not in ("", of):
                return False
        elif term == self.term and self.leader and not leader == self.leader == of:
            return False  # A term has one leader, and that one knows best who votes.
        before = self.fields
        if leader != self.leader:
            self._tries = 0
        self.term, self.leader, self.voters = term, leader, list(voters) or self.voters
        return self.fields != before

    def next_to_ask(self, linked: Container[str]) -> str:
        """Return whom to dial where there is no link to the leader: it and all voters in turn.

        Args:
            linked: addresses of nodes that would have said who leads.
        """
        known = dict.fromkeys((self.leader, *self.voters))
        others = [each for each in known if each not in ("", self.own) and each not in linked]
        if not others:
            return ""
        self._tries += 1
        return others[(self._tries - 1) % len(others)]

    def spare(self, linked: Container[str]) -> int:
        """Return how many more voters may be lost; below 0 nothing can be written.

        Args:
            linked: addresses of nodes that are there.
        """
        there = sum(each == self.own or each in linked for each in self.voters)
        return there - (len(self.voters) // 2 + 1)

    def awaited(self, linked: Container[str]) -> str:
        """Return a sentence that names the voters that a quorum lacks, or "" if it lacks none."""
        gone = [each for each in self.voters if each != self.own and each not in linked]
        if not gone or self.spare(linked) >= 0:
            return ""
        names = ", ".join(each.removeprefix("tcp://") for each in gone)
        return (
            f"the GCS has no quorum, and this node waits for {-self.spare(linked)} of these voters:"
            f" {names}"
        )

    def missing(self, linked: Container[str]) -> str:
        """Return in a sentence which of several voters are away, and what that costs, or ""."""
        gone = [each for each in self.voters if each != self.own and each not in linked]
        if not gone or len(self.voters) < 2:
            return ""
        spare = self.spare(linked)
        if spare < 0:
            then = "nothing can be written until one is back"
        elif spare == 0:
            then = "one more loss stops all writes"
        else:
            then = f"{spare} more may be lost"
        names = ", ".join(each.removeprefix("tcp://") for each in gone)
        return f"of {len(self.voters)} nodes that have the cluster's tables {names} is away: {then}"

    def check(self) -> None:
        """Raise AssertionError where an invariant does not hold."""
        assert self.term >= 0
        assert self.own, "a node that others can't reach"
