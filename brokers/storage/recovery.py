"""Damaged files of the GCS: set aside, named, and what of them can be read taken over.

What    recovered() opens something in a directory. Where that is damaged, the directory gets
        another name beside its old one, a process of its own copies what it can read (a damaged
        file may end who reads it), and it is opened again.
Never   deletes what is damaged, or changes it.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from zray.errors import GcsError

from .store import DamagedError

_T = TypeVar("_T")
_SALVAGE_S = 60.0


def recovered(path: Path, opens: Callable[[], _T], *, salvage: bool = True) -> _T:
    """Return what `opens` returns, without what is damaged in the directory.

    Args:
        path: the directory that it opens.
        opens: raises DamagedError where files in it can't be trusted, and has closed them then.
        salvage: it is a store: take over what can be read.

    Raises:
        DamagedError: the directory can't be set aside.
    """
    try:
        return opens()
    except DamagedError as error:
        aside = set_aside(path, error)
        if salvage:
            _salvage(aside, path)
        return opens()


def set_aside(path: Path, error: GcsError) -> Path:
    """Give a damaged directory another name, which is returned, and say so in the log.

    Raises:
        DamagedError: it can't be renamed.
    """
    names = (path.with_name(f"{path.name}.damaged-{number}") for number in itertools.count(1))
    aside = next(name for name in names if not name.exists())
    try:
        path.rename(aside)
    except OSError as why:
        raise DamagedError(f"{error}. It could not be renamed to {aside}: {why}") from error
    print(f"set aside as {aside}, where nothing is changed: {error}", flush=True)
    return aside


def _salvage(damaged: Path, path: Path) -> None:
    command = [sys.executable, "-m", "zray.brokers.storage.salvage", str(damaged), str(path)]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=_SALVAGE_S, check=False
        )
        said, status = done.stdout.strip(), done.returncode
    except (subprocess.TimeoutExpired, OSError) as error:
        said, status = str(error), 1
    if status:
        for name in ("data.mdb", "lock.mdb"):
            (path / name).unlink(missing_ok=True)  # Half a copy, of what is all there still.
        said = f"nothing of {damaged} could be taken over ({said or f'status {status}'})"
    print(said, flush=True)
