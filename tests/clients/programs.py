"""Builds and runs the example clients of docs/guides/any-language.md."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import pytest

from tests.house.sources import ROOT
from tests.house.test_readme import BLOCK

PAGE = ROOT / "docs" / "guides" / "any-language.md"
ENDPOINT = "tcp://127.0.0.1:7070"
"""The gateway's endpoint in the page."""
PACKAGES = Path(__file__).with_name("node_modules")
RUN_TIMEOUT_S = 30


@dataclass(frozen=True)
class Client:
    """One example client.

    Args:
        name: its file name.
        main: the text at which the example calls begin. The code before it is reusable.
        install: the advice to show if the client cannot be built or run.
        program: its source code.
        commands: the commands that build and run it.
        printed: its expected output.
    """

    name: str
    main: str
    install: str
    program: str
    commands: tuple[str, ...]
    printed: str

    def build(self, folder: Path, *, endpoint: str, main: str = "", limit_ms: int = 5000) -> None:
        """Write the program with another endpoint, and run its build commands.

        Args:
            folder: the target directory.
            endpoint: the gateway's endpoint.
            main: code that replaces the example calls.
            limit_ms: the timeout of each call.
        """
        text = self.program.replace(ENDPOINT, endpoint).replace("5000", str(limit_ms))
        if main:
            text = text[: text.index(self.main)] + main
        (folder / self.name).write_text(text, encoding="utf-8")
        if self.name.endswith(".mjs"):
            if shutil.which("node") is None or not PACKAGES.is_dir():
                lacking(self.install)
            (folder / PACKAGES.name).symlink_to(PACKAGES)
        for command in self.commands[:-1]:
            with self._start(command, folder) as built:
                output = built.communicate(timeout=RUN_TIMEOUT_S)[0]
            if built.returncode == 127 or "No such file" in output:
                lacking(self.install)
            assert (built.returncode, output) == (0, "")

    @contextmanager
    def running(self, folder: Path, before: str = "true") -> Iterator[subprocess.Popen[str]]:
        """Run the built client in a shell, after the command ``before``."""
        with self._start(f"{before}; exec {self.commands[-1]}", folder) as process:
            try:
                yield process
            finally:
                process.kill()

    def _start(self, command: str, folder: Path) -> subprocess.Popen[str]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        return subprocess.Popen(
            ["bash", "-c", command],
            cwd=folder,
            env={**os.environ, "PATH": path},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


def lacking(install: str) -> NoReturn:
    """Skip the test because a tool is missing, or fail it in CI."""
    reason = f"this client can't be built or run here: {install}"
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


def _client(heading: str, name: str, main: str, install: str) -> Client:
    section = PAGE.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2]
    blocks = BLOCK.findall(section.partition("\n## ")[0])
    program = (ROOT / "docs/examples/clients" / name).read_text(encoding="utf-8")
    commands, printed = (text for _language, text in blocks)
    lines = (line for line in commands.splitlines() if " install " not in line)
    return Client(name, main, install, program, tuple(lines), printed)


CLIENTS = {
    "C": _client(
        "C", "client.c", "int main", "apt-get install gcc libc6-dev libzmq3-dev libmsgpack-dev"
    ),
    "Node.js": _client(
        "Node.js",
        "client.mjs",
        "connect();\nconsole",
        "install Node.js 26 or newer with npm, and run npm ci --prefix tests/clients",
    ),
    "Python": _client("Python", "client.py", "gateway = connected()\nprint", "pip install numpy"),
}
