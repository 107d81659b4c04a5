"""Starts the zygote. This module imports little, because init() waits for the zygote's imports."""

import socket
import subprocess
import sys

from zray.host import installation
from zray.net.unix_stream import Channel
from zray.protocol.ids import NODE_VARIABLE
from zray.store.started_calls import StartedCallsFile


class Zygote:
    """The process that forks workers. It starts before the node's own imports, to overlap with
    them.

    Args:
        directory: the node's directory, which is passed on to the workers.
        environment: the complete environment of the zygote, which its workers inherit.
    """

    def __init__(self, directory: str, environment: dict[str, str]) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self.started_calls = StartedCallsFile()
        # -P keeps a module in the current directory from shadowing one of Python's.
        entry = ["-P", "-m", "zray.actors"]
        if installation.inherited_snapshot() is not None:  # A new node skips the comparison.
            entry = installation.run_module("zray.actors")
        self.process = subprocess.Popen(
            [
                *(sys.executable, *entry, "zygote"),
                *("--fd", str(theirs.fileno()), "--dir", directory),
                *("--begun-fd", str(self.started_calls.descriptor)),
                *("--snapshot", installation.snapshot_path()),
            ],
            env=environment | {NODE_VARIABLE: directory},
            pass_fds=(theirs.fileno(), self.started_calls.descriptor),
            stdin=subprocess.DEVNULL,
        )
        theirs.close()
        ours.setblocking(False)
        self.channel = Channel(ours)


class NoProcess:
    """A stand-in for a process that was never started."""

    def wait(self, timeout: float | None = None) -> int:
        return 0

    def kill(self) -> None:
        pass


class NoZygote:
    """A stand-in for the zygote on a node that runs no work."""

    def __init__(self) -> None:
        ours, self._theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        ours.setblocking(False)
        self.started_calls = StartedCallsFile()
        self.process = NoProcess()
        self.channel = Channel(ours)
