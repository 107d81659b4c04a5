"""Fakes that replace a worker's sockets and processes in unit tests.

FakeRuntime has a real Session whose outbox is never sent. Each wait consumes the arrivals that the
test has queued.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from tests.offline import AllParts
from tests.wire import plain
from zray.actors.process.worker_process import WorkerProcess
from zray.actors.runtime_env.activation import ActiveRuntimeEnv
from zray.actors.work_queue import LoadedTaskClass, TaskRange
from zray.client.core_worker import CoreWorker
from zray.client.hooks import Hooks
from zray.client.job_state import JobState
from zray.client.lineage_reporter import LineageReporter
from zray.interrupts.locks import OwnedRLock
from zray.protocol.specs import TaskSpec
from zray.session.session import Session
from zray.store.started_calls import StartedCallsWriter

ME, NODE, CALLER, OTHER = b"a-worker", b"the-node", b"a-caller", b"somebody"


class FakeRuntime(AllParts):
    """A worker's runtime without a socket."""

    def __init__(self) -> None:
        self.process, self.node = ME, NODE
        self.lock = threading.RLock()
        self.session = Session(ME, NODE, lambda what, reason: b"\x02" + what.encode())
        self.welcome: dict[str, Any] = {"resources": {}, "device_variables": {}}
        self.transport = SimpleNamespace(backlog_bytes=0, unsent_bytes={}, send=self.send)
        self.hooks, self.job = Hooks(), JobState()
        self.flushed = 0
        self.flush_began = 0.0
        self.sent: list[tuple[Any, ...]] = []
        self.forwarded: list[bytes] = []
        self.unsent: tuple[Any, ...] = (self.session.outbox.calls, self.session.outbox.messages)
        self.send_lock = OwnedRLock()
        self.queue = SimpleNamespace(prefetches=[])
        self.arrivals: deque[Callable[[], object]] = deque()
        self.cancelled: list[tuple[int, bool]] = []
        self.tasks = self
        self.lineage = LineageReporter(self, self)
        self.armed = 0
        self.alarms: dict[Callable[[], None], float] = {}
        self.control_handlers: dict[type, Callable[[Any], None]] = {}

    def send(
        self, peer: bytes, header: bytes, payloads: Sequence[bytes], then: Callable[[int], object]
    ) -> None:
        """Record in ``sent`` a message that bypasses the outbox."""
        then(0)
        kind, *fields = plain(header)
        self.sent.append((peer, kind, fields, payloads))

    def arm_late(self) -> None:
        self.armed = 2

    def flush(self) -> None:
        self.flushed += 1

    def set_alarm(self, _callback: Callable[[], None], _at: float) -> None:
        """Do nothing, because the fake has no timers."""

    def report_in(self, _seconds: float) -> None:
        """Do nothing, because the fake has no timers."""

    def read_in_background(self) -> None:
        """Do nothing, because messages arrive only in a wait."""

    def wait_until(self, ready: Callable[[], bool]) -> bool:
        """Run queued arrivals until the condition holds."""
        while not ready():
            assert self.arrivals, "the wait would hang: no more messages will arrive"
            self.arrivals.popleft()()
        return True

    def cancel_number(
        self, number: int, *, force: bool = False, recursive: bool, is_implicit: bool = False
    ) -> None:
        assert not force, "a recursive cancel never kills"
        self.cancelled.append((number, recursive))

    def left(self) -> list[tuple[Any, ...]]:
        """Return (peer, kind, fields, payloads) of the messages in the outbox, and empty it."""
        outbox = self.session.outbox
        queued, outbox.messages = outbox.messages, []
        found = []
        for peer, header, payloads in queued:
            kind, *fields = plain(header)
            found.append((peer, kind, fields, payloads))
        return found


def workplace_of(runtime: FakeRuntime) -> WorkerProcess:
    """Return a worker context with a progress record that no node reads."""
    return WorkerProcess(
        cast(CoreWorker, runtime), StartedCallsWriter(-1, -1), ActiveRuntimeEnv("", {})
    )


def task_class(returns: int = 1) -> LoadedTaskClass:
    """Return a task class as the node registers it."""
    return LoadedTaskClass(TaskSpec(b"function", "f", {"CPU": 10_000}, returns, 0, None, 0))


def task_range(
    low: int = 0,
    high: int = 10,
    *,
    client: bytes = CALLER,
    first: int = 100,
    count: int = 10,
    direct: bool = False,
    returns: int = 1,
) -> TaskRange:
    """Return items [low, high) of a batch of ``count`` tasks that starts at task ``first``."""
    return TaskRange(
        client, task_class(returns), first, count, low, high, 0, b"payload", [], direct=direct
    )
