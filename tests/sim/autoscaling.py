"""Simulates the autoscaling policy on up to 1,000 nodes, beside an oracle that knows the load.

The policy is the real one. The cluster is a model with one queue, in which a task takes a random
free CPU, a start takes 30 to 90 s, and some launches fail or never join.

    python -m tests.sim.autoscaling
"""

import random
import time
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from itertools import count
from math import ceil, pi, sin

from zray.autoscaler.packing import NodeType
from zray.autoscaler.policy import Drain, Policy, Start
from zray.protocol.autoscaling import LAUNCH_LABEL, LONG_TASK_S, Backlog, NodeReport, Shape

NODES, CPUS, STEP_S, IDLE_S = 1000, 4, 5, 30
DELAY_S = (30, 90)
MEAN_DELAY_S = sum(DELAY_S) // 2
FAILS, NEVER_JOINS, START_TIMEOUT_S = 0.08, 0.02, 120
TOTAL, TASK = {"CPU": CPUS}, Shape.of({"CPU": 1})
LOADS = {
    "one burst": lambda t: 160_000 * (t == 0),
    "two bursts": lambda t: 120_000 * (t in (0, 1500)),
    "steps": lambda t: {0: 200, 1: 950, 2: 400}.get(t // 800, 0),
    "a wave": lambda t: int(950 * sin(pi * t / 2400) ** 2) * (t < 2400),
}
"""The number of tasks that arrive in the step at each time. A task takes 10 to 30 s."""


def arrivals(load, seed):
    rng = random.Random(seed)
    times = range(0, 2400, STEP_S)
    return {t: rng.choices(range(10, 31, STEP_S), k=n) for t in times if (n := LOADS[load](t))}


@dataclass
class Outcome:
    node_s: float = 0.0
    """Counted from the request for a node to its release."""
    finished_at: int = 0
    peak: int = 0
    flaps: int = 0
    """The removals that followed a launch by less than IDLE_S."""
    launches: int = 0
    joins: int = 0
    decisions_s: list = field(default_factory=list)


def oracle(tasks):
    """Return the outcome with perfect packing and no failed launch.

    Each node is requested exactly one mean start delay before its first task, but not before time
    0. It is released as soon as that is cheaper than keeping it.
    """
    queue, ends, busy, needed = deque(), Counter(), 0, []
    for now in count(0, STEP_S):
        queue.extend(tasks.get(now, ()))
        busy -= ends.pop(now, 0)
        while queue and busy < NODES * CPUS and now >= MEAN_DELAY_S:
            ends[now + queue.popleft()] += 1
            busy += 1
        needed.append(ceil(busy / CPUS))
        if not (queue or busy) and now > max(tasks):
            ahead = MEAN_DELAY_S // STEP_S + 1
            held = [max(needed[at : at + ahead]) for at in range(len(needed))]
            return Outcome(sum(held) * STEP_S, now, max(needed))


class Simulation:
    def __init__(self, tasks, seed):
        self.tasks, self.rng, self.outcome = tasks, random.Random(seed), Outcome()
        kind = NodeType("cpu", TOTAL, {}, 0, NODES, IDLE_S, 10.0, START_TIMEOUT_S)
        self.policy = Policy([kind], map(str, count()).__next__)
        self.queue, self.ends = deque(), defaultdict(list)
        self.starting = {}
        """The time at which each launch joins or fails, and which of the two."""
        self.running = {}
        """The start times of each node's tasks."""
        self.draining, self.grants = set(), Counter()
        self.task_s, self.launched_at = 0, 0

    def run(self):
        for now in range(0, 10_000, STEP_S):
            self.advance(now)
            self.decide(now)
            self.outcome.node_s += (len(self.running) + len(self.starting)) * STEP_S
            self.outcome.peak = max(self.outcome.peak, len(self.running))
            assert len(self.running) + len(self.starting) <= NODES
            if now > max(self.tasks) and not (self.queue or self.policy.launches):
                assert not self.running
                assert not self.starting
                return self.outcome
        raise AssertionError("the cluster has not finished its work and released its nodes")

    def advance(self, now):
        self.queue.extend(self.tasks.get(now, ()))
        for name, began in self.ends.pop(now, ()):
            self.running[name].remove(began)
            self.task_s += (now - began - self.task_s) / 100
            self.outcome.finished_at = now
        for name, (at, joins) in list(self.starting.items()):
            if at <= now and joins:
                del self.starting[name]
                self.running[name] = []
                self.outcome.joins += 1
            elif at <= now:
                self.policy.on_failed(name, "no capacity")
        for name in [name for name in self.draining if not self.running[name]]:
            self.draining.remove(name)
            del self.running[name]
        free = [
            name
            for name, tasks in self.running.items()
            for _ in range(0 if name in self.draining else CPUS - len(tasks))
        ]
        for name in self.rng.sample(free, min(len(free), len(self.queue))):
            self.running[name].append(now)
            self.grants[name] += 1
            self.ends[now + self.queue.popleft()].append((name, now))

    def reports(self, now):
        ages = sorted(now - began for tasks in self.running.values() for began in tasks)
        task_s = max(self.task_s, ages[len(ages) // 2] if ages else 0)
        backlog = Backlog(TASK, len(self.queue), len(ages), task_s, self.task_s > 0)
        long = [
            n.encode()
            for n, tasks in self.running.items()
            if tasks and now - tasks[0] > LONG_TASK_S
        ]
        yield NodeReport(b"head", {}, {}, {}, backlogs=[backlog], needed_nodes=long)
        for name, tasks in self.running.items():
            free, accepts = {"CPU": CPUS - len(tasks)}, name not in self.draining
            labels = {LAUNCH_LABEL: name}
            yield NodeReport(name.encode(), labels, TOTAL, free, accepts, "", self.grants[name])

    def decide(self, now):
        reports, policy, outcome = list(self.reports(now)), self.policy, self.outcome
        began = time.process_time()
        for name, _timeout_s in policy.overdue(now):
            policy.on_failed(name, "it never joined")
        commands = policy.decide(reports, now)
        outcome.decisions_s.append(time.process_time() - began)
        for command in commands:
            if isinstance(command, Start):
                luck, at = self.rng.random(), now + self.rng.uniform(*DELAY_S)
                joins = luck > FAILS + NEVER_JOINS
                self.starting[command.launch] = (1e9 if luck < NEVER_JOINS else at, joins)
                self.launched_at = now
                outcome.launches += 1
            elif isinstance(command, Drain):
                self.draining.add(command.launch)
                outcome.flaps += now - self.launched_at < IDLE_S
            else:
                assert command.launch not in self.running, "a node was stopped without a drain"
                self.starting.pop(command.launch, None)
                policy.on_stopped(command.launch, "", now)


if __name__ == "__main__":
    for load in LOADS:
        tasks = arrivals(load, 0)
        ours, best = Simulation(tasks, 0).run(), oracle(tasks)
        print(
            f"{load}: {ours.node_s / best.node_s:.2f} of the oracle's node-seconds, finished after"
            f" {ours.finished_at} s against {best.finished_at} s, {ours.launches} launches and"
            f" {ours.joins} joins for a peak of {ours.peak} nodes, {ours.flaps} flaps, slowest"
            f" decision {max(ours.decisions_s) * 1e3:.0f} ms"
        )
