"""The execution context of a worker process: flushing results, loading code, and exiting."""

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
"""The longest time that an exiting worker waits for callers to read their results."""
_REPORT_S = 0.02
"""The time for the node to handle the last reports before it sees the worker's exit."""
_ROOM_S = 0.1


class Worker(Workplace):
    """The ExecutionContext of a worker process. It must be created in the main thread."""

    def __init__(self, runtime: Runtime, started_calls: Notes, runtime_env: Around) -> None:
        super().__init__(runtime, started_calls)
        self._around = runtime_env
        runtime.job.env_vars = runtime_env.variables
        self._code: dict[bytes, Any] = {}
        self._devices = Devices(os.environ, runtime.connection.welcome["resources"])
        self._math_threads = MathThreads()
        self.usage = self.events.usage = Usage(self.events.used)

    # -- Sending ---------------------------------------------------------------------------------

    def linger(self, span: Stretch | None = None, *, more: bool = False) -> None:
        """Flush the results if the oldest has waited long enough; otherwise arm the timer."""
        outbound = self.outbound
        if outbound.unsent:
            now = time.monotonic()
            is_due = now - outbound.since > outbound.linger_s
            if span is not None and (is_due or now - span.began > LINGER_S):
                span.close(now)
            if is_due:
                if self.values.kept:
                    self.values.look_through()
                self.runtime.sender.flush()
                if self.is_full:
                    self.await_room()
            elif more or self.queue.items:
                # The next call may take long, in which case the I/O thread flushes.
                self.runtime.timers.arm_late()

    def await_room(self) -> None:
        """Block until callers have read some of their results or have died (backpressure)."""
        while self.is_full and self.exiting is None:
            self.runtime.receiver.drain_outbound(_ROOM_S, EDGE_BACKLOG_BYTES_MAX)

    def show_held(self, resources: Mapping[str, int], gpus: list[str]) -> None:
        """Set the visible devices and the thread limits for what runs next."""
        self._math_threads.follow(resources.get(CPU, 0))
        self._devices.show(gpus)

    def tell_failure(self, _label: str, error: BaseException) -> None:
        """Print the traceback to stderr, which is forwarded to the driver."""
        traceback.print_exception(error)

    # -- code ------------------------------------------------------------------------------------

    def furnish(self) -> None:
        """Fetch the files of the runtime_env and configure logging, before any work runs."""
        if self._around.names:
            self._around.get(self._read_files)
        if (config := self._around.logging) is not None:
            from zray.logging_config import apply_here

            apply_here(config)

    def _read_files(self, name: str) -> Iterable[Any]:
        """Download an archive that no worker of this node has unpacked yet."""
        from zray.client.runtime_env_upload import read

        return read(self.runtime, name)

    def load_code(self, code_id: bytes) -> Any:
        """Return a function or class by its hash, fetching it from the GCS on first use.

        Raises RuntimeEnvSetupError if this worker's runtime_env could not be set up.
        """
        code = self._code.get(code_id)
        if code is None:
            self._around.check()
            data = self.runtime.functions.fetch(code_id)  # This also brings the job's sys.path.
            if self._around.hook is not None:
                self._around.call_hook(
                    lambda hook: functions.load(self.runtime.functions.fetch(hook))
                )
            code = self._code[code_id] = functions.load(data)
        return code

    def join_job(self, job: dict[str, Any]) -> None:
        """Adopt the working directory, sys.path and namespace of the job's driver."""
        directory = None if self._around.folder else job["cwd"] and native(job["cwd"])
        if directory and os.path.isdir(directory):
            os.chdir(directory)
        sys.path[:] = self._around.path(list(map(native, job["path"])))
        sys_path.begin()
        os.environ["ZRAY_JOB_ID"] = job["job"]
        self.runtime.job.namespace = job["namespace"]
        self.runtime.error_log.is_on = job.get("errors", True)

    def run_exit_functions(self) -> None:
        """Run the atexit functions now, because the node kills this process after ACTOR_EXIT."""
        atexit._run_exitfuncs()

    def passes_on(self, _error: BaseException) -> bool:
        """Return False: in a worker, SystemExit ends the actor that raised it."""
        return False

    # -- Exit ------------------------------------------------------------------------------------

    def leave(self, reason: str) -> None:
        """Make this worker exit in order, soon (any thread)."""
        self.exiting = self.exiting or reason
        self.stir()

    def stir(self) -> None:
        """Wake the loop that waits for work, so that it checks its state again (any thread)."""
        self.queue.items.append(None)
        self.wake_main()

    def crash(self, status: int) -> None:
        """Send the finished results and exit, because user code has called sys.exit()."""
        self.runtime.sender.flush()
        self.events.send()
        self.runtime.receiver.drain_outbound(DRAIN_S)
        time.sleep(_REPORT_S)
        self.leave_now(status)

    @staticmethod
    def leave_now(status: int) -> None:
        """Exit immediately, whatever is running."""
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)
