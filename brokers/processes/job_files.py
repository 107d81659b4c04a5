"""Deletes the files that a detached job has left on this node, after the job's record has gone."""

import contextlib
import logging
import os
import shutil
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from zray import errors
from zray.protocol.detached_jobs import FILES_DIRECTORY, MARKS_DIRECTORY, NAMESPACE, RECORD_PREFIX

from .loop import SWEEP_S, Loop

_log = logging.getLogger(__name__)

_CHECK_S = 5.0


async def collect_job_files(
    loop: Loop, directory: str, kv: Callable[[str, list[Any]], Awaitable[Any]]
) -> None:
    """Run for the life of the node. Any node may prune a record, also while this one is down."""
    while True:
        await loop.sleep(_CHECK_S)
        try:
            job_ids = os.listdir(os.path.join(directory, MARKS_DIRECTORY))
            keys = await kv("keys", [NAMESPACE, RECORD_PREFIX]) if job_ids else ()
        except OSError, errors.GcsError:
            continue  # No job has left files here, or the next check reads again.
        kept = {os.fsdecode(key.removeprefix(RECORD_PREFIX)) for key in keys}
        for job_id in sorted(set(job_ids) - kept):
            # A large tree would block the event loop.
            thread = threading.Thread(target=_delete, args=(directory, job_id), daemon=True)
            try:
                thread.start()
            except RuntimeError:
                break  # The node has reached its limit of threads. The next check tries again.
            while thread.is_alive():
                await loop.sleep(SWEEP_S / 10)


def _delete(directory: str, job_id: str) -> None:
    mark = os.path.join(directory, MARKS_DIRECTORY, job_id)
    try:
        with contextlib.suppress(FileNotFoundError):  # The user may have taken the files away.
            shutil.rmtree(os.path.join(directory, FILES_DIRECTORY, job_id))
    except OSError as error:
        _log.warning(f"the files of job {job_id} could not be deleted, and stay: {error}")
    with contextlib.suppress(OSError):  # The next check tries again.
        os.rmdir(mark)
