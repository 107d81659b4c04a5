"""Runs the real code of journaled actors inside a simulated worker.

SimExecutionContext is the execution context for the real ActorExecutor, Recovery and
IdempotentCalls, and the journals are real files. The actors' only method appends a row and returns
its position, so a call never blocks. The worker can be killed at each step of the protocol
(crash_points.py).
"""

import fcntl
import threading
from collections.abc import Mapping
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import patch

from tests.offline import AllParts
from tests.sim import kernel
from tests.sim.process import ProcessExitError, Program, SimError, SimRef
from tests.sim.values import pack, unpack, user_error
from zray.actors import current_task
from zray.actors.early_ready import EarlyReady
from zray.actors.execution_context import ExecutionContext
from zray.actors.lifecycle.actor_executor import ActorExecutor
from zray.actors.recovery.idempotent_calls import IdempotentCalls
from zray.client import global_state
from zray.client.core_worker import CoreWorker
from zray.client.hooks import Hooks
from zray.client.job_state import JobState
from zray.client.task_context import Execution, ExecutionInfo
from zray.journal import journal, journal_reader
from zray.protocol import outcome
from zray.protocol.rows import ActorStart
from zray.serialization import blob
from zray.session.routes import ActorCall, ActorRoute

if TYPE_CHECKING:
    from tests.sim.runtime import SimHandle, SimRuntime
    from tests.sim.worker import SimWorker

_KINDS = {value: name for name, value in vars(journal_reader).items() if name.isupper()}
IDLE_S = 0.1
"""The idle time after which a worker reports which parent tasks have finished."""


class Rows:
    """The class of every journaled actor in the simulation: an ordered list of its calls."""

    def __init__(self, *_script: Any) -> None:
        self.rows: list[tuple[str, int]] = []

    def append(self, caller: str, number: int) -> int:
        """Append a row, and return its position."""
        self.rows.append((caller, number))
        return len(self.rows) - 1


class _Cells:
    """Wraps a journal's cells, so that a killed worker cannot write them while it unwinds."""

    def __init__(self, cells: Any, worker: SimWorker) -> None:
        self._cells = cells
        self._worker = worker

    def __getitem__(self, at: int) -> int:
        return cast("int", self._cells[at])

    def __setitem__(self, at: int, value: int) -> None:
        self._worker.reaches("cell")
        self._worker.raise_if_killed()
        self._cells[at] = value


class SimJournal(journal.Journal):
    """A real journal with crash points around each write."""

    worker: SimWorker
    """The worker whose actor is starting."""

    def __init__(self, path: str, *, create: bool) -> None:
        self._writer = self.worker
        super().__init__(path, create=create)
        self._writer.journals.append(self)

    def unlock(self) -> None:
        """Release the file's lock, as the death of its process does."""
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)

    def _open_cells(self) -> None:
        super()._open_cells()
        self._watch_cells()

    def _watch_cells(self) -> None:
        cells: Any = _Cells(self.cells, self._writer)
        self.cells = cells

    def append(self, kind: int, data: bytes) -> int:
        name = "checkpoint" if kind == journal_reader.CHECKPOINT else "publish"
        self._writer.reaches(f"{name}: before")
        self._writer.raise_if_killed()
        self._writer.world.log(f"    {self._writer.name} writes {_KINDS[kind]}, {len(data)} bytes")
        begin = super().append(kind, data)
        self._writer.reaches(f"{name}: after")
        return begin

    def start_at(self, begin: int) -> None:
        self._writer.reaches("cut: before")
        self._writer.raise_if_killed()
        super().start_at(begin)
        if type(self.cells) is memoryview:
            self._watch_cells()
        self._writer.reaches("cut: after")


def open_journal(path: str, *, create: bool) -> journal.Journal:
    """Open the journal of an actor, in a model of a worker or in a real one."""
    return (SimJournal if kernel.running.thread is None else journal.Journal)(path, create=create)


class _Values:
    """A codec for arguments and results that are only numbers and strings."""

    kept = ()

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        del writable
        return tuple(unpack(data)), {}

    def make_outcome(
        self, value: Any, _client: bytes, _number: int, _method="", **_options
    ) -> bytes:
        return blob.to_bytes(blob.encode(value))

    def make_error(self, error: BaseException, _where: str) -> bytes:
        return user_error(type(error).__name__)


class _Notes:
    """Records the callers of each actor, which the node reads after the worker's death."""

    def __init__(self, worker: SimWorker) -> None:
        self._worker = worker
        self._slots: list[tuple[bytes, bytes]] = []
        self.numbers = self

    def mark_open(self, call, *, is_open):
        pass

    def open(self, actor: bytes, caller: bytes) -> int:
        self._slots.append((actor, caller))
        self[len(self._slots) - 1] = 0
        return len(self._slots) - 1

    def __getitem__(self, slot: int) -> int:
        actor, caller = self._slots[slot]
        return self._worker.begun[actor][caller]

    def __setitem__(self, slot: int, number: int) -> None:
        actor, caller = self._slots[slot]
        self._worker.begun.setdefault(actor, {})[caller] = number


class _Runtime(AllParts):
    """Adapts a simulated worker to the part of CoreWorker that the journal code uses."""

    node_died = None
    reads = 0

    def __init__(self, worker: SimWorker) -> None:
        self._worker = worker
        self.process = worker.identity
        self.transport, self.notify = worker.peers, worker.call
        self.garbage = worker.session.references.garbage
        self.directory, self.welcome = worker.own_node.directory, {}
        self.objects = SimpleNamespace(before_result=None, read_held=lambda _object_id: None)
        self.call_timers = SimpleNamespace(timers={}, paused=threading.RLock)
        self.functions = SimpleNamespace(put=lambda _digest, _code: None)  # See load_code().
        self.actors, self.job = SimpleNamespace(call=self._call_actor), JobState()
        self.control_handlers: dict[int, Any] = {}
        self.hooks = Hooks(before_wait=worker.send_step)
        self.alarms: dict[Any, float] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._worker, name)

    def set_alarm(self, _callback: Any, _at: float) -> None:
        """Do nothing. test_dead_callers.py has the scenarios of a worker's alarms."""

    def arm_late(self) -> None:
        """Do nothing. The model flushes after each step."""

    def hand_over(self, *_ending: Any, **_more: Any) -> None:
        """Do nothing. tests/property/test_kept_calls_machine.py has the model of a handover."""

    def _call_actor(self, route: ActorRoute, method: str | bytes, *rest: Any) -> int:
        """Call an actor with numbers and strings as arguments."""
        return call_rows(self._worker, route, method, *rest)


class SimExecutionContext(ExecutionContext):
    """The execution context that a simulated worker gives to the real actor code."""

    load_error = None

    def __init__(self, worker: SimWorker) -> None:
        # Skip the real constructor, which sets up shared memory, events and the main thread.
        self.worker = worker
        runtime = _Runtime(worker)
        self.runtime = cast("CoreWorker", runtime)
        self.control_handlers = runtime.control_handlers
        self.started_calls = cast("Any", _Notes(worker))
        self.queue = worker.queue
        self.dequeue_lock = threading.Lock()
        self.outbound = worker.outbound
        self.early_ready = EarlyReady(self.outbound)
        self.events = cast("Any", SimpleNamespace(span=None, record=lambda *_all, **_more: None))
        self.values = cast("Any", _Values())
        self.streams = cast("Any", SimpleNamespace())
        self.main_thread = threading.get_ident()
        self.exiting = None
        self.shared = False
        self.journaled = None
        self.actors = ActorExecutor(self)
        self.repeatable = IdempotentCalls(self)

    @property
    def has_sent_all(self) -> bool:
        worker = self.worker
        waits = self.outbound.unsent or worker.session.outbox.messages
        return not waits and not worker.world.has_in_flight(worker.identity)

    def load_code(self, _identity: bytes) -> Any:
        return Rows

    def report_failure(self, label: str, error: BaseException) -> None:
        raise AssertionError(f"{label} raised an exception") from error

    def expose_resources(self, _resources: Mapping[str, int], gpus: list[str]) -> None:
        assert not gpus

    def crash(self, status: int) -> None:
        raise AssertionError(f"unexpected sys.exit({status}) in a method")

    def start_slice(self, _span: Any) -> None:
        """End the slice at once, so that the worker may flush or crash between any two calls."""
        self.slice_end = 0.0

    def flush_if_due(self, _stretch: Any = None, *, more: bool = False) -> None:
        del more

    def run_exit_functions(self) -> None:
        """Do nothing, because the real process does not exit."""

    def propagates(self, _error: BaseException) -> bool:
        return False

    def request_exit(self, _reason: str) -> None:
        self.worker.exiting = True

    # -- actors ----------------------------------------------------------------------------------

    def start(self, start: ActorStart) -> None:
        """Start one incarnation of an actor, and check its recovered state."""
        worker = self.worker
        SimJournal.worker = worker
        worker.reaches("start: before")
        worker.raise_if_killed()
        with (
            patch.object(global_state, "_runtime", self.runtime),
            # This simulation has no handles and no topics.
            patch("zray.compat.legacy_revivals.adopt_earlier_ids"),
            patch("zray.actors.recovery.subscriptions.StoredSubscriptions", return_value=None),
        ):
            self.actors.start(start)
        worker.raise_if_killed()
        instance = self.actors.instances.get(start.actor)
        if instance is not None and instance.error is None:
            if name := start.spec.name:
                worker.world.reply_oracle.holds_name(start.actor, name)
            worker.world.reply_oracle.begins(start.actor, instance.value.rows)
        worker.reaches("start: after")

    # -- tasks that call actors ------------------------------------------------------------------

    def rows_of_task(self, handle: SimHandle, script: dict[str, Any]) -> Program:
        """Append rows to an actor from the current task, then crash if the script says so."""
        worker, who = self.worker, f"task {script['id']}"
        assert worker.current is not None
        running = Execution(*worker.current, "task", ExecutionInfo({}, []))
        refs: list[SimRef] = []
        for number in range(1, script["rows"] + 1):
            current_task.main = running
            try:
                other_value = (handle.route, "append", 1, (who, number), {}, -1, handle)
                refs.append(SimRef(worker, self.repeatable.call(*other_value)))
            finally:
                current_task.main = None
            if script["waits"]:
                yield from add_reply(worker, handle, (who, number, refs[-1]))
        if not script["waits"]:
            worker.submitted()
            for number, ref in enumerate(refs, start=1):
                yield from add_reply(worker, handle, (who, number, ref))
        attempts, key = worker.world.attempts, -script["id"]
        if script["falls"] > attempts.get(key, 0):
            attempts[key] = attempts.get(key, 0) + 1
            worker.crash_from_within(who)

    def report_if_idle(self) -> None:
        """Report the finished parent tasks if the worker is idle."""
        if self.repeatable.has_unreported and not self.queue.items and self.worker.current is None:
            self.repeatable.report_finished()


def call_rows(process: SimRuntime, route: ActorRoute, method: str | bytes, *rest: Any) -> int:
    """Mirror ActorClient.call(), with numbers and strings as arguments."""
    returns, args, _kwargs, retries, keep, *_deadline = rest
    session = process.session
    number = session.tasks.take_numbers()
    data = pack(list(args))
    session.actors.call(route, ActorCall(number, method, returns, data, keep, retries))
    return number


def add_reply(process: SimRuntime, handle: SimHandle, call: tuple[str, int, SimRef]) -> Program:
    """Wait for a call's reply and pass it to the oracle. Raises SimError if the call failed."""
    who, number, ref = call
    yield from process.await_keys([ref.key])
    result = process.results[ref.key]
    if result[0] == outcome.ERROR:
        raise SimError(process.error(ref.id, result).kind)
    process.world.reply_oracle.replied(handle.route.actor, (who, number), blob.decode(result))


__all__ = ["ProcessExitError", "SimExecutionContext", "add_reply", "call_rows"]
