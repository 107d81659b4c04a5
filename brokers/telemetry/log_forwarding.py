"""Forwards the output of workers to the driver of their job.

Lines are collected during an event loop iteration and sent at its end, to a local driver or to the
driver's node. A long-running node also writes them to its log. The backlog of each driver is
bounded: a driver that does not read loses lines, and is told how many.

The node also holds the provisional reports of its workers (actors/provisional_reports.py).
"""

import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from zray.protocol import knobs, messages, peer_messages
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import OUTPUT_BACKLOG_BYTES_MAX
from zray.protocol.log_lines import CONTROL_PREFIX, split

from ..peers.members import LocalNode
from ..processes.log_rotation import OutputLog
from ..processes.loop import Loop
from ..processes.registry import Process
from ..processes.sender import ProcessSender
from ..processes.worker_pool import WorkerProcess
from .remote_output import IDLE_S, POLL_S, Line, RemoteOutput

RecentLine = tuple[float, str, bool, str]
"""The Unix time, the name of the task or actor, whether the line went to stderr, and the text."""

_RECENT_WORKERS_MAX = knobs.counts(256)
"""The workers whose latest lines the dashboard can show."""
_RECENT_LINES_MAX = knobs.counts(100)
"""The latest lines that are kept for each of them."""
_RECENT_LINE_LEN_MAX = knobs.counts(400)
"""A longer one of those lines is cut, and ends with an ellipsis."""


class RepeatedLines:
    """Folds consecutive equal lines of one job into one line and a count.

    The first line is shown at once. Repetitions from any worker are counted until a different line
    arrives or flush() is called.
    """

    def __init__(self) -> None:
        self._last: Line | None = None
        self._repeats = 0
        """The number of repetitions since the line was last shown."""

    def fold(self, lines: list[Line]) -> list[Line]:
        """Return the lines to show, with repetitions held back."""
        shown: list[Line] = []
        for line in lines:
            _label, _is_stderr, text = line
            is_text = text.strip() and not text.startswith(CONTROL_PREFIX)
            if self._last is not None and _fold_key(line) == _fold_key(self._last) and is_text:
                self._last = line
                self._repeats += 1
                continue
            shown += (*self.flush(), line)
            self._last = line
        return shown

    def flush(self) -> list[Line]:
        """Return a line that summarizes the repetitions held back, if there are any."""
        more, self._repeats = self._repeats, 0
        if not more or self._last is None:
            return []
        label, is_stderr, text = self._last
        return [(label, is_stderr, text if more == 1 else f"{text} [{more} times more]")]


def _is_control(line: Line) -> bool:
    _label, _is_stderr, text = line
    return text.startswith(CONTROL_PREFIX)


def _fold_key(line: Line) -> tuple[str, bool, str]:
    """Return the key for comparing lines. It omits the pid, which is the label's last word."""
    label, is_stderr, text = line
    return label.rpartition(" ")[0], is_stderr, text


class _HeldReports(NamedTuple):
    """The provisional reports of one worker, by number."""

    worker: WorkerProcess
    texts: dict[int, str]


class LogForwarder:
    """Routes the output of one node's workers.

    Args:
        job_of: returns the job of a worker in hex, or "".
        log: the file for worker output, or None for an embedded node.
    """

    def __init__(
        self,
        node: NodeId,
        sender: ProcessSender,
        drivers: Mapping[ProcessId, Process],
        *,
        job_of: Callable[[ProcessId], str],
        log: OutputLog | None,
    ) -> None:
        self._node = node
        self._sender = sender
        self._drivers = drivers
        self.job_of = job_of
        self._log = log
        self._remote: RemoteOutput | None = None
        self.unsent: dict[str, list[Line]] = {}
        """The unsent lines, by job."""
        self._recent: OrderedDict[ProcessId, deque[RecentLine]] = OrderedDict()
        """The last lines of the workers that have printed most recently, dead ones included."""
        self._repeated: dict[str, RepeatedLines] = {}
        """By job, for the jobs whose driver is on this node."""
        self._reports: dict[ProcessId, _HeldReports] = {}
        self._unfinished: dict[str, set[WorkerProcess]] = {}
        """The workers that may have a partial line, for each job whose driver is elsewhere."""

    def join(self, local: LocalNode) -> None:
        local.members.on(peer_messages.Output, self._on_output)
        self._remote = RemoteOutput(local, partial(self._end_job, loop=local.loop))

    def _on_output(self, peer: NodeId, message: peer_messages.Output) -> None:
        if self._remote is not None:
            self._remote.on_lines(peer)
        suffix = f", node {peer.hex()[:8]}"
        lines = [(label + suffix, is_stderr, text) for label, is_stderr, text in message.lines]
        self.show(message.job, lines)

    def add(self, worker: WorkerProcess, is_stderr: bool, lines: list[str]) -> None:
        """Collect lines that a worker has printed."""
        # Output of C code has no name, so use the last task's.
        default_name = worker.label or "worker"
        self.unsent.setdefault(self.job_of(worker.process), []).extend(
            (f"{name or default_name} {worker.pid}", is_stderr, text)
            for name, text in map(split, lines)
        )
        recent = self._recent.setdefault(worker.process, deque(maxlen=_RECENT_LINES_MAX))
        now = time.time()
        if len(recent) + len(lines) > _RECENT_LINES_MAX:
            knobs.reached("_RECENT_LINES_MAX")
        recent.extend(
            (now, name, is_stderr, _shortened(text))
            for name, text in map(split, lines[-_RECENT_LINES_MAX:])
            if not text.startswith(CONTROL_PREFIX)
        )
        self._recent.move_to_end(worker.process)
        if len(self._recent) > _RECENT_WORKERS_MAX:
            knobs.reached("_RECENT_WORKERS_MAX")
            self._recent.popitem(last=False)

    def on_provisional_report(self, worker: WorkerProcess, rpc: messages.ProvisionalReport) -> None:
        """Hold a report, or retract it."""
        texts = self._reports.setdefault(worker.process, _HeldReports(worker, {})).texts
        if not rpc.text:
            texts.pop(rpc.number, None)
            return
        texts[rpc.number], job = rpc.text, self.job_of(worker.process)
        if job and self._remote is not None and node_of(bytes.fromhex(job)) != self._node:
            self._remote.keep_alive(job, partial(self._holds_output, job))

    def on_partial_line(self, worker: WorkerProcess) -> None:
        """Have the node of a worker's driver ask for a line that may never get its newline."""
        job = self.job_of(worker.process)
        is_remote = job and node_of(bytes.fromhex(job)) != self._node
        if is_remote and self._remote:
            self._unfinished.setdefault(job, set()).add(worker)
            self._remote.keep_alive(job, partial(self._holds_output, job))

    def _holds_output(self, job: str) -> bool:
        if workers := {each for each in self._unfinished.pop(job, ()) if each.has_partial_line}:
            self._unfinished[job] = workers
        return bool(workers or self._workers_with_reports(job))

    def _workers_with_reports(self, job: str) -> list[ProcessId]:
        workers = (each for each, held in self._reports.items() if held.texts)
        return [each for each in workers if self.job_of(each) == job]

    def publish_reports(self, worker: ProcessId) -> None:
        """Treat the provisional reports of a worker as its output."""
        if (held := self._reports.pop(worker, None)) is not None and held.texts:
            self.add(held.worker, True, "".join(held.texts.values()).splitlines())

    async def _end_job(self, job: str, loop: Loop) -> None:
        """Publish a job's provisional reports, and send its collected and partial lines."""
        if self._workers_with_reports(job):
            await loop.sleep(POLL_S)  # The loop reads the retractions that are in its sockets.
            for worker in self._workers_with_reports(job):
                self.publish_reports(worker)
        for unfinished in self._unfinished.pop(job, ()):
            for pipe, buffer in unfinished.buffers.items():
                if lines := buffer.flush():
                    self.add(unfinished, pipe == unfinished.pipes[1], lines)
        self.flush()

    def warn(self, job: str, text: str) -> None:
        """Show a message of the node to a job's driver, or to all local drivers for ""."""
        self.unsent.setdefault(job, []).extend(("node", True, line) for line in text.splitlines())

    def recent(self, worker: ProcessId) -> Iterable[RecentLine]:
        """Return the last lines that a worker has printed."""
        return self._recent.get(worker, ())

    def flush(self) -> None:
        """Send the collected lines to their drivers."""
        gathered, self.unsent = self.unsent, {}
        for job, lines in gathered.items():
            if self._log is not None:
                self._log.write([line for line in lines if not _is_control(line)])
            driver_node = node_of(bytes.fromhex(job)) if job else self._node
            if driver_node != self._node and self._remote is not None:
                self._remote.send(job, lines)
            else:
                self.show(job, lines)

    def close(self) -> None:
        for worker in [*self._reports]:
            self.publish_reports(worker)
        self.flush()
        if self._remote is not None:
            self._remote.close()

    async def finish(self, driver: Process, loop: Loop) -> bool:
        """Send an exiting driver the rest of its job's output, and return the reply to GOODBYE."""
        job = driver.process_id.hex()
        await self._end_job(job, loop)
        if self._remote is not None and driver.details.get("log", True):
            for node in await self._remote.fetch_rest(job):
                note = f"node {node.hex()[:8]} does not answer, so lines may be missing"
                self.show(job, [("node", True, f"{note}: see its workers.log")])
        deadline = loop.now + IDLE_S
        while driver.control_channel.outbound_bytes and loop.now < deadline:
            await loop.sleep(POLL_S)
        self.flush_repeats(job)
        return True

    def show(self, job: str, lines: list[Line], *, option: str = "log") -> None:
        """Send lines to a job's local driver, unless it has turned `option` off."""
        if job and option == "log":
            lines = self._repeated.setdefault(job, RepeatedLines()).fold(lines)
            if not lines:
                return
        for driver in self._drivers.values():
            # Output of a worker without a job is about zray itself, so all drivers get it.
            if driver.details.get(option, True) and job in ("", driver.process_id.hex()):
                self._send_to(driver, lines)

    def flush_repeats(self, job: str = "") -> None:
        """Report the held repetitions and the dropped lines, for one job or for all."""
        for each in [job] if job else list(self._repeated):
            driver = self._drivers.get(bytes.fromhex(each))
            if driver is None:
                self._repeated.pop(each, None)
            elif each in self._repeated and (lines := self._repeated[each].flush()):
                self._send_to(driver, lines)
            elif driver.dropped_lines:
                self._send_to(driver, [])

    def _send_to(self, driver: Process, lines: list[Line]) -> None:
        if driver.control_channel.outbound_bytes > OUTPUT_BACKLOG_BYTES_MAX:
            knobs.reached("OUTPUT_BACKLOG_BYTES_MAX")
            driver.dropped_lines += len(lines)
            return
        if driver.dropped_lines:
            note = (
                f"{driver.dropped_lines} lines were dropped: the driver did not read them in time"
            )
            lines = [("node", True, note), *lines]
            driver.dropped_lines = 0
        self._sender.notify(driver.process_id, messages.Log(lines))


def _shortened(line: str) -> str:
    if len(line) <= _RECENT_LINE_LEN_MAX:
        return line
    knobs.reached("_RECENT_LINE_LEN_MAX")
    return line[: _RECENT_LINE_LEN_MAX - 1] + "…"
