"""Ray's test Cluster, implemented as a wrapper around zray.testing.Cluster."""

from typing import Any, NoReturn

from zray import testing
from zray.client import global_state
from zray.launch import node_address
from zray.launch.config import drop_ignored_options
from zray.testing import TestNode

cluster_not_supported = False
"""Ray's tests check this flag. zray supports local clusters on all its platforms."""

_IGNORED_NODE_ARGS = (
    *("dashboard_agent_listen_port", "metrics_export_port", "node_manager_port"),
    *("max_worker_port", "min_worker_port", "worker_port_list", "ray_client_server_port"),
    *("enable_object_reconstruction", "node_name", "runtime_env_dir_name", "temp_dir"),
)
"""Ray's node arguments that are ignored because they do not affect results. Lineage reconstruction,
for example, is always enabled."""


class Cluster:
    """A cluster of nodes on this machine. The address "auto" refers to its head node.

    Args:
        initialize_head: whether to start the head node.
        connect: whether to connect this process to the head node.
        head_node_args: the arguments of add_node() for the head node.
        shutdown_at_exit: ignored. The nodes always exit with this process.
    """

    def __init__(
        self,
        initialize_head: bool = False,
        connect: bool = False,
        head_node_args: dict[str, Any] | None = None,
        *,
        shutdown_at_exit: bool = True,
    ) -> None:
        del shutdown_at_exit
        self._cluster = testing.Cluster()
        self._registered: list[str] = []
        """The node directories that this cluster has registered for the address "auto"."""
        if initialize_head:
            self.add_node(**(head_node_args or {}))
            if connect:
                self.connect()

    @property
    def address(self) -> str | None:
        """The address for zray.init(), or None if the cluster has no node."""
        return self._cluster.address if self._cluster.nodes else None

    gcs_address = address

    def connect(self, namespace: str | None = None) -> None:
        """Connect this process to the head node."""
        global_state.init(self.address, namespace=namespace)

    def add_node(self, wait: bool = True, **node_args: Any) -> TestNode:
        """Start a node, and return when all nodes know each other.

        Args:
            wait: ignored. The call always waits.
            node_args: the arguments of zray.testing.Cluster.add_node().
        """
        del wait
        supported = drop_ignored_options(
            node_args, "Cluster.add_node()", callers=1, others=_IGNORED_NODE_ARGS
        )
        node = self._cluster.add_node(**supported)
        if node is self.head_node:
            node_address.process_local_nodes.append(node.directory)
            self._registered.append(node.directory)
        return node

    def remove_node(self, node: TestNode, allow_graceful: bool = True) -> None:
        """Stop a node. If ``allow_graceful`` is false, kill it as if its machine had failed."""
        self._unregister(node.directory)
        if allow_graceful:
            self._cluster.stop_node(node)
        else:
            self._cluster.remove_node(node, graceful=False)

    def wait_for_nodes(self, timeout: float = 30) -> None:
        """Wait until all live nodes know each other.

        Raises:
            GetTimeoutError: ``timeout`` seconds have passed. It is also a TimeoutError.
        """
        self._cluster.wait_for_nodes(len(self.list_all_nodes()), timeout_s=timeout)

    @property
    def head_node(self) -> TestNode | None:
        """The oldest live node, or None."""
        return next(iter(self.list_all_nodes()), None)

    @property
    def worker_nodes(self) -> set[TestNode]:
        """All live nodes except the head node."""
        return set(self.list_all_nodes()[1:])

    def list_all_nodes(self) -> list[TestNode]:
        """Return the live nodes, oldest first."""
        return self._cluster.nodes

    def remaining_processes_alive(self) -> bool:
        """Return whether every node that was started and not removed is still running."""
        return not self._cluster.has_lost_nodes

    def shutdown(self) -> None:
        """Stop all nodes, and disconnect this process if it is connected to one of them."""
        for directory in list(self._registered):  # This includes dead nodes.
            self._unregister(directory)
        self._cluster.shutdown()

    def _unregister(self, directory: str) -> None:
        if directory in self._registered:
            self._registered.remove(directory)
            node_address.process_local_nodes.remove(directory)


def __getattr__(name: str) -> NoReturn:
    """Explain why a name from Ray is missing."""
    hint = ": run `zray-node autoscale --provider local`" if name == "AutoscalingCluster" else ""
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}{hint}", name=name)


__all__ = ["Cluster", "cluster_not_supported"]
