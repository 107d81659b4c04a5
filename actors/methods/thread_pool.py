"""Threads for actors whose synchronous methods run at the same time.

What    Each group of an actor has threads of its own, which take its calls in turn. They stay as
        long as the actor lives: what its methods keep there (threading.local(), a connection to
        SQLite) is there the next time. Where thousands of actors may share this process, a group
        has as many as it needs at once, and those of a larger group end when they are idle.
Never   starts calls of one group out of order, or holds back a result while a thread is idle.
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable
from math import inf

from zray.client.task_context import Execution
from zray.net.retry import start_thread

from .. import current_task
from ..work_queue import ActorCall
from .call_executor import CallRunner
from .instance import Group, Instance

_IDLE_S = 5.0
_IN_TURN_MAX = 64
"""So many threads of a group take calls in turn; more begin only where all are busy."""
_Job = tuple[Instance, Group, ActorCall]


class _Worker:
    """One thread and the place where it is handed its next call."""

    __slots__ = ("inbox",)

    def __init__(self) -> None:
        self.inbox: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        """None: end."""


class _Pool:
    """The threads of one group."""

    __slots__ = ("idle", "workers")

    def __init__(self) -> None:
        self.workers: list[_Worker] = []
        self.idle: deque[_Worker] = deque()
        """The one that has been idle for longest first."""


class Threads:
    """The threads of one worker process, whatever actor they serve.

    Args:
        runner: of the calls.
        call_ended: told of each that was taken and has ended.
    """

    def __init__(self, runner: CallRunner, call_ended: Callable[[Instance], None]) -> None:
        self._runner = runner
        self._call_ended = call_ended
        self._lock = threading.Lock()
        self._pools: dict[Group, _Pool] = {}
        self._running: dict[tuple[bytes, int], Execution] = {}
        self._waiting: dict[tuple[bytes, int], ActorCall] = {}

    def submit(self, instance: Instance, call: ActorCall) -> None:
        """Take a call; it begins when its group has room."""
        try:
            group = instance.groups[instance.method(call.method).group]
        except BaseException as error:
            self._runner.failed(instance, call, instance.running, "", error)
            self._call_ended(instance)
            return
        with self._lock:
            if group.running >= group.limit:
                group.waiting.append(call)
                self._waiting[(call.client, call.number)] = call
                return
            group.running += 1
            self._runner.begins(instance, call)
            self._begin((instance, group, call))

    def _begin(self, job: _Job) -> None:
        _instance, group, _call = job
        pool = self._pools.get(group)
        if pool is None:
            pool = self._pools[group] = _Pool()
        in_turn = 1 if self._runner.workplace.shared else min(group.limit, _IN_TURN_MAX)
        if pool.idle and len(pool.workers) >= in_turn:
            pool.idle.popleft().inbox.put(job)
            return
        worker = _Worker()
        worker.inbox.put(job)
        thread = threading.Thread(
            target=self._serve, args=(worker,), name="zray-method", daemon=True
        )
        try:
            start_thread(thread, 0.0 if pool.idle else inf)
        except OSError:
            pool.idle.popleft().inbox.put(job)  # The system gives no more threads.
        else:
            pool.workers.append(worker)

    def _serve(self, worker: _Worker) -> None:
        job: _Job | None = worker.inbox.get()
        while job is not None:
            self._run(*job)
            job = self._next(worker, *job)

    def _run(self, instance: Instance, group: Group, call: ActorCall) -> None:
        runner = self._runner
        execution = Execution(call.client, call.number, "", instance.place)
        key = (call.client, call.number)
        self._running[key] = execution
        current_task.local.set(execution)
        try:
            if not instance.ended and not (runner.cancelled and runner.was_cancelled(call)):
                runner.execute(instance, call, execution)
        finally:
            del self._running[key]
            current_task.local.set(None)
        workplace = runner.workplace
        if workplace.outbound.unsent and not group.waiting:
            workplace.runtime.sender.flush()
        else:
            workplace.linger(more=True)
        self._call_ended(instance)

    def _next(
        self, worker: _Worker, instance: Instance, group: Group, _call: ActorCall
    ) -> _Job | None:
        """Return what this thread runs next: of its group, else what anybody hands it."""
        with self._lock:
            if group.waiting:
                call = group.waiting.popleft()
                self._waiting.pop((call.client, call.number), None)
                self._runner.begins(instance, call)
                return instance, group, call
            group.running -= 1
            pool = self._pools.get(group)
            if pool is None:
                return None  # The actor has ended.
            pool.idle.append(worker)
        if group.limit == 1 or not self._runner.workplace.shared:
            return worker.inbox.get()
        try:
            return worker.inbox.get(timeout=_IDLE_S)
        except queue.Empty:
            with self._lock:
                if worker in pool.idle:
                    pool.idle.remove(worker)
                    pool.workers.remove(worker)
                    return None
            return worker.inbox.get()  # Handed over in this very moment.

    # -- from other threads ------------------------------------------------------------------------

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Mark a running call as cancelled: a thread can't be interrupted, it may look itself."""
        execution = self._running.get((client, number))
        if execution is not None:
            execution.cancel(number)
        return execution

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        """Return a call that has been taken and has not begun."""
        return self._waiting.get((client, number))

    def waiting(self) -> list[ActorCall]:
        """Return the calls that wait for room in their group (any thread)."""
        return list(self._waiting.values())

    def abandon(self, instance: Instance) -> None:
        """The actor has ended: its waiting calls go; those that run can't be stopped."""
        with self._lock:
            for group in instance.groups.values():
                for call in group.waiting:
                    self._waiting.pop((call.client, call.number), None)
                group.waiting.clear()
                pool = self._pools.pop(group, None)
                for worker in pool.idle if pool is not None else ():
                    worker.inbox.put(None)

    @property
    def busy(self) -> int:
        """How many calls run."""
        return len(self._running)
