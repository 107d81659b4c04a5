"""Recovery from a damaged directory: set it aside, salvage what is intact, and open it again.

The damaged directory is only renamed, never changed or deleted. The salvage runs in a subprocess,
because reading a damaged LMDB file can crash the reader.
"""

import itertools
import logging
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from zray.errors import GcsError

from .store import DamagedError

_log = logging.getLogger(__name__)

_SALVAGE_S = 60.0


def open_with_recovery[T](path: Path, open_store: Callable[[], T], *, salvage: bool = True) -> T:
    """Return `open_store()`. If it finds damage, recover the directory and call it again.

    Args:
        path: the directory that `open_store` opens.
        open_store: raises DamagedError, with all files closed, if it finds damage.
        salvage: whether to copy the intact entries into the new directory. This works only for a
            store.

    Raises:
        DamagedError: the directory can't be set aside.
    """
    try:
        return open_store()
    except DamagedError as error:
        aside = set_aside(path, error)
        if salvage:
            _salvage(aside, path)
        return open_store()


def set_aside(path: Path, error: GcsError) -> Path:
    """Rename a damaged directory, log that, and return its new path.

    Raises:
        DamagedError: the directory can't be renamed.
    """
    names = (path.with_name(f"{path.name}.damaged-{number}") for number in itertools.count(1))
    aside = next(name for name in names if not name.exists())
    try:
        path.rename(aside)
    except OSError as why:
        raise DamagedError(f"{error}. It could not be renamed to {aside}: {why}") from error
    _log.warning(f"set aside as {aside}, where nothing is changed: {error}")
    return aside


def _salvage(damaged: Path, path: Path) -> None:
    command = [sys.executable, "-m", "zray.brokers.storage.salvage", str(damaged), str(path)]
    try:
        process = subprocess.run(
            command, capture_output=True, text=True, timeout=_SALVAGE_S, check=False
        )
        output, status = process.stdout.strip(), process.returncode
    except (subprocess.TimeoutExpired, OSError) as error:
        output, status = str(error), 1
    if status:
        for name in ("data.mdb", "lock.mdb"):
            # The original still has everything that this partial copy has.
            (path / name).unlink(missing_ok=True)
        output = f"nothing of {damaged} could be taken over ({output or f'status {status}'})"
    _log.warning(output)
