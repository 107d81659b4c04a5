"""Runs persistent nodes and drivers as subprocesses, for tests."""

import json
import os
import signal
import subprocess
import sys
import sysconfig
import tarfile
import textwrap
from pathlib import Path
from typing import Any

import psutil

from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.state import ask

COMMAND = [os.path.join(sysconfig.get_path("scripts"), "zray-node")]


class Place:
    """A directory with its own last-node record, temporary directory and programs."""

    def __init__(self, folder: Path, lease_s: int = DEFAULT_LEASE_S) -> None:
        self.folder, self._lease_s = folder, lease_s
        self.node = folder / "node"
        self.env = {
            name: value for name, value in os.environ.items() if not name.startswith("ZRAY_")
        }
        self.env.update(
            XDG_RUNTIME_DIR=str(folder),
            XDG_STATE_HOME=str(folder / "home-state"),
            ZRAY_TMPDIR=str(folder),
            COLUMNS="200",
            PYTHONUNBUFFERED="1",
        )
        self.children: list[subprocess.Popen[str]] = []

    # -- zray-node -------------------------------------------------------------------------------

    def run(
        self, *arguments: str, timeout_s: float = 30.0, env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run zray-node and wait for it to exit. A head gets the lease of this place by default."""
        if (
            arguments[:1] == ("start",)
            and "--head" in arguments
            and self._lease_s != DEFAULT_LEASE_S
        ):
            # The last value counts.
            arguments = ("start", "--lease-s", str(self._lease_s), *arguments[1:])
        return subprocess.run(
            [*COMMAND, *arguments],
            env=self.env | (env or {}),
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def start(self, *arguments: str) -> dict[str, Any]:
        """Start a node in ``self.node`` and return its JSON report."""
        done = self.run(
            "start",
            "--dir",
            str(self.node),
            "--num-cpus",
            "2",
            "--object-store-memory",
            "200MiB",
            "--json",
            *arguments,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        report: dict[str, Any] = json.loads(done.stdout)
        return report

    def ask(self, what: str = "status") -> Any:
        """Query the node's state."""
        return ask(what, address=str(self.node))

    def node_process(self, directory: str) -> psutil.Process:
        """Return the main process of the node in a directory."""
        done = self.run("status", "--json", "--dir", directory)
        assert done.returncode == 0, done.stdout + done.stderr
        return psutil.Process(json.loads(done.stdout)["pid"])

    # -- programs --------------------------------------------------------------------------------

    def program(self, text: str, name: str = "driver.py", folder: str = "") -> Path:
        """Write a program and return its path."""
        path = self.folder / folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(textwrap.dedent(text))
        return path

    def launch(
        self,
        text: str,
        *arguments: str,
        folder: str = "",
        embedded: bool = False,
        env: dict[str, str] | None = None,
    ) -> subprocess.Popen[str]:
        """Start a driver in a new process session. If ``embedded``, it starts its own node."""
        path = self.program(text, f"driver{len(self.children)}.py", folder)
        address = {"ZRAY_ADDRESS": "local" if embedded else str(self.node)}
        child = subprocess.Popen(
            [sys.executable, str(path), *arguments],
            # Unbuffered, print() writes the text and the newline separately, so a task's output
            # could land between them.
            env=self.env | {"PYTHONUNBUFFERED": ""} | address | (env or {}),
            cwd=path.parent,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.children.append(child)
        return child

    def unpack(self, fixture: Path) -> None:
        """Put the stored data of an archive into the folder."""
        with tarfile.open(fixture) as archive:
            archive.extraction_filter = getattr(tarfile, "tar_filter", None)
            archive.extractall(self.folder)

    def drive(
        self, text: str, *arguments: str, folder: str = "", env: dict[str, str] | None = None
    ) -> str:
        """Run a driver, check that it succeeds, and return its stdout."""
        child = self.launch(text, *arguments, folder=folder, env=env)
        out, err = child.communicate(timeout=90)
        assert child.returncode == 0, out + err
        return out

    # -- processes -------------------------------------------------------------------------------

    def processes(self, directory: str | None = None) -> list[psutil.Process]:
        """Return the live node, zygote and worker processes of the nodes in this directory."""
        named = str(directory or self.folder)
        found = []
        for process in psutil.process_iter():
            try:
                words = process.cmdline()
                if (
                    "--dir" in words
                    and words[words.index("--dir") + 1].startswith(named)
                    and (process.status() != psutil.STATUS_ZOMBIE)
                ):
                    found.append(process)
            except psutil.NoSuchProcess, IndexError:
                continue
        return found

    def await_no_process(self, timeout_s: float = 10.0) -> None:
        """Wait until every node, zygote and worker of this directory has exited."""
        wait_until(lambda: not self.processes(), timeout_s, what=f"the end of {self.processes()}")

    def close(self) -> None:
        """Kill all remaining processes."""
        for child in self.children:
            if child.poll() is None:
                child.kill()
            child.communicate()
        for process in self.processes():
            try:
                process.send_signal(signal.SIGKILL)
            except psutil.NoSuchProcess:
                continue
        self.await_no_process()


def exit_code(pid: int) -> int | None:
    """Return the exit code of a child process, or None while it runs, without reaping it."""
    result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if result is None:
        return None
    return result.si_status if result.si_code == os.CLD_EXITED else -result.si_status


def line_of(child: subprocess.Popen[str]) -> str:
    """Return the driver's next line of output, or fail with its stderr if it has exited."""
    assert child.stdout is not None
    assert child.stderr is not None
    while line := child.stdout.readline():
        if not line.startswith("("):  # Output of tasks starts with the task's name in parentheses.
            return line.rstrip("\n")
    raise AssertionError(f"the driver exited: {child.stderr.read()}")
