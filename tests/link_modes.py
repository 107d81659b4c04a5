"""Runs the clusters of a test with direct links off, from the first message, or cut at random.

    off     The nodes refuse every link.
    first   A caller asks for a link with its first call, and soon again after it has lost one.
    cut     The same, and a watcher process resets the links' TCP connections at random moments.

The modes use only knobs (tests/knobs.py) and `ss --kill`, which needs root. A link is a TCP socket
that a node shares with another process. The watcher sees only the nodes that descend from the test
process, or whose directories are in the run's folder.
"""

import contextlib
import json
import os
import random
import re
import select
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import psutil

from tests.knobs import limits, shrunk

MODES = ("off", "first", "cut")
_FROM_THE_FIRST = {"net.link_table._OFTEN_CALLS": 1, "net.link_table._ASK_AGAIN_S": 0.05}
_KNOBS = {
    "off": {"brokers.peers.direct_links._NODE_LINKS_MAX": 0},
    "first": _FROM_THE_FIRST,
    "cut": _FROM_THE_FIRST,
}
_MEAN_PAUSE_S = 0.15
_RESET_PROBABILITY = 0.25
"""The chance of each end of a link, after each pause."""
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass
class Run:
    """A mode in use. The watcher's counts are valid after its end, and miss the shortest links."""

    mode: str
    ends_seen: int = 0
    resets: int = 0

    def __str__(self) -> str:
        return f"direct links {self.mode}: {self.ends_seen} ends seen, {self.resets} resets"


_runs: list[Run] = []


def current() -> str:
    """Return the mode in use, or "" if links have their defaults."""
    return _runs[-1].mode if _runs else ""


def environment() -> dict[str, str]:
    """Return the variables of the mode in use, for a process that inherits none."""
    from zray.protocol.knobs import VALUES_VARIABLE

    values = _KNOBS.get(current(), {}).items()
    items = [f"{limits()[name].module}.{limits()[name].constant}={each}" for name, each in values]
    return {VALUES_VARIABLE: ",".join(items)} if items else {}


def reason_against(mode: str) -> str:
    """Return why a mode is unavailable, or "" if it is available."""
    has_tools = all(shutil.which(each, path=_PATH) for each in ("ss", "nsenter"))
    is_possible = mode != "cut" or (os.geteuid() == 0 and has_tools)
    return "" if is_possible else "cutting direct links needs root, iproute2 and util-linux"


@contextlib.contextmanager
def applied(mode: str, folder: Path | None = None) -> Iterator[Run]:
    """Apply a mode to the nodes and programs that start in the block.

    Args:
        folder: contains the directories of the nodes that detach themselves from this process.
    """
    if _runs:
        assert mode == current(), f"the mode {current()} is in use already"
        yield _runs[-1]
        return
    assert not reason_against(mode), reason_against(mode)
    command = [sys.executable, "-m", __name__, mode, str(os.getpid()), str(folder or "")]
    pipe = subprocess.PIPE
    watcher = subprocess.Popen(
        command, cwd=Path(__file__).parents[1], stdin=pipe, stdout=pipe, start_new_session=True
    )
    _runs.append(run := Run(mode))
    try:
        with shrunk(_KNOBS[mode]):
            yield run
    finally:
        _runs.pop()
        # A fork of this process may hold the pipe open, so a line ends the watcher as well.
        counts, _ = watcher.communicate(b"\n", timeout=60)
    assert watcher.returncode == 0, "the watcher of direct links has failed"
    run.ends_seen, run.resets = json.loads(counts)


# -- Finding and resetting links ------------------------------------------------------------------


def _node_directory(process: psutil.Process) -> str:
    """Return a node's directory, or "" for any other process."""
    with contextlib.suppress(psutil.Error):
        words = process.cmdline()
        if ("node", "--dir") in pairwise(words[:-1]):
            return words[words.index("--dir") + 1]
    return ""


def _sockets(pid: int) -> set[int]:
    """Return the inodes of a process's TCP sockets."""
    inodes = set()
    with contextlib.suppress(OSError):  # The process has exited.
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                is_socket = os.readlink(path).startswith("socket:")
                if is_socket and os.getxattr(path, "system.sockprotoname").startswith(b"TCP"):
                    inodes.add(path.stat().st_ino)
    return inodes


def _link_ends(processes: Iterable[psutil.Process]) -> Iterator[tuple[int, int]]:
    """Yield the node's pid and the socket's inode for each end of a link among these processes."""
    nodes, shared = [], set[int]()
    for process in processes:
        if _node_directory(process):
            nodes.append(process.pid)
        else:
            shared |= _sockets(process.pid)
    for pid in nodes:
        for inode in _sockets(pid) & shared:
            yield pid, inode


def _ss(pid: int, *arguments: str) -> list[str]:
    """Run ss in the network namespace of a process. It prints nothing if that has exited."""
    command = ["nsenter", "--target", str(pid), "--net", "ss", "-Htn", *arguments]
    done = subprocess.run(command, env={"PATH": _PATH}, capture_output=True, text=True, check=False)
    return done.stdout.splitlines()


def _reset(pid: int, inode: int) -> int:
    """Reset one connection, and return 1, or 0 if it has closed."""
    for line in _ss(pid, "--extended", "state", "established"):
        if re.search(rf"\bino:{inode}\b", line):
            _received, _sent, source, destination, *_ = line.split()
            return len(_ss(pid, "--kill", "src", source, "dst", destination))
    return 0


def reset_links(processes: Iterable[psutil.Process]) -> int:
    """Reset the links that the nodes among these processes share with the others. Count them."""
    return sum(_reset(*end) for end in list(_link_ends(processes)))


# -- The watcher ----------------------------------------------------------------------------------


def _own_processes(owner: int, folder: str) -> set[psutil.Process]:
    """Return the owner, the nodes in its folder, and the descendants of both."""
    children, pending = defaultdict(list), []
    for process in psutil.process_iter(["ppid"]):
        children[process.info["ppid"]].append(process)
        if process.pid == owner or (folder and _node_directory(process).startswith(f"{folder}/")):
            pending.append(process)
    found = set()
    while pending:
        found.add(process := pending.pop())
        pending += children.pop(process.pid, ())
    return found


def _watch(mode: str, owner: int, folder: str) -> None:
    seen, resets = set[int](), 0
    while not select.select([sys.stdin], [], [], random.expovariate(1 / _MEAN_PAUSE_S))[0]:
        for pid, inode in list(_link_ends(_own_processes(owner, folder))):
            seen.add(inode)
            if mode == "cut" and random.random() < _RESET_PROBABILITY:
                resets += _reset(pid, inode)
    print(json.dumps([len(seen), resets]))


if __name__ == "__main__":
    _watch(sys.argv[1], int(sys.argv[2]), sys.argv[3])
