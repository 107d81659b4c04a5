"""The Raft configuration (voters and learners) and the policy for membership changes.

The configuration is one row of the GCS tables, so the log replicates it like any other data.
next_configuration() aims for one, three or five voters, because two voters are less available than
one. It promotes or demotes only one member at a time: otherwise the old and the new quorum might
not overlap.

The row also holds the cluster id, which is the id of the voter that founded the cluster. The id
changes after `gcs recover`, after a restore, and when the only voter loses its disk.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb

VOTERS_MAX = knobs.tunes(5)
"""The members that vote. Further ones are learners."""
_CLUSTERS_MAX = knobs.raises(8)
"""The cluster ids that the GCS's tables record: their own, and one for each restore or forced
recovery. A voter from a still earlier cluster is refused as foreign."""


class RaftMember(Struct, frozen=True):
    """A voter or a learner. `address` is the address of the node that runs it."""

    voter_id: bytes
    address: str
    is_voter: bool


@dataclass(frozen=True)
class Configuration:
    """An immutable set of members. Derived values are cached because every message needs them."""

    members: tuple[RaftMember, ...] = ()
    cluster_ids: tuple[bytes, ...] = ()
    """The cluster's id, followed by the ids of the clusters from which its tables descend."""

    @cached_property
    def voters(self) -> frozenset[bytes]:
        """The ids of the voting members."""
        return frozenset(member.voter_id for member in self.members if member.is_voter)

    @cached_property
    def addresses(self) -> Mapping[bytes, str]:
        """The address of each member, by id."""
        return {member.voter_id: member.address for member in self.members}

    def with_member(self, member: RaftMember) -> Configuration:
        """Return a copy with this member added or updated."""
        others = [other for other in self.members if other.voter_id != member.voter_id]
        return Configuration((*others, member), self.cluster_ids)

    def without(self, voter_id: bytes) -> Configuration:
        """Return a copy without this member."""
        others = tuple(member for member in self.members if member.voter_id != voter_id)
        return Configuration(others, self.cluster_ids)

    def as_new_cluster(self, voter_id: bytes) -> Configuration:
        """Return a copy for a new cluster that this voter founds from the present tables."""
        ancestors = tuple(cluster_id for cluster_id in self.cluster_ids if cluster_id != voter_id)
        if len(ancestors) >= _CLUSTERS_MAX:
            knobs.reached("_CLUSTERS_MAX")
        return Configuration(self.members, (voter_id, *ancestors)[:_CLUSTERS_MAX])

    def pack(self) -> bytes:
        """Serialize the configuration as the value of its row."""
        rows = [(member.voter_id, member.address, member.is_voter) for member in self.members]
        return packb((self.cluster_ids, rows))

    @classmethod
    def unpack(cls, packed: bytes) -> Configuration:
        """Parse the output of pack(), or the older format that has no cluster ids."""
        fields = unpackb(packed)
        has_id = len(fields) == 2 and all(type(item) is bytes for item in fields[0])
        cluster_ids, rows = fields if has_id else ((), fields)
        return cls(tuple(RaftMember(*row) for row in rows), tuple(cluster_ids))


def descends_from(clusters: Sequence[bytes], other: Sequence[bytes]) -> bool:
    """Return whether a cluster is the other cluster, or was founded from its tables.

    Both arguments have the form of Configuration.cluster_ids. A cluster without an id matches every
    cluster.
    """
    return not clusters or not other or other[0] in clusters


def cluster_mismatch_text(clusters: Sequence[bytes], own: Sequence[bytes]) -> str:
    """Return the error text for a node whose own tables belong to another cluster."""
    return (
        f"the cluster there is {clusters[0].hex()}, and the tables here are those of cluster"
        f" {own[0].hex()}. To join that one, begin in a new directory (--dir). To go on with the"
        " tables here, end that one and begin with them: `zray-node gcs recover`"
    )


def target_voter_count(members: int) -> int:
    """Return how many of this many members should vote: one, three or five."""
    count = min(VOTERS_MAX, members)
    return count - (count % 2 == 0)


def next_configuration(
    config: Configuration, leader: bytes, ready: Set[bytes], unreachable: Set[bytes] = frozenset()
) -> Configuration | None:
    """Return the configuration after the next single-member change, or None if none is needed.

    Args:
        config: the current configuration.
        leader: the leader's id. The leader is never demoted.
        ready: the members that respond and have caught up with the leader.
        unreachable: the members that have not responded for a long time. Such a voter is demoted if
            a learner is ready to replace it.
    """
    for member in config.members:
        if not member.is_voter and member.voter_id in ready:
            for other in config.members:
                if other.address == member.address and other.voter_id != member.voter_id:
                    # The member lost its disk and came back with a new id.
                    return config.without(other.voter_id)
    voters = [member for member in config.members if member.is_voter]
    ready_learners = [
        member for member in config.members if not member.is_voter and member.voter_id in ready
    ]
    target = target_voter_count(len(voters) + len(ready_learners))
    for member in voters:
        if ready_learners and member.voter_id in unreachable:
            return config.with_member(RaftMember(member.voter_id, member.address, is_voter=False))
    if len(voters) < target:
        return config.with_member(
            RaftMember(ready_learners[0].voter_id, ready_learners[0].address, is_voter=True)
        )
    # A learner that only lags will soon be promoted. Until then keep the extra voter, so that every
    # write is on two disks and not only on the leader's.
    has_lagging_learner = any(
        not member.is_voter and member.voter_id not in unreachable for member in config.members
    )
    if len(voters) > target and not has_lagging_learner:
        others = [member for member in voters if member.voter_id != leader]
        demoted = next((member for member in others if member.voter_id not in ready), others[-1])
        return config.with_member(RaftMember(demoted.voter_id, demoted.address, is_voter=False))
    return None
