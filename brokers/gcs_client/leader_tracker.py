"""Tracks the current GCS leader, its term, and the voters that could succeed it.

The information comes from this node's GCS process and from other nodes. The report with the higher
term wins, whichever node sent it. Only the leader's own node is believed if it reports that there
is no leader, because any other node may merely be partitioned.
"""

from collections.abc import Container, Sequence


class LeaderTracker:
    """One node's knowledge of the GCS leader.

    Args:
        own: this node's address, "tcp://HOST:PORT".
    """

    def __init__(self, own: str) -> None:
        self.own = own
        self.term = 0
        """The highest known Raft term, or 0 before the first report."""
        self.leader = ""
        """The address of the leader's node, or "" if no leader is known."""
        self.voters: list[str] = []
        """The addresses of all voters' nodes."""
        self._tries = 0

    @property
    def is_leader_local(self) -> bool:
        """Whether this node's GCS process is the leader."""
        return self.leader == self.own

    @property
    def fields(self) -> tuple[int, str, list[str]]:
        """The report to send to other nodes."""
        return self.term, self.leader, self.voters

    def update(self, term: int, leader: str, voters: Sequence[str], *, source: str = "") -> bool:
        """Merge a report, and return whether anything changed.

        Args:
            source: the address of the reporting node, which is this node's for its own GCS process.
        """
        if term < self.term:
            return False
        if not leader:
            if self.leader not in ("", source):
                return False
        elif term == self.term and self.leader and leader != source:
            # A term has one leader. Only its node may update the voters, or correct its address.
            return False
        before = self.fields
        if leader != self.leader:
            self._tries = 0
        self.term, self.leader, self.voters = term, leader, list(voters) or self.voters
        return self.fields != before

    def next_to_dial(self, linked: Container[str]) -> str:
        """Return the next address to dial without a link to the leader: it and each voter in turn.

        Args:
            linked: the addresses to skip, because their nodes would have reported a new leader.
        """
        known = dict.fromkeys((self.leader, *self.voters))
        others = [each for each in known if each not in ("", self.own) and each not in linked]
        if not others:
            return ""
        self._tries += 1
        return others[(self._tries - 1) % len(others)]

    def failure_tolerance(self, linked: Container[str]) -> int:
        """Return how many more voters may fail. A negative number means there is no quorum."""
        reachable = sum(each == self.own or each in linked for each in self.voters)
        return reachable - (len(self.voters) // 2 + 1)

    def describe_missing_quorum(self, linked: Container[str]) -> str:
        """Return a sentence that names the missing voters if there is no quorum, else ""."""
        unreachable = [each for each in self.voters if each != self.own and each not in linked]
        if not unreachable or self.failure_tolerance(linked) >= 0:
            return ""
        names = ", ".join(each.removeprefix("tcp://") for each in unreachable)
        text = (
            "the GCS has no quorum, and this node waits for"
            f" {-self.failure_tolerance(linked)} of these voters:"
            f" {names}"
        )
        if self.own in self.voters:
            return text
        return (
            f"{text}. If all voters have new addresses, give a majority their old ones again. Or"
            " stop them all, run `zray-node gcs recover DIR` on one, start it with --head, and the"
            " others with --join and --voter. A name in --advertise survives a change of address"
        )

    def describe_missing_voters(self, linked: Container[str]) -> str:
        """Return a sentence that names the unreachable voters and the consequence, or ""."""
        unreachable = [each for each in self.voters if each != self.own and each not in linked]
        if not unreachable or len(self.voters) < 2:
            return ""
        spare = self.failure_tolerance(linked)
        if spare < 0:
            effect = "nothing can be written until one is back"
        elif spare == 0:
            effect = "one more loss stops all writes"
        else:
            effect = f"{spare} more may be lost"
        names = ", ".join(each.removeprefix("tcp://") for each in unreachable)
        return (
            f"of {len(self.voters)} nodes that have the cluster's tables {names} is away: {effect}"
        )

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert self.term >= 0
        assert self.own, "this node has no address"
