"""Tests the workers' windows in virtual time, against the time that perfect scheduling takes."""

import heapq
import random
from collections import Counter, deque
from itertools import count

import pytest

from tests.brokers.scheduling.test_spillback import CLIENT, ONE, OTHER, THIRD, Home
from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.processes.outbox import Notify
from zray.brokers.resources.node_selection import Locality
from zray.brokers.scheduling import types
from zray.protocol.arguments import calls_in
from zray.protocol.ids import node_of
from zray.protocol.packing import packb
from zray.protocol.rows import Batch, Report


class World:
    """A scheduler, its local workers, and two nodes that grant workers over a slow link."""

    def __init__(self, *, local=0, remote=2, round_trip_s=0.001):
        self.home = Home(others=0, cpus=local, pool=local)
        self.scheduler, self.spillback = self.home.scheduler, self.home.borrowing
        self.spillback.round_trip_s = lambda _node: round_trip_s
        self.one_way_s, self.now, self.remote = round_trip_s / 2, 1.0, remote
        self.free = dict.fromkeys((OTHER, THIRD) if remote else (), remote)
        self.requests = {node: deque() for node in self.free}
        self.events, self.serial = [], count(100)
        self.queues, self.seconds, self.ended, self.ran_on = {}, {}, {}, {}
        self.messages = Counter()
        for node in self.free:
            self.serve(node)
        self.tick()

    def after(self, delay_s, action, *args):
        heapq.heappush(self.events, (self.now + delay_s, next(self.serial), action, args))

    def send(self, peer, action, *args):
        self.after(self.one_way_s if node_of(peer) in self.free else 0.0001, action, *args)

    def tick(self):
        self.scheduler.tick(self.now)
        self.spillback.poll(self.now)
        self.after(0.005, self.tick)

    def submit(self, seconds, job=0, locality=None, payload=b""):
        if (CLIENT, job) not in self.scheduler.classes:
            spec = [b"f", "f", {"CPU": ONE}, 1, 3, None, 0, {JOB_VARIABLE: f"{job:016}"}, 0, None]
            self.scheduler.declare(CLIENT, job, spec)
        first, size = len(self.seconds) + 1, len(seconds)
        self.seconds.update(enumerate(seconds, first))
        inputs = {0: locality} if locality else {}
        self.scheduler.submit(CLIENT, [Batch(job, first, size, 0, size, 0, 3)], [payload], inputs)
        return range(first, first + size)

    def wait(self, tasks):
        """Run until these tasks have ended, and return the time that took."""
        began, pending = self.now, list(tasks)
        while pending:
            for command in self.scheduler.commands.take():
                self.messages[type(command)] += 1
                self.perform(command)
            self.now, _serial, action, args = heapq.heappop(self.events)
            assert self.now < began + 30
            self.scheduler.state.now = self.now
            action(*args)
            while pending and pending[-1] in self.ended:
                pending.pop()
        self.scheduler.check()
        return self.now - began

    def perform(self, command):
        match command:
            case types.Run(worker, work, low, high):
                self.send(worker, self.run, worker, [(work.first, i) for i in range(low, high)])
            case Notify(worker, request):
                self.send(worker, self.give_up, worker, request.count)
            case types.RequestRemoteWorker(node, request):
                self.requests[node].append(request)
                self.send(node, self.serve, node)
            case types.ReturnWorker(_, node):
                self.free[node] += 1
                self.send(node, self.serve, node)
            case types.Fork(env, workers):
                for worker in [b"NODE" + next(self.serial).to_bytes(4) for _ in range(workers)]:
                    self.scheduler.worker_forked(worker, env)
                    self.scheduler.worker_ready(worker)

    def serve(self, node):
        while self.free[node] and self.requests[node]:
            self.free[node] -= 1
            grant = self.requests[node].popleft(), node[:4] + next(self.serial).to_bytes(4), ()
            self.send(node, self.spillback.on_grant, node, *grant, self.now + self.one_way_s)
        for _ in range(2):
            self.home.hear(node, {"CPU": self.remote * ONE}, {"CPU": self.free[node] * ONE})

    def run(self, worker, tasks):
        queue = self.queues.setdefault(worker, deque())
        if not queue:
            self.after(self.seconds[sum(tasks[0])], self.finish, worker)
        queue += tasks

    def finish(self, worker):
        queue = self.queues[worker]
        self.send(worker, self.report, worker, *queue.popleft())
        if queue:
            self.after(self.seconds[sum(queue[0])], self.finish, worker)

    def report(self, worker, first, item):
        task = first + item
        assert task not in self.ended
        self.ended[task], self.ran_on[task] = self.now, worker
        report = Report(CLIENT, first, item, item + 1, int(self.seconds[task] * 1e6))
        self.scheduler.finished(worker, [report], self.now)

    def give_up(self, worker, wanted):
        queue = self.queues[worker]
        tasks = [queue.pop() for _ in range(min(wanted or len(queue), len(queue) - 1))]
        rows = [(CLIENT, first, item, item + 1) for first, item in reversed(tasks)]
        self.send(worker, self.scheduler.reclaimed, worker, rows)


def warm(task_s=0.02, **options):
    world = World(**options)
    world.wait(world.submit([task_s] * 40))
    world.messages.clear()
    return world


PLACES = [{"local": 4, "remote": 0}, {"local": 2, "remote": 1}, {"local": 0, "remote": 2}]


@pytest.mark.parametrize("task_s", [0.001, 0.01, 0.3])
@pytest.mark.parametrize("round_trip_s", [0.04, 0.15])
def test_distance_adds_a_few_round_trips_and_not_one_for_each_task(task_s, round_trip_s):
    world = warm(task_s, round_trip_s=round_trip_s)
    assert world.wait(world.submit([task_s] * 200)) < 51 * task_s + 3 * round_trip_s


@pytest.mark.parametrize("place", PLACES)
def test_a_stream_of_uneven_tasks_shares_messages_and_ends_evenly(place):
    world, draw = warm(**place), random.Random(1)
    seconds = [draw.expovariate(50) for _ in range(400)]
    assert world.wait(world.submit(seconds)) < sum(seconds) / 4 + max(seconds)
    assert world.messages[types.Run] + world.messages[Notify] < 400 / 3


@pytest.mark.parametrize("place", PLACES)
def test_a_round_uses_all_workers_also_after_they_were_returned(place):
    world = warm(0.05, **place)
    world.wait(world.submit([1.0], job=1))
    assert world.wait(world.submit([0.05] * 4)) < 0.08


@pytest.mark.parametrize("place", PLACES)
def test_no_task_waits_behind_a_straggler_until_the_queue_is_empty(place):
    world = warm(**place)
    tasks = world.submit([20.0] + [0.02] * 1000)
    assert world.wait(tasks[1:20]) < 0.6


def test_a_second_job_starts_soon_and_gets_its_share():
    """Remote workers are shared by their own nodes, so tests/sim/test_sharing.py covers them."""
    world = warm(local=4, remote=0)
    world.wait(world.submit([0.02] * 4000)[:29])
    tasks = world.submit([0.02] * 200, job=1)
    assert world.wait(tasks[:1]) < 0.07
    assert world.wait(tasks) < 1.3 * 200 * 0.02 / 2


@pytest.mark.parametrize("nbytes", [100_000, 2_000_000])
@pytest.mark.parametrize("rounds", [1, 20])
def test_tasks_run_where_their_inputs_are_without_an_exchange_of_workers(nbytes, rounds):
    world, nodes = warm(), [THIRD, OTHER, OTHER, THIRD] * rounds
    random.Random(2).shuffle(nodes)
    world.scheduler.begin_batch()
    tasks = [world.submit([0.02], locality=Locality(nbytes, {node: nbytes}))[0] for node in nodes]
    world.scheduler.end_batch()
    assert world.wait(tasks) < 0.021 * rounds + 0.025
    moved = [node_of(world.ran_on[task]) != node for task, node in zip(tasks, nodes, strict=True)]
    assert sum(moved) <= len(tasks) // 10
    assert not world.messages[types.ReturnWorker]


def test_a_synchronous_caller_keeps_only_one_remote_worker():
    world = warm()
    for _ in range(20):
        world.wait(world.submit([0.02]))
    assert len(world.spillback.remote_workers) == 1


def test_a_run_carries_only_the_long_arguments_of_its_own_tasks():
    calls = [bytes([item]) * 5000 for item in range(4)]
    task_class = warm().scheduler.classes[CLIENT, 0]
    work = types.Range(task_class, 1, 4, 0, 4, 0, packb(calls), 3)
    assert calls_in(work.arguments_of(1, 3)) == [b"", calls[1], calls[2], b""]
    work.mode = 1
    assert work.arguments_of(1, 3) == work.payload


def test_the_arguments_in_the_windows_of_distant_workers_fit_into_the_link():
    world, payload = World(round_trip_s=0.1), bytes(240_000)
    world.wait(world.submit([0.0001] * 2000))
    batches = [world.submit([0.0001] * 4, payload=payload) for _ in range(600)]
    for tasks in batches[::100]:
        world.wait(tasks)
        workers = world.spillback.remote_workers.values()
        sent = sum(work.high - work.low for each in workers for work in each.outstanding)
        assert sent * 60_000 < 64 << 20
