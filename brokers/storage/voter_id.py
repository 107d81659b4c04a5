"""The Raft member id of a GCS process, which is stored with its tables.

The id is random and created with the directory, so a voter that loses its disk returns as a new
member. It changes only when the directory founds a new cluster.
"""

import os
from pathlib import Path

from zray.errors import GcsUnavailableError
from zray.host.fsync import sync_directory

from ..raft.log import VOTER_ID_BYTES
from .lmdb_env import damaged_error

_NAME = "voter"


def load_voter_id(directory: Path) -> bytes:
    """Return a directory's voter id, creating it if necessary.

    Raises:
        GcsUnavailableError: the file can't be read or written.
        DamagedError: the file does not contain a valid id.
    """
    path = directory / _NAME
    try:
        if path.exists():
            text = path.read_text()
        else:
            text = os.urandom(VOTER_ID_BYTES).hex()
            temporary = path.with_suffix(".new")
            with open(temporary, "w") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
            sync_directory(directory)
        voter_id = bytes.fromhex(text)
    except OSError as error:
        raise GcsUnavailableError(f"{path} can't be used: {error}") from error
    except ValueError as error:
        raise damaged_error(path, str(error)) from error
    if len(voter_id) != VOTER_ID_BYTES:
        raise damaged_error(path, f"it has {len(voter_id)} bytes")
    return voter_id


def delete_voter_id(directory: Path) -> None:
    """Delete the id, so that the next start creates a new one.

    Raises:
        GcsUnavailableError: the directory can't be written.
    """
    try:
        (directory / _NAME).unlink(missing_ok=True)
        sync_directory(directory)
    except OSError as error:
        raise GcsUnavailableError(f"{directory} can't be used: {error}") from error
