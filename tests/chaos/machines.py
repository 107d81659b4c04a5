"""Three voter nodes, treated as machines that can lose power, hang and restart.

A machine is the set of processes that use one node directory.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil

from tests import probes
from tests.cluster.nodes import Place
from tests.leases import SHORT_LEASE_S
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.errors import ClusterError
from zray.state import ask

ROOT = Path(__file__).parents[2]
SMALL = ("--json", "--object-store-memory", "128MiB", "--num-cpus", "1")
START_S = 60.0
RECOVERY_S = 120.0
"""The time limit for a machine to restart and rejoin the cluster."""


class Machine:
    """One node and all of its processes.

    Args:
        place: the parent of all node directories.
        name: the name of this node's directory.
        options: the options of `zray-node start`.
    """

    def __init__(self, place: Place, name: str, *options: str) -> None:
        self.name = name
        self.directory = str(place.folder / name)
        self._place, self._options = place, options
        self.address = ""

    def start(self) -> None:
        """Start the node, and wait until it has joined."""
        command = ("start", "--dir", self.directory, *SMALL, *self._options)
        done = self._place.run(*command, timeout_s=START_S)
        assert done.returncode == 0, f"{self.name} failed to start: {done.stdout}{done.stderr}"
        self.address = str(json.loads(done.stdout)["address"])

    def power_off(self) -> None:
        """Kill all of the machine's processes."""
        self._signal(signal.SIGSTOP)  # Stop all first, so that none sees another die.
        self._signal(signal.SIGKILL)

    def stand_still(self) -> None:
        """Pause all of the machine's processes."""
        self._signal(signal.SIGSTOP)

    def go_on(self) -> None:
        """Resume all of the machine's processes."""
        self._signal(signal.SIGCONT)

    def kill_gcs(self) -> None:
        """Kill only the GCS process."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(gcs_pid(self.directory), signal.SIGKILL)

    def _signal(self, number: int) -> None:
        for process in self._place.processes(self.directory):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def roles(self) -> dict[str, str]:
        """Return each GCS member's role by address, or {} if the node does not answer."""
        with contextlib.suppress(ClusterError):
            return {row["address"]: row["role"] for row in probes.voters(self.directory)}
        return {}

    def status(self) -> dict[str, Any]:
        """Return the node's status, or {} if it does not answer."""
        with contextlib.suppress(ClusterError):
            result: dict[str, Any] = ask("status", address=self.directory)
            return result
        return {}


class Machines:
    """A cluster of three machines, of which the first starts as the head."""

    def __init__(self, folder: Path) -> None:
        self.place = Place(folder, SHORT_LEASE_S)
        self.place.env["HOME"] = str(folder)
        first = Machine(self.place, "n1", "--head")
        first.start()
        others = [
            Machine(self.place, name, "--join", first.address, "--voter") for name in ("n2", "n3")
        ]
        for one in others:
            one.start()
        self.all = [first, *others]
        self.await_whole()

    def run(self, module: str, *arguments: str, out: Any = None) -> subprocess.Popen[bytes]:
        """Start a test program in a subprocess.

        Args:
            module: the program's module name.
            arguments: its command-line arguments.
            out: the file for its stdout.
        """
        command = [sys.executable, "-m", module, *arguments]
        env = {**self.place.env, "PYTHONPATH": str(ROOT)}
        return subprocess.Popen(command, cwd=ROOT, env=env, stdin=subprocess.PIPE, stdout=out)

    @property
    def keys(self) -> str:
        """The directory of the cluster's keys."""
        return str(self.place.folder / ".zray" / "cluster")

    def leader(self) -> Machine | None:
        """Return the leader according to any machine that knows one."""
        for one in self.all:
            roles = one.roles()
            for each in self.all:
                if roles.get(each.address) == "leader":
                    return each
        return None

    def has_recovered(self) -> bool:
        """Return whether every machine sees three voters and has a successor."""
        roles = [sorted(one.roles().values()) for one in self.all]
        if roles != [["leader", "voter", "voter"]] * len(self.all):
            return False
        seen = [one.status().get("cluster", {}) for one in self.all]
        return all(each.get("successor") for each in seen)

    def await_whole(self) -> None:
        """Wait until the cluster has fully recovered."""
        wait_until(self.has_recovered, RECOVERY_S, what="three voters", interval_s=0.05)

    def close(self) -> None:
        """Stop all machines, including paused ones."""
        for one in self.all:
            one.go_on()
        self.place.close()
