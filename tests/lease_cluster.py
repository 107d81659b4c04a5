"""A model of a node and its workers around one real Session, for tests of the lease policy.

The model takes random steps. It asserts that no task is ever in two queues, that only leased
workers get tasks, and that each task gets exactly one outcome. One step can be interrupted by an
asynchronous exception; the model then calls mend() and repeats the step, as the client does.
"""

import random
from collections import Counter
from functools import partial

import msgpack

from tests.whitebox.cluster.interrupting import interrupted_at, places_of
from tests.wire import plain, received
from zray.protocol import messages
from zray.protocol.specs import TaskSpec
from zray.session.session import Session

ME, NODE = b"a-client", b"the-node"
CANCELLED, CRASHED = b"\x02cancelled", b"\x02crashed"
CPUS = 3


def value_of(number):
    return b"\x80%d" % number


class LeaseCluster:
    """One random run. `interruption` is (step, place, occurrence, by_profiler)."""

    def __init__(self, seed, interruption=None, *, records_places=False):
        self.rng = random.Random(seed)
        self.session = Session(ME, NODE, lambda _what, _reason: CRASHED)
        self.tasks, self.leases = self.session.tasks, self.session.tasks.leases
        self.leases.capacity = {"CPU": CPUS * 10_000}
        self.classes = [
            self.tasks.register_class(TaskSpec(b"f", "f", {"CPU": units}, 1, retries))
            for units, retries in ((10_000, -1), (10_000, -1), (10_000, 0), (5_000, -1))
        ]
        self.requests, self.node_queue, self.workers = [], [], {}
        """A worker's queue holds [first, next item, end] for each batch."""
        self.arguments, self.finished = {}, Counter()
        self.cancelled, self.may_crash = set(), set()
        self.steps = self.started_workers = 0
        self.interruption, self.records_places, self.places = interruption, records_places, []

    def run(self, count):
        """Take random steps, finish all tasks, and check their outcomes."""
        steps = [self.submit] * 5 + [self.answer, self.finish_leased] * 4 + [self.finish_queued]
        steps += [self.requeue, self.requeue, self.revoke, self.timer, self.kill, self.cancel]
        for _ in range(count):
            self.rng.choice(steps)()
        while self.requests or self.node_queue or any(self.workers.values()):
            for step in (self.answer, self.finish_leased, self.finish_queued):
                step()
        for _ in range(2):
            self.act("sweep", self.leases.release_idle)
        for number in self.arguments:
            found = self.session.results.get(number)
            if found in (CANCELLED, CRASHED):
                assert number in (self.cancelled if found == CANCELLED else self.may_crash)
                assert self.finished[number] == 0
            else:
                assert (found, self.finished[number]) == (value_of(number), 1), number
        tasks, leases = self.tasks, self.leases
        left = tasks.batches, tasks.cancelled, leases.waiting, leases.held, leases.requested
        assert not any((*left, self.workers))

    def act(self, name, call):
        """Run one event in the session, and deliver what it sends."""
        self.steps += 1
        if self.records_places:
            by_profiler = self.records_places == "profiler"
            self.places.append((self.steps, name, places_of(call, by_profiler=by_profiler)))
        elif self.interruption and self.interruption[0] == self.steps:
            _step, place, occurrence, by_profiler = self.interruption
            interrupted_at(place, occurrence, call, by_profiler=by_profiler)
            self.session.repair_after_interrupt()
            call()
        else:
            call()
        self.session.flush()
        self.session.check()
        self._deliver()

    def tell(self, sender, message, payloads=()):
        self.act(
            type(message).__name__,
            partial(self.session.handle, sender, received(message), list(payloads)),
        )

    def _deliver(self):
        outbox = self.session.outbox
        for kind, *fields in map(plain, outbox.calls):
            if kind == messages.Lease:
                self.requests.append(fields[0])
            elif kind == messages.ReturnLease:
                assert not self.workers.pop(fields[0]), "a busy worker was returned"
        for peer, header, payloads in outbox.messages:
            kind, *fields = plain(header)
            rows = [fields[3:7]] if kind == messages.Run else [row[1:5] for row in fields[0]]
            for (first, _size, low, high), payload in zip(rows, payloads, strict=True):
                if kind == messages.Run:
                    assert peer in self.workers, "a task went to a worker without a lease"
                    self.workers[peer].append([first, low, high])
                else:
                    self.node_queue += [(first, item) for item in range(low, high)]
                for item in range(low, high):
                    assert msgpack.unpackb(payload)[item] == self.arguments[first + item]
        for sent in (outbox.calls, outbox.messages, outbox.connections):
            sent.clear()
        queued = [first + item for first, item in self.node_queue]
        queued += [number for worker in self.workers for number in self._numbers_at(worker)]
        assert len(queued) == len(set(queued)), "a task is in two queues"

    def _numbers_at(self, worker):
        return [
            first + item for first, low, high in self.workers[worker] for item in range(low, high)
        ]

    def _some_worker(self, *, busy=False):
        workers = [worker for worker, queue in self.workers.items() if queue or not busy]
        return self.rng.choice(workers) if workers else None

    def _finish(self, sender, first, item):
        self.finished[first + item] += 1
        busy_us = self.rng.choice((50, 50, 200, 500, 500, 5000))
        payloads = (msgpack.packb([value_of(first + item)]),)
        self.tell(sender, messages.Results(first, item, 1, False, busy_us), payloads=payloads)

    # -- steps -----------------------------------------------------------------------------------

    def submit(self):
        task_class = self.rng.choice((*self.classes, *self.classes[:1] * 4))
        for _ in range(self.rng.choice((1, 1, 1, 2, 5))):
            arguments = b"\x80call %d" % len(self.arguments)
            self.arguments[self.tasks.submit(task_class, arguments, None)] = arguments
        self.act("flush", self.session.flush)

    def answer(self):
        if not self.requests:
            return
        worker = None
        if len(self.workers) < CPUS and self.rng.random() < 0.8:
            self.started_workers += 1
            worker = b"work%04d" % self.started_workers
            self.workers[worker] = []
            if self.rng.random() < 0.1:
                self.act("revoke", partial(self.leases.on_revoked, worker, busy=False))
        is_revoked = worker is not None and self.rng.random() < 0.15
        self.tell(NODE, messages.Leased(self.requests.pop(0), worker, "", is_revoked))

    def finish_leased(self):
        if worker := self._some_worker(busy=True):
            queue = self.workers[worker]
            first, item, high = queue[0]
            queue[0][1] += 1
            if item + 1 == high:
                del queue[0]
            self._finish(worker, first, item)

    def finish_queued(self):
        for _ in range(min(len(self.node_queue), 6)):
            self._finish(b"somebody", *self.node_queue.pop(0))

    def requeue(self):
        """Make a worker stall in its current task and requeue all later tasks."""
        if worker := self._some_worker(busy=True):
            running, *behind = queue = self.workers[worker]
            first, item, high = running
            requeued = [[first, item + 1, high]] * (item + 1 < high) + behind
            queue[:] = [[first, item, item + 1]]
            for row in requeued:
                self.tell(worker, messages.TasksReturned(*row))

    def revoke(self):
        if worker := self._some_worker():
            self.act(
                "revoke", partial(self.leases.on_revoked, worker, busy=self.rng.random() < 0.5)
            )

    def timer(self):
        timer = self.rng.choice((self.leases.end_turn, self.leases.release_idle))
        self.act(timer.__name__, timer)

    def kill(self):
        if self.rng.random() < 0.4 and (worker := self._some_worker()):
            for number in self._numbers_at(worker):
                if self.tasks.batch_of(number).task_class.max_retries == 0:
                    self.may_crash.add(number)
            del self.workers[worker]
            self.tell(NODE, messages.ProcessDied(worker, "killed"))

    def cancel(self):
        if pending := [number for number in self.arguments if number not in self.session.results]:
            number = self.rng.choice(pending[-4:])
            self.cancelled.add(number)
            self.act("cancel", partial(self.session.cancel_unsent, number, CANCELLED))
