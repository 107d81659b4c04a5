"""Finds this user's node directories, and removes the files of dead nodes (`doctor --clean`).

The files of running nodes and of other users, and the tables of persistent nodes, are never
removed.
"""

import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from zray.host import node_directory
from zray.launch import node_address
from zray.protocol.limits import NODE_START_TIMEOUT_S


def node_directories() -> list[str]:
    """Return the discoverable directories of this user's nodes, including dead ones."""
    base = Path(node_directory.temporary_base())
    paths = {str(path) for path in base.glob("zray-*") if _is_own_node_directory(path)}
    paths.update(path for path in node_address.registered() if _is_own_node_directory(Path(path)))
    return sorted(paths)


def _is_own_node_directory(path: Path) -> bool:
    try:
        status = path.lstat()
    except OSError:
        return False
    # Do not follow a symbolic link, which another user may have planted.
    return (
        path.is_dir()
        and not path.is_symlink()
        and status.st_uid == os.getuid()
        and ((path / "node.lock").exists() or (path / "node.log").exists())
    )


def is_leftover(path: str) -> bool:
    """Return whether ``path`` is the abandoned directory of a temporary node."""
    if node_directory.running_pid(path) is not None:
        return False
    report = _report(path)
    if report is not None:
        return bool(report.get("temporary"))
    # A starting node has no report yet, and a persistent node's directory is never removed.
    if os.path.exists(os.path.join(path, "workers.log")):
        return False
    return (
        os.path.basename(path) != os.path.basename(node_directory.default_directory())
        and time.time() - os.stat(path).st_mtime > NODE_START_TIMEOUT_S
    )


def _report(path: str) -> dict[str, Any] | None:
    try:
        with open(os.path.join(path, "node.json")) as file:
            contents: dict[str, Any] = json.load(file)
            return contents
    except OSError, ValueError:
        return None


def remove_leftovers() -> Iterator[str]:
    """Remove the files of dead nodes, and yield each removed path."""
    for path in node_directories():
        if is_leftover(path):
            shutil.rmtree(path, ignore_errors=True)
            if not os.path.exists(path):
                yield path
        elif node_directory.running_pid(path) is None:
            for name in node_directory.stale_files(path):
                os.unlink(name)
                yield name
    known = node_address.registered()
    for path in known:
        if node_directory.running_pid(path) is None:
            node_address.unregister(path)
    if known and not node_address.registered():
        yield node_address.registry_path()
