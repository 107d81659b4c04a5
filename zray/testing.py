"""Multi-node clusters on one machine, for tests and development.

Each node is a separate process with its own directory, object store and workers. The nodes connect
over TCP with keys generated for the cluster. They exit with the process that started them, even if
it is killed, and leave no processes, files or keys behind.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Self

from zray import errors
from zray.client import global_state
from zray.host.descendants import is_alive
from zray.launch import config, nodes
from zray.launch.admin_client import AdminClient
from zray.protocol.limits import NODE_JOIN_TIMEOUT_S, NODE_LEASE_S_MIN, SHUTDOWN_GRACE_S

_EXIT_TIMEOUT_S = SHUTDOWN_GRACE_S + 10.0
_DRAIN_TIMEOUT_S = 10.0
_POLL_S = 0.01
_STORE_BYTES = 256 << 20


@dataclass(frozen=True, slots=True, eq=False)
class TestNode:
    """A node of a Cluster.

    Attributes:
        directory: the node's directory, which contains node.log and can be passed to zray.init().
        pid: the id of the node process. Its workers are its grandchildren.
    """

    __test__: ClassVar[bool] = False  # Stops pytest from collecting this class.

    directory: str
    pid: int
    _process: subprocess.Popen[bytes] = field(repr=False)
    _report: dict[str, Any] = field(repr=False)

    @property
    def node_id(self) -> str:
        """The node's id in hex. It changes if the node rejoins after being declared dead."""
        return str(self._read_report()["node"])

    @property
    def address(self) -> str:
        """The "HOST:PORT" at which other nodes reach this one."""
        return str(self._read_report()["address"]).removeprefix("tcp://")

    def _read_report(self) -> dict[str, Any]:
        """Return the contents of node.json, or the last readable version of it."""
        # The file may be half written while the node rejoins.
        with contextlib.suppress(OSError, ValueError):
            self._report.update(json.loads(Path(self.directory, "node.json").read_text()))
        return self._report


class Cluster:
    """A cluster of nodes on this machine. It is empty until add_node() is called.

    Use it as a context manager to stop all nodes on exit. It cannot simulate a network partition:
    that needs administrator rights, and a node paused with SIGSTOP is slow, not partitioned.

    Args:
        keys: whether to generate keys, so that other users of this machine cannot join the cluster
            or run code on it. On a private machine, False saves the cost of encryption.
        lease_s: the time after which a silent node is declared dead. The default is the shortest,
            because no network lies between the nodes. Raise it if a busy machine may stall a node
            for that long.

    Raises:
        OptionError: a value is invalid.
    """

    def __init__(self, *, keys: bool = True, lease_s: float = NODE_LEASE_S_MIN) -> None:
        resolved = config.resolve(
            {"lease_s": lease_s}, environ={}, directory=os.sep, called="Cluster()"
        )
        self._lease_s = resolved.values["lease_s"]
        self._nodes: list[TestNode] = []
        self._keys: str | None = None
        self._issued_keys: list[str] = []
        """The key directories issued to the nodes after the head node."""
        self._keys_by_node: dict[str, str] = {}
        """Each node's key directory, by node directory."""
        self._dead: list[str] = []
        """The directories of dead nodes, which are kept for their logs."""
        self._processes: dict[str, list[Any]] = {}
        """The processes that each dead node had when it was stopped."""
        if keys:
            from zray.net.curve import ClusterKeys

            self._keys = nodes.new_directory()
            ClusterKeys.create(self._keys)

    @property
    def nodes(self) -> list[TestNode]:
        """The live nodes, oldest first."""
        return [node for node in self._nodes if node._process.poll() is None]

    @property
    def has_lost_nodes(self) -> bool:
        """Whether a node has died without being removed."""
        return len(self.nodes) < len(self._nodes)

    @property
    def address(self) -> str:
        """The address for zray.init(), which is the directory of the oldest live node.

        Raises:
            NodeStartError: the cluster has no node.
        """
        live_nodes = self.nodes
        if not live_nodes:
            raise errors.NodeStartError("the cluster has no node: call add_node() first")
        return live_nodes[0].directory

    @property
    def keys(self) -> str | None:
        """The key directory that a zray:// driver needs, or None if the cluster has no keys."""
        return self._keys

    # -- nodes -----------------------------------------------------------------------------------

    def add_node(
        self,
        *,
        num_cpus: float = 1,
        num_gpus: float | None = None,
        memory: int | None = None,
        resources: dict[str, float] | None = None,
        labels: dict[str, str] | None = None,
        object_store_memory: int = _STORE_BYTES,
        voter: bool = False,
        transfer_lanes: int | None = None,
        encrypt_objects: bool | None = None,
        direct_links: bool | None = None,
    ) -> TestNode:
        """Start a node, and return when all nodes know each other.

        Args:
            num_cpus: the number of CPUs that the node offers, regardless of the machine's.
            num_gpus: the number of GPUs that the node offers. They are detected by default.
            memory: the amount of the "memory" resource, in bytes. The default follows the cgroup
                limit.
            resources: custom resources, as a mapping from name to amount.
            labels: the node's labels, as a mapping from name to value.
            object_store_memory: the size of the shared-memory object store in bytes.
            voter: whether the node is a Raft voter of the GCS. With three voters, counting the
                first node, the cluster survives the loss of any one node.
            transfer_lanes: the most connections and threads that carry objects to one node.
            encrypt_objects: with False, a node of a cluster with keys sends large objects in the
                clear to the nodes that chose it too.
            direct_links: with False, all calls to and from this node pass through its own process.

        Raises:
            OptionError: a value is invalid.
            NodeStartError: the node failed to start or could not reach the others.
        """
        options = {
            "num_cpus": num_cpus,
            "num_gpus": num_gpus,
            "memory": memory,
            "resources": resources or {},
            "labels": labels or {},
            "object_store_memory": object_store_memory,
        }
        transfers = {
            "transfer_lanes": transfer_lanes,
            "encrypt_objects": encrypt_objects,
            "direct_links": direct_links,
        }
        # Ignore environment variables and configuration files, so that tests are reproducible.
        resolved = config.resolve(
            options | transfers, environ={}, directory=os.sep, called="Cluster.add_node()"
        )
        settings = resolved.node()
        cluster: dict[str, Any] = {
            "head": not self.nodes,
            "join": [f"tcp://{peer.address}" for peer in self.nodes[:1]],
            "voter": voter,
            **{name: resolved.values[name] for name in transfers if resolved.is_explicit(name)},
        }
        if cluster["head"]:
            cluster["leases"] = {"lease_s": self._lease_s}
        directory = nodes.new_directory()
        if self._keys is not None:
            cluster["keys"] = self._issue_keys(is_head=cluster["head"])
            settings["keys_end_with_parent"] = True
        try:
            process = nodes.launch_node(
                directory, {**settings, "cluster": cluster, "parent": os.getpid()}
            )
        except BaseException:
            shutil.rmtree(directory, ignore_errors=True)
            raise
        if self._keys is not None:
            self._keys_by_node[directory] = cluster["keys"]
        node = TestNode(directory, process.pid, process, {})
        node._read_report()
        self._nodes.append(node)
        self._await_all()
        return node

    def _issue_keys(self, *, is_head: bool) -> str:
        """Return the key directory for a new node. Each node gets its own key pair."""
        from zray.net.curve import ClusterKeys, Role

        assert self._keys is not None
        if is_head:
            return self._keys
        # Prefer a live authority: a dead head's ACL is stale if other nodes hold the GCS.
        directories = (self._keys_by_node[node.directory] for node in self.nodes)
        authorities = (keys for keys in map(ClusterKeys.load, directories) if keys.is_authority)
        authority = next(authorities, None) or ClusterKeys.load(self._keys)
        name = f"node-{len(self._issued_keys) + 1}"
        directory = os.path.join(self._keys, name)
        authority.issue(name, Role.NODE, directory)
        # Update the other nodes' ACLs directly, because the authority's node may be dead.
        for issued in self._issued_keys:
            ClusterKeys.load(issued).apply_received(
                authority.acl.to_plain(), authority.pair(Role.NODE).public
            )
        self._issued_keys.append(directory)
        return directory

    def kill_node(self, node: TestNode) -> None:
        """Kill a node with SIGKILL, without waiting for the other nodes to detect the failure.

        The node's workers and other processes exit by themselves. Its directory, with node.log, is
        kept until the cluster shuts down.
        """
        self._detach(node)
        os.kill(node.pid, signal.SIGKILL)
        node._process.wait()

    def remove_node(self, node: TestNode, *, graceful: bool = True) -> None:
        """Remove a node, and return when its processes have exited and the other nodes know.

        Args:
            node: the node to remove.
            graceful: if true, drain the node for at most ten seconds, like `zray-node drain
                --force`: tasks, restartable actors and the only copies of objects move to other
                nodes. If false, kill it with SIGKILL.
        """
        self._detach(node)
        if graceful:
            with AdminClient(node.directory) as observer:
                observer.drain(bytes.fromhex(node.node_id), _DRAIN_TIMEOUT_S, force=True)
        else:
            os.kill(node.pid, signal.SIGKILL)
        self._await_exit(node, _DRAIN_TIMEOUT_S)
        if self.nodes:
            self._await_all()

    def stop_node(self, node: TestNode) -> None:
        """Stop a node as Ctrl-C does, and wait until the other nodes know.

        The node interrupts its running calls. `remove_node()` lets them finish.
        """
        self._detach(node)
        os.kill(node.pid, signal.SIGINT)
        self._await_exit(node)
        if self.nodes:
            self._await_all()

    def wait_for_nodes(self, count: int, *, timeout_s: float = 10.0) -> None:
        """Wait until every live node sees ``count`` nodes, including itself.

        Raises:
            GetTimeoutError: the timeout expired. The message gives each node's count.
        """

        def known() -> dict[str, int]:
            return {node.node_id: _visible_node_count(node) for node in self.nodes}

        counts = known()
        deadline = time.monotonic() + timeout_s
        while not counts or set(counts.values()) != {count}:
            if time.monotonic() > deadline:
                raise errors.GetTimeoutError(
                    f"after {timeout_s:g} s the nodes do not all know of {count} nodes; known to"
                    f" each: {counts}",
                    timeout_s=timeout_s,
                )
            time.sleep(_POLL_S)
            counts = known()

    def _await_all(self) -> None:
        self.wait_for_nodes(len(self.nodes), timeout_s=NODE_JOIN_TIMEOUT_S)

    # -- shutdown --------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Stop all nodes, and disconnect this process if it is connected to one. Idempotent."""
        if (
            global_state.is_initialized()
            and global_state.runtime().connection.directory in self._directories()
        ):
            global_state.shutdown()
        leaving, self._nodes = self._nodes, []
        for node in leaving:
            self._remember_processes(node)
            # Use SIGINT, so that the node removes its workers' files and spilled objects.
            with contextlib.suppress(ProcessLookupError):
                node._process.send_signal(signal.SIGINT)
        for node in leaving:
            self._await_exit(node)
        for processes in self._processes.values():
            _await_processes(processes, "the workers of a killed node")
        for directory in (*self._directories(), self._keys):
            if directory is not None:
                shutil.rmtree(directory, ignore_errors=True)
        self._processes.clear()
        self._dead.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.shutdown()

    def _directories(self) -> list[str]:
        return [*(node.directory for node in self._nodes), *self._dead]

    def _detach(self, node: TestNode) -> None:
        if node not in self.nodes:
            raise errors.OptionError(f"{node} is not a living node of this cluster", option="node")
        self._nodes.remove(node)
        self._remember_processes(node)

    def _remember_processes(self, node: TestNode) -> None:
        """Record a node's processes while it is alive. Afterwards they cannot be identified."""
        import psutil

        self._dead.append(node.directory)
        if node._process.poll() is not None:
            return  # The node has already exited, and its pid may have been reused.
        with contextlib.suppress(psutil.NoSuchProcess):
            self._processes[node.directory] = psutil.Process(node.pid).children(recursive=True)

    def _await_exit(self, node: TestNode, extra_s: float = 0.0) -> None:
        try:
            node._process.wait(_EXIT_TIMEOUT_S + extra_s)
        except subprocess.TimeoutExpired:
            node._process.kill()
            node._process.wait()
        _await_processes(
            self._processes.pop(node.directory, []), f"the workers of node {node.node_id}"
        )


def _visible_node_count(node: TestNode) -> int:
    try:
        with AdminClient(node.directory) as observer:
            return int(observer.query("cluster")["nodes"])
    except errors.ClusterError:
        return 0  # The node has died. The caller's timeout error shows this count.


def _await_processes(processes: list[Any], description: str) -> None:
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    while any(map(is_alive, processes)):
        if time.monotonic() > deadline:
            raise errors.NodeDiedError(f"{description} have not ended after {_EXIT_TIMEOUT_S:g} s")
        time.sleep(_POLL_S)
