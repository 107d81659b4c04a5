"""The local scheduler: which worker runs what, and when.

What    Ranges of submitted batches wait in one queue per shape (resources + environment). Workers
        take as much as keeps them busy for a few milliseconds by the function's estimate; what a
        worker has not begun can be taken back, so nothing waits behind a long task while another
        worker is idle. A worker that waits in get lends its CPU out. A caller that works
        synchronously leases an idle worker.
Never   opens a socket or reads a clock: time comes as an argument, commands go to ``commands``.
Spec    OSDI'18, section 4.2.2 (bottom-up scheduling); docs/explanation/architecture.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.protocol import messages
from zray.protocol.ids import is_guest
from zray.protocol.limits import (
    WORKER_BACKLOG_TASKS_MAX,
    WORKER_BACKLOG_US,
    WORKERS_MAX,
)
from zray.protocol.units import CPU

from ..processes.jobs import ends_with, is_plain, job_of
from ..resources.node_resources import ResourceSet
from ..resources.node_selection import ANYWHERE, SPREAD, Locality
from .auto_resources import Fitting
from .exiting_workers import Leaving
from .feasibility import Places
from .group_states import GroupStates
from .idle_offers import Offering
from .oom_policy import Shortage
from .queues import missing_ranges
from .remote_grants import Lending
from .retries import Crashes
from .speculation import Stragglers
from .spillback import Borrowing
from .state import SHAPES_MANY, Books
from .types import (
    IDLE,
    RUNNING,
    STARTING,
    TRIAL,
    Cancelled,
    Claim,
    Fork,
    Kill,
    Range,
    Run,
    Shape,
    TaskClass,
    WorkerState,
)
from .work_stealing import LONG_STUCK_S, Rebalancing
from .worker_leases import WorkerLeases
from .worker_requests import Claims

if TYPE_CHECKING:
    from zray.protocol.at_most_once import NotedTasks

NO_INPUTS: Mapping[int, Locality] = {}
_JOB_ENDED = "its job has ended"


class Scheduler:
    """All tasks and workers of one node."""

    def __init__(
        self,
        resources: ResourceSet,
        *,
        pool_size: int,
        node: bytes = bytes(8),
        labels: Mapping[str, str] | None = None,
        runs_work: bool = True,
    ) -> None:
        self.pool_size = pool_size
        self.books = books = Books(resources, runs_work=runs_work)
        # The same objects as in the books: each task would pay for the way there.
        self.resources = resources
        self.commands = books.commands
        self.classes = books.classes
        self.queues = books.queues
        self.claims = books.claims
        self.workers = books.workers
        self.idle = books.idle
        self.running = books.running
        self.forking = books.forking
        self.ended_jobs = books.ended_jobs
        self.places = Places(books, node, labels or {})
        groups = GroupStates()
        self.leases = WorkerLeases(books)
        self.offering = Offering(books, self.places.table)
        self.lending = Lending(
            books, self.places, offering=self.offering, pump=self.pump, returned=self._returned
        )
        self._actor_claims = Claims(books, self.places, lending=self.lending, fork=self._fork)
        self.rebalancing = Rebalancing(books, self.places)
        self.stragglers = Stragglers(
            books,
            self.places,
            rebalancing=self.rebalancing,
            pool_size=pool_size,
            queue=self.queue,
        )
        self.fitting = Fitting(books, self.places)
        self.shortage = Shortage(
            books, self.places, self.fitting.uses, is_lent=self.lending.runs_tasks
        )
        self.times, self.resting = self.stragglers.times, self.stragglers.resting
        self.borrowing = Borrowing(
            books, self.places, groups, rebalancing=self.rebalancing, pump=self.pump
        )
        self.leaving = Leaving(resources)
        self.crashes = Crashes(self.commands, groups, partial(self.queue, front=True))
        self.failed_starts = 0
        """Workers in a row that died before they were ready; the next one waits longer."""
        self.fork_again_at = 0.0

    # -- clients ---------------------------------------------------------------------------------

    def declare(self, client: bytes, number: int, spec: Sequence[Any]) -> None:
        """DECLARE_CLASS: remember a client's function and options."""
        task_class = self.classes[(client, number)] = TaskClass(client, number, spec)
        self.fitting.declared(task_class)
        if task_class.speculates:
            self.times.declared(task_class)

    def submit(
        self,
        client: bytes,
        rows: list[list[Any]],
        payloads: list[bytes],
        inputs: Mapping[int, Locality] = NO_INPUTS,
        *,
        record: int = -1,
    ) -> None:
        """SUBMIT: queue batches, then hand out what fits.

        Args:
            client: who submits them.
            rows: as the message has them.
            payloads: one for each row.
            inputs: where the large arguments of some rows are.
            record: where the first row is in the lineage of its job; the others follow it.
        """
        submitter = self.workers.get(client)
        nested = submitter is not None and submitter.state == RUNNING and submitter.pooled
        for at, (row, payload) in enumerate(zip(rows, payloads, strict=True)):
            class_number, first, count, low, high, mode, retries = row[:7]
            task_class = self.classes[(client, class_number)]
            work = Range(task_class, first, count, low, high, mode, payload, retries)
            work.alone = (retries == 0 and not task_class.runs_once) or work.shape.care == TRIAL
            work.since = self.books.now
            work.nested = nested
            work.record = record + at if record >= 0 else -1
            if at in inputs:
                work.shape = self.borrowing.near_inputs(work, inputs[at], self.books.now)
            self._deal(work)
        self.pump()

    def run_again(self, work: Range) -> None:
        """Queue tasks whose objects were lost, whether or not their submitter lives."""
        work.shape = work.shape.lost()
        self._deal(work)
        self.pump()

    def _deal(self, work: Range) -> None:
        is_spread = work.shape.where.strategy == SPREAD
        for part in self.borrowing.deal(work) if is_spread else (work,):
            self.queue(part)

    def queue(self, work: Range, *, front: bool = False) -> None:
        """Have a range wait for its turn, or refuse it where no node may ever run it."""
        if work.shape.where is not ANYWHERE:
            reason = self.borrowing.why_nowhere(work.shape.where, work.shape.amounts)
            if reason:
                self.borrowing.refuse(work, reason)
                return
        cancelled = self.queues.add(work, front=front)
        if cancelled:
            self.commands.append(Cancelled(work, cancelled))

    def client_died(self, client: bytes, *, is_done: bool = False) -> None:
        """Drop what a dead process had submitted; end the workers that still run it.

        What runs again for lost objects goes on, but for a driver's: its job is over. Where all
        of a worker's is_done, reports of it may be on their way, and who sends them does others'.
        """
        is_driver = is_guest(client)
        self.queues.forget_cancels(client)
        self.leases.client_died(client)
        self.stragglers.client_died(client)
        self.fitting.client_died(client)
        self.books.end(
            lambda work: work.task_class.client == client and (is_driver or not work.is_again),
            lessee=client,
            runs=is_driver or not is_done,
        )
        for key in [key for key in self.classes if key[0] == client]:
            del self.classes[key]
        self.pump()

    # -- workers ---------------------------------------------------------------------------------

    def start_pool(self) -> None:
        """Fork the first workers."""
        self._fork((), self.pool_size)

    def stop_forking(self) -> None:
        """The node ends: no worker is replaced any more."""
        self.books.is_stopping = True
        self.fork_again_at = float("inf")

    def _fork(self, env: tuple[tuple[str, str], ...], count: int) -> None:
        if self.books.now < self.fork_again_at or not self.books.runs_work:
            return
        have = len(self.workers) - len(self.borrowing.borrowed) + sum(self.forking.values())
        count = min(count, WORKERS_MAX - have)
        if count > 0:
            self.forking[env] = self.forking.get(env, 0) + count
            self.commands.append(Fork(env, count))

    def worker_forked(
        self, process: bytes, env: tuple[tuple[str, str], ...], *, takes_notes: bool = False
    ) -> None:
        """A worker process exists and is starting."""
        self.workers[process] = worker = WorkerState(process, env)
        worker.takes_notes = takes_notes

    def worker_ready(self, process: bytes) -> None:
        """HELLO: a worker takes work from here on."""
        worker = self.workers[process]
        if worker.state == STARTING:
            if self.failed_starts:
                self.failed_starts, self.fork_again_at = 0, 0.0
            self.books.started(worker)
            self.books.put_idle(worker)
            self.pump()

    def worker_died(
        self, process: bytes, reason: str, noted: NotedTasks | None = None
    ) -> WorkerState | None:
        """A worker is gone: what it had runs again, or fails where retries are used up.

        Args:
            noted: what it had noted of tasks that must not run twice.
        """
        worker = self.workers.pop(process, None)
        if worker is None:
            return None
        self.leaving.ended(process)
        self.lending.worker_died(process, reason, lacks_memory=bool(worker.ended_for))
        self.borrowing.forget(process)
        if worker.state == STARTING:
            self.books.started(worker)
            if not worker.blameless:
                self.failed_starts += 1
                self.fork_again_at = self.books.now + min(5.0, 0.05 * 2**self.failed_starts)
        pool = self.idle.get(worker.env)
        if pool is not None and worker in pool:
            pool.remove(worker)
        if worker.shape is not None:
            self.running.get(worker.shape, {}).pop(process, None)
        if worker.grant is not None:
            self.resources.release(worker.grant)
            worker.grant = None
        self.stragglers.worker_died(worker)
        outstanding, worker.outstanding = list(worker.outstanding), deque()
        self.crashes.settle(worker, outstanding, reason=reason, noted=noted)
        self._keep_pool()
        self.pump()
        return worker

    def evict(self, grants: Collection[int], reason: str) -> list[bytes]:
        """End the workers that hold these grants; returns to whom of other nodes they are lent."""
        borrowers = []
        for process, worker in self.workers.items():
            if worker.grant is None or worker.grant.number not in grants or worker.blameless:
                continue
            worker.blameless = worker.retiring = True
            self.commands.append(Kill(process, reason))
            loan = self.lending.lent.get(process)
            if loan is not None:
                borrowers.append(loan.borrower)
        return borrowers

    def _keep_pool(self) -> None:
        have = sum(worker.pooled and worker.lender is None for worker in self.workers.values())
        self._fork((), self.pool_size - have - self.forking.get((), 0))

    def retire(self, now: float, idle_s: float) -> None:
        """End workers that have been idle for long beyond the pool's size."""
        self.books.now = now
        self.resting.wake()
        self.fitting.look_again()
        if self.failed_starts and now >= self.fork_again_at:
            self._keep_pool()
            self.pump()
        is_free = self.places.room.look()
        late = self.leaving.release_late(now) or self.queues.lost_waits or self.fitting.tries
        if is_free or late or any(claim.was_lost for claim in self.claims):
            self.pump()  # Who holds what they need may have waited for long enough.
        spare = sum(len(pool) for env, pool in self.idle.items() if is_plain(env)) - self.pool_size
        if self.ended_jobs:  # The last workers of an ended job go by and by.
            self.books.drop_shapes(lambda shape: ends_with(shape.env) in self.ended_jobs)
            used = {worker.env for worker in self.workers.values()}
            self.ended_jobs.intersection_update([*map(job_of, used), *map(ends_with, used)])
        for env, pool in list(self.idle.items()):
            plain = is_plain(env) and ends_with(env) not in self.ended_jobs
            while pool and now - pool[0].idle_since > idle_s and (spare > 0 or not plain):
                self._end_idle(pool)
                spare -= plain
            if not pool:
                del self.idle[env]

    def _end_idle(self, pool: list[WorkerState], reason: str = "") -> None:
        worker = pool.pop(0)
        worker.blameless = True
        self.commands.tell(worker.process, messages.EXIT, reason)

    def job_ended(self, job: str) -> None:
        """End the idle workers of a driver or other owner: nobody else may use their imports."""
        self.ended_jobs.add(job)
        self.resting.wake(job)
        self.books.end(lambda work: work.is_again and ends_with(work.shape.env) == job)
        for worker in self.workers.values():
            if worker.state == IDLE and worker.blameless and ends_with(worker.env) == job:
                # It was to end when what it has submitted is done, and that is over.
                self.commands.tell(worker.process, messages.EXIT, _JOB_ENDED)
        for env in [env for env in self.idle if ends_with(env) == job]:
            pool = self.idle.pop(env)
            while pool:
                self._end_idle(pool, _JOB_ENDED)
        self.borrowing.job_ended(job)
        self.books.drop_shapes(lambda shape: ends_with(shape.env) == job)

    # -- claims of the dispatcher ----------------------------------------------------------------

    def claim(self, claim: Claim) -> None:
        """An actor needs a worker of its own and its resources."""
        if claim.where is not ANYWHERE:
            claim.where = self.borrowing.in_turn(claim.where, claim.placement)
            reason = self.borrowing.why_nowhere(claim.where, claim.placement)
            if reason:
                self.borrowing.refuse_claim(claim, reason)
                return
            if claim.where.group in self.queues.parked:
                self.books.parked_claims[claim.actor] = claim
                return
        self._actor_claims.add(claim)

    def group_pending(self, group: bytes) -> None:
        """Park the tasks and actors that name this placement group, until group_settled()."""
        self.queues.parked.setdefault(group, [])

    def group_settled(self, group: bytes, actors: Iterable[bytes]) -> None:
        """A placement group is ready or gone: queue or refuse its tasks, and these actors of it."""
        parked = self.queues.parked.pop(group, None)
        if parked is None:
            return
        claims = [self.books.parked_claims.pop(actor, None) for actor in actors]
        for work in parked:
            self.queue(work)
        for claim in filter(None, claims):
            self.claim(claim)
        self.pump()

    def withdraw(self, actor: bytes) -> bool:
        """Take back a claim that was not served; returns whether there was one."""
        return self.books.withdraw(actor)

    # -- handing out -----------------------------------------------------------------------------

    def pump(self) -> None:
        """Hand out all that can be handed out now."""
        if self.claims:
            self._actor_claims.serve()
            if self.claims and not self.places.claim_fits_here(self.claims[0]):
                self.leases.recall()  # A busy lease holder would keep the resources for ever.
            self._keep_pool()
        if self.leases.goes_first:
            self.leases.serve()
        is_full = False
        for shape in self.queues.shapes_waiting():
            if is_full and CPU in shape.amounts:
                continue  # There may be thousands: tasks that each name their memory, say.
            queue = self.queues.by_shape[shape]
            served = False
            while queue:
                if queue[0].nested:
                    self.queues.let_others(shape)
                worker = self._place(shape)
                if worker is None:
                    self._make_room(shape)
                    is_full = is_full or self.places.stops_others(shape)
                    break
                self._hand(worker, shape, queue)
                served = self.leases.goes_first = True
            if served and queue:
                self.queues.rotate(shape)
        self.leases.serve()

    def _place(self, shape: Shape) -> WorkerState | None:
        """Return the worker that should get the next range: an idle one, else the least busy."""
        worker = self.books.take_idle(shape.env) if self.places.fits_here(shape) else None
        if worker is not None:
            worker.grant = self.resources.acquire(shape.amounts)
            if worker.grant is None:
                worker.grant = self.places.room.take(shape.amounts, was_lost=shape.was_lost)
            worker.state = RUNNING
            worker.shape = shape
            worker.backlog_us = 0.0
            self.queues.begun += 1
            self.running.setdefault(shape, {})[worker.process] = worker
            return worker
        if (self.books.is_careful or shape.care) and not self.places.may_begin(shape):
            return None  # To refill one is to begin something, too.
        others_wait = self._others_wait(shape)
        if others_wait and not self.borrowing.borrowed:
            return None  # A worker that is refilled before it is idle never makes room for them.
        stays = bool(self.borrowing.borrowed) and self.borrowing.stays(shape, self.books.now)
        best = None
        for worker in self.running.get(shape, {}).values():
            if worker.lender is not None and stays:
                continue
            if worker.blocked or worker.reclaiming or worker.backlog_us > WORKER_BACKLOG_US / 2:
                continue
            if worker.retiring or worker.recalled or worker.blameless:
                continue
            if others_wait and (worker.outstanding or worker.lender is None):
                continue
            if worker.outstanding and (
                worker.gets_alone(worker.outstanding[0])
                or worker.gets_alone(self.queues.by_shape[shape][0])
                or self.books.now - worker.reported > LONG_STUCK_S
            ):
                continue
            if best is None or worker.backlog_us < best.backlog_us:
                best = worker
        return best

    def _others_wait(self, shape: Shape) -> bool:
        return (
            self.places.others_wait(shape) or bool(self.leases.waiting) or bool(self.lending.asked)
        )

    def _hand(self, worker: WorkerState, shape: Shape, queue: deque[Range]) -> None:
        work = queue[0]
        task_class = work.task_class
        estimate = task_class.estimate_us
        room = int((WORKER_BACKLOG_US - worker.backlog_us) / estimate)
        slots = len(self.running[shape]) + self._more_slots(shape)
        share = -(-self.queues.counts[shape] // max(1, slots))
        share = max(share, task_class.worth_a_run(is_near=worker.lender is None))
        count = max(1, min(room, share, WORKER_BACKLOG_TASKS_MAX, work.high - work.low))
        if worker.gets_alone(work):
            count = 1
        if task_class.max_calls:
            count = self._within_max_calls(worker, task_class, count)
        if count < work.high - work.low:
            part = work.head(work.low + count)
            work.low += count
        else:
            part = queue.popleft()
        part.alone = work.alone
        self.queues.handed(shape, part)
        if not worker.outstanding:
            worker.reported = self.books.now
        worker.outstanding.append(part)
        worker.backlog_us += count * estimate
        known = task_class.key in worker.known
        worker.known.add(task_class.key)
        self.commands.append(
            Run(
                worker.process,
                part,
                part.low,
                part.high,
                not known,
                worker.grant.gpu_ids if worker.grant else worker.gpu_ids,
            )
        )

    def _within_max_calls(self, worker: WorkerState, task_class: TaskClass, count: int) -> int:
        """Return how many calls a worker may still be given; after the last one it retires."""
        given = worker.calls.get(task_class.key, 0)
        count = min(count, task_class.max_calls - given)
        worker.calls[task_class.key] = given + count
        worker.retiring = given + count >= task_class.max_calls
        return count

    def _more_slots(self, shape: Shape) -> int:
        """Return how many more workers of this shape the free resources allow (at most 8)."""
        if not self.places.may_run_here(shape.where, shape.amounts):
            return 0
        free = self.resources.offered
        slots = 8
        for name, units in shape.amounts.items():
            slots = min(slots, free.get(name, 0) // units)
        return slots

    def _make_room(self, shape: Shape) -> None:
        """Nothing can take the next range: fork where resources are free, else recall leases."""
        if self.places.fits_here(shape):
            wanted = min(self.queues.counts[shape], max(1, self._more_slots(shape)))
            env = () if is_plain(shape.env) else shape.env
            self._fork(env, wanted - self.forking.get(env, 0))
        elif not shape.where.group and self.places.may_run_here(shape.where, shape.amounts):
            self.leases.recall_for_queue()

    # -- reports ---------------------------------------------------------------------------------

    def finished(self, process: bytes, reports: Iterable[list[Any]], now: float) -> None:
        """FINISHED: items are done; [client, first, low, high, busy_us, …] each."""
        self.books.now = now
        worker = self.workers.get(process)
        if worker is None:
            return
        worker.reported = now
        if len(self.queues.by_shape) >= SHAPES_MANY:
            self.books.drop_shapes(lambda _shape: True)
        for client, first, low, high, busy_us, *more in reports:
            task_class = self._progress(worker, client, first, low, high, busy_us)
            if task_class is not None and (len(more) > 1 or self.books.is_careful):
                self.fitting.saw(task_class, more[1] if len(more) > 1 else None)
        if not worker.outstanding:
            self._drained(worker)
        self.pump()
        self._let_go(worker)
        if self.idle and not self.queues.task_count:
            self.rebalancing.run(now)

    def _progress(
        self, worker: WorkerState, client: bytes, first: int, low: int, high: int, busy_us: int
    ) -> TaskClass | None:
        for work in worker.outstanding:
            if work.first == first and work.low == low and work.task_class.client == client:
                break
        else:
            return None
        count = high - low
        task_class = work.task_class
        worker.backlog_us = max(0.0, worker.backlog_us - count * task_class.estimate_us)
        task_class.observe(busy_us / count, count)
        work.low = high
        if work.low >= work.high:
            worker.outstanding.remove(work)
        if task_class.speculates:
            self.stragglers.progressed(worker, task_class, (first, low, high), busy_us)
        elif not work.is_again:
            worker.has_ended(work, low, high)
        return task_class

    def _drained(self, worker: WorkerState) -> None:
        worker.backlog_us = 0.0
        if worker.state != RUNNING or not worker.pooled or worker.shape is None:
            return
        if worker.retiring or worker.recalled:
            self._free(worker)
            return
        more = bool(self.queues.counts.get(worker.shape)) and not worker.blocked
        if more and not self.places.others_wait(worker.shape) and not self.lending.asked:
            return  # pump() refills it without giving the resources back in between.
        self._free(worker)

    def _let_go(self, worker: WorkerState) -> None:
        """What was to refill a drained worker went elsewhere: it gives its resources back."""
        if (
            not worker.outstanding
            and worker.state == RUNNING
            and worker.pooled
            and worker.shape is not None
        ):
            self._free(worker)
            self.pump()

    def _free(self, worker: WorkerState) -> None:
        if worker.lender is not None:
            self.borrowing.idle(worker)
            return
        if worker.shape is not None:
            self.running.get(worker.shape, {}).pop(worker.process, None)
        if worker.grant is not None:
            self.leaving.release(worker, self.books.now)
        worker.blocked = False
        if worker.retiring:
            worker.state = IDLE  # And in no pool: nobody finds it any more.
            worker.shape = None
            worker.pooled = False
            worker.blameless = True
            self.commands.tell(worker.process, messages.EXIT, "max_calls")
            self._keep_pool()
            return
        if not (worker.recalled and self.resting.takes(worker)):
            self.books.put_idle(worker)

    def _returned(self, process: bytes, *, spent: bool) -> None:
        """A worker that was lent to another node is back, with nothing to do."""
        worker = self.workers.get(process)
        if worker is None or worker.pooled or worker.grant is None:
            return
        worker.pooled = True
        worker.retiring = spent or ends_with(worker.env) in self.ended_jobs
        self._free(worker)
        self.pump()

    def tick(self, now: float) -> None:
        """Time has passed: take work back from workers stuck in a long task."""
        self.books.now = now
        self.rebalancing.run(now)
        self.stragglers.run()
        self.pump()

    def needs_tick(self) -> bool:
        """Whether a worker has tasks behind its running one while others could run them."""
        return self.rebalancing.needs_tick or self.leases.needs_tick or self.stragglers.needs_tick

    def seize(self, process: bytes) -> None:
        """A worker has been stopped: others run what it has not begun."""
        worker = self.workers.get(process)
        if worker is None:
            return
        for work in self.rebalancing.seize(worker):
            self.queue(work, front=True)
        self.pump()

    def reclaimed(self, process: bytes, rows: list[list[Any]]) -> None:
        """RECLAIMED: the worker has not begun these ranges [client, first, low, high]."""
        worker = self.workers.get(process)
        if worker is None:
            return
        found = self.rebalancing.given_back(worker, rows)
        for work in self.stragglers.given_back(worker, found):
            self.queue(work, front=True)
        if not worker.outstanding:
            self._drained(worker)
        self.pump()
        self._let_go(worker)

    def blocked(self, process: bytes) -> None:
        """BLOCKED: the task waits; its CPU and what is queued behind it go to others."""
        worker = self.workers.get(process)
        if worker is None or worker.blocked:
            return
        worker.blocked = True
        self.times.blocked(worker)
        self.places.room.waits(worker)
        self.rebalancing.blocked(worker)
        self.pump()
        self._fork((), self.books.forks_wanted(worker.env))

    def unblocked(self, process: bytes) -> None:
        """UNBLOCKED: the task runs on, at once; new work waits until the CPU is paid back."""
        worker = self.workers.get(process)
        if worker is None or not worker.blocked:
            return
        worker.blocked = False
        self.times.unblocked(worker)
        if worker.grant is not None:
            self.resources.reclaim(worker.grant)

    # -- leases and cancels ----------------------------------------------------------------------

    def lease(self, client: bytes, class_number: int) -> None:
        """LEASE: grant a worker, now or in turn, or refuse."""
        self.leases.ask(client, class_number)

    def unlease(self, client: bytes, process: bytes) -> None:
        """UNLEASE: the worker is idle again."""
        if self.leases.has(client, process):
            self._free(self.workers[process])
            self.pump()

    def cancel(
        self, client: bytes, first: int, item: int, *, force: bool = False
    ) -> tuple[bool, bytes | None]:
        """Remove a queued task: (removed, None), or (False, the worker that has it or None).

        One that is not here is remembered: its batch may be on its way, or come back unrun.
        """
        self.stragglers.cancelled((client, first, item), force=force)
        if self.queues.remove(client, first, item):
            return True, None
        self.queues.remember_cancel(client, first, item)
        running = (each for each in self.workers.values() if each.runs((client, first, item)))
        return False, next((worker.process for worker in running), None)

    def forgive(self, process: bytes, client: bytes, first: int, item: int) -> None:
        """A worker is about to be killed for this task: it must not run again."""
        worker = self.workers.get(process)
        if worker is not None:
            worker.forgive(client, first, item)

    def reconcile(self, client: bytes, rows: list[list[int]]) -> None:
        """Tell a client which ranges [first, low, high] are neither queued nor handed out.

        Nor ended by a worker that lives: what came of those is on its way. Behind all that was
        commanded before: it sends them again, or takes them for lost with a worker, unless it has
        heard what became of them.
        """
        missing = missing_ranges(self.books.known_of(client), rows)
        self.commands.send(client, messages.RECONCILED, missing)

    # -- for people and tests --------------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Return counts for status and metrics."""
        return {**self.books.statistics(), "second_runs": self.stragglers.statistics()}

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        self.books.check()
        self.borrowing.check()
        self.lending.check()
        self.stragglers.check()
