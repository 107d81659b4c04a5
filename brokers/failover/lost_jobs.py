"""Finds the detached jobs that have a retry left and no supervisor, and has them restarted.

The failover of a supervisor needs a live node that knows the actor, and a reboot may leave none.
The node of the GCS leader, or a standalone node, therefore compares the jobs' retry entries with
the supervisors' names. A child process creates the new supervisors, because only a driver can.
"""

import logging
import subprocess
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from zray import errors
from zray.host import installation
from zray.protocol.detached_jobs import NAMESPACE, RETRY_PREFIX

from ..processes.loop import SWEEP_S

if TYPE_CHECKING:
    from ..node import Node

_log = logging.getLogger(__name__)


Restart = Callable[[list[str]], "subprocess.Popen[bytes]"]

_CHECK_S = 2.0
_BACKOFF_S = 10.0


def spawn_restart(directory: str, job_ids: list[str]) -> subprocess.Popen[bytes]:
    """Start the process that restarts these jobs. It prints to the node's log."""
    command = [sys.executable, *installation.run_module("zray.jobs"), directory, *job_ids]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL)


class LostJobs:
    """The periodic search for lost jobs.

    Args:
        restart: None on a node that restarts no jobs.
    """

    def __init__(self, node: Node, restart: Restart | None) -> None:
        self._node = node
        self._child: subprocess.Popen[bytes] | None = None
        if restart is not None:
            node.loop.spawn(self._run(restart))

    async def _run(self, restart: Restart) -> None:
        loop = self._node.loop
        await loop.sleep(SWEEP_S)
        while True:
            while not self._is_leader:
                await loop.sleep(SWEEP_S)
            lost = await self._find()
            has_failed = bool(lost) and not await self._restart(restart, lost)
            await loop.sleep(_BACKOFF_S if has_failed else _CHECK_S)

    @property
    def _is_leader(self) -> bool:
        cluster = self._node.cluster
        return cluster is None or cluster.gcs.has_local_leader

    async def _find(self) -> list[str]:
        tables = self._node.shared_tables
        try:
            keys = await tables.kv("keys", [NAMESPACE, RETRY_PREFIX])
            names = await tables.actor_names(NAMESPACE) if keys else []
        except errors.GcsError:
            return []  # The next check reads again.
        job_ids = {key.removeprefix(RETRY_PREFIX).decode(errors="replace") for key in keys}
        return sorted(job_ids - {name for _namespace, name in names})

    async def _restart(self, restart: Restart, lost: list[str]) -> bool:
        """Run the child process, and return whether it has succeeded."""
        _log.warning(f"these jobs have lost their supervisors: {', '.join(lost)}")
        try:
            self._child = restart(lost)
        except (OSError, ValueError) as error:
            _log.warning(f"the jobs can't be restarted now: {error}")
            return False
        while (status := self._child.poll()) is None:
            await self._node.loop.sleep(SWEEP_S)
        return status == 0

    def close(self) -> None:
        if self._child is not None:
            self._child.kill()
            self._child.wait()
