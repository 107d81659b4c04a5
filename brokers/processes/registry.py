"""The table of processes that are connected to a node."""

from collections import deque
from typing import Any

from zray.net.unix_stream import Channel
from zray.protocol import knobs

_RECENTLY_DEAD_MAX = knobs.counts(1000)
"""The dead processes that are remembered. A late message of an older one is dropped too, but is
counted as malformed."""


class Process:
    """A driver, worker or observer that has completed the handshake."""

    __slots__ = (
        "calls_other_owners",
        "control_channel",
        "death_subscribers",
        "details",
        "dropped_lines",
        "has_failed",
        "is_cancelled",
        "is_done",
        "knows_job",
        "locate_ticket",
        "pid",
        "process_id",
        "role",
        "rpc_stream",
        "sent_goodbye",
        "shares_without_lineage",
    )

    def __init__(
        self,
        process_id: bytes,
        role: str,
        pid: int,
        control_channel: Channel,
        details: dict[str, Any],
    ) -> None:
        self.process_id = process_id
        self.role = role
        self.pid = pid
        self.control_channel = control_channel
        self.shares_without_lineage = 0
        """The pending results that a worker has shared, less those that a SUBMIT_BARRIER counts."""
        self.rpc_stream: Channel | None = None
        self.details = details
        self.death_subscribers: set[bytes] = set()
        """The processes to notify of this one's death: those that were given its endpoint, and
        those whose tasks it ran."""
        self.calls_other_owners = False
        """The worker has a handle to an actor that may outlive its job."""
        self.sent_goodbye = False
        self.has_failed = False
        self.is_cancelled = False
        self.is_done = False
        """The process has reported that all its submitted tasks have an outcome."""
        self.dropped_lines = 0
        self.locate_ticket = 0
        self.knows_job = False
        """The worker has been sent its job's details, such as the import path."""

    def __repr__(self) -> str:
        return f"{self.role} {self.process_id.hex()} (pid {self.pid})"


class Processes:
    """The connected and the starting processes of one node."""

    def __init__(self) -> None:
        self.by_id: dict[bytes, Process] = {}
        self.by_routing_id: dict[bytes, Process] = {}
        """The processes that send to the node's inbox, by the routing id on their messages."""
        self._recently_dead: deque[bytes] = deque(maxlen=_RECENTLY_DEAD_MAX)
        self.drivers: dict[bytes, Process] = {}
        self.starting: dict[bytes, float] = {}
        self.waiting_for_function: dict[bytes, list[Process]] = {}
        self.jobs: dict[str, dict[str, Any]] = {}
        """The details that workers need about each job, by job id in hex. An entry stays while the
        job has workers."""

    def forked(self, process_id: bytes, now: float) -> None:
        """Record a worker that is starting."""
        self.starting[process_id] = now

    def starting_before(self, then: float) -> list[bytes]:
        """Return the workers that were forked before ``then`` and have not sent HELLO."""
        return [process_id for process_id, since in self.starting.items() if since < then]

    def join(
        self,
        process_id: bytes,
        role: str,
        pid: int,
        control_channel: Channel,
        details: dict[str, Any],
    ) -> Process:
        """Register a process that has sent a valid HELLO."""
        process = Process(process_id, role, pid, control_channel, details)
        self.by_id[process_id] = process
        self.starting.pop(process_id, None)
        return process

    def driver_joined(self, process: Process) -> None:
        """Register a driver and start its job."""
        self.drivers[process.process_id] = process
        job = process.process_id.hex()
        self.jobs[job] = {
            "job": job,
            "path": process.details.get("path", []),
            "cwd": process.details.get("cwd"),
            "script_modules": process.details.get("script_modules"),
            "namespace": process.details.get("namespace") or "",
            "env_vars": process.details.get("env_vars", {}),
            "errors": process.details.get("errors", True),
        }
        if member := process.details.get("member"):
            self.jobs[job] |= {"member": member, "cwd_inode": process.details.get("cwd_inode")}

    def forget_jobs(self, living: set[str]) -> None:
        """Forget all jobs except those in `living` and those of connected drivers."""
        living = living | {process_id.hex() for process_id in self.drivers}
        self.jobs = {job: details for job, details in self.jobs.items() if job in living}

    def leave(self, process_id: bytes) -> None:
        """Forget a dead process."""
        started = self.starting.pop(process_id, None) is not None
        if self.by_id.pop(process_id, None) is not None or started:
            if len(self._recently_dead) == _RECENTLY_DEAD_MAX:
                knobs.reached("_RECENTLY_DEAD_MAX")
            self._recently_dead.append(process_id)
        self.drivers.pop(process_id, None)

    def died_recently(self, process_id: bytes) -> bool:
        """Return whether a process has died recently, so that its last messages may still
        arrive."""
        return process_id in self._recently_dead

    def drop_function_waits(self, process_id: bytes) -> None:
        """Remove a dead process from the lists of those that wait for a function."""
        for waiters in self.waiting_for_function.values():
            waiters[:] = [process for process in waiters if process.process_id != process_id]
