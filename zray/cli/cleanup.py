"""The directories of this user's nodes, and what those that are dead have left.

What    `zray-node doctor` shows them; with --clean it removes what nobody will use any more.
Never   removes what a living node, another user, or a node that keeps its tables owns.
"""

from __future__ import annotations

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
    """Return the directories of this user's nodes, dead ones included, that can be found."""
    base = Path(node_directory.temporary_base())
    found = {str(path) for path in base.glob("zray-*") if _is_ours(path)}
    found.update(path for path in node_address.remembered_all() if _is_ours(Path(path)))
    return sorted(found)


def _is_ours(path: Path) -> bool:
    try:
        status = path.lstat()
    except OSError:
        return False
    # lstat: a link that somebody else has put there must not lead us anywhere.
    return (
        path.is_dir()
        and not path.is_symlink()
        and status.st_uid == os.getuid()
        and ((path / "node.lock").exists() or (path / "node.log").exists())
    )


def is_leftover(path: str) -> bool:
    """Whether ``path`` is a temporary node's directory that nobody will remove any more."""
    if node_directory.holder_pid(path) is not None:
        return False
    report = _report(path)
    if report is not None:
        return bool(report.get("temporary"))
    # One that is just being started has no report yet; one that stays is never removed.
    if os.path.exists(os.path.join(path, "workers.log")):
        return False
    return (
        os.path.basename(path) != os.path.basename(node_directory.default_directory())
        and time.time() - os.stat(path).st_mtime > NODE_START_TIMEOUT_S
    )


def _report(path: str) -> dict[str, Any] | None:
    try:
        with open(os.path.join(path, "node.json")) as file:
            found: dict[str, Any] = json.load(file)
            return found
    except (OSError, ValueError):
        return None


def remove_leftovers() -> Iterator[str]:
    """Remove what dead nodes have left; yields each path that is gone."""
    for path in node_directories():
        if is_leftover(path):
            shutil.rmtree(path, ignore_errors=True)
            if not os.path.exists(path):
                yield path
        elif node_directory.holder_pid(path) is None:
            for name in node_directory.dead_files(path):
                os.unlink(name)
                yield name
    known = node_address.remembered_all()
    for path in known:
        if node_directory.holder_pid(path) is None:
            node_address.forget(path)
    if known and not node_address.remembered_all():
        yield node_address.context_path()
