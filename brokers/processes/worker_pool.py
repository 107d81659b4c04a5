"""Starts the zygote, has it fork workers, and tracks their output, pids and exit statuses.

The scheduler decides how many workers there are.
"""

import contextlib
import errno
import math
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from zray.host.descendants import subprocesses_of
from zray.net.fds import FORK_RESERVE, WORKER_DESCRIPTORS, is_scarce
from zray.net.poller import is_readable
from zray.protocol import knobs, messages
from zray.protocol.at_most_once import AtMostOnceRecord
from zray.protocol.codec import Decoder, encode, kinds_of
from zray.protocol.ids import worker_id
from zray.protocol.log_lines import LineBuffer, split
from zray.store.lease_table import LeaseTable
from zray.store.started_calls import StartedCalls

from .failed_starts import FailedStarts
from .zygote_process import NoProcess, NoZygote, Zygote

_FROM_ZYGOTE = Decoder(kinds_of(messages.FromZygote))
_PROCESS_LIMIT = "the node is at its limit of processes and threads (`ulimit -u` or pids.max)"
_LINE_BYTES_MAX = knobs.tunes(64 * 1024)
"""The size of one read of a worker's output. A longer line is forwarded in parts."""
_LAST_LINE_MAX = knobs.counts(300)
"""An error quotes this many characters of a dead worker's last line, and then an ellipsis."""
_PIPE_READS_MAX = knobs.waits(16)
"""The reads that empty a worker's pipe at once. The event loop reads the rest."""
_STATUS_S = 0.1
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_HINTS: dict[int, str] = {
    signal.SIGKILL: " (the kernel's out-of-memory killer, or kill -9)",
    signal.SIGSEGV: " (a crash in native code)",
}


class WorkerProcess:
    """One forked worker."""

    __slots__ = (
        "around_read",
        "buffers",
        "env",
        "exec_error",
        "fork_error",
        "killed",
        "label",
        "last_line",
        "pending_signal",
        "pid",
        "pipes",
        "process",
        "region",
        "status",
    )

    def __init__(
        self,
        process: bytes,
        env: tuple[tuple[str, str], ...],
        pipes: tuple[int, int],
        region: int = -1,
    ) -> None:
        self.process = process
        self.env = env
        self.pid = 0
        self.pipes = pipes
        self.around_read: Callable[[], object] = bool
        """Called before and after each read of those pipes."""
        self.buffers = {pipe: LineBuffer(_LINE_BYTES_MAX) for pipe in pipes}
        self.label = ""
        self.status: int | None = None
        self.killed = False
        self.pending_signal = 0
        """A signal that waits until the zygote has reported the pid; 0 for none."""
        self.region = region
        """The shared memory region in which the worker logs the calls and tasks that it starts."""
        self.exec_error = ""
        self.fork_error = ""
        """The error text if the fork failed."""
        self.last_line = ""
        """The last line on stderr. A worker that exits by itself usually explains why there."""

    @property
    def has_partial_line(self) -> bool:
        return any(each.has_partial_line for each in self.buffers.values())

    def read(self, pipe: int) -> bytes:
        self.around_read()
        try:
            return os.read(pipe, _LINE_BYTES_MAX)
        finally:
            self.around_read()


class WorkerPool:
    """The zygote and the workers that it has forked.

    Args:
        node: this node's id, whose prefix the worker ids share.
        watch: called with (descriptor, callback) to poll a descriptor for reading.
        unwatch: called with a descriptor that is about to be closed.
        on_lines: called with (worker, is_stderr, lines) for worker output.
        on_partial_line: called with a worker whose output so far does not end with a newline.
        on_forked: called when a worker's pid is known. It may have waited for a template.
        on_preloaded: called with (job, warning) when the imports of a template have ended.
    """

    def __init__(
        self,
        zygote: Zygote | NoZygote,
        *,
        node: bytes,
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
        on_lines: Callable[[WorkerProcess, bool, list[str]], None],
        on_partial_line: Callable[[WorkerProcess], None],
        on_forked: Callable[[WorkerProcess], None],
        on_preloaded: Callable[[str, str], None],
    ) -> None:
        self.node = node
        self.failed_starts = FailedStarts()
        self._forked = 0
        self.by_process: dict[bytes, WorkerProcess] = {}
        self.by_pid: dict[int, WorkerProcess] = {}
        self.ready = False
        self._on_lines, self._on_forked, self._on_preloaded = on_lines, on_forked, on_preloaded
        self._on_partial_line = on_partial_line
        self._watch = watch
        self._unwatch = unwatch
        self._early_statuses: dict[int, int] = {}
        self.exited: deque[WorkerProcess] = deque()
        """The reaped workers that the node has not processed yet."""
        self._has_devices = False
        self._with_processes: set[bytes] = set()
        """The workers that are alive or have a living descendant, if the node has devices."""
        self.zygote = zygote.process
        self.channel = zygote.channel
        self._started_calls = zygote.started_calls
        self._forgotten: list[WorkerProcess] = []
        """The forgotten workers whose regions are freed once they have been reaped."""
        self.zygote_died = False
        self._has_table = False
        watch(self.channel.fileno(), self._read_zygote)

    # -- forking ---------------------------------------------------------------------------------

    def fork(self, env: tuple[tuple[str, str], ...], *, starting: int = 0) -> WorkerProcess:
        """Ask the zygote for one worker, which sends HELLO once it runs.

        Args:
            env: the worker's job and environment variables.
            starting: the number of requested workers that have not sent HELLO yet.

        Raises OSError if this process is running out of descriptors.
        """
        (out_read, out_write), (err_read, err_write) = _output_pipes(starting)
        self._free_regions()
        self._forked += 1
        process = worker_id(self.node, self._forked)
        worker = WorkerProcess(process, env, (out_read, err_read), self._started_calls.allocate())
        worker.exec_error = self.failed_starts.exec_error(env)
        self.by_process[process] = worker
        if self._has_devices:
            self._with_processes.add(process)
        for descriptor in worker.pipes:
            os.set_blocking(descriptor, False)
            self._watch(descriptor, partial(self._read_output, worker, descriptor))
        message = encode(messages.Fork(process, dict(env), worker.region, worker.exec_error))
        self._send(message, (out_write, err_write))
        os.close(out_write)
        os.close(err_write)
        return worker

    def start_template(self, variables: Mapping[str, str]) -> None:
        """Have the zygote import the modules of `preload` for workers with these variables."""
        self._notify(messages.StartTemplate(dict(variables)))

    def set_device_variables(self, variables: dict[str, tuple[str, ...]]) -> None:
        """Declare the node's devices before the first fork. This enables has_processes()."""
        self._has_devices = True
        self._notify(messages.SetDeviceVariables(variables))

    def stop_templates(self, job: str) -> None:
        self._notify(messages.StopTemplates(job))

    def _notify(self, message: messages.ToZygote) -> None:
        if not isinstance(self.zygote, NoProcess):
            self._send(encode(message))

    def _send(self, packed: bytes, descriptors: tuple[int, ...] = ()) -> None:
        """Send a whole message to the zygote. Nothing else would write the rest of a long one."""
        self.channel.queue(packed, descriptors)
        while not self.channel.flush():
            self._wait_writable()

    def _free_regions(self) -> None:
        forgotten, self._forgotten = self._forgotten, []
        for worker in forgotten:
            if worker.status is None and not worker.fork_error:
                self._forgotten.append(worker)
            else:
                self._started_calls.free(worker.region)

    def _wait_writable(self) -> None:
        # The zygote reads at once, so this takes microseconds.
        self.channel.socket.setblocking(True)
        try:
            self.channel.flush()
        finally:
            self.channel.socket.setblocking(False)

    def _read_zygote(self) -> None:
        received, alive = self.channel.drain()
        for packed in received:
            self._handle(_FROM_ZYGOTE.decode(packed))
        if not alive and not self.zygote_died:
            self.zygote_died = True
            self._unwatch(self.channel.fileno())
            self._kill_process_trees()

    def _kill_process_trees(self) -> None:
        """Kill all workers and their descendants after the zygote has died.

        The zygote normally kills the processes that a worker leaves behind. Without it they can be
        found only while the worker is alive. The node is about to stop anyway.
        """
        import psutil

        for worker in self.by_process.values():
            if worker.pid and worker.status is None:
                with contextlib.suppress(psutil.NoSuchProcess):
                    parent = psutil.Process(worker.pid)
                    for process in (parent, *parent.children(recursive=True)):
                        with contextlib.suppress(psutil.NoSuchProcess):
                            process.kill()

    def _handle(self, message: messages.FromZygote) -> None:
        if isinstance(message, messages.ZygoteReady):
            self.ready = True
        elif isinstance(message, messages.Preloaded):
            self._on_preloaded(message.job, message.warning)
        elif isinstance(message, messages.DescendantsExited):
            self._with_processes.discard(message.process)
        elif isinstance(message, messages.Forked):
            process, pid = message.process, message.pid
            forgotten = (each for each in self._forgotten if each.process == process)
            worker = self.by_process.get(process) or next(forgotten, None)
            if worker is not None and pid < 0:
                self._with_processes.discard(process)
                worker.fork_error = _PROCESS_LIMIT if -pid == errno.EAGAIN else os.strerror(-pid)
                self.exited.append(worker)
            elif worker is not None:
                worker.pid = pid
                self.by_pid[worker.pid] = worker
                self._on_forked(worker)
                if worker.pid in self._early_statuses:
                    worker.status = self._early_statuses.pop(worker.pid)
                    self.exited.append(worker)
                if worker.pending_signal:
                    _signal(worker, worker.pending_signal)
        elif isinstance(message, messages.ChildExited):
            pid, status = message.pid, message.status
            worker = self.by_pid.pop(pid, None)
            if worker is not None:
                worker.status = status
                self.exited.append(worker)
            else:
                self._early_statuses[pid] = status

    # -- output ----------------------------------------------------------------------------------

    def _read_output(self, worker: WorkerProcess, descriptor: int) -> None:
        try:
            data = worker.read(descriptor)
        except BlockingIOError:
            return
        if not data:
            self._close_pipe(worker, descriptor)
            return
        self._emit_lines(worker, descriptor, worker.buffers[descriptor].feed(data))
        if worker.buffers[descriptor].has_partial_line:
            self._on_partial_line(worker)

    def read_output(self) -> None:
        """Read what every worker has printed so far, partial lines included."""
        for worker in list(self.by_process.values()):
            for descriptor in list(worker.buffers):
                self._read_available(worker, descriptor)

    def _read_available(self, worker: WorkerProcess, descriptor: int) -> None:
        try:
            # Read at most a full pipe, so that a worker that prints endlessly cannot stall the
            # node.
            for _ in range(_PIPE_READS_MAX):
                data = worker.read(descriptor)
                if not data:
                    break  # The poll will report the end of file.
                self._emit_lines(worker, descriptor, worker.buffers[descriptor].feed(data))
            else:
                knobs.reached("_PIPE_READS_MAX")
        except BlockingIOError:
            pass  # The pipe is empty.
        self._emit_lines(worker, descriptor, worker.buffers[descriptor].flush())

    def _emit_lines(self, worker: WorkerProcess, descriptor: int, lines: list[str]) -> None:
        if lines:
            is_stderr = descriptor == worker.pipes[1]
            if is_stderr:
                _name, worker.last_line = split(lines[-1])
            self._on_lines(worker, is_stderr, lines)

    def _close_pipe(self, worker: WorkerProcess, descriptor: int) -> None:
        buffer = worker.buffers.pop(descriptor, None)
        if buffer is None:
            return
        self._emit_lines(worker, descriptor, buffer.flush())
        self._unwatch(descriptor)
        os.close(descriptor)

    # -- signals, probes and exits ---------------------------------------------------------------

    def kill(self, process: bytes, signum: int = signal.SIGKILL) -> None:
        """Send a signal to a worker if it is still alive."""
        worker = self.by_process.get(process)
        if worker is not None:
            _signal(worker, signum)

    def expect_kill(self, process: bytes) -> None:
        """Record that a worker was told to kill itself, so that its death is no crash."""
        if (worker := self.by_process.get(process)) is not None:
            worker.killed = True

    def guard(self, process: bytes, slot: int, table: LeaseTable) -> None:
        """Have the zygote pause a worker whenever its slot in the lease table has expired."""
        descriptors = () if self._has_table else (table.read_only_fd,)
        self._has_table = True
        self._send(encode(messages.FenceWorker(process, slot)), descriptors)

    def has_processes(self, process: bytes) -> bool:
        """Return whether a worker or any of its descendants may still run."""
        return process in self._with_processes

    def has_subprocesses(self, process: bytes) -> bool:
        """Return whether a living worker with devices has a running descendant."""
        worker = self.by_process.get(process)
        if worker is None or isinstance(self.zygote, NoProcess):
            return False
        pids = {each.pid for each in self.by_process.values()}
        return bool(subprocesses_of(worker.pid, self.zygote.pid, pids))

    def is_stopped(self, process: bytes, pid: int = 0) -> bool:
        """Return whether /proc shows that a signal or a debugger has stopped a process.

        Args:
            process: the process id.
            pid: the pid to check if the process is not a worker of this node.
        """
        worker = self.by_process.get(process)
        pid = worker.pid if worker is not None else pid
        if not pid:
            return False
        try:
            with open(f"/proc/{pid}/stat", "rb") as stat:
                return stat.read().rpartition(b")")[2].split()[0] in (b"T", b"t")
        except OSError:
            return False

    def cpu_s(self, process: bytes) -> float:
        """Return the CPU time of all threads of a worker, or infinity if it is dead."""
        worker = self.by_process.get(process)
        if worker is None or not worker.pid:
            return math.inf
        try:
            # The clock id of clock_getcpuclockid(3). /proc has a resolution of only 10 ms.
            return time.clock_gettime(~worker.pid << 3 | 2)
        except OSError:
            return math.inf

    def memory_bytes(self, process: bytes) -> int:
        """Return the private resident memory of a worker, or 0 if it is dead."""
        worker = self.by_process.get(process)
        return 0 if worker is None else private_bytes(worker.pid)

    def forget(self, process: bytes) -> WorkerProcess | None:
        """Remove a disconnected worker, read its last output and close its pipes."""
        self._read_zygote()
        worker = self.by_process.pop(process, None)
        if worker is not None:
            self._forgotten.append(worker)
            has_status = worker.status is not None or worker.killed or not worker.pid
            if not has_status and not self._await_status(worker) and not self.zygote_died:
                # The worker is alive but has closed its connections, as a daemonizing process does.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(worker.pid, signal.SIGKILL)
            for descriptor in worker.pipes:
                self._drain_pipe(worker, descriptor)
        return worker

    def started_calls(self, worker: WorkerProcess) -> StartedCalls | None:
        """Return the actor calls that had started in a dead worker, or None if unknown."""
        return self._started_calls.read(worker.region) if self._is_reaped(worker) else None

    def count_open_calls(self, worker: WorkerProcess) -> int:
        return self._started_calls.count_open_calls(worker.region)

    def task_log(self, worker: WorkerProcess) -> AtMostOnceRecord | None:
        """Return a dead worker's log of at-most-once tasks, or None if unknown."""
        return (
            self._started_calls.read_at_most_once(worker.region)
            if self._is_reaped(worker)
            else None
        )

    def _is_reaped(self, worker: WorkerProcess) -> bool:
        """Return whether a worker was reaped. Until then it may start work that is not logged
        yet."""
        if worker.status is None and worker.pid:
            self._await_status(worker)
        return worker.status is not None

    def _await_status(self, worker: WorkerProcess) -> bool:
        """Wait briefly for a worker's exit status, and return whether it has arrived.

        After a crash, the end of file arrives before the zygote has reaped the worker.
        """
        deadline = time.monotonic() + _STATUS_S
        while worker.status is None and not self.zygote_died:
            left = deadline - time.monotonic()
            if left <= 0 or not is_readable(self.channel.fileno(), left):
                return False
            self._read_zygote()
        return worker.status is not None

    def _drain_pipe(self, worker: WorkerProcess, descriptor: int) -> None:
        if descriptor in worker.buffers:
            self._read_available(worker, descriptor)
            self._close_pipe(worker, descriptor)

    def close(self) -> bool:
        """End all workers and the zygote, and reap the zygote. Return whether all are known
        dead."""
        for process in list(self.by_process):
            self.kill(process)
        self.channel.close()
        self._started_calls.close()
        try:
            self.zygote.wait(1.0)
        except subprocess.TimeoutExpired:
            self.zygote.kill()
            self.zygote.wait()
            return False
        return True


def private_bytes(pid: int) -> int:
    """Return the private resident memory of a process, or 0 if there is no such process."""
    try:
        with open(f"/proc/{pid}/statm", "rb") as file:
            resident, shared = file.read().split()[1:3]
    except OSError:
        return 0
    return (int(resident) - int(shared)) * _PAGE_BYTES


def _signal(worker: WorkerProcess, signum: int) -> None:
    """Signal a worker now, or as soon as its pid is known."""
    if not worker.pid:
        # The worker's HELLO can overtake the zygote's FORKED, so it may already run an actor.
        worker.pending_signal = signum
    elif worker.status is None:
        worker.killed = True
        # The pid cannot have been reused, because the zygote has not reaped it.
        with contextlib.suppress(ProcessLookupError):
            os.kill(worker.pid, signum)


def _output_pipes(starting: int) -> tuple[tuple[int, int], tuple[int, int]]:
    """Create a worker's stdout and stderr pipes, or raise OSError if descriptors are scarce."""
    first = os.pipe()
    try:
        second = os.pipe()
    except OSError:
        for descriptor in first:
            os.close(descriptor)
        raise
    if is_scarce(second[1] + starting * WORKER_DESCRIPTORS, FORK_RESERVE):
        for descriptor in (*first, *second):
            os.close(descriptor)
        raise OSError(errno.EMFILE, "few descriptors are left: raise the limit (ulimit -n)")
    return first, second


def describe_exit(status: int | None, last_line: str = "") -> str:
    """Describe how a process ended.

    Args:
        status: the status from wait(), or None if it is unknown.
        last_line: the last line on its stderr.
    """
    if status is None:
        return "its connection closed"
    if os.WIFSIGNALED(status):
        signum = os.WTERMSIG(status)
        return f"it was killed by {signal_name(signum)}{_HINTS.get(signum, '')}"
    code = os.waitstatus_to_exitcode(status)
    # After a clean exit the last line is irrelevant, unless user code called exit().
    is_relevant = last_line and (code or last_line.startswith("SystemExit"))
    if is_relevant and len(last_line) > _LAST_LINE_MAX:
        knobs.reached("_LAST_LINE_MAX")
        last_line = last_line[:_LAST_LINE_MAX] + "…"
    last_output = f', and its last line was "{last_line}"' if is_relevant else ""
    return f"it exited with status {code}{last_output}"


def signal_name(number: int) -> str:
    """Return the name of a signal. Real-time signals have none, so they get a number."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number} (SIGRTMIN{number - signal.SIGRTMIN:+d})"
