"""Whether a node has the cluster's tables, and the GCS process beside it that keeps them.

What    A head has them, a node that was started as a voter, and one that people have named since:
        that is written down in the node's directory, and counts more than how it is started.
Never   decides who votes (brokers/raft/configuration.py).
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .cluster import Cluster

_WISH = "node.voter"
_WISHES = {"yes": True, "no": False}


class TablesKeeper:
    """That of one node.

    Args:
        cluster: the node among others.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._path = os.path.join(cluster.node.directory, _WISH)

    def is_wanted(self, *, default: bool) -> bool:
        """Return whether this node is to have the tables; by default where nobody has said so."""
        try:
            with open(self._path) as file:
                return _WISHES.get(file.read().strip(), default)
        except OSError:
            return default

    def remember(self, *, is_wanted: bool) -> None:
        """Let the next start of this node know it."""
        try:
            with open(f"{self._path}.new", "w") as file:
                file.write("yes" if is_wanted else "no")
            os.replace(f"{self._path}.new", self._path)
        except OSError as error:
            print(
                f"{self._path} can't be written, the next start will not know: {error}", flush=True
            )

    def start(self, *, begins: bool = False, awaits: bool = False) -> None:
        """Start the GCS process.

        Args:
            begins: an empty directory is that of a new cluster.
            awaits: return when it serves, or raise.

        Raises:
            NodeStartError: it did not start.
            OSError: the node's directory has too long a path for its socket.
        """
        # Most nodes never need these.
        from zray.net.gcs_stream import GcsPeer
        from zray.net.peer_dealers import Links
        from zray.net.tcp_probe import Prober

        from .gcs.wire import is_soft
        from .gcs_client.process import GcsProcess
        from .gcs_client.raft_transport import voter_name

        cluster, node, loop = self._cluster, self._cluster.node, self._cluster.node.loop
        address = cluster.inbox.address
        process = GcsProcess(
            os.path.join(node.directory, "cluster-gcs"),
            node=node.process,
            address=address,
            begins=begins,
            awaits=awaits,
            watch=loop.watch,
            unwatch=loop.unwatch,
        )
        peer = GcsPeer(process.endpoint, node.process, goes_first=is_soft)
        links = Links(
            cluster.context,
            voter_name(node.process),
            cluster.keys,
            ipv6_names=address.startswith("tcp://["),
        )
        prober = Prober(loop.wake.set)
        cluster.cluster_gcs.process_started(process, peer, prober, links=links, begins=begins)
