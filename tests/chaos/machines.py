"""Three nodes that share the cluster's tables, as machines that lose power, hang and come back.

What    Machines starts them by zray-node, each in a directory of its own. A machine is all that
        runs for its directory: power_off() kills it at once, stand_still() stops it, start() is
        the command that it always had. kill_gcs() ends one process of it alone.
Never   touches a process of another directory.
"""

from __future__ import annotations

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
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.errors import ClusterError
from zray.state import ask

ROOT = Path(__file__).parents[2]
SMALL = ("--json", "--object-store-memory", "128MiB", "--num-cpus", "1")
START_S = 60.0
WHOLE_S = 120.0
"""So long a machine may take to come back, and the others to have it among them."""


class Machine:
    """See the module's docstring.

    Args:
        place: with the folder of all.
        name: of its directory.
        options: of the command that starts it.
    """

    def __init__(self, place: Place, name: str, *options: str) -> None:
        self.name = name
        self.directory = str(place.folder / name)
        self._place, self._options = place, options
        self.address = ""

    def start(self) -> None:
        """Run its command; returns when it has joined."""
        command = ("start", "--dir", self.directory, *SMALL, *self._options)
        done = self._place.run(*command, timeout_s=START_S)
        assert done.returncode == 0, f"{self.name} does not start: {done.stdout}{done.stderr}"
        self.address = str(json.loads(done.stdout)["address"])

    def power_off(self) -> None:
        """Kill all that it runs."""
        self._signal(signal.SIGSTOP)  # Else some would see others die.
        self._signal(signal.SIGKILL)

    def stand_still(self) -> None:
        """Stop all that it runs."""
        self._signal(signal.SIGSTOP)

    def go_on(self) -> None:
        """Let it run again."""
        self._signal(signal.SIGCONT)

    def kill_gcs(self) -> None:
        """Kill the process that has the tables."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(gcs_pid(self.directory), signal.SIGKILL)

    def _signal(self, number: int) -> None:
        for process in self._place.processes(self.directory):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def roles(self) -> dict[str, str]:
        """Return who shares the tables, by address; nothing while nobody answers."""
        with contextlib.suppress(ClusterError):
            return {row["address"]: row["role"] for row in probes.voters(self.directory)}
        return {}

    def status(self) -> dict[str, Any]:
        """Return what its node says of itself; nothing while it does not answer."""
        with contextlib.suppress(ClusterError):
            found: dict[str, Any] = ask("status", address=self.directory)
            return found
        return {}


class Machines:
    """All three, the first of which has begun the cluster."""

    def __init__(self, folder: Path) -> None:
        self.place = Place(folder)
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
        """Start a program of these tests beside the machines.

        Args:
            module: its name.
            arguments: of its command.
            out: a file for what it prints.
        """
        command = [sys.executable, "-m", module, *arguments]
        env = {**self.place.env, "PYTHONPATH": str(ROOT)}
        return subprocess.Popen(command, cwd=ROOT, env=env, stdin=subprocess.PIPE, stdout=out)

    @property
    def keys(self) -> str:
        """Folder of the cluster's keys."""
        return str(self.place.folder / ".zray" / "cluster")

    def leader(self) -> Machine | None:
        """Return which one leads, as any of them knows."""
        for one in self.all:
            roles = one.roles()
            for each in self.all:
                if roles.get(each.address) == "leader":
                    return each
        return None

    def is_whole(self) -> bool:
        """Return whether all vote, all know each other, and each has a successor."""
        roles = [sorted(one.roles().values()) for one in self.all]
        if roles != [["leader", "voter", "voter"]] * len(self.all):
            return False
        seen = [one.status().get("cluster", {}) for one in self.all]
        return all(each.get("successor") for each in seen)

    def await_whole(self) -> None:
        """Wait until it is."""
        wait_until(self.is_whole, WHOLE_S, what="three voters", interval_s=0.05)

    def close(self) -> None:
        """End them, however they are."""
        for one in self.all:
            one.go_on()
        self.place.close()
