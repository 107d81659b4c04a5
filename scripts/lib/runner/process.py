"""Runs one part in a process with its own log, home directory and network namespace.

tests/conftest.py adds a temporary directory, which holds the part's nodes and their registry.
"""

import contextlib
import ctypes
import functools
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil

from scripts.lib.runner.plan import Case, Part
from scripts.lib.runner.schedule import PASSED, Result, status_of

COLLECTED, SELECTION, RESULTS = "collected.json", "selection.json", "results.jsonl"
_PYTEST = (sys.executable, "-m", "pytest")
_CPU_BOUND_TIMEOUT_S = 600
"""A CPU-bound test has a low priority, so the other processes may starve it for a while."""
_LONG_TIMEOUT_S = 900
_PR_SET_PDEATHSIG = 1
_PART_VARIABLE = "_ZRAY_TEST_PART"
"""Identifies the processes of a part, even the daemons."""
_NETWORK = """
ip link set lo up
ip link add eth0 type veth peer name unplugged
ip address add 198.51.100.2/24 dev eth0
ip link set unplugged up
ip link set eth0 up
ip route add default dev eth0
exec "$@"
"""
"""A node that listens on all interfaces needs an address to advertise. No packet can leave."""
_IN_NAMESPACE = ("unshare", "--net", "sh", "-ec", _NETWORK, "sh")


class RunnerError(Exception):
    """The run cannot start. The message says why."""


@functools.cache
def has_namespaces() -> bool:
    """Return whether this user can give a part its own network namespace."""
    try:
        return subprocess.run([*_IN_NAMESPACE, "true"], capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def _options(folder: Path) -> list[str]:
    plugin = ["-p", "scripts.lib.runner.plugin", f"--runner-dir={folder}"]
    return [*plugin, "-qq", "--tb=short", "-rN", "-o", f"cache_dir={folder / 'cache'}"]


def collect(folder: Path, *, with_long: bool = False) -> list[Case]:
    """Return the tests that pytest finds, and print the files that skip themselves."""
    # Rewriting the assertions of all files would take longer than importing them.
    command = [*_PYTEST, *_options(folder), "--collect-only", "--assert=plain"]
    command += ["--long"] if with_long else []
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        output = done.stdout + done.stderr
        raise RunnerError(f"pytest cannot collect the tests:\n{output}")
    collected = json.loads((folder / COLLECTED).read_text())
    for line in collected["skipped"]:
        print(line)
    return [Case(name, frozenset(markers)) for name, markers in collected["tests"].items()]


class PartProcess:
    """A part that has started. No test of it starts after the monotonic time `deadline`."""

    def __init__(self, part: Part, folder: Path, deadline: float) -> None:
        self.part, self._folder = part, folder
        self._first = part.cases[0]
        self._began = time.monotonic()
        self._cases = {case.name: case for case in part.cases}
        self._read_bytes = 0
        self.is_interrupted = False
        self.results: dict[Case, Result] = {}
        """The results up to the last poll(), or up to the interrupt."""
        self.wall_s = 0.0
        self.cpu_s = 0.0
        """The CPU time of the process and of those that it has waited for."""
        (folder / "home").mkdir(parents=True)
        command = self._first.name.split() if self._first.is_command else self._prepare(deadline)
        environment = os.environ | {_PART_VARIABLE: str(folder)}
        if not part.needs_network:  # A download needs the user's configuration and caches.
            environment["HOME"] = str(folder / "home")
            command = [*_IN_NAMESPACE, *command] if has_namespaces() else command
        with open(folder / "log", "wb") as log:
            # A separate process group receives Ctrl-C only once, from interrupt().
            self._process = subprocess.Popen(
                ["nice", "-n", "5" if part.is_cpu_bound else "0", *command],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
                preexec_fn=_interrupt_at_parent_death,
            )

    def _prepare(self, deadline: float) -> list[str]:
        """Write the plugin's files, and return pytest's command line."""
        selection = {"names": list(self._cases), "deadline": deadline}
        (self._folder / SELECTION).write_text(json.dumps(selection))
        (self._folder / RESULTS).touch()
        options = ["--limits", self._first.limits] if self._first.limits else []
        if self.part.is_long:
            options += ["--long", f"--timeout={_LONG_TIMEOUT_S}"]
        elif self.part.is_cpu_bound:
            options.append(f"--timeout={_CPU_BOUND_TIMEOUT_S}")
        files = sorted(self.part.files)
        return [*_PYTEST, *_options(self._folder), *options, *files]

    def interrupt(self) -> None:
        """Send SIGINT. Later results do not count, because the signal itself can fail a test."""
        self._read_results()
        self.is_interrupted = True
        # pytest stops its own nodes, but a shell script waits for its child.
        send = os.killpg if self._first.is_command else os.kill
        send(self._process.pid, signal.SIGINT)

    def poll(self) -> bool:
        """Read the new results. Return whether the process has ended, and then record its costs."""
        before = _cpu_s_of_children()
        is_running = self._process.poll() is None
        self.wall_s = time.monotonic() - self._began
        self._read_results()
        if is_running:
            return False
        self.cpu_s = _cpu_s_of_children() - before
        if not self.has_passed():
            self._kill_orphans()
        return True

    def _kill_orphans(self) -> None:
        """Kill the nodes that a crash has kept the fixtures from stopping."""
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):
                if process.environ().get(_PART_VARIABLE) == str(self._folder):
                    process.kill()

    def _read_results(self) -> None:
        if self.is_interrupted:
            return
        if not self._first.is_command:
            with open(self._folder / RESULTS, "rb") as file:
                file.seek(self._read_bytes)
                whole, newline, _unfinished = file.read().rpartition(b"\n")
            self._read_bytes += len(whole + newline)
            for name, fields in map(json.loads, whole.splitlines()):
                self.results[self._cases[name]] = Result(**fields)
        elif self._process.returncode == 0:
            self.results[self._first] = Result("passed", self.wall_s)
        elif self._process.returncode is not None:
            may_retry = "no_retry" not in self._first.markers
            self.results[self._first] = Result("failed", self.wall_s, self.output(), may_retry)

    def has_passed(self) -> bool:
        return self.status == PASSED and self.is_complete()

    def is_complete(self) -> bool:
        """Return whether each case has a result, and the results explain the exit status."""
        is_explained = self._first.is_command or self.status == status_of(self.results)
        return len(self.results) == len(self.part.cases) and is_explained

    @property
    def status(self) -> int:
        return self._process.returncode

    def output(self) -> str:
        return (self._folder / "log").read_text(errors="replace")


def _interrupt_at_parent_death() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGINT)


def _cpu_s_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system
