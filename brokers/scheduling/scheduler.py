"""The local scheduler: decides which worker runs each task, and when.

Scheduling is bottom-up, as in section 4.2.2 of the Ray paper (OSDI 2018). A client always submits
to its own node, and that node runs the task unless it is overloaded or the task cannot run there.
There is no central scheduler. A task reaches the scheduler only after its client has resolved its
dependencies, so everything queued here is runnable.

A submitted batch is queued as one Range, in the queue of its SchedulingKey (resources, environment
and placement constraints). After every event, schedule() makes one pass:

1. It divides the free resources among all waiting work, by dominant resource fairness
   (fair_share.py, claims.py).
2. It serves worker requests, by which actors and other nodes get whole workers
   (worker_requests.py).
3. It visits the queues round robin, or a shortlist of them if there are many (shortlist.py). It
   splits a range off for an idle worker, or else for the least busy worker of the same key.
   Tasks are pipelined: a worker gets a window of work, by the measured duration of the function and
   the round trip to its node (pipelining.py).
4. If resources are free but no worker is idle, it forks workers.

Five mechanisms correct these decisions:

- A worker that blocks in get() releases its CPUs to other tasks (admission.py).
- Work stealing takes unstarted tasks away from a stuck worker, so no task waits behind a long one
  while another worker is idle (work_stealing.py).
- Spillback leases a worker from another node for work that has waited 5 ms or cannot run here. The
  scheduler then treats that worker as its own (spillback.py, remote_grants.py).
- A worker lease lets a client send short tasks directly to a worker (worker_leases.py).
- Speculative execution starts a second attempt of a straggler, if its function allows that
  (speculation.py).

A local worker holds a resource grant exactly while it is RUNNING or LEASED. The scheduler tracks
every dispatched range in its worker's `outstanding` list until the worker reports it finished. If
the worker or its node dies, those ranges are retried (retries.py). If a client dies, its queued
tasks are dropped and the workers that run its tasks are killed.

The scheduler is a pure state machine. It receives the time as an argument and appends its decisions
to ``commands``, which brokers/handlers/commands.py carries out.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.protocol import knobs, messages
from zray.protocol.end_reasons import JOB_ENDED
from zray.protocol.ids import is_external_process, node_of
from zray.protocol.known_classes import must_start_over
from zray.protocol.limits import (
    WORKERS_MAX,
)
from zray.protocol.rows import Batch, Report
from zray.protocol.units import CPU

from ..processes.jobs import ends_with, is_plain, job_of
from ..resources.node_resources import ResourceSet
from ..resources.node_selection import ANYWHERE, DEFAULT, SPREAD, Locality
from .admission import Admission
from .auto_resources import AutoResources
from .bundle_affinity import BundleAffinity
from .claims import Claims
from .exiting_workers import ExitingWorkers
from .feasibility import Feasibility
from .group_states import GroupStates
from .holders import PATIENCE_S
from .idle_offers import IdleOffers
from .kept_grants import KeptGrant, KeptGrants
from .load_failures import LoadRetries, avoid_nodes
from .oom_policy import OomPolicy
from .pipelining import Pipelining
from .queues import STAGE_MAX, missing_ranges
from .remote_grants import RemoteGrants
from .retries import TaskRetries
from .speculation import Speculation
from .spillback import Spillback
from .state import SchedulerState
from .types import (
    IDLE,
    RUNNING,
    STARTING,
    TRIAL,
    Cancelled,
    Fork,
    Kill,
    Range,
    Run,
    SchedulingKey,
    TaskClass,
    WorkerRequest,
    WorkerState,
)
from .work_stealing import WorkStealing
from .worker_leases import WorkerLeases
from .worker_requests import WorkerRequestQueue

if TYPE_CHECKING:
    from zray.protocol.at_most_once import AtMostOnceRecord

NO_INPUTS: Mapping[int, Locality] = {}

_FINISHED_MAX = knobs.rebuilds(1024, tiny=1)
"""After a worker has finished this many ranges of tasks, the node asks their callers which results
have arrived, and forgets only those ranges."""


class Scheduler:
    """The tasks and workers of one node."""

    def __init__(
        self,
        resources: ResourceSet,
        *,
        pool_size: int,
        node: bytes = bytes(8),
        labels: Mapping[str, str] | None = None,
        runs_work: bool = True,
        awaits_object: Callable[[bytes], bool] = lambda _process: False,
        awaits_memory: Callable[[bytes], bool] = lambda _process: False,
        has_processes: Callable[[bytes], bool] = lambda _process: False,
        has_subprocesses: Callable[[bytes], bool] = lambda _process: False,
        is_partitioned: Callable[[bytes], bool] = lambda _node: False,
        round_trip_s: Callable[[bytes], float] = lambda _node: 0.0,
        store_usage: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        self.pool_size = pool_size
        self.state = state = SchedulerState(resources, runs_work=runs_work)
        # Aliases of the shared state, which save an attribute lookup for each task.
        self.resources = resources
        self.commands = state.commands
        self.classes = state.classes
        self.dropped: set[tuple[bytes, int]] = set()
        """The classes that their clients have dropped, until release() removes them."""
        self.queues = state.queues
        self.worker_requests = state.worker_requests
        self.workers = state.workers
        self.idle = state.idle
        self.running = state.running
        self.forking = state.forking
        self.ended_jobs = state.ended_jobs
        admission = Admission(state, awaits_object, awaits_memory)
        self.feasibility = Feasibility(state, node, labels or {}, admission)
        groups = GroupStates()
        self.bundle_affinity = BundleAffinity(state, self.feasibility.table)
        self.exiting_workers = ExitingWorkers(state, has_processes)
        self.kept_grants = KeptGrants(state, self.exiting_workers, has_processes)
        self.claims = Claims(state, self.feasibility, self.exiting_workers)
        self.leases = WorkerLeases(state, self.claims, self.schedule)
        self.idle_offers = IdleOffers(state, self.feasibility.table)
        self.remote_grants = RemoteGrants(
            state,
            self.feasibility,
            claims=self.claims,
            kept_grants=self.kept_grants,
            offers=self.idle_offers,
            schedule=self.schedule,
            on_returned=self._worker_returned,
        )
        self._request_queue = WorkerRequestQueue(
            state,
            self.feasibility,
            claims=self.claims,
            kept_grants=self.kept_grants,
            remote_grants=self.remote_grants,
            fork=self._fork,
            resume_lingering=self.exiting_workers.resume,
        )
        self.work_stealing = WorkStealing(state, self.feasibility)
        self.speculation = Speculation(
            state,
            self.feasibility,
            work_stealing=self.work_stealing,
            pool_size=pool_size,
            queue=self.queue,
        )
        self.auto_resources = AutoResources(state, self.feasibility)
        self.oom_policy = OomPolicy(
            state,
            self.feasibility,
            self.auto_resources.usage,
            is_granted=self.remote_grants.runs_tasks,
        )
        self.durations, self.slow_workers = (
            self.speculation.durations,
            self.speculation.slow_workers,
        )
        self.spillback = Spillback(
            state,
            self.feasibility,
            groups,
            claims=self.claims,
            work_stealing=self.work_stealing,
            schedule=self.schedule,
            is_partitioned=is_partitioned,
            round_trip_s=round_trip_s,
            store_usage=store_usage,
        )
        self._pipelining = Pipelining(state, self.feasibility, self.spillback)
        self._has_subprocesses = has_subprocesses
        self.retries = TaskRetries(self.commands, groups, partial(self.queue, front=True))
        self._load_retries = LoadRetries(state, self.feasibility, partial(self.queue, front=True))
        self.failed_starts = 0
        """The number of consecutive workers that died during startup. It sets the backoff for
        forks."""
        self.next_fork_at = 0.0
        self._is_batching = self._is_pass_due = False

    # -- clients ---------------------------------------------------------------------------------

    def declare(self, client: bytes, number: int, spec: Sequence[Any]) -> None:
        """Handle REGISTER_TASK_SPEC: register a client's function with its options."""
        task_class = self.classes[(client, number)] = TaskClass(client, number, spec)
        self.auto_resources.class_declared(task_class)
        if task_class.speculates:
            self.durations.class_declared(task_class)

    def release(self, client: bytes, numbers: list[int]) -> None:
        """Handle RELEASE_TASK_SPECS. The lineage keeps the classes that it needs."""
        for number in numbers:
            self.dropped.discard((client, number))
            if (task_class := self.classes.pop((client, number), None)) is not None:
                self.auto_resources.class_released(task_class)
                self.durations.means.pop(task_class.key, None)

    def submit(
        self,
        client: bytes,
        rows: list[Batch],
        payloads: list[bytes],
        inputs: Mapping[int, Locality] = NO_INPUTS,
        *,
        record: int = -1,
    ) -> None:
        """Handle SUBMIT: queue batches and run a scheduling pass.

        Args:
            rows: the batch descriptions from the message.
            payloads: the arguments of each batch.
            inputs: the location of large arguments, by row index.
            record: the position of the first row in its job's lineage log. The other rows follow
                it.
        """
        submitter = self.workers.get(client)
        nested = submitter is not None and submitter.state == RUNNING and submitter.pooled
        has_stages = any(row.stage for row in rows) and self.spillback.has_crowded_store()
        for at, (row, payload) in enumerate(zip(rows, payloads, strict=True)):
            task_class = self.classes[(client, row.class_no)]
            work = Range(
                task_class, row.first, row.count, row.low, row.high, row.mode, payload, row.retries
            )
            work.one_at_a_time = (
                row.retries == 0 and not task_class.runs_once
            ) or work.scheduling_key.throttle == TRIAL
            work.is_retry = row.is_retry
            work.submitted_at = self.state.now
            work.nested = nested
            work.stage = min(row.stage, STAGE_MAX) if has_stages else 0
            work.record = record + at if record >= 0 else -1
            if at in inputs:
                self.spillback.place_near_inputs(work, inputs[at], self.state.now)
            self._spread_and_queue(work)
        self._schedule_soon()

    def resubmit(self, work: Range) -> None:
        """Queue tasks for lineage reconstruction. Their original submitter may be dead."""
        work.scheduling_key = work.scheduling_key.for_recovery()
        self._spread_and_queue(work)
        self.schedule()

    def _spread_and_queue(self, work: Range) -> None:
        is_spread = work.scheduling_key.where.strategy == SPREAD
        for part in self.spillback.spread_range(work) if is_spread else (work,):
            self.queue(part)

    def queue(self, work: Range, *, front: bool = False) -> None:
        """Queue a range, or fail it if no node can ever run it."""
        if work.task_class.failed_nodes:
            avoid_nodes(work, work.task_class.failed_nodes)
        if work.scheduling_key.where is not ANYWHERE:
            reason = self.spillback.why_unschedulable(
                work.scheduling_key.where, work.scheduling_key.amounts
            )
            if reason:
                self.spillback.fail_range(work, reason)
                return
        cancelled = self.queues.add(work, front=front)
        if cancelled:
            self.commands.append(Cancelled(work, cancelled))

    def client_died(self, client: bytes, *, is_done: bool = False) -> None:
        """Drop a dead client's tasks, and kill the workers that still run them.

        Lineage reconstruction continues unless the client was a driver, whose job ends with it.
        With `is_done`, a worker client had received all its results. No worker is killed then: the
        FINISHED reports may only be in transit, and their senders may be running other clients'
        tasks.
        """
        is_driver = is_external_process(client)
        self.queues.forget_cancels(client)
        self.leases.client_died(client)
        self.speculation.client_died(client)
        self.auto_resources.client_died(client)
        self.state.abort_tasks(
            lambda work: (
                work.task_class.client == client and (is_driver or not work.is_reconstruction)
            ),
            lessee=client,
            may_be_running=is_driver or not is_done,
        )
        class_keys = [class_key for class_key in self.classes if class_key[0] == client]
        for class_key in class_keys:
            del self.classes[class_key]
        for worker in self.workers.values() if class_keys else ():
            worker.known_classes.difference_update(class_keys)
        self.schedule()

    # -- workers ---------------------------------------------------------------------------------

    def start_pool(self) -> None:
        self._fork((), self.pool_size)

    def stop_forking(self) -> None:
        """Stop replacing workers, because the node is shutting down."""
        self.state.is_stopping = True
        self.next_fork_at = float("inf")

    def _fork(self, env: tuple[tuple[str, str], ...], count: int) -> None:
        if self.state.now < self.next_fork_at or not self.state.runs_work:
            return
        have = len(self.workers) - len(self.spillback.remote_workers) + sum(self.forking.values())
        if count > WORKERS_MAX - have:
            knobs.reached("WORKERS_MAX")
        count = min(count, WORKERS_MAX - have)
        if count > 0:
            self.forking[env] = self.forking.get(env, 0) + count
            self.commands.append(Fork(env, count))

    def worker_forked(
        self, process: bytes, env: tuple[tuple[str, str], ...], *, has_task_log: bool = False
    ) -> None:
        """Register a worker process that is starting."""
        self.workers[process] = worker = WorkerState(process, env)
        worker.has_task_log = has_task_log

    def worker_ready(self, process: bytes) -> None:
        """Handle a worker's HELLO: the worker can take work from now on."""
        worker = self.workers[process]
        if worker.state == STARTING:
            if self.failed_starts:
                self.failed_starts, self.next_fork_at = 0, 0.0
            self.state.startup_ended(worker)
            self.state.put_idle(worker)
            self.schedule()

    def worker_died(
        self,
        process: bytes,
        reason: str,
        task_log: AtMostOnceRecord | None = None,
        *,
        actor: bytes = b"",
    ) -> WorkerState | None:
        """Remove a dead worker, and retry or fail its tasks.

        Args:
            task_log: the worker's log of at-most-once tasks.
            actor: the worker's own actor, if that may restart. It keeps its resources.
        """
        worker = self.workers.pop(process, None)
        if worker is None:
            return None
        self.remote_grants.worker_died(worker, reason)
        if actor:
            self.kept_grants.keep(actor, KeptGrant(process, worker.grant, worker.grantor or b""))
            worker.grant = None
        self.spillback.forget(process)
        self.state.unread.pop(process, None)
        if worker.state == STARTING:
            self.state.startup_ended(worker)
            if not worker.blameless:
                self.failed_starts += 1
                self.next_fork_at = self.state.now + min(5.0, 0.05 * 2**self.failed_starts)
        pool = self.idle.get(worker.env)
        if pool is not None and worker in pool:
            pool.remove(worker)
        self.state.remove_running(worker)
        if worker.grant is not None:
            self.exiting_workers.release(worker, is_exiting=True)
        self.exiting_workers.release_ended()
        self.speculation.worker_died(worker)
        outstanding, worker.outstanding = list(worker.outstanding), deque()
        self.retries.worker_died(worker, outstanding, reason=reason, task_log=task_log)
        self._refill_pool()
        self.schedule()
        return worker

    def release_devices(self) -> None:
        """Hand on the devices of the dead workers whose descendants have all ended."""
        if self.exiting_workers.release_ended():
            self.schedule()

    def evict(self, grants: Collection[int], reason: str) -> list[bytes]:
        """Kill the workers that hold these grants. Return the nodes that had leased any of them."""
        self._end_lingering(grants)
        self.kept_grants.evict(grants)
        requesters = []
        for process, worker in self.workers.items():
            if worker.grant is None or worker.grant.number not in grants or worker.blameless:
                continue
            worker.blameless = worker.retiring = True
            self.commands.append(Kill(process, reason))
            lease = self.remote_grants.leases.get(process)
            if lease is not None:
                requesters.append(lease.requester)
        return requesters

    def _refill_pool(self) -> None:
        have = sum(worker.pooled and worker.grantor is None for worker in self.workers.values())
        self._fork((), self.pool_size - have - self.forking.get((), 0))

    def sweep(self, now: float, idle_s: float) -> None:
        """Do the periodic upkeep: retry blocked work, and end surplus workers that are idle for
        `idle_s`.
        """
        self.state.now = now
        self.slow_workers.resume()
        dispatched = (work for worker in self.workers.values() for work in worker.outstanding)
        self.queues.prune_cancels(dispatched, now)
        for worker in self.workers.values():
            if worker.finished_count > _FINISHED_MAX:
                self._ask_received(worker)
        self.auto_resources.resize_all()
        if self.failed_starts and now >= self.next_fork_at:
            self._refill_pool()
            self.schedule()
        self._end_lingering()
        self.claims.sweep()
        released_cpus = self.feasibility.admission.tick()
        should_retry = (
            self.exiting_workers.enforce_timeouts(now)
            or self.queues.has_recovery_work
            or self.auto_resources.has_trials
        )
        should_retry |= self._tend_many_keys(now)
        if released_cpus or should_retry or self.claims.by_name or self.kept_grants.by_name:
            self.schedule()  # The tasks that hold the resources may have timed out by now.
        # A worker that was slow to start must last until its work has the turn again.
        awaited = {claim.env for claim in self.claims.waiting() if not is_plain(claim.env)}
        spare = sum(len(pool) for env, pool in self.idle.items() if is_plain(env)) - self.pool_size
        if self.ended_jobs:  # Forget an ended job once its last worker is gone.
            self.state.drop_keys(lambda key: ends_with(key.env) in self.ended_jobs)
            used = {worker.env for worker in self.workers.values()}
            self.ended_jobs.intersection_update([*map(job_of, used), *map(ends_with, used)])
        for env, pool in list(self.idle.items()):
            plain = is_plain(env) and ends_with(env) not in self.ended_jobs
            kept = env in awaited
            while (
                len(pool) > kept and now - pool[0].idle_since > idle_s and (spare > 0 or not plain)
            ):
                self._end_idle(pool)
                spare -= plain
            if not pool:
                del self.idle[env]

    def _tend_many_keys(self, now: float) -> bool:
        """Forget drained keys. Return whether one outside the shortlist has turned out to fit."""
        queues, feasibility = self.queues, self.feasibility
        if queues.shortlist is not None:
            self.state.drop_keys(lambda _key: True)
        return queues.shortlist is not None and queues.shortlist.scan(
            lambda key: feasibility.fits_here(key) or feasibility.fits_on_other_node(key, now)
        )

    def _end_idle(self, pool: list[WorkerState], reason: str = "") -> None:
        worker = pool.pop(0)
        worker.blameless = True
        self.commands.notify(worker.process, messages.Exit(reason))

    def replace_fresh_workers(self) -> None:
        """End the idle workers that have served no job. The pool is refilled when they exit."""
        pool = self.idle.get((), [])
        while pool:
            self._end_idle(pool)

    def job_ended(self, job: str) -> None:
        """End the idle workers of a driver or other owner. No other job may see their imports."""
        self.ended_jobs.add(job)
        self.slow_workers.resume(job)
        self.state.abort_tasks(
            lambda work: work.is_reconstruction and ends_with(work.scheduling_key.env) == job
        )
        for worker in self.workers.values():
            if worker.state == IDLE and worker.blameless and ends_with(worker.env) == job:
                # The worker was waiting to exit until the tasks that it submitted had finished.
                self.commands.notify(worker.process, messages.Exit(JOB_ENDED))
        for env in [env for env in self.idle if ends_with(env) == job]:
            pool = self.idle.pop(env)
            while pool:
                self._end_idle(pool, JOB_ENDED)
        self.spillback.job_ended(job)
        self.state.drop_keys(lambda key: ends_with(key.env) == job)

    # -- worker requests of the actor manager ----------------------------------------------------

    def request_worker(self, request: WorkerRequest) -> None:
        """Queue an actor's request for a worker and resources, or refuse it if it is infeasible."""
        request.follows_tasks = bool(request.resources) and any(
            not request.resources.keys().isdisjoint(amounts)
            for amounts in self.claims.task_sizes(job_of(request.env), self.queues.next_keys())
        )
        if request.actor in self.kept_grants.by_name:
            self._return_to_kept(request)
        if request.where is not ANYWHERE:
            self.spillback.spread_actor(request)
            reason = self.spillback.why_unschedulable(request.where, request.placement)
            if reason:
                self.spillback.fail_request(request, reason)
                return
            if request.where.group in self.queues.parked:
                self.state.parked_requests[request.actor] = request
                return
            self.bundle_affinity.steer(request)
        self.worker_requests.append(request)

    def _return_to_kept(self, request: WorkerRequest) -> None:
        """Steer a restarting actor to the resources that it had, unless it must go elsewhere."""
        kept, where = self.kept_grants.by_name[request.actor], request.where
        if kept.worker == request.actor and request.shared_worker is None:
            return  # This request is for the shared worker. The one for the resources follows.
        table = self.feasibility.table
        node = kept.peer or table.own
        may_return = (
            where.node in (b"", node)
            and node not in where.failed_nodes
            and (node in table.candidates if kept.peer else self.state.accepts_work)
            and (not kept.peer or where.request(request.needs).may_run_on(table, node))
        )
        if not may_return:
            self.kept_grants.release(request.actor)
            return
        if not where.node:
            request.where = replace(where, node=node, soft=True, strategy=DEFAULT, preferred=())
        if kept.peer:
            self.kept_grants.take(request.actor)
            self.spillback.request_successor(request, node, kept.worker)
        else:
            self.kept_grants.attach(request)

    def group_pending(self, group: bytes) -> None:
        """Park the tasks and actors that name this placement group, until group_settled()."""
        self.queues.parked.setdefault(group, [])

    def group_settled(self, group: bytes, actors: Iterable[bytes]) -> None:
        """Queue or fail the parked tasks and these actors of a group that is now ready or
        removed."""
        parked = self.queues.parked.pop(group, None)
        if parked is None:
            return
        requests = [self.state.parked_requests.pop(actor, None) for actor in actors]
        for work in parked:
            self.queue(work)
        for request in filter(None, requests):
            self.request_worker(request)
        self.schedule()

    def cancel_request(self, actor: bytes) -> bool:
        """Cancel an actor's pending worker request. Return whether there was one."""
        existed = self.state.cancel_request(actor)
        self.claims.withdraw(actor)
        if self.claims.needs_another_pass:
            self.schedule()
        return existed

    # -- dispatch --------------------------------------------------------------------------------

    def begin_batch(self) -> None:
        """Let the submissions and reports until end_batch() share one scheduling pass."""
        self._is_batching = True

    def end_batch(self) -> None:
        self._is_batching = False
        if self._is_pass_due:
            self.schedule()

    def _schedule_soon(self) -> None:
        if self._is_batching:
            self._is_pass_due = True
        else:
            self.schedule()

    def schedule(self) -> None:
        """Run a scheduling pass: dispatch everything that can be dispatched now."""
        self._is_pass_due = False
        if self.exiting_workers.held:
            self._end_lingering()
        claims = self.claims
        while True:
            keys = self.queues.next_keys()
            claims.allot(keys, has_remote_leases=bool(self.remote_grants.leases))
            if claims.bundles:
                claims.serve_bundles()
            if self.worker_requests:
                self._request_queue.serve()
                self._refill_pool()
            if self.leases.waiting:
                self.leases.serve()
            has_new_keys = self._serve_keys(keys) and self.queues.shortlist is not None
            if not (has_new_keys or claims.needs_another_pass):
                break
        if (self.worker_requests or claims.bundles) and any(
            not claim.group and (claim.is_lasting or claim.requester) for claim in claims.waiting()
        ):
            self._make_room(None)

    def _serve_keys(self, keys: list[SchedulingKey]) -> bool:
        """Dispatch from each queue in turn. Return whether any was drained."""
        is_full = has_drained = False
        for key in keys:
            if is_full and CPU in key.amounts:
                continue
            queue = self.queues.by_key[key]
            served = False
            while queue:
                if queue[0].nested or queue[0].stage:
                    self.queues.promote_starved(key)
                worker = self._pick_worker(key)
                if worker is None:
                    self._provide_worker(key)
                    is_full = is_full or self.feasibility.cpus_exhausted(key)
                    break
                self._dispatch(worker, key, queue)
                served = True
            if served and queue:
                self.queues.rotate(key)
            elif served:
                has_drained = True
                self.claims.withdraw(key)
        return has_drained

    def _pick_worker(self, key: SchedulingKey) -> WorkerState | None:
        """Return the worker for the next range: an idle worker, or else the least busy one."""
        near = self.queues.by_key[key][0].near
        if near and not key.throttle and (worker := self._pipelining.idle_near(key, near)):
            return worker
        worker = self._resume_lingering(key) if self.exiting_workers.held else None
        if worker is None and self.feasibility.fits_here(key):
            worker = self.state.take_idle(key.env)
        if worker is not None:
            worker.grant = worker.grant or self.resources.acquire(key.amounts)
            if worker.grant is None:
                worker.grant = self.feasibility.admission.acquire(
                    key.amounts, is_recovery=key.is_recovery
                )
            worker.state = RUNNING
            worker.scheduling_key = key
            worker.backlog_us = 0.0
            self.queues.start_count += 1
            self.claims.started(key)
            self.running.setdefault(key, OrderedDict())[worker.process] = worker
            return worker
        if (self.state.checks_memory or key.throttle) and not self.feasibility.memory_allows(key):
            return None  # Pipelining to a busy worker also starts a task.
        # A local worker that is refilled before it is idle never frees resources for the others.
        local = not self.claims.others_wait(key)
        remote = bool(self.spillback.remote_workers) and not self.spillback.stays_local(
            key, self.state.now
        )
        return self._pipelining.pick(key, local=local, remote=remote) if local or remote else None

    def _resume_lingering(self, key: SchedulingKey) -> WorkerState | None:
        may_run = self.feasibility.may_run_here(key.where, key.amounts)
        if may_run and self.state.allowances.get(key, 1) and self.feasibility.memory_allows(key):
            return self.exiting_workers.resume(key)
        return None

    def _end_lingering(self, evicted: Collection[int] = ()) -> None:
        bundles = [each.needs for each in self.claims.waiting() if each.parts]
        for worker in self.exiting_workers.end_lingering(evicted, bundles):
            self._retire(worker)

    def _dispatch(self, worker: WorkerState, key: SchedulingKey, queue: deque[Range]) -> None:
        if queue[0].near:
            self._pipelining.promote_near(key, worker)
        work, running = queue[0], self.running[key]
        task_class = work.task_class
        count = 1
        if work.high - work.low > 1 and not worker.gets_one_at_a_time(work):
            slots = max(1, len(running) + self._more_slots(key))
            others_wait = worker.grantor is None and self.claims.others_wait(key)
            count = self._pipelining.count(worker, work, slots=slots, others_wait=others_wait)
        if task_class.max_calls:
            count = self._within_max_calls(worker, task_class, count)
        if count < work.high - work.low:
            part = work.head(work.low + count)
            work.low += count
        else:
            part = queue.popleft()
        part.one_at_a_time = work.one_at_a_time
        self.queues.dispatched(key, part)
        send_by = self._pipelining.send_by(worker)
        if not worker.outstanding:
            worker.reported_at = self.state.now
        if worker.outstanding or count > 1:
            self.state.pipelined[worker.process] = worker
        worker.outstanding.append(part)
        worker.backlog_us += count * task_class.estimate_us
        running.move_to_end(worker.process)
        known, is_first = task_class.key in worker.known_classes, False
        if not known:
            is_first = must_start_over(worker.known_classes)
            if task_class.key in self.classes:  # A worker forgets the classes of a dead client.
                worker.known_classes.add(task_class.key)
            worker.had_at_most_once_tasks |= task_class.runs_once
        self.commands.append(
            Run(
                worker.process,
                part,
                part.low,
                part.high,
                not known,
                worker.grant.gpu_ids if worker.grant else worker.gpu_ids,
                send_by,
                is_first,
            )
        )

    def _within_max_calls(self, worker: WorkerState, task_class: TaskClass, count: int) -> int:
        """Limit `count` to the worker's remaining max_calls. The worker retires after the last
        call.
        """
        dispatched = worker.calls.get(task_class.key, 0)
        count = min(count, task_class.max_calls - dispatched)
        worker.calls[task_class.key] = dispatched + count
        worker.retiring = dispatched + count >= task_class.max_calls
        return count

    def _more_slots(self, key: SchedulingKey) -> int:
        """Return how many more workers with this key the free resources allow, up to 8."""
        free = self.resources.offered
        slots = min(8, self.state.allowances.get(key, 8))
        for name, units in key.amounts.items():
            slots = min(slots, free.get(name, 0) // units)
        return slots if slots and self.feasibility.may_run_here(key.where, key.amounts) else 0

    def _provide_worker(self, key: SchedulingKey) -> None:
        """Get a worker for a key that has none: fork one if resources are free, or else revoke a
        lease.
        """
        if self.feasibility.fits_here(key):
            count = min(self.queues.counts[key], max(1, self._more_slots(key)))
            env = () if is_plain(key.env) else key.env
            self._fork(env, count - self.forking.get(env, 0))
        elif not key.where.group and self.feasibility.may_run_here(key.where, key.amounts):
            self._make_room(key)

    def _make_room(self, key: SchedulingKey | None) -> None:
        """Have the leases and the pipelines of other keys end, so that the rule decides again."""
        self.leases.revoke_for_queue()
        self.work_stealing.shorten_other_pipelines(key)

    # -- reports from workers --------------------------------------------------------------------

    def finished(self, process: bytes, reports: Iterable[Report], now: float) -> bool:
        """Handle FINISHED. Return whether it has produced commands or may have freed resources."""
        self.state.now = now
        worker = self.workers.get(process)
        if worker is None:
            return False
        if now - worker.reported_at > PATIENCE_S / 2:
            self.claims.holders.task_ended(worker)
        worker.reported_at = now
        for report in reports:
            task_class = self._record_progress(
                worker, report.client, report.first, report.low, report.high, report.busy_us
            )
            if task_class is not None and (report.usage or self.state.checks_memory):
                self.auto_resources.task_finished(task_class, report.usage)
        if worker.outstanding:
            worker.backlog_us = sum(
                (work.high - work.low) * work.task_class.estimate_us for work in worker.outstanding
            )
            if not self._pipelining.is_supplied(worker):
                self._schedule_soon()
        elif worker.grantor is not None:
            worker.backlog_us = 0.0
            self.spillback.worker_drained(worker)
            if self.queues.task_count:
                self._schedule_soon()
        else:
            self._after_return(worker)
            if self.state.pipelined and not worker.outstanding:
                self.work_stealing.tick(now)
            return True
        return bool(self.commands)

    def _record_progress(
        self, worker: WorkerState, client: bytes, first: int, low: int, high: int, busy_us: int
    ) -> TaskClass | None:
        for work in worker.outstanding:
            if work.first == first and work.low == low and work.task_class.client == client:
                break
        else:
            return None
        count = high - low
        task_class = work.task_class
        task_class.observe(busy_us / count, count)
        work.low = high
        if work.low >= work.high:
            worker.outstanding.remove(work)
        if task_class.speculates:
            self.speculation.tasks_finished(worker, task_class, (first, low, high), busy_us)
        elif not work.is_reconstruction:
            worker.record_finished(work, low, high)
        return task_class

    def _worker_drained(self, worker: WorkerState) -> None:
        worker.backlog_us = 0.0
        if worker.state != RUNNING or not worker.pooled or worker.scheduling_key is None:
            return
        if worker.retiring or worker.is_revoked:
            self._free(worker)
            return
        more = bool(self.queues.counts.get(worker.scheduling_key)) and not worker.blocked
        if more and not self.claims.others_wait(worker.scheduling_key):
            return  # schedule() refills the worker, which keeps its resources meanwhile.
        self._free(worker)

    def _free_if_drained(self, worker: WorkerState) -> None:
        """Free a drained worker that the scheduling pass did not refill after all."""
        if (
            not worker.outstanding
            and worker.state == RUNNING
            and worker.pooled
            and worker.scheduling_key is not None
        ):
            self._free(worker)
            self.schedule()

    def _free(self, worker: WorkerState) -> None:
        if worker.grantor is not None:
            self.spillback.worker_drained(worker)
            return
        self.state.remove_running(worker)
        if worker.revoked_at < self.state.now:
            self.claims.holders.task_ended(worker)
        worker.blocked, worker.hosts_actors, worker.revoked_at = False, False, float("inf")
        if (grant := worker.grant) is not None:
            if grant.gpu_ids and not worker.retiring:
                has_subprocesses = self._has_subprocesses(worker.process)
                if worker.scheduling_key is not None or not has_subprocesses:
                    self.exiting_workers.linger(worker, has_subprocesses=has_subprocesses)
                    return
                worker.retiring = True  # Another node has returned the worker.
            self.exiting_workers.release(worker, is_exiting=worker.retiring)
        if worker.retiring:
            self._retire(worker)
        elif not (worker.is_revoked and self.slow_workers.suspend_if_slow(worker)):
            self.state.put_idle(worker)

    def _retire(self, worker: WorkerState) -> None:
        worker.state = IDLE  # The worker joins no idle pool, so it gets no more work.
        worker.scheduling_key = None
        worker.pooled = False
        worker.blameless = worker.retiring = True
        self.commands.notify(worker.process, messages.Exit("max_calls"))
        self._refill_pool()

    def _worker_returned(self, process: bytes, *, spent: bool) -> None:
        """Take back an idle worker that was leased to another node."""
        worker = self.workers.get(process)
        if worker is None or worker.pooled or worker.grant is None:
            return
        worker.pooled = True
        # The removal of its placement group may have killed it already.
        worker.retiring |= spent or ends_with(worker.env) in self.ended_jobs
        self._free(worker)
        self.schedule()

    def tick(self, now: float) -> None:
        """Run work stealing, lease timeouts and speculation, and then a scheduling pass."""
        self.state.now = now
        self.work_stealing.tick(now)
        self.leases.tick(now)
        self.speculation.tick()
        self.schedule()

    def needs_tick(self) -> bool:
        """Return whether work stealing, worker leases or speculation need tick()."""
        return (
            self.work_stealing.needs_tick or self.leases.needs_tick or self.speculation.needs_tick
        )

    def steal_from_stopped(self, process: bytes) -> None:
        """Requeue the unstarted tasks of a worker that a signal or a debugger has stopped."""
        worker = self.workers.get(process)
        if worker is None:
            return
        for work in self.work_stealing.steal_from_stopped(worker):
            self.queue(work, front=True)
        self.schedule()

    def reclaimed(self, process: bytes, rows: list[tuple[bytes, int, int, int]]) -> None:
        """Handle STEAL_REPLY: requeue the ranges [client, first, low, high] that a worker gave
        up."""
        worker = self.workers.get(process)
        if worker is None:
            return
        stolen = self.work_stealing.take_stolen(worker, rows)
        for work in self.speculation.filter_stolen(worker, stolen):
            self.queue(work, front=True)
        self._after_return(worker)

    def load_failed(self, process: bytes, failure: messages.LoadFailed) -> None:
        """Handle LOAD_FAILED: try the returned tasks on another node, or fail them."""
        worker = self.workers.get(process)
        if worker is None:
            return
        returned = self.work_stealing.take_returned(
            worker, failure.client, failure.first, failure.low, failure.high
        )
        for work in self.speculation.filter_stolen(worker, returned):
            self._load_retries.returned(work, node_of(process), failure)
        self._after_return(worker)

    def _after_return(self, worker: WorkerState) -> None:
        if not worker.outstanding:
            self._worker_drained(worker)
        self.schedule()
        self._free_if_drained(worker)

    def blocked(self, process: bytes) -> None:
        """Handle BLOCKED: release the worker's CPUs and steal the tasks queued behind the blocked
        one.
        """
        worker = self.workers.get(process)
        if worker is None or worker.blocked:
            return
        worker.blocked = True
        if worker.outstanding:
            worker.outstanding[0].task_class.blocked_at = self.state.now
        self.durations.blocked(worker)
        self.feasibility.admission.worker_blocked(worker)
        self.work_stealing.worker_blocked(worker)
        self.schedule()
        self._fork((), self.state.prefork_count(worker.env))

    def unblocked(self, process: bytes) -> None:
        """Handle UNBLOCKED. The task resumes at once, and new work waits until the CPU debt is
        repaid.
        """
        worker = self.workers.get(process)
        if worker is None or not worker.blocked:
            return
        worker.blocked = False
        self.durations.unblocked(worker)
        if worker.grant is not None:
            self.resources.reacquire_cpus(worker.grant)

    def awaits_readers(self, process: bytes, *, is_waiting: bool) -> None:
        """Handle AWAITS_READERS: block the worker, but give its CPUs only to other jobs."""
        worker = self.workers.get(process)
        if is_waiting and worker is not None and worker.pooled:
            self.state.unread[process] = worker.env
            self.blocked(process)
        elif self.state.unread.pop(process, None) is not None:
            self.unblocked(process)
            self.schedule()

    # -- worker leases and cancellation ----------------------------------------------------------

    def lease(self, client: bytes, class_number: int) -> None:
        """Handle LEASE: grant a worker now or later, or refuse."""
        self.leases.request(client, class_number)

    def unlease(self, client: bytes, process: bytes) -> None:
        """Handle RETURN_LEASE: return the worker to the pool."""
        if self.leases.is_leased_to(client, process):
            self._free(self.workers[process])
            self.schedule()

    def cancel(
        self, client: bytes, first: int, item: int, *, force: bool = False
    ) -> tuple[bool, bytes | None]:
        """Cancel a task. Return (True, None) if it was queued, or else (False, its worker or None).

        The cancellation of a task that is not queued is remembered, because its batch may be in
        transit or may be stolen back from a worker.
        """
        self.speculation.task_cancelled((client, first, item), force=force)
        if self.queues.remove(client, first, item):
            return True, None
        self.queues.remember_cancel(client, first, item, self.state.now)
        running = (each for each in self.workers.values() if each.runs((client, first, item)))
        return False, next((worker.process for worker in running), None)

    def suppress_retry(self, process: bytes, client: bytes, first: int, item: int) -> None:
        """Make sure that a task is not retried after its worker is killed to cancel it."""
        worker = self.workers.get(process)
        if worker is not None:
            worker.suppress_retry(client, first, item)

    def reconcile(self, client: bytes, rows: list[tuple[int, int, int]]) -> None:
        """Handle RECONCILE: tell a client which of its ranges [first, low, high] this node lacks.

        A range is known if it is queued, dispatched, or finished by a live worker, whose results
        are then in transit. The reply follows all earlier commands, so the client has received any
        failure notices by then. It resubmits the remaining tasks or treats them as lost with a
        worker.
        """
        missing = missing_ranges(self.state.known_ranges(client), rows)
        self.commands.send(client, messages.Reconciled(missing))

    def _ask_received(self, worker: WorkerState) -> None:
        """Ask the clients of a worker which of its finished ranges they no longer wait for."""
        if 2 * worker.finished_count < sum(map(len, worker.finished.values())):
            return  # Asking again and again about unread results would take quadratic time.
        knobs.reached("_FINISHED_MAX")
        worker.finished_count = 0
        living = {client for client, _number in self.classes}
        worker.finished = {key: each for key, each in worker.finished.items() if key in living}
        for client, ranges in worker.finished.items():
            batches = list({first for first, _low, _high in ranges})
            self.commands.send(client, messages.AskReceived(worker.process, batches))

    def received(self, client: bytes, message: messages.Received) -> None:
        """Handle RECEIVED: forget the finished ranges that no RECONCILE will list."""
        worker, batches = self.workers.get(message.worker), set(message.batches)
        if worker is not None:
            ranges = worker.finished.pop(client, ())
            if unread := [each for each in ranges if each[0] not in batches]:
                worker.finished[client] = unread

    # -- statistics and invariants ---------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Return counts for status and metrics."""
        return {**self.state.statistics(), "second_runs": self.speculation.statistics()}

    def check(self) -> None:
        self.state.check()
        self.spillback.check()
        self.remote_grants.check()
        self.speculation.check()
