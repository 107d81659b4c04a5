"""Several nodes on this machine, as Ray's tests start them.

What    Cluster with Ray's names and arguments.
Never   does what zray.testing.Cluster does not, which has the nodes.
"""

from __future__ import annotations

from typing import Any, NoReturn

from zray import _global_state, testing
from zray.launch import node_address
from zray.launch.config import without_what_only_tunes
from zray.testing import TestNode

cluster_not_supported = False
"""Ray's tests ask: several nodes run on one machine wherever zray does."""

_ONLY_TUNES = (
    *("dashboard_agent_listen_port", "metrics_export_port", "node_manager_port"),
    *("max_worker_port", "min_worker_port", "worker_port_list", "ray_client_server_port"),
    *("enable_object_reconstruction", "node_name", "runtime_env_dir_name", "temp_dir"),
)
"""Arguments of Ray's nodes that change no result: lost objects are made again in any case."""


class Cluster:
    """Some nodes on this machine; address "auto" means the first of them.

    Args:
        initialize_head: start the first node.
        connect: connect this process to it.
        head_node_args: arguments of add_node() for the first one.
        shutdown_at_exit: taken for Ray's programs: the nodes end with this process in any case.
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
        self._found: list[str] = []
        """Directories that "auto" finds in this process."""
        if initialize_head:
            self.add_node(**(head_node_args or {}))
            if connect:
                self.connect()

    @property
    def address(self) -> str | None:
        """What zray.init(address=...) takes; None where there is no node."""
        return self._cluster.address if self._cluster.nodes else None

    gcs_address = address

    def connect(self, namespace: str | None = None) -> None:
        """Connect this process to the first node."""
        _global_state.init(self.address, namespace=namespace)

    def add_node(self, wait: bool = True, **node_args: Any) -> TestNode:
        """Start a node; returns once all nodes know each other, whatever ``wait`` says.

        Args:
            wait: taken for Ray's programs.
            node_args: what zray.testing.Cluster.add_node() takes.
        """
        del wait
        given = without_what_only_tunes(
            node_args, "Cluster.add_node()", callers=1, others=_ONLY_TUNES
        )
        made = self._cluster.add_node(**given)
        if made is self.head_node:
            node_address.of_this_process.append(made.directory)
            self._found.append(made.directory)
        return made

    def remove_node(self, node: TestNode, allow_graceful: bool = True) -> None:
        """End a node; without ``allow_graceful`` as if its machine had died."""
        self._forget(node.directory)
        if allow_graceful:
            self._cluster.stop_node(node)
        else:
            self._cluster.remove_node(node, graceful=False)

    def wait_for_nodes(self, timeout: float = 30) -> None:
        """Wait until every living node knows of all others.

        Raises GetTimeoutError, a TimeoutError, when that takes longer.
        """
        self._cluster.wait_for_nodes(len(self.list_all_nodes()), timeout_s=timeout)

    @property
    def head_node(self) -> TestNode | None:
        """The oldest node; None where there is none."""
        return next(iter(self.list_all_nodes()), None)

    @property
    def worker_nodes(self) -> set[TestNode]:
        """All others."""
        return set(self.list_all_nodes()[1:])

    def list_all_nodes(self) -> list[TestNode]:
        """Return the nodes that live, the oldest first."""
        return self._cluster.nodes

    def remaining_processes_alive(self) -> bool:
        """Return whether all nodes run that were started and not removed."""
        return not self._cluster.has_lost_nodes

    def shutdown(self) -> None:
        """Disconnect this process where it is connected here, and end all nodes."""
        for directory in list(self._found):  # Also of those that have died.
            self._forget(directory)
        self._cluster.shutdown()

    def _forget(self, directory: str) -> None:
        if directory in self._found:
            self._found.remove(directory)
            node_address.of_this_process.remove(directory)


def __getattr__(name: str) -> NoReturn:
    """Say why a name that Ray has is missing here."""
    why = ": zray starts no machines" if name == "AutoscalingCluster" else ""
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}{why}", name=name)


__all__ = ["Cluster", "cluster_not_supported"]
