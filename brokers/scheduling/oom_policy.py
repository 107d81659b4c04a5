"""The OOM policy: holds tasks back and kills a worker before the kernel's OOM killer does.

The node keeps a reserve of memory free. While little more than the reserve is left, no new task
starts. If free memory falls below the reserve, the policy kills the worker that has grown most
beyond the typical usage of its function. That task is retried in isolation (ALONE): it starts when
no other task runs here, or when twice its last size is free. Other tasks do not start while it
waits for its turn.

The policy kills an actor only in place of another job's task, and only if the actor will restart,
uses more than twice the memory that it has requested, and exceeds that request by more than the
task has. It kills nothing if the memory is used by processes other than workers. memory_monitor.py
supplies the measurements.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice

from zray.protocol import knobs, messages
from zray.protocol.specs import ActorSpec
from zray.protocol.units import MEMORY, RESOURCE_UNITS

from ..processes.jobs import job_of
from ..resources.usage_estimates import UsageEstimates
from .feasibility import Feasibility
from .state import SchedulerState
from .types import ALONE, LEASED, TRIAL, Kill, SchedulingKey, WorkerState

_RESERVE_DIVISOR = 16
_RESERVE_BYTES_MAX = knobs.tunes(512 << 20)
"""The reserve is 1/16 of the memory limit, and at most 512 MiB."""
_VICTIM_DIVISOR = 4
"""Killing a worker that uses less than 1/4 of the reserve would not help."""
_CRITICAL_DIVISOR = 4
"""A task that runs alone or cannot be retried is killed only if less than 1/4 of the reserve is
left, because the memory may be just enough for it."""
_EXCESS_FACTOR = 2
"""An actor is far above its request if it uses more than this many times as much."""
_MEASURE_DIVISOR = 4
"""Workers are not measured while more than 1/4 of the limit is free."""
_FILL_BYTES_PER_S = 2e9
"""The highest rate at which one worker can fill memory."""
_SAMPLE_MIN_S = 0.02
_SAMPLE_MAX_S = knobs.tunes(0.5)
"""The longest interval between two samples of the memory in use."""
_SAMPLE_WAITING_S = 0.05
"""The longest sampling interval while tasks wait for memory."""
_LOOKAHEAD_MAX = knobs.tunes(64, tiny=1)
"""The number of ranges at the front of a queue to search for one that fits into memory."""
_DRAIN_S = 10.0
"""Other tasks yield to an isolated task for this long, and then get a turn of the same length."""
_LONG_RUNNING_S = 10.0
"""A small task that has run this long may run forever, so other tasks do not wait for its end."""


def reserve_of(limit_bytes: int) -> int:
    """Return the memory to keep free under a limit."""
    return min(limit_bytes // _RESERVE_DIVISOR, _RESERVE_BYTES_MAX)


class OomPolicy:
    """The OOM policy of one node.

    Args:
        feasibility: receives the callbacks that hold work back.
        is_granted: returns whether a local worker runs tasks for another node.
    """

    def __init__(
        self,
        state: SchedulerState,
        feasibility: Feasibility,
        usage: UsageEstimates,
        *,
        is_granted: Callable[[bytes], bool],
    ) -> None:
        self._state = state
        self._feasibility = feasibility
        feasibility.memory_allows, feasibility.memory_blocks_requests = (
            self.may_start,
            self.blocks_requests,
        )
        self._usage = usage
        self._is_granted = is_granted
        self.kill_counts: Counter[str] = Counter()
        """The number of killed tasks, by function name."""
        self.on_kill: Callable[[], str] = lambda: ""
        """Called before each kill. It returns a clause that names the largest process."""
        self._actor_requests: dict[bytes, int] = {}
        """The requested memory of each actor that the policy may kill, by its worker."""
        self._dying_bytes: dict[bytes, int] = {}
        """The memory of each worker that has been told to end and is still alive."""
        self._left_bytes = self._reserve_bytes = 0
        self._sizes: Mapping[bytes, int] = {}
        """The memory of each worker. Like the two values above, it is from the last sample."""
        self.has_held_back = False
        """A task has been held back since the last sample."""
        self._alone_bytes = 0
        """The free memory that an isolated task needs to start next to other tasks: twice its size
        when it was killed."""
        self._alone_has_turn = False
        """An isolated task currently has priority."""
        self._alone_waits_since: float | None = None
        """The time since which an isolated task has been waiting."""

    def actor_starts(self, worker: bytes, spec: ActorSpec, incarnation: int) -> None:
        """Record an actor that starts in a local worker, whichever node owns it."""
        policy = spec.restart_policy
        limits = (spec.max_restarts, -1 if policy is None else policy.max_restarts)
        # Only the owner node counts restarts. The incarnation is an upper bound of that count.
        will_restart = all(limit < 0 or incarnation < limit for limit in limits)
        request = 0 if MEMORY in spec.auto_resources else spec.resources.get(MEMORY, 0)
        self._actor_requests.pop(worker, None)
        if request and will_restart and spec.isolation != "shared":
            self._actor_requests[worker] = request // RESOURCE_UNITS

    # -- sampling --------------------------------------------------------------------------------

    def workers_to_measure(self, left_bytes: int, limit_bytes: int) -> list[bytes]:
        """Return the workers whose memory must be measured, given the free memory."""
        if left_bytes * _MEASURE_DIVISOR > limit_bytes and not self._state.checks_memory:
            return []
        idle = [worker.process for pool in self._state.idle.values() for worker in pool]
        actors = self._actor_requests if left_bytes < reserve_of(limit_bytes) else ()
        return [*idle, *actors, *(worker.process for worker in self._running())]

    def on_sample(
        self, left_bytes: int, limit_bytes: int, sizes: Mapping[bytes, int], now: float
    ) -> float:
        """Act on a sample of free memory and worker sizes. Return the seconds until the next
        sample.
        """
        state = self._state
        state.now = now
        workers = state.workers
        self._dying_bytes = {
            each: size for each, size in self._dying_bytes.items() if each in workers
        }
        for dead in self._actor_requests.keys() - workers.keys():
            del self._actor_requests[dead]
        self._left_bytes, self._reserve_bytes = left_bytes, reserve_of(limit_bytes)
        self._sizes = sizes
        is_short = left_bytes + sum(self._dying_bytes.values()) < self._reserve_bytes
        if is_short and not self._end_idle(sizes):
            self._kill_one(sizes)
        running = sum(1 for _worker in self._running())
        self._update_pressure(is_busy=bool(self._worth_waiting_for()))
        spare = max(0, left_bytes - self._reserve_bytes)
        fill_time_s = spare / (_FILL_BYTES_PER_S * running) if running else _SAMPLE_MAX_S
        interval_max_s = (
            _SAMPLE_WAITING_S if state.memory_is_low or self.has_held_back else _SAMPLE_MAX_S
        )
        self.has_held_back = False
        return min(interval_max_s, max(_SAMPLE_MIN_S, fill_time_s))

    def _running(self) -> Iterator[WorkerState]:
        """Yield the local workers that run a task and are not blocked."""
        for worker in self._state.workers.values():
            runs = worker.outstanding or worker.state == LEASED or self._is_granted(worker.process)
            if runs and worker.grantor is None and not worker.blocked:
                yield worker

    def _worth_waiting_for(self) -> list[WorkerState]:
        """Return the running workers whose end is worth waiting for: they are large, or will end
        soon.

        Otherwise a small task that serves or monitors forever would hold up all other tasks.
        """
        now = self._state.now
        return [
            worker
            for worker in self._running()
            if now - worker.reported_at < _LONG_RUNNING_S
            or self._sizes.get(worker.process, 0) * _VICTIM_DIVISOR > self._reserve_bytes
            or self._expected_bytes(worker) * _VICTIM_DIVISOR > self._reserve_bytes
        ]

    def _update_pressure(self, *, is_busy: bool) -> None:
        """Update the flags that tell the scheduler whether new tasks may start."""
        state = self._state
        waits = self._alone_task_waits()
        if not waits:
            self._alone_waits_since = None
        elif self._alone_waits_since is None:
            self._alone_waits_since = state.now
        self._alone_has_turn = (
            self._alone_waits_since is not None
            and (state.now - self._alone_waits_since) % (2 * _DRAIN_S) < _DRAIN_S
        )
        alone = [worker for worker in self._running() if _is_alone(worker)]
        if not (self._alone_keys() or alone or self._dying_bytes):
            self._alone_bytes = 0
        needed = 2 * self._reserve_bytes + self._expected_growth(alone)
        # If no worker is worth waiting for, tasks would wait for memory that other programs hold.
        state.memory_is_low = is_busy and (self._left_bytes < needed or self._alone_has_turn)
        state.checks_memory = state.memory_is_low or self._usage.peak_bytes > self._reserve_bytes

    def _alone_keys(self) -> list[SchedulingKey]:
        return [key for key in self._state.queues.next_keys() if key.throttle == ALONE]

    def _alone_task_waits(self) -> bool:
        """Return whether an isolated task is queued that could start once the running tasks end."""
        keys = self._alone_keys()
        if not keys:
            return False
        held = [worker.grant for worker in self._running() if worker.grant is not None]
        return any(
            self._feasibility.may_run_here(key.where, key.amounts)
            and self._state.resources.fits_overcommitted(key.amounts, held)
            for key in keys
        )

    # -- holding tasks back ----------------------------------------------------------------------

    def may_start(self, key: SchedulingKey) -> bool:
        """Return whether there is enough memory to start a task with this key."""
        state = self._state
        if key.throttle == TRIAL and state.has_running_trial(key):
            return False
        if not key.throttle and not state.memory_is_low and self._is_small(key):
            # The fast path: once any task has used much memory, every batch comes here.
            return True
        running = self._worth_waiting_for()
        if not running:  # Waiting would not help, because other programs hold the memory.
            return key.throttle == ALONE or not self._alone_has_turn or not self._alone_task_waits()
        if key.throttle == ALONE:
            free_bytes = self._left_bytes - self._alone_bytes - 2 * self._reserve_bytes
            return free_bytes > 0 and not any(map(_is_alone, running))
        return not state.memory_is_low and self._fits_in_memory(key, running)

    def blocks_requests(self) -> bool:
        """Return whether the worker requests of actors and other nodes must wait for memory."""
        return self._state.memory_is_low and bool(self._worth_waiting_for())

    def _is_small(self, key: SchedulingKey) -> bool:
        queue = self._state.queues.by_key.get(key)
        name = queue[0].task_class.name if queue else ""
        return self._usage.typical_bytes(name) <= self._reserve_bytes

    def _fits_in_memory(self, key: SchedulingKey, running: list[WorkerState]) -> bool:
        """Return whether a queued task fits into memory, allowing for the growth of running tasks.

        A blocked task counts only with its current size, because it may be waiting for this very
        task.
        """
        queue = self._state.queues.by_key.get(key)
        if not queue:
            return True
        free_bytes = self._left_bytes - self._expected_growth(running) - self._reserve_bytes
        for at, work in enumerate(islice(queue, _LOOKAHEAD_MAX)):
            needed = self._usage.typical_bytes(work.task_class.name)
            if needed <= max(free_bytes, self._reserve_bytes):
                queue.rotate(-at)  # Small tasks may overtake the large ones in front of them.
                return True
        self.has_held_back = True
        return False

    def _expected_growth(self, running: Iterable[WorkerState]) -> int:
        """Return how much more memory the running tasks are expected to take."""
        return sum(
            max(0, self._expected_bytes(worker) - self._sizes.get(worker.process, 0))
            for worker in running
        )

    def _expected_bytes(self, worker: WorkerState) -> int:
        return self._alone_bytes if _is_alone(worker) else self._typical_bytes(worker)

    # -- killing workers -------------------------------------------------------------------------

    def _end_idle(self, sizes: Mapping[bytes, int]) -> bool:
        """End the largest idle worker if it exceeds the reserve. Return whether one was ended."""
        idle = [worker for pool in self._state.idle.values() for worker in pool]
        largest = max(idle, key=lambda worker: sizes.get(worker.process, 0), default=None)
        size = 0 if largest is None else sizes.get(largest.process, 0)
        if largest is None or size <= self._reserve_bytes:
            return False
        self._state.idle[largest.env].remove(largest)
        largest.blameless = True
        self._dying_bytes[largest.process] = size
        self._state.commands.notify(largest.process, messages.Exit("memory is short"))
        return True

    def _kill_one(self, sizes: Mapping[bytes, int]) -> None:
        victims: list[tuple[bool, bool, int, bytes]] = []
        running = list(self._running())
        is_critical = self._left_bytes * _CRITICAL_DIVISOR < self._reserve_bytes
        for worker in running:
            size = sizes.get(worker.process, 0)
            grown = size - self._typical_bytes(worker)
            is_retriable = self._is_retriable(worker)
            is_spared = len(running) == 1 or _is_alone(worker) or not is_retriable
            if worker.blameless or worker.oom_reason or (is_spared and not is_critical):
                continue
            if size * _VICTIM_DIVISOR > self._reserve_bytes:
                victims.append((is_retriable, not _is_alone(worker), grown, worker.process))
        if not victims:
            return
        _is_retriable, _is_not_alone, _grown, process = max(victims)
        worker, size = self._state.workers[process], sizes[process]
        if actor := self._excessive_actor(worker, sizes):
            request = self._actor_requests.pop(actor)
            self._kill(actor, sizes[actor], f" with a request of {request >> 20} MiB")
            return
        self._alone_bytes = max(self._alone_bytes, 2 * size)
        if worker.outstanding:
            name = worker.outstanding[0].task_class.name
            self.kill_counts[name] += 1
            self._usage.record_usage(name, [0, -1, size])  # The task needs at least this much.
        self._kill(process, size)

    def _excessive_actor(self, victim: WorkerState, sizes: Mapping[bytes, int]) -> bytes:
        """Return the worker of the actor to kill in place of a task, or b""."""
        excesses = [
            (sizes[actor] - request, actor)
            for actor, request in self._actor_requests.items()
            if sizes.get(actor, 0) > _EXCESS_FACTOR * request
            and job_of(self._state.workers[actor].env) != job_of(victim.env)
        ]
        excess, actor = max(excesses, default=(0, b""))
        return actor if excess > sizes[victim.process] else b""

    def _kill(self, process: bytes, size: int, request: str = "") -> None:
        self._dying_bytes[process] = size
        worker = self._state.workers[process]
        worker.oom_reason = (
            f"memory ran short, and it had {size >> 20} MiB{request}, so its node has stopped it"
            + self.on_kill()
        )
        self._state.commands.append(Kill(process, worker.oom_reason))

    def _typical_bytes(self, worker: WorkerState) -> int:
        if not worker.outstanding:
            return 0
        return self._usage.typical_bytes(worker.outstanding[0].task_class.name)

    def _is_retriable(self, worker: WorkerState) -> bool:
        """Return whether a worker's current task may be retried.

        Only the lessee knows what a leased worker runs. Its task counts as not retriable if the
        lessee has any task class with max_retries=0.
        """
        if worker.outstanding:
            return not worker.outstanding[0].task_class.runs_once
        classes = self._state.classes.values() if worker.state == LEASED else ()
        return not any(each.runs_once and each.client == worker.lessee for each in classes)


def _is_alone(worker: WorkerState) -> bool:
    return bool(worker.outstanding) and worker.outstanding[0].scheduling_key.throttle == ALONE
