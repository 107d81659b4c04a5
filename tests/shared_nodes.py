"""The nodes that the test files of one pytest process share: a standalone one, and one cluster.

Each file connects as a new job. When it has disconnected, the nodes must become idle again, so that
no file depends on an earlier one.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.leases import DEFAULT_LEASE_S
from tests.node_reports import BrokenInvariantError
from tests.waiting import wait_until
from zray.launch import config, nodes
from zray.state import ask
from zray.testing import Cluster

NUM_CPUS = 2


class _Standalone:
    """A node outside any cluster, which outlives its drivers and ends with this process."""

    def __init__(self) -> None:
        self.directory = nodes.new_directory()
        settings = config.resolve({"num_cpus": NUM_CPUS}, environ={}, directory=os.sep).node()
        self._process = nodes.launch_node(self.directory, settings | {"parent": os.getpid()})
        self.pid = self._process.pid

    def shutdown(self) -> None:
        self._process.send_signal(signal.SIGINT)
        try:
            self._process.wait(60)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            raise
        finally:
            shutil.rmtree(self.directory)


def _in_use(directory: str) -> list[str]:
    """Describe what keeps a node from being idle."""
    status = ask("status", address=directory)
    found = [f"actor {row}" for row in ask("actors", address=directory) if row["state"] != "DEAD"]
    if status["resources"]["available"] != status["resources"]["total"]:
        found.append(f"resources {status['resources']}")
    if status["store"]["used_bytes"] or status["store"]["spill_bytes"]:
        found.append(f"objects {ask('objects', address=directory)[:3]}")
    return found


def _await_idle(directories: list[str]) -> None:
    found: list[str] = []

    def is_idle() -> bool:
        found[:] = [line for directory in directories for line in _in_use(directory)]
        return not found

    try:
        wait_until(is_idle)
    except AssertionError:
        advice = "remove it, or give the file its own node with mark.node(private=True)"
        raise BrokenInvariantError(f"a shared node is not idle; {advice}: {found}") from None


class SharedNodes:
    """Starts the shared nodes on first use, and keeps them until a test needs the machine."""

    def __init__(self) -> None:
        self._idle_node: _Standalone | None = None
        self._idle_cluster: tuple[tuple[dict[str, Any], ...], Cluster] | None = None
        self.pids: set[int] = set()
        """The pid of each node that has been shared."""

    @contextmanager
    def standalone(self) -> Iterator[str]:
        """Yield the directory of the standalone node."""
        node = self._idle_node or _Standalone()
        self._idle_node = None
        self.pids.add(node.pid)
        try:
            yield node.directory
            _await_idle([node.directory])
        except BaseException:
            node.shutdown()
            raise
        self._idle_node = node

    @contextmanager
    def cluster(self, *options: dict[str, Any]) -> Iterator[Cluster]:
        """Yield a cluster that has one node for each dict of add_node()'s arguments."""
        if self._idle_cluster is not None and self._idle_cluster[0] != options:
            self._stop_cluster()
        cluster = (
            Cluster(lease_s=DEFAULT_LEASE_S)
            if self._idle_cluster is None
            else self._idle_cluster[1]
        )
        is_new = self._idle_cluster is None
        self._idle_cluster = None
        try:
            for each in options if is_new else ():
                self.pids.add(cluster.add_node(**each).pid)
            yield cluster
            assert len(cluster.nodes) == len(options), "the file has changed a shared cluster"
            _await_idle([node.directory for node in cluster.nodes])
        except BaseException:
            cluster.shutdown()
            raise
        self._idle_cluster = (options, cluster)

    def stop_idle(self) -> None:
        """Stop the nodes that no file is using."""
        self._stop_cluster()
        if self._idle_node is not None:
            node, self._idle_node = self._idle_node, None
            node.shutdown()

    def _stop_cluster(self) -> None:
        if self._idle_cluster is not None:
            cluster, self._idle_cluster = self._idle_cluster[1], None
            cluster.shutdown()
