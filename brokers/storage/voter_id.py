"""Who a GCS process is among those that vote: its id, kept with its tables.

What    The id is random and made with the directory, so that an emptied disk is another voter.
Never   changes an id, but where its directory begins another cluster.
"""

from __future__ import annotations

import os
from pathlib import Path

from zray.errors import GcsUnavailableError
from zray.host.fsync import sync_folder

from ..raft.log import VOTER_ID_BYTES
from .lmdb_env import damaged

_NAME = "voter"


def voter_of(directory: Path) -> bytes:
    """Return the id of a directory's voter, made if need be.

    Raises:
        GcsUnavailableError: it can't be read or written.
        DamagedError: the file has something else in it.
    """
    path = directory / _NAME
    try:
        if path.exists():
            text = path.read_text()
        else:
            text = os.urandom(VOTER_ID_BYTES).hex()
            fresh = path.with_suffix(".new")
            with open(fresh, "w") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            fresh.replace(path)
            sync_folder(directory)
        found = bytes.fromhex(text)
    except OSError as error:
        raise GcsUnavailableError(f"{path} can't be used: {error}") from error
    except ValueError as error:
        raise damaged(path, str(error)) from error
    if len(found) != VOTER_ID_BYTES:
        raise damaged(path, f"it has {len(found)} bytes")
    return found


def forget_voter(directory: Path) -> None:
    """Have the next start make another id.

    Raises:
        GcsUnavailableError: the directory can't be written.
    """
    try:
        (directory / _NAME).unlink(missing_ok=True)
        sync_folder(directory)
    except OSError as error:
        raise GcsUnavailableError(f"{directory} can't be used: {error}") from error
