"""Measures the free memory of the node and the memory of each worker, for the OOM policy.

It samples with every sweep of the node, and more often as free memory shrinks.
"""

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import TYPE_CHECKING

from .processes.jobs import job_of
from .processes.worker_pool import private_bytes
from .scheduling.oom_policy import reserve_of
from .scheduling.scheduler import Scheduler
from .state_api.recent_counts import RECENT_S

if TYPE_CHECKING:
    from zray.protocol.specs import ActorSpec
    from zray.store.available_memory import AvailableMemory

    from .processes.registry import Process
    from .processes.worker_pool import WorkerPool

SWEEP_S = 0.5
"""The interval of the node's sweep, which takes a sample anyway."""


class MemoryMonitor:
    """The memory monitor of one node.

    Args:
        available_memory: reads the memory that the host and its cgroups have left.
        limit_bytes: the limit for all workers together, or 0 for none.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        workers: WorkerPool,
        available_memory: AvailableMemory,
        *,
        limit_bytes: int = 0,
        drivers: Callable[[], Iterable[Process]] = tuple,
    ) -> None:
        self._scheduler = scheduler
        self._workers = workers
        self._available_memory = available_memory
        self._limit_bytes = limit_bytes
        self.due = inf
        """The time of the next sample. Infinity means the next sweep."""
        self._drivers = drivers
        self._left_bytes = self._tightest_bytes = 0
        """The free memory under the tightest limit, and that limit, at the last sample."""
        self._killed_at, self._largest_at_kill = -inf, ""
        scheduler.oom_policy.on_kill = self._on_kill

    def actor_starts(self, process: bytes, spec: ActorSpec, incarnation: int) -> None:
        """Record the name and the request of an actor, if its worker is on this node."""
        if (worker := self._workers.by_process.get(process)) is not None:
            worker.label = spec.class_name
            self._scheduler.oom_policy.actor_starts(process, spec, incarnation)

    def sample(self, now: float) -> None:
        """Measure the memory and pass the result to the OOM policy."""
        scheduler, self.due = self._scheduler, inf
        limits = [
            (each.left_bytes, each.limit_bytes) for each in self._available_memory.headrooms()
        ]
        if self._limit_bytes:
            used = sum(self._sizes(self._workers.by_process).values())
            limits.append((self._limit_bytes - used, self._limit_bytes))
        if not limits:
            return
        left, limit = min(limits, key=lambda each: each[0] - reserve_of(each[1]))
        self._left_bytes, self._tightest_bytes = left, limit
        watched = scheduler.oom_policy.workers_to_measure(left, limit)
        was_holding_back = scheduler.state.memory_is_low or scheduler.oom_policy.has_held_back
        interval_s = scheduler.oom_policy.on_sample(left, limit, self._sizes(watched), now)
        self.due = now + interval_s if interval_s < SWEEP_S else inf
        if was_holding_back and not scheduler.state.memory_is_low:
            scheduler.schedule()

    def problems(self, now: float) -> Iterator[str]:
        """Name the process that has the memory, during a shortage and shortly after a kill."""
        if now < self._killed_at + RECENT_S:
            yield f"a worker was stopped for lack of memory, while {self._largest_at_kill}"
        elif self._left_bytes < (reserve := reserve_of(self._tightest_bytes)):
            size, name = self._largest()
            if size > reserve:  # Otherwise other programs have the memory.
                yield f"memory is short, and the largest process is {name} with {size >> 20} MiB"

    def _on_kill(self) -> str:
        size, name = self._largest()
        self._killed_at = self._scheduler.state.now
        self._largest_at_kill = f"the largest process was {name} with {size >> 20} MiB"
        return f"; {self._largest_at_kill}"

    def _largest(self) -> tuple[int, str]:
        """Return the size and the name of the largest process under the tightest limit."""
        states = self._scheduler.workers  # A prestarted worker gets its job only here.
        rows = [
            (each.label or "a worker", each.pid, job_of(states.get(each.process, each).env))
            for each in self._workers.by_process.values()
        ]
        if self._tightest_bytes != self._limit_bytes:
            rows += [("a driver", each.pid, each.process_id.hex()) for each in self._drivers()]
        named = ((private_bytes(pid), f"{name} (pid {pid}, job {job})") for name, pid, job in rows)
        return max(named, default=(0, ""))

    def _sizes(self, processes: Iterable[bytes]) -> dict[bytes, int]:
        return {each: self._workers.memory_bytes(each) for each in list(processes)}
