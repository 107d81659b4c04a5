"""Finds the detached jobs that have a retry left and no supervisor, and has them restarted.

The failover of a supervisor needs a live node that knows the actor, and a reboot may leave none.
The node of the GCS leader, or a standalone node, therefore compares the jobs' retry entries with
the supervisors' names. A child process creates the new supervisors, because only a driver can.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from zray import errors
from zray.protocol.detached_jobs import NAMESPACE, RETRY_PREFIX

from ..gcs_client.shared_tables import SharedTables

Restart = Callable[[list[str]], "subprocess.Popen[bytes]"]

_CHECK_S = 2.0
_BACKOFF_S = 10.0


def spawn_restart(directory: str, job_ids: list[str]) -> subprocess.Popen[bytes]:
    """Start the process that restarts these jobs. It prints to the node's log."""
    command = [sys.executable, "-P", "-m", "zray.jobs", directory, *job_ids]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL)


class LostJobs:
    """The periodic search for lost jobs.

    Args:
        restart: None on a node that restarts no jobs.
    """

    def __init__(self, restart: Restart | None) -> None:
        self.may_need_code = restart is not None
        """Whether a retry may need the uploaded files in the code table."""
        self._restart = restart
        self._child: subprocess.Popen[bytes] | None = None
        self._is_reading = False
        self._check_at = 0.0

    def tick(self, now: float, tables: SharedTables, *, is_leader: bool) -> None:
        if self._child is not None:
            if (status := self._child.poll()) is None:
                return
            self._child, self._check_at = None, now + (_BACKOFF_S if status else _CHECK_S)
        if self._restart is None or not is_leader or self._is_reading or now < self._check_at:
            return
        self._is_reading, self._check_at = True, now + _CHECK_S
        try:
            tables.kv("keys", [NAMESPACE, RETRY_PREFIX], partial(self._on_keys, tables))
        except errors.GcsError:
            self._is_reading = False  # The next check reads again.

    def _on_keys(self, tables: SharedTables, keys: Any, error: Exception | None) -> None:
        self.may_need_code = error is not None or bool(keys)
        if keys:
            job_ids = {key.removeprefix(RETRY_PREFIX).decode(errors="replace") for key in keys}
            tables.actor_names(NAMESPACE, partial(self._on_names, job_ids))
        else:
            self._is_reading = False

    def _on_names(self, job_ids: set[str], names: Any, error: Exception | None) -> None:
        self._is_reading = False
        if error is None and (lost := sorted(job_ids - {name for _namespace, name in names})):
            assert self._restart is not None
            print(f"these jobs have lost their supervisors: {', '.join(lost)}", flush=True)
            try:
                self._child = self._restart(lost)
            except (OSError, ValueError) as failure:
                print(f"the jobs can't be restarted now: {failure}", flush=True)

    def close(self) -> None:
        if self._child is not None:
            self._child.kill()
            self._child.wait()
