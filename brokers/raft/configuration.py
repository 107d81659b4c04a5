"""Who votes on what the GCS's tables have, and who follows without a vote.

What    The group is one row of the tables, so that it comes to each voter by the log, as all else
        does. next_group() says what to change, one vote at a time: one, three or five vote, since
        two are worse than one. The row names the cluster, too, by the voter that began it: that is
        another one after each `gcs recover`, restore, or loss of its disk.
Never   counts a vote; changes two votes at once: the majorities of before and after might have
        nobody in common.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property

from zray._records import frozen
from zray.protocol.packing import packb, unpackb

VOTERS_MAX = 5
_CLUSTERS_MAX = 8


@frozen
class Member:
    """One of them; `address` is where its node is reached."""

    voter_id: bytes
    address: str
    votes: bool


@dataclass(frozen=True)
class Group:
    """All of them, by their ids. Each message asks for them, so they are worked out once."""

    members: tuple[Member, ...] = ()
    clusters: tuple[bytes, ...] = ()
    """The cluster's id, and behind it those of the clusters from whose tables it has begun."""

    @cached_property
    def voters(self) -> frozenset[bytes]:
        """The ids of those that vote."""
        return frozenset(one.voter_id for one in self.members if one.votes)

    @cached_property
    def addresses(self) -> Mapping[bytes, str]:
        """The address of each."""
        return {one.voter_id: one.address for one in self.members}

    def with_member(self, member: Member) -> Group:
        """Return the group with one more, or with one as it is now."""
        others = [one for one in self.members if one.voter_id != member.voter_id]
        return Group((*others, member), self.clusters)

    def without(self, voter_id: bytes) -> Group:
        """Return the group without one."""
        others = tuple(one for one in self.members if one.voter_id != voter_id)
        return Group(others, self.clusters)

    def begun_by(self, voter_id: bytes) -> Group:
        """Return the group as that of another cluster, which goes on with these tables."""
        before = tuple(one for one in self.clusters if one != voter_id)
        return Group(self.members, (voter_id, *before)[:_CLUSTERS_MAX])

    def pack(self) -> bytes:
        """Return the row's value."""
        rows = [(one.voter_id, one.address, one.votes) for one in self.members]
        return packb((self.clusters, rows))

    @classmethod
    def unpack(cls, packed: bytes) -> Group:
        """Return what pack() has packed, or a release for which clusters had no ids."""
        found = unpackb(packed)
        has_id = len(found) == 2 and all(type(one) is bytes for one in found[0])
        clusters, rows = found if has_id else ((), found)
        return cls(tuple(Member(*row) for row in rows), tuple(clusters))


def goes_on(clusters: Sequence[bytes], other: Sequence[bytes]) -> bool:
    """Return whether a cluster is the other one, or has begun with its tables.

    Each is given as in Group; one without an id may be any.
    """
    return not clusters or not other or other[0] in clusters


def foreign(clusters: Sequence[bytes], own: Sequence[bytes]) -> str:
    """Return in a sentence that somebody's own tables are not those of a cluster."""
    return (
        f"the cluster there is {clusters[0].hex()}, and the tables here are those of cluster"
        f" {own[0].hex()}. To join that one, begin in a new directory (--dir). To go on with the"
        " tables here, end that one and begin with them: `zray-node gcs recover`"
    )


def votes_wanted(members: int) -> int:
    """Return how many of so many members are to vote: one, three or five."""
    wanted = min(VOTERS_MAX, members)
    return wanted - (wanted % 2 == 0)


def next_group(
    group: Group, leader: bytes, ready: Set[bytes], gone: Set[bytes] = frozenset()
) -> Group | None:
    """Return the group with one vote given or taken, or None where it is as it should be.

    Args:
        group: as it is.
        leader: keeps its vote.
        ready: those that answer, and have what the leader has.
        gone: those that have not answered for long. One that waits gets the vote of such a one.
    """
    for one in group.members:
        if not one.votes and one.voter_id in ready:
            for other in group.members:
                if other.address == one.address and other.voter_id != one.voter_id:
                    return group.without(other.voter_id)  # It has lost its disk, and is another.
    voting = [one for one in group.members if one.votes]
    waiting = [one for one in group.members if not one.votes and one.voter_id in ready]
    wanted = votes_wanted(len(voting) + len(waiting))
    for one in voting:
        if waiting and one.voter_id in gone:
            return group.with_member(Member(one.voter_id, one.address, votes=False))
    if len(voting) < wanted:
        return group.with_member(Member(waiting[0].voter_id, waiting[0].address, votes=True))
    # One that is only late gets a vote soon: until then two have all writes, not the leader alone.
    is_late = any(not one.votes and one.voter_id not in gone for one in group.members)
    if len(voting) > wanted and not is_late:
        others = [one for one in voting if one.voter_id != leader]
        last = next((one for one in others if one.voter_id not in ready), others[-1])
        return group.with_member(Member(last.voter_id, last.address, votes=False))
    return None
