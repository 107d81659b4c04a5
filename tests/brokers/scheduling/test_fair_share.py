"""Simulates one scheduler in virtual time, with several jobs and several kinds of resources."""

import heapq
import itertools
import random
from collections import Counter

import pytest

from tests.tiers import sweep
from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.processes.outbox import Notify
from zray.brokers.resources.bundles import ResourcePools
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Fork, Run, WorkerAssigned, WorkerRequest
from zray.protocol import messages
from zray.protocol.rows import Batch, Report

CLIENT = b"a-client"


def units(amounts):
    return {name: int(amount * 10_000) for name, amount in amounts.items() if amount}


class Node:
    def __init__(self, seed=0, **total):
        self.lingering = set()
        self.scheduler = Scheduler(
            ResourcePools(units(total)), pool_size=2, has_processes=self.lingering.__contains__
        )
        self.draw, self.serial, self.events = random.Random(seed), itertools.count(), []
        self.now, self.completions = 0.0, 0
        self.seconds, self.actors, self.starts, self.busy_s = {}, {}, Counter(), Counter()
        self.sweep()

    def after(self, seconds, action, *arguments):
        heapq.heappush(self.events, (self.now + seconds, next(self.serial), action, arguments))

    def sweep(self):
        self.scheduler.sweep(self.now, 5.0)
        self.scheduler.check()
        self.after(0.5, self.sweep)

    def submit(self, job, count=2000, seconds=1.0, max_calls=0, setup_s=0, **amounts):
        """Queue tasks that are dispatched one at a time, and return the number of their queue."""
        number, env = len(self.seconds), {JOB_VARIABLE: job}
        self.seconds[number] = seconds
        env |= {"SETUP_S": str(setup_s)} if setup_s else {}
        spec = [b"f", "f", units(amounts), 1, 3, None, 0, env, max_calls]
        self.scheduler.declare(CLIENT, number, spec)
        self.scheduler.submit(CLIENT, [Batch(number, number, count, 0, count, 0, 0)], [b""])
        return number

    def actor(self, job, name, **amounts):
        request = WorkerRequest(name, units(amounts), units(amounts), ((JOB_VARIABLE, job),))
        self.scheduler.request_worker(request)
        self.scheduler.schedule()
        return name

    def perform(self, command):
        match command:
            case Fork(env, count):
                for worker in [b"%08d" % next(self.serial) for _ in range(count)]:
                    self.scheduler.worker_forked(worker, env)
                    start_s = float(dict(env).get("SETUP_S", 0.01))
                    self.after(start_s, self.scheduler.worker_ready, worker)
            case Run(worker, work, low, high):
                self.starts[work.first] += 1
                seconds = self.seconds[work.first] * self.draw.uniform(0.5, 1.5)
                report = Report(CLIENT, work.first, low, high, int(seconds * 1e6))
                self.after(seconds, self.finish, worker, report)
            case WorkerAssigned(actor):
                self.starts[actor] += 1
                self.actors[actor] = command
            case Notify(worker, messages.Exit()):
                self.after(0.01, self.scheduler.worker_died, worker, "")

    def finish(self, worker, report):
        self.completions += 1
        self.busy_s[report.first] += report.busy_us / 1e6
        self.scheduler.finished(worker, [report], self.now)

    def run(self, seconds, until=lambda: False):
        end = self.now + seconds
        while self.now < end and not until():
            for command in self.scheduler.commands.take():
                self.perform(command)
            self.now, _serial, action, arguments = heapq.heappop(self.events)
            self.scheduler.state.now = self.now
            action(*arguments)

    def completions_until_start(self, name):
        before, starts = self.completions, self.starts[name]
        self.run(400, lambda: self.starts[name] > starts)
        assert self.starts[name] > starts
        return self.completions - before

    def mean_running(self, *queues):
        self.run(10)
        self.busy_s.clear()
        self.run(100)
        return [self.busy_s[each] / 100 for each in queues]


def test_the_example_of_the_paper():
    node = Node(CPU=9, memory=18)
    queues = node.submit("a", CPU=1, memory=4), node.submit("b", CPU=3, memory=1)
    assert node.mean_running(*queues) == pytest.approx([3, 2], rel=0.05)


def test_actors_count_towards_a_share_and_the_number_of_queues_does_not():
    node = Node(CPU=8, disk=1000)
    node.completions_until_start(node.actor("a", b"actor", CPU=2))
    queues = [node.submit("a", CPU=1, disk=each) for each in range(1, 4)]
    assert node.mean_running(node.submit("b", seconds=0.3, CPU=1))[0] > 3
    assert all(node.starts[each] > 20 for each in queues)


@pytest.mark.parametrize("seed", sweep(range(200), in_ci=12))
def test_every_feasible_request_starts_within_a_bounded_number_of_completions(seed):
    node = Node(seed, CPU=5, GPU=2, memory=8)
    choice = node.draw.choice

    def size():
        gpus, memory = choice([0, 0, 0, 0.25, 0.5, 1, 2]), choice([0, 0, 1, 3, 8])
        return {"CPU": choice([0.5, 1, 1, 2, 4]), "GPU": gpus, "memory": memory}

    node.completions_until_start(node.actor("a", b"service", CPU=1))
    node.submit("d", CPU=5)  # It never fits.
    sizes = [dict(each) for each in sorted({(*size().items(),) for _ in range(5)})]
    queues = [node.submit(choice("abc"), max_calls=choice([0, 1]), **each) for each in sizes]
    for name in queues * 2:
        assert node.completions_until_start(name) <= 100 * len(queues)
    assert node.completions_until_start(node.actor("e", b"late", **size())) <= 40


@pytest.mark.parametrize("other", [{"CPU": 8}, {"CPU": 3}, {"CPU": 4, "GPU": 1, "seconds": 3}])
def test_a_job_that_is_alone_loses_little_to_its_reservations(other):
    node = Node(CPU=8, GPU=1)
    small, large = node.mean_running(node.submit("a", CPU=1), node.submit("a", **other))
    assert large
    assert small + large * other["CPU"] > 0.95 * 8


def test_no_cpu_stays_idle_for_a_claim_that_lacks_a_gpu():
    node = Node(CPU=4, GPU=1)
    node.submit("a", count=1, seconds=4, GPU=1)
    small = node.submit("a", seconds=0.1, CPU=1)
    node.run(0.1)
    node.submit("b", CPU=4, GPU=1)
    node.run(1.5)
    assert node.starts[small] > 50


def test_work_whose_packages_take_long_leaves_its_resources_to_others_meanwhile():
    node = Node(CPU=2)
    small, slow = node.submit("a", CPU=1), node.submit("b", count=1, setup_s=60, CPU=2)
    node.completions_until_start(slow)
    assert node.now < 65
    assert node.busy_s[small] > 110


def test_a_restart_gets_the_same_gpu_after_the_last_process_has_ended():
    node = Node(CPU=2, GPU=2)
    node.submit("b", count=1, seconds=1000, GPU=1)
    node.completions_until_start(node.actor("a", b"actor", GPU=1))
    first, rival = node.actors[b"actor"], node.submit("c", GPU=1)
    node.lingering.add(first.worker)
    node.scheduler.worker_died(first.worker, "", actor=b"actor")
    node.actor("a", b"actor", GPU=1)
    node.run(3)
    assert node.starts[b"actor"] == 1
    node.lingering.clear()
    node.completions_until_start(b"actor")
    assert node.actors[b"actor"].grant.gpu_ids == first.grant.gpu_ids
    assert not node.starts[rival]


@pytest.mark.parametrize(("job", "lost_s"), [("a", 1), ("c", 6)])
def test_short_tasks_backfill_while_a_reservation_awaits_a_long_one(job, lost_s):
    node = Node(CPU=4)
    node.submit("a", count=1, seconds=100, CPU=1)
    node.run(150)
    node.submit("a", count=1, seconds=50, CPU=1)
    node.run(0.5)
    large = node.submit("a" if job == "a" else "b", count=1, CPU=4)
    small = node.submit(job, seconds=0.2, CPU=1)
    node.run(20)
    assert node.busy_s[small] > 3 * (20 - lost_s)
    node.completions_until_start(large)
    assert node.starts[small] < 1500


def test_an_equal_request_for_the_tasks_of_another_node_does_not_hide_an_actor():
    node = Node(CPU=1, slot=1)
    size, env = units({"slot": 1}), ((JOB_VARIABLE, "a"),)
    for number in range(2):
        node.scheduler.remote_grants.on_request(
            b"the-peer", number, size, size, env, for_actor=False, may_wait=True, now=node.now
        )
        node.run(0.1)
    assert node.actor("a", b"actor", slot=1) in node.scheduler.claims.by_name
    assert len(node.scheduler.remote_grants.pending) == 1
