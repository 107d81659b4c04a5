"""Downloads the archives that a worker needs before it connects to its node.

A worker connects only after its last exec(), so a child process downloads them as a driver.
"""

import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial

from zray.errors import RuntimeEnvSetupError
from zray.protocol import knobs
from zray.protocol.ids import JOB_VARIABLE

from . import file_cache
from .setup_output import tail_of

_DOWNLOAD = f"import sys; from {__name__} import download; download(*sys.argv[1:])"
_PART_BYTES = knobs.tunes(1 << 20, tiny=256)
"""The size of one read of a downloaded archive."""


def acquire_early(directory: str, archive: str, deadline: float) -> int:
    """Unpack an archive into the node's file cache; return the lock that keeps it there."""
    read = partial(read_early, directory, archive, deadline)
    return file_cache.acquire(file_cache.cache_path(directory, archive), read)


def read_early(directory: str, archive: str, deadline: float) -> Iterator[bytes]:
    """Yield the parts of an archive, or raise RuntimeEnvSetupError."""
    with tempfile.TemporaryFile(dir=directory) as file:
        try:
            subprocess.run(
                [sys.executable, "-P", "-c", _DOWNLOAD, directory, archive, str(file.fileno())],
                pass_fds=[file.fileno()],
                capture_output=True,
                timeout=None if deadline == math.inf else max(0.0, deadline - time.monotonic()),
                check=True,
            )
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            reason = tail_of((error.stderr or b"").decode(errors="replace"))
            if isinstance(error, subprocess.TimeoutExpired):
                reason = "setup_timeout_seconds has expired"
            raise RuntimeEnvSetupError(
                f"the files of a runtime_env could not be fetched to this node: {reason}",
                option="runtime_env",
            ) from None
        file.seek(0)
        yield from iter(partial(file.read, _PART_BYTES), b"")


def download(directory: str, archive: str, descriptor: str) -> None:
    """Copy an archive from the object store to an open file. The child process runs this."""
    from zray.client import global_state
    from zray.client.runtime_env_upload import read

    # A detached actor's archive is stored as code, which a node looks up by job.
    details = {"for_job": os.environ[JOB_VARIABLE]}
    runtime = global_state.connect(
        directory, log_to_driver=False, errors_to_driver=False, details=details
    )
    global_state.set_runtime(runtime)
    try:
        with open(int(descriptor), "wb") as file:
            file.writelines(read(runtime, archive))
    finally:
        runtime.close()
