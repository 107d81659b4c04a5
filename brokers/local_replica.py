"""Decides whether a node runs a replica of the GCS, and starts the GCS process.

The head runs one, and so does a node that was started as a voter or that an operator has added
since. The operator's choice is saved in the node's directory and overrides --voter.
"""

import logging
import os
from typing import TYPE_CHECKING

from zray.host.fsync import write_atomically

if TYPE_CHECKING:
    from .cluster import Cluster

_log = logging.getLogger(__name__)

_SETTING_FILE = "node.voter"
_SETTING_VALUES = {"yes": True, "no": False}


class LocalReplica:
    """The GCS replica of one node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._path = os.path.join(cluster.node.directory, _SETTING_FILE)
        if not os.path.exists(self._path):
            self._path = os.path.join(cluster.node.journal_directory, _SETTING_FILE)

    def is_wanted(self, *, default: bool) -> bool:
        """Return the operator's saved choice, or `default` if there is none."""
        try:
            with open(self._path) as file:
                return _SETTING_VALUES.get(file.read().strip(), default)
        except OSError:
            return default

    def remember(self, *, is_wanted: bool) -> None:
        """Save the operator's choice for the next start of this node."""
        try:
            write_atomically(self._path, b"yes" if is_wanted else b"no", sync=False)
        except OSError as error:
            _log.warning(f"{self._path} can't be written, the next start will not know: {error}")

    def start(self, *, bootstraps: bool = False, wait: bool = False) -> None:
        """Start the GCS process.

        Args:
            bootstraps: create a new cluster if the directory is empty.
            wait: return only once the process is serving.

        Raises:
            NodeStartError: the process did not start.
            OSError: the path of the node's directory is too long for a socket.
        """
        # Imported lazily, because most nodes never need these modules.
        from zray.net.gcs_stream import GcsPeer
        from zray.net.peer_dealers import PeerDealers
        from zray.net.tcp_probe import Prober

        from .gcs.wire import is_soft
        from .gcs_client.process import GcsProcess
        from .gcs_client.raft_transport import voter_name

        cluster, node, loop = self._cluster, self._cluster.node, self._cluster.node.loop
        address = cluster.inbox.address
        process = GcsProcess(
            os.path.join(node.directory, "cluster-gcs"),
            node=node.node_id,
            address=address,
            bootstrap=bootstraps,
            wait=wait,
            watch=loop.watch,
            unwatch=loop.unwatch,
        )
        peer = GcsPeer(process.endpoint, node.node_id, is_priority=is_soft)
        links = PeerDealers(
            cluster.context,
            voter_name(node.node_id),
            cluster.keys,
            ipv6_names=address.startswith("tcp://["),
        )
        prober = Prober(loop.wakeup.set)
        cluster.gcs_service.process_started(
            process, peer, prober, links=links, bootstraps=bootstraps
        )
