"""The GCS process beside a node: started, started again when it dies or hangs, ended.

What    The two share a socket: its end tells either of the other's death at once. Each life is
        reached at the same place in the directory, by this machine alone. Beside one that serves
        another one waits, with all imported, for the byte on its socket that says that its turn has
        come: leases run out while nobody renews them, and a busy machine imports for seconds. One
        that says nothing for too long (brokers/gcs_client/watchdog.py) is killed, and replaced
        alike.
Never   speaks with the GCS: that is a session, as every node has one; waits for a process to end.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from zray.errors import NodeStartError
from zray.net.node_sockets import ipc_endpoint
from zray.net.poller import is_readable
from zray.protocol.ids import NodeId
from zray.protocol.limits import NODE_START_TIMEOUT_S

from ..gcs.proxied_clients import BEGINS, JOINS
from .watchdog import STOPPED, STOPPED_S, Silence

_FIRST_START_S = NODE_START_TIMEOUT_S - 5.0
"""The node reports a GCS that does not start just before its launcher gives up on the node."""
_RESTART_S = 15.0
"""A process that takes longer to start is replaced, and its replacement gets twice as long."""
_STOP_TIMEOUT_S = 3.0
_RETRY_S = 0.1
_RETRY_S_MAX = 5.0
_STEADY_S = 10.0
"""A life that has lasted so long has not failed to start: the next one begins at once."""
_LOOK_S = 0.2
_DEATH_S = 1.0
_SPARE_S = 2.0
"""So long after one serves the next one is made ready: not while the node starts."""

Watch = Callable[[int, Callable[[], None]], None]


class _Life:
    """One process, from its start to its end."""

    def __init__(self, directory: str, endpoint: str, more: list[str]) -> None:
        self.socket, its = socket.socketpair()
        self.ready, ready = os.pipe()
        self.report = b""
        command = [
            *(sys.executable, "-P", "-m", "zray.brokers", "gcs", "--dir", directory),
            *("--bind", endpoint, "--ready-fd", str(ready), "--life-fd", str(its.fileno())),
            *more,
        ]
        try:
            self.child = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                pass_fds=(ready, its.fileno()),
                start_new_session=True,  # A signal to the node's group is the node's affair.
                cwd="/",
            )
        finally:
            os.close(ready)
            its.close()
        self.socket.setblocking(False)

    def begin(self, *, has_others: bool) -> bool:
        """Let it take the files and serve; False where it is dead already."""
        try:
            return self.socket.send(JOINS if has_others else BEGINS) == 1
        except OSError:
            return False

    def close_ready(self) -> None:
        """Its report was read."""
        if self.ready >= 0:
            os.close(self.ready)
            self.ready = -1

    @property
    def state(self) -> str:
        """What its main thread does, as /proc says it: R runs, D waits for a disk, T is stopped."""
        try:
            with open(f"/proc/{self.child.pid}/stat", "rb") as stat:
                return stat.read().rpartition(b")")[2].split()[0].decode()
        except OSError:
            return ""

    def end(self) -> None:
        """Kill it where it lives; it is gone when is_over() says so."""
        self.close_ready()
        self.socket.close()
        with contextlib.suppress(ProcessLookupError):
            self.child.kill()  # It may hang in its last breath, with the files still its own.

    def is_over(self) -> bool:
        """Reap it; False while it is not dead, since a disk that hangs holds it."""
        return self.child.poll() is not None


class GcsProcess:
    """One GCS for the cluster, by as many processes as it takes.

    Args:
        directory: its own; made if need be, and what is in it is served again.
        node: id of the node that runs it.
        address: where other nodes reach that node.
        begins: an empty directory is that of a new cluster; else it waits to be taken into one.
        awaits: return when it serves; else tick() starts it, since a node that runs never waits.
        watch: calls back whenever a descriptor is readable.
        unwatch: ends that.

    Raises:
        NodeStartError: it did not start; the message has its reason.
        OSError: the directory's path is too long for a socket.
    """

    def __init__(
        self,
        directory: str,
        *,
        node: NodeId,
        address: str,
        begins: bool,
        awaits: bool,
        watch: Watch,
        unwatch: Callable[[int], None],
    ) -> None:
        self.directory = directory
        self.voter = b""
        """What it is called among those that vote."""
        self.cluster = ""
        """Id of the cluster whose tables it had when it was started; "": of none."""
        self.has_others = False
        """Whether others vote, too: then a directory that was emptied begins no new cluster."""
        self._more = ["--node", node.hex(), "--address", address, *(["--begin"] if begins else [])]
        self.endpoint = ipc_endpoint(directory, "gcs.sock")
        """Where this machine reaches it."""
        self.starts = 0
        self._watch = watch
        self._unwatch = unwatch
        self._life: _Life | None = None
        self._spare: _Life | None = None
        self._spare_at: float | None = None
        self._serves = False
        self._started_at = self._looked_at = 0.0
        self._restart_s = _RESTART_S
        self._retry_s = _RETRY_S
        self._retry_at: float | None = None
        self._dying: list[_Life] = []
        """Killed, and not dead yet: the files may still be theirs."""
        self._stopping = False
        self._silence = Silence(0.0)
        os.makedirs(directory, mode=0o700, exist_ok=True)
        if awaits:
            self._begin()
        else:
            self._retry_at = float("-inf")

    # -- the first start -------------------------------------------------------------------------

    def _begin(self) -> None:
        """Start it and wait for its report."""
        life = self._spawn(0.0)
        while not life.report.endswith(b"\n"):
            readable = is_readable(life.ready, _FIRST_START_S)
            part = os.read(life.ready, 65536) if readable else b""
            if not part:
                life.report = json.dumps({"error": "no sign of life: see node.log"}).encode()
                break
            life.report += part
        report: dict[str, Any] = json.loads(life.report)
        if report.get("error"):
            self._forget_life()
            self._reap()
            raise NodeStartError(f"the GCS did not start: {report['error']}")
        life.close_ready()
        self._serves = True
        self.voter = bytes.fromhex(report["voter"])
        self.cluster = report["cluster"]

    # -- lives -----------------------------------------------------------------------------------

    def _spawn(self, now: float) -> _Life:
        life, self._spare = self._spare, None
        if life is not None:
            self._unwatch(life.socket.fileno())
            if life.state in STOPPED or not life.begin(has_others=self.has_others):
                self._end(life)
                life = None
        if life is None:
            life = _Life(self.directory, self.endpoint, self._more)
            life.begin(has_others=self.has_others)
        self._life = life
        self._serves = False
        self._spare_at = None
        self._started_at = now
        self._retry_at = None
        self.starts += 1
        self._watch(life.socket.fileno(), self._ended)
        return life

    def _read_ready(self) -> None:
        life = self._life
        assert life is not None
        part = os.read(life.ready, 65536)
        life.report += part
        if part and not life.report.endswith(b"\n"):
            return
        self._unwatch(life.ready)
        life.close_ready()
        report = json.loads(life.report or b'{"error": "it ended before it was ready"}')
        if report.get("error"):
            print(f"the GCS did not start: {report['error']}", flush=True)
        else:
            self._serves = True
            self.voter = bytes.fromhex(report["voter"])
            self.cluster = report["cluster"]
            self._silence.heard(self._looked_at)
            self._retry_s = _RETRY_S
            print(f"the GCS process {report['pid']} runs", flush=True)

    def _ended(self) -> None:
        """Its end of the socket is closed: it is dead, or about to be."""
        if self._life is not None and not self._stopping:
            pid = self._life.child.pid
            print(f"the GCS process {pid} has ended; it is started again", flush=True)
        self._forget_life()
        self._retry_at = 0.0

    def _forget_life(self) -> None:
        life, self._life = self._life, None
        if life is not None:
            self._unwatch(life.socket.fileno())
            if life.ready >= 0:
                self._unwatch(life.ready)
            self._end(life)

    def _end(self, life: _Life) -> None:
        life.end()
        self._dying.append(life)

    def _spare_ended(self) -> None:
        self._forget_spare()
        self._spare_at = None

    def _forget_spare(self) -> None:
        spare, self._spare = self._spare, None
        if spare is not None:
            self._unwatch(spare.socket.fileno())
            self._end(spare)

    # -- as time goes ----------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """In how many seconds tick() wants to be called."""
        if self._retry_at is not None:
            return 0.005 if self._dying else 0.02
        return _LOOK_S

    def tick(self, now: float) -> None:
        """Start it again where it has died or hangs; have another one ready where it has not."""
        if self._stopping:
            return
        self._looked_at = now
        self._dying = [life for life in self._dying if not life.is_over()]
        if self._retry_at is None:
            self._see_to_silence(now)
        if self._retry_at is None:
            self._see_to_spare(now)
            return
        if self._dying:
            return  # Another one would find the files in use.
        if self._retry_at == 0.0:
            if self._spare is not None or now - self._started_at > _STEADY_S:
                self._retry_s = _RETRY_S
                self._retry_at = now
            else:
                self._retry_at = now + self._retry_s
                self._retry_s = min(self._retry_s * 2, _RETRY_S_MAX)
        if now >= self._retry_at:
            self._watch(self._spawn(now).ready, self._read_ready)

    def heard(self, now: float) -> None:
        """The GCS has said something."""
        self._silence.heard(now)

    def _see_to_silence(self, now: float) -> None:
        """Kill one that hangs. While it starts it is silent for a reason."""
        life, silent_s = self._life, self._silence.lasts(now)
        if life is None:
            return
        if not self._serves:
            silent_s = now - self._started_at
            is_stopped = silent_s >= STOPPED_S and life.state in STOPPED
            if silent_s >= self._restart_s:
                self._restart_s *= 2
            elif not is_stopped:
                return
        elif silent_s < STOPPED_S or not self._silence.is_over_long(silent_s, life.state):
            return
        pid = life.child.pid
        text = f"the GCS process {pid} has said nothing for {silent_s:.1f} s: it is replaced"
        print(text, flush=True)
        self._silence.replaced(now)
        self._forget_life()
        self._retry_at = now

    def _see_to_spare(self, now: float) -> None:
        if self._spare is not None or not self._serves:
            return
        if self._spare_at is None:
            self._spare_at = now + _SPARE_S
        elif now >= self._spare_at:
            self._spare = _Life(self.directory, self.endpoint, self._more)
            self._watch(self._spare.socket.fileno(), self._spare_ended)

    def stop(self) -> None:
        """End it in order: what it has answered is on disk, and what is queued may leave."""
        self._stopping = True
        self._forget_spare()
        if self._life is not None:
            self._life.child.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._life.child.wait(_STOP_TIMEOUT_S)
        self._forget_life()
        self._reap()

    def _reap(self) -> None:
        """At the end, when nobody is left to come back for them."""
        for life in self._dying:
            with contextlib.suppress(subprocess.TimeoutExpired):  # A disk that hangs holds it.
                life.child.wait(_DEATH_S)
