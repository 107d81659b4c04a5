"""The execution context of a worker process: flushing results, loading code, and exiting."""

import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from zray.client.core_worker import CoreWorker
from zray.client.function_table import loading_code
from zray.client.handover import BRIEF_S, Ending
from zray.errors import RuntimeEnvSetupError
from zray.host.descendants import tag_descendants
from zray.host.paths import inode_of
from zray.net.retry import start_thread
from zray.protocol import messages
from zray.protocol.limits import DIRECT_BACKLOG_BYTES_MAX
from zray.protocol.runtime_env import MODULES, ScriptModules, merge_runtime_env
from zray.protocol.units import CPU
from zray.serialization import functions, module_sources, sys_path
from zray.store.started_calls import StartedCallsWriter

from ..execution_context import RESULT_DELAY_S, ExecutionContext
from ..load_failures import LOAD_ERRORS
from ..provisional_reports import format_failure
from ..runtime_env.accelerators import Devices
from ..runtime_env.activation import ActiveRuntimeEnv
from ..runtime_env.thread_limits import ThreadLimits
from ..telemetry.events import CoalescedSpan
from ..telemetry.resource_usage import UsageMonitor

DRAIN_S = 1.0
"""The longest time that an exiting worker waits for callers to read their results."""
_REPORT_S = 0.02
"""The time for the node to handle the last reports before it sees the worker's exit."""
_UNREAD_S = 1.0
"""A worker whose callers read nothing for this long leaves its CPUs to other jobs."""
_DRAIN_POLL_S = 0.1


class WorkerProcess(ExecutionContext):
    """The ExecutionContext of a worker process. It must be created in the main thread."""

    def __init__(
        self, runtime: CoreWorker, started_calls: StartedCallsWriter, runtime_env: ActiveRuntimeEnv
    ) -> None:
        super().__init__(runtime, started_calls)
        module_sources.imported.install()
        self._runtime_env = runtime_env
        runtime.job.env_vars = runtime_env.variables
        self._is_dying = False
        self._code: WeakValueDictionary[bytes, Any] = WeakValueDictionary()
        """The functions and classes that task classes and actors still use."""
        self.loaded_bytes = 0
        """The total size of the code that this worker has loaded."""
        self._devices = Devices(os.environ, runtime.connection.welcome["device_variables"])
        self._thread_limits = ThreadLimits()
        self.usage = self.events.usage = UsageMonitor(self.events.record_usage)

    # -- Sending ---------------------------------------------------------------------------------

    def start_slice(self, span: CoalescedSpan | None) -> None:
        """End the slice when the unsent results, or the span, are due."""
        self.runtime.timers.arm_late()  # The next call may take long.
        outbound = self.outbound
        if not outbound.unsent:
            self.slice_end = time.monotonic() + RESULT_DELAY_S
        elif span is None:
            self.slice_end = outbound.since + outbound.delay_s
        else:
            self.slice_end = min(outbound.since + outbound.delay_s, span.began + RESULT_DELAY_S)
        if self.exiting is not None:
            self.slice_end = 0.0

    def flush_if_due(self, span: CoalescedSpan | None = None, *, more: bool = False) -> None:
        """Flush the results if the oldest has waited long enough; otherwise arm the timer."""
        outbound = self.outbound
        if outbound.unsent:
            now = time.monotonic()
            is_due = now - outbound.since > outbound.delay_s
            if span is not None and (is_due or now - span.began > RESULT_DELAY_S):
                span.close(now)
            if is_due:
                if self.values.pinned:
                    self.values.evict_pins()
                self.runtime.sender.flush()
                if self.queue.running is not None and self.is_congested:
                    self.wait_for_readers()
            elif more or self.queue.items:
                # The next call may take long, in which case the I/O thread flushes.
                self.runtime.timers.arm_late()

    def wait_for_readers(self) -> None:
        """Block until callers have read some of their results or have died (backpressure)."""
        report_at, is_reported = time.monotonic() + _UNREAD_S, False
        while self.is_congested and self.exiting is None:
            self.runtime.receiver.drain_outbound(_DRAIN_POLL_S, DIRECT_BACKLOG_BYTES_MAX)
            if not is_reported and time.monotonic() > report_at:
                is_reported = True
                self.runtime.sender.notify(messages.AwaitsReaders(True))
        if is_reported:
            self.runtime.sender.notify(messages.AwaitsReaders(False))

    def expose_resources(self, resources: Mapping[str, int], gpus: list[str]) -> None:
        """Set the visible devices and the thread limits for what runs next."""
        self._thread_limits.apply(resources.get(CPU, 0))
        self._devices.expose(gpus)
        if gpus:
            tag_descendants()

    def report_failure(self, label: str, error: BaseException) -> None:
        """Print the traceback to stderr, which is forwarded to the driver."""
        self.events.record_error(error, label)
        print(format_failure(label, error), end="", file=sys.stderr)

    # -- code ------------------------------------------------------------------------------------

    def set_up_runtime_env(self) -> None:
        """Fetch the files of the runtime_env and configure logging, before any work runs."""
        if self._runtime_env.archives:
            self._runtime_env.fetch_files(self._read_files)
        # A template may be waiting for the modules. After a failure, load_code() tries again.
        with suppress(RuntimeEnvSetupError):
            self._runtime_env.script_modules.fetch(self.runtime.functions.fetch)
        if (config := self._runtime_env.logging) is not None:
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
            try:
                with loading_code.active():
                    code = self._fetch_and_load(code_id)
            except LOAD_ERRORS as error:
                self.load_failed(error)
                raise
            with suppress(TypeError):  # Some callable objects allow no weak reference.
                self._code[code_id] = code
        return code

    def import_preload(self, code_id: bytes) -> None:
        """Import what no template has preloaded, which may select the event loop of an actor."""
        if self._runtime_env.preload:
            with suppress(*LOAD_ERRORS):  # load_code() tries again, and reports the error.
                self._fetch_with_modules(code_id)

    def _fetch_with_modules(self, code_id: bytes) -> bytes:
        self._runtime_env.check()
        data = self.runtime.functions.fetch(code_id)  # This also brings the job's sys.path.
        self._runtime_env.check()
        self._runtime_env.mount_modules(self.runtime.functions.fetch)
        self._runtime_env.import_preload()
        return data

    def _fetch_and_load(self, code_id: bytes) -> Any:
        data = self._fetch_with_modules(code_id)
        if self._runtime_env.hook is not None:
            self._runtime_env.call_hook(
                lambda hook: functions.load(self.runtime.functions.fetch(hook))
            )
        self.loaded_bytes += len(data)
        return functions.load(data)

    def use_modules(self, modules: ScriptModules) -> None:
        self._runtime_env.script_modules.set_later(modules)
        job = self.runtime.job
        job.env_vars = merge_runtime_env(job.env_vars, {MODULES: modules})  # For its tasks.

    def join_job(self, job: dict[str, Any]) -> None:
        """Adopt the working directory, sys.path and namespace of the job's driver."""
        self._runtime_env.enter(job)
        sys_path.record_initial()
        os.environ["ZRAY_JOB_ID"] = job["job"]
        self.runtime.job.script_modules = job.get("script_modules")
        self.runtime.job.namespace = job["namespace"]
        self.runtime.job.member, inode = job.get("member", ""), job.get("cwd_inode")
        self.runtime.job.shares_cwd = bool(inode) and inode == inode_of(job["cwd"])
        self.runtime.error_log.is_enabled = job.get("errors", True)

    def run_exit_functions(self) -> None:
        """Run the atexit functions now, because the node kills this process after ACTOR_EXIT."""
        getattr(atexit, "_run_exitfuncs", lambda: None)()

    def propagates(self, _error: BaseException) -> bool:
        """Return False: in a worker, SystemExit ends the actor that raised it."""
        return False

    # -- Exit ------------------------------------------------------------------------------------

    def request_exit(self, reason: str) -> None:
        """Make this worker exit in order, soon (any thread)."""
        self.exiting = self.exiting or reason
        self.slice_end = 0.0
        self.wake_loop()

    def wake_loop(self) -> None:
        """Wake the loop that waits for work, so that it checks its state again (any thread)."""
        self.queue.items.append(None)
        self.wake_main()

    def crash(self, status: int) -> None:
        """Send the finished results and exit, because user code has called sys.exit()."""
        self.runtime.sender.flush()
        self.runtime.hand_over(Ending(wait_s=0.0, will_repeat=True))
        self.events.send()
        self.runtime.receiver.drain_outbound(DRAIN_S)
        time.sleep(_REPORT_S)
        self.exit_now(status)

    def die_after_handover(self, ending: Ending) -> None:
        """Hand over this worker's calls while its user code may still run, and kill it."""

        def run() -> None:
            try:
                self.runtime.hand_over(ending._replace(wait_s=BRIEF_S))
                self.runtime.sender.flush()
            finally:
                os.kill(os.getpid(), signal.SIGKILL)

        if not self._is_dying:
            self._is_dying = True
            start_thread(threading.Thread(target=run, name="zray-handover", daemon=True))

    @staticmethod
    def exit_now(status: int) -> None:
        """Exit immediately, whatever is running."""
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)
