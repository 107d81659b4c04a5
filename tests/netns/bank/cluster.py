"""Three nodes on separate hosts, which keep their directories and addresses across reboots."""

import contextlib
import os
import pickle
import signal
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from typing import Any

import psutil

from tests.netns.hosts import HOME, NODE_DIRECTORY, PORT, Host, Hosts
from tests.waiting import wait_until
from zray.protocol import knobs

NODES = (0, 1, 2)
GUEST = 3
"""A node that joins now and then. It is no voter."""
LEASE_S = 2.0
COMMAND_S = 90.0
_ROOT = Path(__file__).parents[3]
_LIBRARY = f"{HOME}/lib"
_clerk_numbers = count()


def _has_exited(process: psutil.Process) -> bool:
    """A zombie's other threads may still wait for the disk, and keep its locks meanwhile."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    return True


def _pid_on_host(process: psutil.Process) -> str | None:
    with contextlib.suppress(OSError):
        lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
        return next(each for each in lines if each.startswith("NSpid:")).split()[-1]
    return None


class ClerkProcess:
    """Runs the functions of clerk.py on a host, one at a time."""

    def __init__(self, host: Host) -> None:
        name = f"{HOME}/reply-{next(_clerk_numbers)}"
        self._path = host.path(name)
        self._program = host.spawn("python", "-m", "tests.netns.bank.clerk", name)

    def begin(self, function: str, *arguments: Any) -> None:
        self._request = function
        self._path.unlink(missing_ok=True)
        self._program.send(pickle.dumps((function, arguments)).hex())

    @property
    def has_ended(self) -> bool:
        return self._program.returncode is not None

    @property
    def has_reply(self) -> bool:
        return self._path.exists()

    def result(self, timeout_s: float) -> Any:
        with contextlib.suppress(AssertionError):
            wait_until(lambda: self.has_reply or self.has_ended, timeout_s)
        output = self._program.output[-6000:]
        assert self.has_reply, f"{self._request}() has failed, or takes {timeout_s} s:\n{output}"
        return pickle.loads(self._path.read_bytes())

    def call(self, function: str, *arguments: Any, timeout_s: float = COMMAND_S) -> Any:
        self.begin(function, *arguments)
        return self.result(timeout_s)

    def close(self) -> None:
        self._program.kill()


class Cluster:
    """The nodes, by number. Node 0 is the head.

    Args:
        has_voters: whether the other two nodes are GCS voters too.
    """

    def __init__(self, folder: Path, *, grace_s: float, has_voters: bool) -> None:
        self.folder, self.grace_s, self.has_voters = folder, grace_s, has_voters
        self._hosts = Hosts(folder)
        self.hosts = [self._hosts.add(f"n{node}") for node in (*NODES, GUEST)]
        self.clerks: dict[int, ClerkProcess] = {}
        self._limits: str | None = None
        for host in self.hosts:
            host.env["PYTHONPATH"] = f"{_ROOT}:{_LIBRARY}"

    def boot(self, nodes: Iterable[int]) -> None:
        """Power hosts on, with this process's limits at the first boot. No node starts yet."""
        if self._limits is None:
            self._limits = os.environ.get(knobs.VALUES_VARIABLE, "")
        for node in nodes:
            host = self.hosts[node]
            if not host.is_on:
                host.power_on()
            host.env[knobs.VALUES_VARIABLE] = self._limits
            self.hosts[GUEST].env[knobs.VALUES_VARIABLE] = self._limits
            self.clerks[node] = ClerkProcess(host)

    def write_module(self, name: str, source: str) -> None:
        """Create or edit a module that all programs of all hosts can import."""
        for host in self.hosts:
            host.write(f"{_LIBRARY}/next", source)
            host.path(f"{_LIBRARY}/next").rename(host.path(f"{_LIBRARY}/{name}.py"))

    def read_lines(self, name: str) -> list[str]:
        """Return the lines of a file on all hosts."""
        paths = [path for host in self.hosts if (path := host.path(name)).exists()]
        return [line for path in paths for line in path.read_text().splitlines()]

    def start(self, nodes: Iterable[int]) -> None:
        """Start nodes at the same time, because each may wait for a quorum."""
        head, commands = self.hosts[0], []
        for node in nodes:
            host = self.hosts[node]
            role = ["--head", "--lease-s", str(LEASE_S), "--grace-s", str(self.grace_s)]
            if node:
                host.install_key(head)
                role = [
                    "--join",
                    f"{head.address}:{PORT}",
                    *["--voter"] * (self.has_voters and node != GUEST),
                ]
            commands.append(host.spawn_node(*role, "--host", host.address))
        for command in commands:
            command.wait(COMMAND_S)

    def _run(self, node: int, *arguments: str) -> None:
        self.hosts[node].run("zray-node", *arguments, "--dir", NODE_DIRECTORY, timeout_s=COMMAND_S)

    def stop(self, node: int) -> None:
        self._run(node, "stop")

    def drain(self, node: int) -> None:
        self._run(node, "drain", "self", "--timeout", "40")
        self._await_exit([node])

    def _signal(self, nodes: list[int], number: int) -> list[psutil.Process]:
        processes = self._processes(nodes)
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return processes

    def kill(self, nodes: list[int]) -> None:
        """Kill all processes of the nodes. They are stopped first, so none sees another die."""
        # The second scan finds the latest forks.
        killed = self._signal(nodes, signal.SIGSTOP) + self._signal(nodes, signal.SIGKILL)
        wait_until(lambda: all(map(_has_exited, killed)), 30, what="the exit of all threads")
        self._await_exit(nodes)

    def power_off(self, nodes: list[int]) -> None:
        """End all programs of the hosts at the same instant, as far as their nodes can tell."""
        self._signal(nodes, signal.SIGSTOP)
        for node in nodes:
            self.hosts[node].power_off()

    def kill_workers(self, pid_files: list[str]) -> int:
        """Kill the workers whose pids are in these files of their hosts. Return their number."""
        victims = []
        for host in self.hosts:
            pids = {path.read_text() for path in map(host.path, pid_files) if path.exists()}
            victims += [each for each in host.daemons() if _pid_on_host(each) in pids]
        for process in victims:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        return len(victims)

    def _processes(self, nodes: Iterable[int]) -> list[psutil.Process]:
        return [each for node in nodes for each in self.hosts[node].daemons()]

    def _await_exit(self, nodes: list[int]) -> None:
        wait_until(lambda: not self._processes(nodes), 30, what=f"the exit of nodes {nodes}")

    def await_whole(self, size: int = len(NODES)) -> None:
        """Wait until all nodes know each other."""

        def is_whole() -> bool:
            return all(each.call("count_nodes") == size for each in self.clerks.values())

        wait_until(is_whole, COMMAND_S, what=f"a cluster of {size} nodes", interval_s=0.05)

    def close(self) -> None:
        self._hosts.close()
