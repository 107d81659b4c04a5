"""Thread pools for actors whose synchronous methods run concurrently.

Each concurrency group has its own threads, which take its calls round-robin and in order. They live
as long as the actor, so thread-local state such as a SQLite connection survives between calls. In a
shared worker, which may have thousands of actors, a group gets threads only on demand, and a group
with a limit above one loses them when they are idle. A thread flushes its results before it becomes
idle.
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
from .call_executor import CallExecutor
from .instance import ConcurrencyGroup, Instance

_IDLE_S = 5.0
_ROUND_ROBIN_MAX = 64
"""The most threads that a group uses round-robin. More start only if all are busy."""
_Job = tuple[Instance, ConcurrencyGroup, ActorCall]


class _PoolThread:
    """One pool thread, and the queue through which it gets its next call."""

    __slots__ = ("inbox",)

    def __init__(self) -> None:
        self.inbox: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        """None makes the thread exit."""


class _Pool:
    """The threads of one group."""

    __slots__ = ("idle", "workers")

    def __init__(self) -> None:
        self.workers: list[_PoolThread] = []
        self.idle: deque[_PoolThread] = deque()
        """The idle threads, longest idle first."""


class ThreadPools:
    """The thread pools of all actors in one worker.

    Args:
        call_ended: called after each submitted call has finished.
    """

    def __init__(self, executor: CallExecutor, call_ended: Callable[[Instance], None]) -> None:
        self._executor = executor
        self._call_ended = call_ended
        self._lock = threading.Lock()
        self._pools: dict[ConcurrencyGroup, _Pool] = {}
        self._running: dict[tuple[bytes, int], Execution] = {}
        self._waiting: dict[tuple[bytes, int], ActorCall] = {}

    def submit(self, instance: Instance, call: ActorCall) -> None:
        """Accept a call, which starts as soon as its group is below its limit."""
        try:
            group = instance.groups[instance.method(call.method).group]
        except BaseException as error:
            self._executor.handle_error(instance, call, instance.running, "", error)
            self._call_ended(instance)
            return
        with self._lock:
            if group.running >= group.limit:
                group.waiting.append(call)
                self._waiting[(call.client, call.number)] = call
                return
            group.running += 1
            self._executor.record_start(instance, call)
            self._dispatch((instance, group, call))

    def _dispatch(self, job: _Job) -> None:
        _instance, group, _call = job
        pool = self._pools.get(group)
        if pool is None:
            pool = self._pools[group] = _Pool()
        round_robin = 1 if self._executor.context.shared else min(group.limit, _ROUND_ROBIN_MAX)
        if pool.idle and len(pool.workers) >= round_robin:
            pool.idle.popleft().inbox.put(job)
            return
        worker = _PoolThread()
        worker.inbox.put(job)
        thread = threading.Thread(
            target=self._serve, args=(worker,), name="zray-method", daemon=True
        )
        try:
            start_thread(thread, 0.0 if pool.idle else inf)
        except OSError:
            pool.idle.popleft().inbox.put(job)  # The system is out of threads.
        else:
            pool.workers.append(worker)

    def _serve(self, worker: _PoolThread) -> None:
        job: _Job | None = worker.inbox.get()
        while job is not None:
            self._run(*job)
            job = self._next(worker, *job)

    def _run(self, instance: Instance, group: ConcurrencyGroup, call: ActorCall) -> None:
        executor = self._executor
        execution = Execution(call.client, call.number, "", instance.place)
        key = (call.client, call.number)
        self._running[key] = execution
        current_task.local.set(execution)
        try:
            is_skipped = (executor.cancelled or call.deadline) and executor.must_skip(call)
            if not (instance.ended or is_skipped):
                executor.execute(instance, call, execution)
        finally:
            del self._running[key]
            current_task.local.set(None)
        context = executor.context
        if context.outbound.unsent and not group.waiting:
            context.runtime.sender.flush()
        else:
            context.flush_if_due(more=True)
        self._call_ended(instance)

    def _next(
        self, worker: _PoolThread, instance: Instance, group: ConcurrencyGroup, _call: ActorCall
    ) -> _Job | None:
        """Return this thread's next call, waiting for one if necessary; None makes it exit."""
        with self._lock:
            if group.waiting:
                call = group.waiting.popleft()
                self._waiting.pop((call.client, call.number), None)
                self._executor.record_start(instance, call)
                return instance, group, call
            group.running -= 1
            pool = self._pools.get(group)
            if pool is None:
                return None  # The actor has ended.
            pool.idle.append(worker)
        if group.limit == 1 or not self._executor.context.shared:
            return worker.inbox.get()
        try:
            return worker.inbox.get(timeout=_IDLE_S)
        except queue.Empty:
            with self._lock:
                if worker in pool.idle:
                    pool.idle.remove(worker)
                    pool.workers.remove(worker)
                    return None
            return worker.inbox.get()  # A call was assigned just after the timeout.

    # -- from other threads ------------------------------------------------------------------------

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Mark a running call as cancelled. A thread cannot be interrupted, but it may check."""
        execution = self._running.get((client, number))
        if execution is not None:
            execution.cancel(number)
        return execution

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        return self._waiting.get((client, number))

    def waiting(self) -> list[ActorCall]:
        """Return the submitted calls that have not started (any thread)."""
        return list(self._waiting.values())

    def abandon(self, instance: Instance) -> None:
        """Drop an ended actor's waiting calls and idle threads. Running calls cannot be stopped."""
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
        """The number of running calls."""
        return len(self._running)
