"""Three nodes in network namespaces, which keep their directories and addresses across restarts."""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from tests.cluster.nodes import COMMAND, Place
from tests.netns.network import Network
from tests.waiting import wait_until
from zray.errors import ClusterError
from zray.state import ask

NODES = (0, 1, 2)
PORT = 6380
LEASE_S = 2.0
COMMAND_S = 90.0


def _has_exited(process: psutil.Process) -> bool:
    """A zombie's other threads may still wait for the disk, and keep its locks meanwhile."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    return True


class Cluster:
    """The nodes, by number. Node 0 is the head.

    Args:
        has_voters: whether the other two nodes are GCS voters too.
    """

    def __init__(self, folder: Path, *, grace_s: float, has_voters: bool) -> None:
        self.place, self.grace_s, self._has_voters = Place(folder), grace_s, has_voters
        self.place.env["HOME"] = str(folder)
        self.directories = [str(folder / f"n{node}") for node in NODES]
        self._network = Network()
        self.machines = [self._network.add() for _ in NODES]

    def _run(self, node: int, *arguments: str) -> None:
        command = [*self.machines[node].prefix, *COMMAND, *arguments]
        done = subprocess.run(
            [*command, "--json", "--dir", self.directories[node]],
            env=self.place.env,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        assert not done.returncode, f"{arguments[0]} of n{node}: {done.stdout}{done.stderr}"

    def _start(self, node: int) -> None:
        role = ["--head", "--lease-s", str(LEASE_S), "--grace-s", str(self.grace_s)]
        if node:
            role = ["--join", f"{self.machines[0].address}:{PORT}", *["--voter"] * self._has_voters]
        address = ("--host", self.machines[node].address, "--port", str(PORT))
        self._run(
            node, "start", *role, *address, "--num-cpus", "1", "--object-store-memory", "256MiB"
        )

    def start(self, nodes: Iterable[int]) -> None:
        """Start nodes at the same time, because each may wait for a quorum."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start, nodes))

    def stop(self, node: int) -> None:
        self._run(node, "stop")

    def drain(self, node: int) -> None:
        self._run(node, "drain", "self", "--timeout", "40")
        self._await_exit([node])

    def kill(self, nodes: list[int]) -> None:
        """Kill all processes of the nodes. They are stopped first, so none sees another die."""
        killed = []
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in self._processes(nodes):  # The second scan finds the latest forks.
                killed.append(process)
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        wait_until(lambda: all(map(_has_exited, killed)), 30, what="the exit of all threads")
        self._await_exit(nodes)

    def kill_worker(self, pid: int) -> bool:
        """Kill a process if it belongs to these nodes, and return whether it does."""
        for process in self._processes(NODES):
            if process.pid == pid:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
                    return True
        return False

    def _processes(self, nodes: Iterable[int]) -> list[psutil.Process]:
        return [each for node in nodes for each in self.place.processes(self.directories[node])]

    def _await_exit(self, nodes: list[int]) -> None:
        wait_until(lambda: not self._processes(nodes), 30, what=f"the exit of nodes {nodes}")

    def _is_whole(self) -> bool:
        with contextlib.suppress(ClusterError):
            return all(ask("cluster", address=each)["nodes"] == 3 for each in self.directories)
        return False

    def await_whole(self) -> None:
        """Wait until all nodes know each other."""
        wait_until(self._is_whole, COMMAND_S, what="a cluster of three nodes", interval_s=0.05)

    def close(self) -> None:
        try:
            self.place.close()
        finally:
            self._network.close()
