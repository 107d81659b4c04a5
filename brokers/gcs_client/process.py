"""Supervises this node's GCS process: starts it, and replaces it if it dies or hangs.

The node and the process share a socket, so each notices the other's death at once. Every process
listens on the same unix socket in the GCS's directory. watchdog.py decides when a silent process is
killed.

A warm spare waits next to the serving process, with all modules imported, for a start byte on its
socket. Importing can take seconds on a busy machine, and leases would expire meanwhile. The node's
event loop never blocks on a process that is exiting.
"""

import contextlib
import json
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from zray.errors import NodeStartError
from zray.host import installation
from zray.net.node_sockets import ipc_endpoint
from zray.net.poller import is_readable
from zray.protocol import knobs
from zray.protocol.ids import NodeId
from zray.protocol.limits import NODE_START_TIMEOUT_S

from ..gcs.proxied_clients import START_BOOTSTRAP, START_JOIN
from .watchdog import STOPPED, STOPPED_S, Watchdog

_log = logging.getLogger(__name__)

_FIRST_START_S = NODE_START_TIMEOUT_S - 5.0
"""The node reports a GCS that does not start just before its launcher gives up on the node."""
_RESTART_S = 15.0
"""A process that takes longer to start is replaced, and its replacement gets twice as long."""
_STOP_TIMEOUT_S = 3.0
_RETRY_S = 0.1
_RETRY_S_MAX = knobs.tunes(5.0)
"""The longest backoff between two starts of the GCS process."""
_STEADY_S = 10.0
"""A process that has run for this long did not fail to start, so its replacement needs no backoff.
"""
_POLL_S = 0.2
_REAP_TIMEOUT_S = 1.0
_SPARE_DELAY_S = 2.0
"""The delay before the spare is started, which keeps it out of the node's own startup."""

Watch = Callable[[int, Callable[[], None]], None]


class _ChildProcess:
    """One GCS child process."""

    def __init__(self, directory: str, endpoint: str, extra_args: list[str]) -> None:
        self.socket, child_socket = socket.socketpair()
        self.ready, ready = os.pipe()
        self.report = b""
        command = [
            *(sys.executable, *installation.run_module("zray.brokers"), "gcs", "--dir", directory),
            *("--snapshot", installation.snapshot_path()),
            *(
                "--bind",
                endpoint,
                "--ready-fd",
                str(ready),
                "--life-fd",
                str(child_socket.fileno()),
            ),
            *extra_args,
        ]
        try:
            self.child = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                pass_fds=(ready, child_socket.fileno()),
                start_new_session=True,  # Signals to the node's process group must not reach it.
                cwd="/",
            )
        except OSError:
            self.close_ready()
            self.socket.close()
            raise
        finally:
            os.close(ready)
            child_socket.close()
        self.socket.setblocking(False)

    def activate(self, *, has_others: bool) -> bool:
        """Send the start byte, on which the process opens the files. Return False if it is dead."""
        try:
            return self.socket.send(START_JOIN if has_others else START_BOOTSTRAP) == 1
        except OSError:
            return False

    def close_ready(self) -> None:
        """Close the pipe of the startup report."""
        if self.ready >= 0:
            os.close(self.ready)
            self.ready = -1

    @property
    def state(self) -> str:
        """The main thread's state in /proc: R is running, D is waiting for a disk, T is stopped."""
        try:
            with open(f"/proc/{self.child.pid}/stat", "rb") as stat:
                return stat.read().rpartition(b")")[2].split()[0].decode()
        except OSError:
            return ""

    def kill(self) -> None:
        """Kill the process. It is gone only once has_exited() returns True."""
        self.close_ready()
        self.socket.close()
        with contextlib.suppress(ProcessLookupError):
            self.child.kill()  # It may hang while exiting and still hold the files.

    def has_exited(self) -> bool:
        """Reap the process. Return False if it is still alive, for example on a hung disk."""
        return self.child.poll() is not None


class GcsProcess:
    """The supervisor of this node's successive GCS processes.

    Args:
        directory: the GCS's directory. It is created if necessary, and existing tables are served.
        node: this node's id.
        address: the address at which other nodes reach this one.
        bootstrap: whether an empty directory founds a new cluster. Otherwise the process waits for
            a leader to add it.
        wait: whether to block until the process serves. Otherwise tick() starts it, which suits a
            running node.
        watch: registers a callback for a readable descriptor.
        unwatch: removes that callback.

    Raises:
        NodeStartError: the process did not start. The message has the reason.
        OSError: the directory's path is too long for a socket.
    """

    def __init__(
        self,
        directory: str,
        *,
        node: NodeId,
        address: str,
        bootstrap: bool,
        wait: bool,
        watch: Watch,
        unwatch: Callable[[int], None],
    ) -> None:
        self.directory = directory
        self.voter = b""
        """The process's voter id."""
        self.cluster = ""
        """The id of the cluster whose tables the process has, or ""."""
        self.has_other_voters = False
        """Whether there are other voters. If so, a wiped directory must not found a new cluster."""
        self._extra_args = [
            "--node",
            node.hex(),
            "--address",
            address,
            *(["--begin"] if bootstrap else []),
        ]
        self.endpoint = ipc_endpoint(directory, "gcs.sock")
        """The local endpoint of the process."""
        self.starts = 0
        self._planned_starts = 1
        self._watch = watch
        self._unwatch = unwatch
        self._current: _ChildProcess | None = None
        self._spare: _ChildProcess | None = None
        self._spare_at: float | None = None
        self._is_serving = False
        self._started_at = self._ticked_at = 0.0
        self._restart_s = _RESTART_S
        self._retry_s = _RETRY_S
        self._retry_at: float | None = None
        self._dying: list[_ChildProcess] = []
        """The killed processes that have not exited yet and may still hold the files."""
        self._stopping = False
        self._watchdog = Watchdog(0.0)
        os.makedirs(directory, mode=0o700, exist_ok=True)
        if wait:
            self._start_blocking()
        else:
            self._retry_at = float("-inf")

    # -- the first start -------------------------------------------------------------------------

    def _start_blocking(self) -> None:
        """Start the first process and wait for its report."""
        process = self._spawn(0.0)
        while not process.report.endswith(b"\n"):
            readable = is_readable(process.ready, _FIRST_START_S)
            part = os.read(process.ready, 65536) if readable else b""
            if not part:
                process.report = json.dumps({"error": "no sign of life: see node.log"}).encode()
                break
            process.report += part
        report: dict[str, Any] = json.loads(process.report)
        if report.get("error"):
            self._drop_current()
            self._reap()
            raise NodeStartError(f"the GCS did not start: {report['error']}")
        process.close_ready()
        self._is_serving = True
        self.voter = bytes.fromhex(report["voter"])
        self.cluster = report["cluster"]

    # -- restarts --------------------------------------------------------------------------------

    @property
    def restarts(self) -> int:
        """The number of starts that followed a failure."""
        return max(0, self.starts - self._planned_starts)

    def bootstrap(self) -> None:
        """Replace the process with one that creates a cluster if the directory is still empty."""
        self._extra_args.append("--begin")
        self._planned_starts += 1
        self._drop_spare()
        self._drop_current()
        self._retry_at = float("-inf")

    def _spawn(self, now: float) -> _ChildProcess:
        process, self._spare = self._spare, None
        if process is not None:
            self._unwatch(process.socket.fileno())
            if process.state in STOPPED or not process.activate(has_others=self.has_other_voters):
                self._kill(process)
                process = None
        if process is None:
            process = _ChildProcess(self.directory, self.endpoint, self._extra_args)
            process.activate(has_others=self.has_other_voters)
        self._current = process
        self._is_serving = False
        self._spare_at = None
        self._started_at = now
        self._retry_at = None
        self.starts += 1
        self._watch(process.socket.fileno(), self._on_exit)
        return process

    def _read_ready(self) -> None:
        process = self._current
        assert process is not None
        part = os.read(process.ready, 65536)
        process.report += part
        if part and not process.report.endswith(b"\n"):
            return
        self._unwatch(process.ready)
        process.close_ready()
        report = json.loads(process.report or b'{"error": "it ended before it was ready"}')
        if report.get("error"):
            _log.warning(f"the GCS did not start: {report['error']}")
        else:
            self._is_serving = True
            self.voter = bytes.fromhex(report["voter"])
            self.cluster = report["cluster"]
            self._watchdog.on_activity(self._ticked_at)
            self._retry_s = _RETRY_S
            _log.info(f"the GCS process {report['pid']} runs")

    def _on_exit(self) -> None:
        """Handle the closing of the process's socket: the process is dead or exiting."""
        if self._current is not None and not self._stopping:
            pid = self._current.child.pid
            _log.warning(f"the GCS process {pid} has ended; it is started again")
        self._drop_current()
        self._retry_at = 0.0

    def _drop_current(self) -> None:
        process, self._current = self._current, None
        if process is not None:
            self._unwatch(process.socket.fileno())
            if process.ready >= 0:
                self._unwatch(process.ready)
            self._kill(process)

    def _kill(self, process: _ChildProcess) -> None:
        process.kill()
        self._dying.append(process)

    def _on_spare_exit(self) -> None:
        self._drop_spare()
        self._spare_at = None

    def _drop_spare(self) -> None:
        spare, self._spare = self._spare, None
        if spare is not None:
            self._unwatch(spare.socket.fileno())
            self._kill(spare)

    # -- timers ----------------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """The seconds until tick() must be called."""
        if self._retry_at is not None:
            return 0.005 if self._dying else 0.02
        return _POLL_S

    def tick(self, now: float) -> None:
        """Replace a dead or hung process, and keep a spare ready for a healthy one."""
        if self._stopping:
            return
        self._ticked_at = now
        self._dying = [process for process in self._dying if not process.has_exited()]
        if self._retry_at is None:
            self._check_watchdog(now)
        if self._retry_at is None:
            self._ensure_spare(now)
            return
        if self._dying:
            return  # A new process would find the files locked.
        if self._retry_at == 0.0:
            if self._spare is not None or now - self._started_at > _STEADY_S:
                self._retry_s = _RETRY_S
                self._retry_at = now
            else:
                self._retry_at = now + self._retry_s
                self._retry_s = min(self._retry_s * 2, _RETRY_S_MAX)
        if now >= self._retry_at:
            try:
                process = self._spawn(now)
            except OSError as error:  # A job may have reached the limit of processes.
                _log.warning(f"the GCS process cannot start now: {error}")
                self._retry_at = now + _RETRY_S_MAX
            else:
                self._watch(process.ready, self._read_ready)

    def on_activity(self, now: float) -> None:
        """Record a sign of life from the process."""
        self._watchdog.on_activity(now)

    def _check_watchdog(self, now: float) -> None:
        """Kill a hung process. One that is still starting gets a longer timeout."""
        process, silent_s = self._current, self._watchdog.silent_for(now)
        if process is None:
            return
        if not self._is_serving:
            silent_s = now - self._started_at
            is_stopped = silent_s >= STOPPED_S and process.state in STOPPED
            if silent_s >= self._restart_s:
                self._restart_s *= 2
            elif not is_stopped:
                return
        elif silent_s < STOPPED_S or not self._watchdog.is_hung(silent_s, process.state):
            return
        pid = process.child.pid
        text = f"the GCS process {pid} has said nothing for {silent_s:.1f} s: it is replaced"
        _log.warning(text)
        self._watchdog.on_replaced(now)
        self._drop_current()
        self._retry_at = now

    def _ensure_spare(self, now: float) -> None:
        if self._spare is not None or not self._is_serving:
            return
        if self._spare_at is None:
            self._spare_at = now + _SPARE_DELAY_S
        elif now >= self._spare_at:
            try:
                self._spare = _ChildProcess(self.directory, self.endpoint, self._extra_args)
            except OSError:  # A spare only shortens a restart, so a later tick tries again.
                self._spare_at = None
            else:
                self._watch(self._spare.socket.fileno(), self._on_spare_exit)

    def stop(self) -> None:
        """Stop the process cleanly, allowing it to send its queued replies."""
        self._stopping = True
        self._drop_spare()
        if self._current is not None:
            self._current.child.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._current.child.wait(_STOP_TIMEOUT_S)
        self._drop_current()
        self._reap()

    def _reap(self) -> None:
        """Wait briefly for the killed processes, because no later tick() will reap them."""
        for process in self._dying:
            # A hung disk may keep it from exiting.
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.child.wait(_REAP_TIMEOUT_S)
