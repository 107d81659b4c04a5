"""Thread pools for actors whose synchronous methods run concurrently.

Each concurrency group has its own threads, which take its calls round-robin and in order. They live
as long as the actor, so thread-local state such as a SQLite connection survives between calls. In a
shared worker, which may have thousands of actors, a group gets threads only on demand, and a group
with a limit above one loses them when they are idle. A thread flushes its results before it becomes
idle.
"""

import queue
import threading
from collections import deque
from math import inf

from zray.client.task_context import Execution
from zray.net.retry import start_thread
from zray.protocol import knobs

from .. import current_task
from ..actor_call import ActorCall
from .dispatcher import Dispatcher
from .instance import Instance
from .mailbox import Group

_IDLE_S = 5.0
_ROUND_ROBIN_MAX = knobs.tunes(64, tiny=1)
"""The most threads that a group uses round-robin. More start only if all are busy."""
_Handoff = queue.SimpleQueue[ActorCall | None]
"""The queue through which one thread gets its next call. None makes the thread exit."""


class _Pool:
    """The threads of one group."""

    __slots__ = ("idle", "size", "unassigned")

    def __init__(self) -> None:
        self.size = 0
        self.idle: deque[_Handoff] = deque()
        """The idle threads, longest idle first."""
        self.unassigned: deque[ActorCall] = deque()
        """Calls for the threads that have freed their slots and are about to become idle."""


class ThreadPools:
    """The thread pools of all actors in one worker."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher, self._context = dispatcher, dispatcher.context
        self._lock = threading.Lock()
        self._pools: dict[Group, _Pool] = {}

    def dispatch(self, instance: Instance) -> None:
        for group in instance.mailbox.groups.values():
            while (call := self._dispatcher.take(instance, group)) is not None:
                with self._lock:
                    if not instance.ended:
                        self._assign(instance, group, call)

    def abandon(self, instance: Instance) -> None:
        """End the idle threads of an actor. A running thread cannot be stopped."""
        with self._lock:
            for group in instance.mailbox.groups.values():
                pool = self._pools.pop(group, None)
                for handoff in pool.idle if pool is not None else ():
                    handoff.put(None)

    def _assign(self, instance: Instance, group: Group, call: ActorCall) -> None:
        pool = self._pools.get(group)
        if pool is None:
            pool = self._pools[group] = _Pool()
        round_robin = 1 if self._context.shared else min(group.limit, _ROUND_ROBIN_MAX)
        if pool.idle and pool.size >= round_robin:
            pool.idle.popleft().put(call)
            return
        if pool.size >= group.limit:
            pool.unassigned.append(call)
            return
        handoff = _Handoff()
        handoff.put(call)
        thread = threading.Thread(
            target=self._serve, args=(instance, group, handoff), name="zray-method", daemon=True
        )
        try:
            start_thread(thread, 0.0 if pool.idle else inf)
        except OSError:
            pool.idle.popleft().put(call)  # The system is out of threads.
        else:
            pool.size += 1

    def _serve(self, instance: Instance, group: Group, handoff: _Handoff) -> None:
        dispatcher, context, call = self._dispatcher, self._context, handoff.get()
        while call is not None:
            running = Execution(call.client, call.number, "", instance.info)
            running.thread = threading.get_ident()
            current_task.local.set(running)
            if not instance.mailbox.is_closed:
                dispatcher.calls.execute(instance, call, running)
            current_task.local.set(None)
            if context.outbound.unsent and not group.waiting:
                context.runtime.sender.flush()
            else:
                context.flush_if_due(more=True)
            call = dispatcher.take(instance, group, call) or self._wait(group, handoff)

    def _wait(self, group: Group, handoff: _Handoff) -> ActorCall | None:
        """Wait for this thread's next call. None makes the thread exit."""
        if self._context.outbound.unsent:
            self._context.runtime.sender.flush()
        with self._lock:
            pool = self._pools.get(group)
            if pool is None:
                return None  # The actor has ended.
            if pool.unassigned:
                return pool.unassigned.popleft()
            pool.idle.append(handoff)
        if group.limit == 1 or not self._context.shared:
            return handoff.get()
        try:
            return handoff.get(timeout=_IDLE_S)
        except queue.Empty:
            with self._lock:
                if handoff in pool.idle:
                    pool.idle.remove(handoff)
                    pool.size -= 1
                    return None
            return handoff.get()  # A call was assigned just after the timeout.
