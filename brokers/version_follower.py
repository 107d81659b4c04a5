"""Follows the cluster version on one node, and passes it on to the node's processes.

brokers/gcs/cluster_version.py decides the version. The node reads it from the GCS, or from its
local tables if it is not in a cluster.
"""

import logging
from typing import TYPE_CHECKING, Any

from zray.protocol import messages, version

from .gcs import cluster_version, commands
from .gcs_client.admin import OPERATOR_TIMEOUT_S
from .gcs_client.session import REQUEST_TIMEOUT_S

if TYPE_CHECKING:
    from .cluster import Cluster
    from .gcs_client.watches import RangeUpdate
    from .node import Node

_log = logging.getLogger(__name__)


class VersionFollower:
    """One node's knowledge of the cluster version."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.current = 0
        """The cluster version, or 0 until this node has joined."""
        self._follow(node.local_tables.cluster_version)

    def join(self, cluster: Cluster) -> None:
        cluster.gcs.session.watch(cluster_version.TABLE, cluster_version.KEY, self._on_row)

    def _on_row(self, update: RangeUpdate) -> None:
        for change in update.changes:
            self._follow(cluster_version.parse(change.value))

    def _follow(self, new: int) -> None:
        node = self._node
        if new <= self.current:
            return
        if reason := version.own_release().refusal(new):
            node.loop.stop(reason)
            return
        if self.current:
            _log.info(f"the cluster version has risen from {self.current} to {new}")
        self.current = new
        version.use(new)
        for process in node.processes.by_id.values():
            if process.role != "observer":
                node.sender.notify(process.process_id, messages.VersionChanged(new))

    async def execute(self, raise_to: int, *, is_operator: bool) -> dict[str, Any]:
        """Optionally raise the version, and return it with the release of each member."""
        timeout_s = OPERATOR_TIMEOUT_S if is_operator else REQUEST_TIMEOUT_S
        if raise_to:
            await self._run(commands.RaiseVersion(raise_to), timeout_s)
        current, rows = await self._run(commands.Releases(), timeout_s)
        self._follow(current)
        members = [cluster_version.MemberRelease(*row)._asdict() for row in rows]
        if self._node.cluster is None:
            own = version.own_release()
            name = f"node {self._node.node_id.hex()}"
            members.insert(0, cluster_version.MemberRelease(name, own.name, own.newest)._asdict())
        return {"cluster_version": current, "members": members}

    async def _run(self, command: commands.Command, timeout_s: float) -> Any:
        node = self._node
        if node.cluster is None:
            return node.local_tables.run_command(command)
        return await node.cluster.gcs_tables.request(command, timeout_s=timeout_s)
