"""Decides when the initial voters of `zray-node start --bootstrap` create their cluster.

An empty directory may mean a first start or a lost disk, and a silent voter may have the tables.
No timeout can tell these cases apart. The first initial voter therefore creates the cluster only
after every other one has reported that it has no tables either, as with Consul's bootstrap_expect.
A report stays valid, because no other node can create the cluster in the meantime.

In every other case a voter without tables waits for a leader, which adds it under a new voter id.
"""

from collections.abc import Sequence


class Bootstrap:
    """One node's part in the creation of a cluster.

    Args:
        own: this node's address.
        initial_voters: the addresses of the initial voters, or none without --bootstrap.
    """

    def __init__(self, own: str, initial_voters: Sequence[str]) -> None:
        self._own = own
        self._voters = list(initial_voters)
        self.others = [each for each in initial_voters if each != own]
        self._missing = list(self.others)
        """The other initial voters that may have tables."""
        self._is_empty = False
        self._knows_cluster = False

    @property
    def report(self) -> list[str]:
        """The initial voters if this node has no tables and knows of no cluster, else []."""
        return self._voters if self._is_empty and not self._knows_cluster else []

    @property
    def should_create(self) -> bool:
        """Whether this node must create the cluster now."""
        return self.report[:1] == [self._own] and not self._missing

    def on_empty_directory(self) -> None:
        """Record that the local GCS process has started without tables."""
        self._is_empty = True

    def on_created(self) -> None:
        """Record that this node has created the cluster."""
        self._is_empty = False

    def on_cluster_known(self) -> None:
        """Record that a cluster exists, even if it has no leader."""
        self._knows_cluster = True

    def on_report(self, address: str, report: Sequence[str]) -> None:
        """Record another node's report. Another list could name another creator, and is ignored."""
        if address in self._missing and list(report) == self._voters:
            self._missing.remove(address)

    def describe_wait(self) -> str:
        """Return what a node without tables waits for until it has joined, or ""."""
        if not (self._voters and self._is_empty):
            return ""
        if self._knows_cluster:
            return (
                "this voter has no tables, and waits for a leader of the GCS. If most voters have"
                " lost their tables, use `zray-node gcs recover` on the directory of another one"
            )
        awaited = self._missing or self._voters[:1]
        names = ", ".join(each.removeprefix("tcp://") for each in awaited)
        return (
            f"this voter has no tables, and waits for {names}. Each must run with --bootstrap and"
            " the same --join, and advertise its address in that list"
        )
