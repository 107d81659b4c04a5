"""`zray-node logs`, which prints the end of a log and follows it across rotations."""

import os
import sys
import time
from typing import BinaryIO

from zray.cli.nodes import other_nodes_hint
from zray.host import node_directory
from zray.launch.admin_client import AdminClient
from zray.protocol import knobs

_BLOCK_BYTES = knobs.tunes(64 * 1024)
"""The size of one read."""
_POLL_S = 0.1
_REMOTE_POLL_S = 0.5
"""A longer interval, because each poll involves two nodes."""


def show(directory: str, name: str, lines: int, *, follow: bool) -> int:
    """Print the last ``lines`` of a log, and return the exit code."""
    path = os.path.join(directory, name)
    try:
        file = open(path, "rb")  # noqa: SIM115
    except FileNotFoundError:
        text = f"{path} does not exist: no persistent node has run in this directory"
        advice = f"start one with `zray-node start`{other_nodes_hint()}"
        print(f"zray-node: {text}; {advice}", file=sys.stderr)
        return 3
    with file:
        sys.stdout.buffer.write(last_lines(file, lines))
        sys.stdout.flush()
        if not follow:
            return 0
        try:
            _follow(file, path, directory)
        except KeyboardInterrupt:
            return 0
    return 0


def show_remote(directory: str, node: str, name: str, lines: int, *, follow: bool) -> int:
    """Print the last ``lines`` (at most 10,000) of another node's log, and return the exit code.

    Args:
        directory: the directory of the local node, which forwards the query.
        node: a prefix of the other node's id.
        name: the log's file name.
    """
    after: list[int] | None = None
    with AdminClient(directory) as client:
        try:
            while True:
                request = {"node": node, "name": name, "lines": lines, "after": after}
                _node, inode, end, text = client.query("log", **request)
                sys.stdout.buffer.write(text)
                sys.stdout.flush()
                if not follow:
                    return 0
                after = [inode, end]
                if not text:
                    time.sleep(_REMOTE_POLL_S)
        except KeyboardInterrupt:
            return 0


def last_lines(file: BinaryIO, lines: int) -> bytes:
    """Return the last ``lines`` of a file, and leave it positioned at the end."""
    size = at = file.seek(0, os.SEEK_END)
    data = b""
    while at > 0 and data.count(b"\n") <= lines:
        step = min(_BLOCK_BYTES, at)
        at -= step
        file.seek(at)
        data = file.read(step) + data
    file.seek(size)
    all_lines = data.splitlines(keepends=True)
    return b"".join(all_lines[len(all_lines) - min(lines, len(all_lines)) :])


def _follow(file: BinaryIO, path: str, directory: str) -> None:
    """Print new data until the node exits."""
    while True:
        data = file.read(_BLOCK_BYTES)
        if data:
            sys.stdout.buffer.write(data)
            sys.stdout.flush()
            continue
        if _was_rotated(file, path):
            with open(path, "rb") as fresh:
                return _follow(fresh, path, directory)
        if node_directory.running_pid(directory) is None:
            return None
        time.sleep(_POLL_S)


def _was_rotated(file: BinaryIO, path: str) -> bool:
    try:
        current = os.stat(path)
    except FileNotFoundError:
        return False  # The log was rotated, and the new file does not exist yet.
    return current.st_ino != os.fstat(file.fileno()).st_ino or current.st_size < file.tell()
