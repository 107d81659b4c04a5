"""A worker process as the place of its work: what it does with itself.

What    Worker adds to a Workplace the code of functions and classes, with what that changes of the
        process (where it imports from, its directory and environment), and the process's end.
Never   runs user code, or decides what runs next.
"""

from __future__ import annotations

import atexit
import os
import sys
import time
import traceback
from collections.abc import Iterable, Mapping
from typing import Any

from zray.client.core_worker import Runtime
from zray.host.paths import native
from zray.protocol.limits import EDGE_BACKLOG_BYTES_MAX
from zray.protocol.units import CPU
from zray.serialization import functions, sys_path
from zray.store.started_calls import Notes

from ..execution_context import LINGER_S, Workplace
from ..runtime_env.accelerators import Devices
from ..runtime_env.activation import Around
from ..runtime_env.thread_limits import MathThreads
from ..telemetry.events import Stretch
from ..telemetry.resource_usage import Usage

DRAIN_S = 1.0
"""How long a worker that ends waits for callers to take their results."""
_REPORT_S = 0.02
"""Time for the node to handle the last reports before it sees the worker's end."""
_ROOM_S = 0.1


class Worker(Workplace):
    """One worker process, as its runners use it. Made in its main thread.

    Args:
        runtime: of the process.
        notes: where it is noted what has begun, for who looks when this worker is dead.
        around: what it has around it by its runtime_env.
    """

    def __init__(self, runtime: Runtime, notes: Notes, around: Around) -> None:
        super().__init__(runtime, notes)
        self._around = around
        runtime.job.env_vars = around.variables
        self._code: dict[bytes, Any] = {}
        self._devices = Devices(os.environ, runtime.connection.welcome["resources"])
        self._math_threads = MathThreads()
        self.usage = self.events.usage = Usage(self.events.used)

    # -- what is sent ----------------------------------------------------------------------------

    def linger(self, stretch: Stretch | None = None, *, more: bool = False) -> None:
        """Send results when nothing follows or the first of them has waited long enough.

        Args:
            stretch: that of the calling thread, closed when it is as old.
            more: whether something follows that is not in the queue.
        """
        outbound = self.outbound
        if outbound.unsent:
            now = time.monotonic()
            is_due = now - outbound.since > outbound.linger_s
            if stretch is not None and (is_due or now - stretch.began > LINGER_S):
                stretch.close(now)
            if is_due:
                if self.values.kept:
                    self.values.look_through()
                self.runtime.sender.flush()
                if self.is_full:
                    self.await_room()
            elif more or self.queue.items:
                # That may take long: the background thread sends what has ended before.
                self.runtime.timers.arm_late()

    def await_room(self) -> None:
        """Wait until callers have read some of what they were sent, or have died."""
        while self.is_full and self.exiting is None:
            self.runtime.receiver.drain_outbound(_ROOM_S, EDGE_BACKLOG_BYTES_MAX)

    def show_held(self, resources: Mapping[str, int], gpus: list[str]) -> None:
        """Let user code see the devices it was given, and compute on its CPUs."""
        self._math_threads.follow(resources.get(CPU, 0))
        self._devices.show(gpus)

    def tell_failure(self, _label: str, error: BaseException) -> None:
        """Say it on stderr, which the driver shows."""
        traceback.print_exception(error)

    # -- code ------------------------------------------------------------------------------------

    def furnish(self) -> None:
        """Bring the files of this worker's runtime_env here, and log as its job does.

        Called before it runs anything.
        """
        if self._around.names:
            self._around.get(self._read_files)
        if (config := self._around.logging) is not None:
            from zray.logging_config import apply_here

            apply_here(config)

    def _read_files(self, name: str) -> Iterable[Any]:
        """Return files of a runtime_env that no worker of this node has unpacked yet."""
        from zray.client.runtime_env_upload import read

        return read(self.runtime, name)

    def load_code(self, identity: bytes) -> Any:
        """Return a function or class by its hash, from the GCS at first use.

        Raises RuntimeEnvSetupError where this worker has not got what it is to have around it.
        """
        code = self._code.get(identity)
        if code is None:
            self._around.check()
            data = self.runtime.functions.fetch(identity)  # It says what the job can import.
            if self._around.hook is not None:
                self._around.call_hook(
                    lambda hook: functions.load(self.runtime.functions.fetch(hook))
                )
            code = self._code[identity] = functions.load(data)
        return code

    def join_job(self, job: dict[str, Any]) -> None:
        """Import what the job's driver can import, in its order, from where it runs."""
        folder = None if self._around.folder else job["cwd"] and native(job["cwd"])
        if folder and os.path.isdir(folder):
            os.chdir(folder)
        sys.path[:] = self._around.path(list(map(native, job["path"])))
        sys_path.begin()
        os.environ["ZRAY_JOB_ID"] = job["job"]
        self.runtime.job.namespace = job["namespace"]
        self.runtime.error_log.is_on = job.get("errors", True)

    def run_exit_functions(self) -> None:
        """Run them now: the node ends this process at our next word."""
        atexit._run_exitfuncs()

    def passes_on(self, _error: BaseException) -> bool:
        """Nobody else lives here: SystemExit ends the actor that has raised it."""
        return False

    # -- the end ---------------------------------------------------------------------------------

    def leave(self, reason: str) -> None:
        """End this worker in good order, soon (any thread)."""
        self.exiting = self.exiting or reason
        self.stir()

    def stir(self) -> None:
        """Have whoever waits for work look what has changed (any thread)."""
        self.queue.items.append(None)
        self.wake_main()

    def crash(self, status: int) -> None:
        """User code has called sys.exit(): its worker is gone, what it had done before is not."""
        self.runtime.sender.flush()
        self.events.send()
        self.runtime.receiver.drain_outbound(DRAIN_S)
        time.sleep(_REPORT_S)
        self.leave_now(status)

    @staticmethod
    def leave_now(status: int) -> None:
        """End this process, whatever it is in the midst of."""
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)
