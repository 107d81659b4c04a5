"""What workers print, on its way to the drivers they work for.

What    Lines are gathered in a wake and sent at its end: to the log of a node that stays, to the
        drivers of their job here, or to the job's home. A driver that does not read loses lines,
        and is told how many.
Never   keeps lines for a driver beyond its bound.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from zray.protocol import messages, peer_messages
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import OUTPUT_BACKLOG_BYTES_MAX
from zray.protocol.log_lines import MARK, split

from .log_rotation import OutputLog
from .registry import Process
from .sender import Post
from .worker_pool import WorkerProcess

# Equal lines that follow each other: one line, and how many there were.
#
# What    RepeatedLines shows the first of them at once and counts the others, whichever worker
# prints         them, until another line comes or somebody wants to know.
# Never   loses a line: what is not shown is in the count.

Line = tuple[str, bool, str]
"""Who has printed it, whether to stderr, and the text."""


class RepeatedLines:
    """What the workers of one program have printed last."""

    def __init__(self) -> None:
        self._last: Line | None = None
        self._more = 0
        """Equal lines since the last one was shown."""

    def fold(self, lines: list[Line]) -> list[Line]:
        """Return what there is to show of new lines."""
        shown: list[Line] = []
        for line in lines:
            _label, _is_stderr, text = line
            is_text = text.strip() and not text.startswith(MARK)
            if self._last is not None and _said(line) == _said(self._last) and is_text:
                self._last = line
                self._more += 1
                continue
            shown += (*self.counted(), line)
            self._last = line
        return shown

    def counted(self) -> list[Line]:
        """Return the line that stands for those that were not shown, if there are any."""
        more, self._more = self._more, 0
        if not more or self._last is None:
            return []
        who, is_stderr, text = self._last
        return [(who, is_stderr, text if more == 1 else f"{text} [{more} times more]")]


def _said(line: Line) -> tuple[str, bool, str]:
    """Return what equal lines have in common: a worker's pid stands behind the last blank."""
    who, is_stderr, text = line
    return who.rpartition(" ")[0], is_stderr, text


class PrintedLines:
    """The lines of one node's workers.

    Args:
        node: whose workers they are.
        post: to its drivers, and to other nodes.
        drivers: of this node.
        job_of: returns the job of a worker in hex, "" for none.
        log: of a node that stays; None: it has none.
    """

    def __init__(
        self,
        node: NodeId,
        post: Post,
        drivers: Mapping[ProcessId, Process],
        *,
        job_of: Callable[[ProcessId], str],
        log: OutputLog | None,
    ) -> None:
        self._node = node
        self._post = post
        self._drivers = drivers
        self._job_of = job_of
        self._log = log
        self.gathered: dict[str, list[Line]] = {}
        """By job."""
        self._repeated: dict[str, RepeatedLines] = {}
        """By job, of those whose driver is here."""

    def add(self, worker: WorkerProcess, is_stderr: bool, lines: list[str]) -> None:
        """A worker has printed this."""
        others = worker.label or "worker"  # C code says no name: the node knows what it sent last.
        self.gathered.setdefault(self._job_of(worker.process), []).extend(
            (f"{name or others} {worker.pid}", is_stderr, text) for name, text in map(split, lines)
        )

    def send(self) -> None:
        """Send what was gathered to the drivers it is for."""
        gathered, self.gathered = self.gathered, {}
        for job, lines in gathered.items():
            if self._log is not None:
                self._log.write(lines)
            home = node_of(bytes.fromhex(job)) if job else self._node
            if home != self._node:
                self._post.send(home, peer_messages.OUTPUT, job, lines)
            else:
                self.show(job, lines)

    def show(self, job: str, lines: list[Line], *, option: str = "log") -> None:
        """Send lines to a job's driver, those of no job to all, unless an option of it is off."""
        if job and option == "log":
            lines = self._repeated.setdefault(job, RepeatedLines()).fold(lines)
            if not lines:
                return
        for driver in self._drivers.values():
            # A worker that serves no job yet prints of zray's own trouble: all hear it.
            if driver.details.get(option, True) and job in ("", driver.identity.hex()):
                self._tell(driver, lines)

    def count(self, job: str = "") -> None:
        """Say how often lines were repeated since somebody asked: of a job, or of all."""
        for each in [job] if job else list(self._repeated):
            driver = self._drivers.get(bytes.fromhex(each))
            if driver is None:
                self._repeated.pop(each, None)
            elif each in self._repeated and (lines := self._repeated[each].counted()):
                self._tell(driver, lines)

    def _tell(self, driver: Process, lines: list[Line]) -> None:
        if driver.lifeline.outbound_bytes > OUTPUT_BACKLOG_BYTES_MAX:
            driver.dropped_lines += len(lines)
            return
        if driver.dropped_lines:
            note = (
                f"{driver.dropped_lines} lines were dropped: the driver did not read them in time"
            )
            lines = [("node", True, note), *lines]
            driver.dropped_lines = 0
        self._post.tell(driver.identity, messages.LOG, lines)
