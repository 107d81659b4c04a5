"""Runs a GCS process for tests and drives sessions from the test's thread."""

import json
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from tests.house.sources import ROOT
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.session import GcsSession
from zray.net.gcs_stream import GcsPeer
from zray.protocol.packing import unpackb

START_S = 20.0
ADDRESS = "tcp://127.0.0.1:1"
"""The address of the GCS process's node."""


class GcsProcess:
    """A GCS process that can be killed and restarted at the same address."""

    def __init__(self, folder: Path, *, address: str = ADDRESS, begins: bool = True) -> None:
        self.address = address
        self.begins = begins
        self.folder = folder
        self.endpoint = f"ipc://{folder}/gcs.sock"
        self.report: dict[str, Any] = {}
        self.start()

    def start(self) -> None:
        """Start the process and wait for its report."""
        ours, its = os.pipe()
        with open(self.folder / "log", "a") as log:
            self.process = subprocess.Popen(
                [
                    *(sys.executable, "-m", "zray.brokers", "gcs", "--dir", self.folder / "gcs"),
                    *("--bind", self.endpoint, "--ready-fd", str(its)),
                    *("--address", self.address, *["--begin"][: self.begins]),
                ],
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                pass_fds=(its,),
                stdout=log,
                stderr=log,
            )
        os.close(its)
        with os.fdopen(ours, "rb", buffering=0) as pipe:
            ready, _, _ = select.select([pipe], [], [], START_S)
            assert ready, "the GCS did not report in time"
            self.report = json.loads(pipe.readline())

    def kill(self) -> None:
        """Kill the process to simulate a crash."""
        self.process.kill()
        self.process.wait(10)

    def stop(self) -> int:
        """Stop the process gracefully and return its exit status."""
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(10)

    def close(self) -> None:
        """Kill the process if it is still running."""
        if self.process.poll() is None:
            self.kill()

    def log(self) -> str:
        """Return what the process has printed."""
        return (self.folder / "log").read_text()


class Driven:
    """A session and its connection, polled while the test waits."""

    def __init__(self, endpoint: str, name: bytes = b"") -> None:
        self.identity = name or b"t" + os.urandom(7)
        self.link = GcsPeer(endpoint, self.identity)
        self.lost: list[Exception] = []
        self.session = GcsSession(
            send=self.link.send,
            new_id=lambda: os.urandom(16),
            now=time.monotonic(),
            client="test",
            on_lost=self.lost.append,
        )
        self.is_silent = False
        self.news: list[Any] = []
        """The leader notifications received so far."""

    def step(self, wait_s: float = 0.02) -> None:
        """Run one iteration of the poll loop."""
        self.session.tick(time.monotonic())
        if not self.link.has_message():
            select.select([self.link.descriptor], [], [], wait_s)
        while (frames := self.link.receive()) is not None:
            if len(frames) == 2:
                self.news.append(unpackb(frames[1]))
            else:
                self.session.on_frame(frames[0], time.monotonic())
        self.session.flush()

    def until(self, condition: Any, timeout_s: float = 20.0, *others: Driven) -> None:
        """Poll until the condition holds."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < deadline, f"still waiting; lost: {self.lost}"
            for one in (self, *others):
                one.step()

    def start(self, command: Command, timeout_s: float = 30.0) -> list[Any]:
        """Send a request and return a list that receives (result, error)."""
        got: list[Any] = []
        self.session.request(
            command,
            lambda result, error: got.append((result, error)),
            timeout_s=timeout_s,
        )
        return got

    def ask(self, command: Command, timeout_s: float = 20.0) -> Any:
        """Send a request and return its result, or raise its error."""
        return self.wait(self.start(command, timeout_s=timeout_s), timeout_s + 5)

    def wait(self, got: list[Any], timeout_s: float = 20.0) -> Any:
        """Wait for a started request and return its result, or raise its error."""
        self.until(lambda: got, timeout_s)
        result, error = got[0]
        if error is not None:
            raise error
        return result

    def join(self, node: bytes) -> int:
        """Join as a node and return the incarnation."""
        got: list[Any] = []
        self.session.join(
            node,
            lambda result, error: got.append((result, error)),
            addresses={"control": "tcp://127.0.0.1:1"},
            resources={"CPU": 2},
            labels={},
        )
        return self.wait(got)

    def close(self) -> None:
        """Close the link."""
        self.link.close()
