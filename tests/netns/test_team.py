"""A sweep, a training job and a durable service share one cluster from three hosts."""

import json

import pytest

from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(240)

SWEEP = """
import signal, sys, time, zray
zray.init()
if "stubborn" in sys.argv:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
print(zray.get_runtime_context().get_job_id(), flush=True)
trial = zray.remote(lambda number: time.sleep(0.1 + number * 0.618 % 0.2))
for ref in [trial.remote(number) for number in range(20_000)]:
    zray.get(ref)
    print("step", flush=True)
"""

TRAINING = """
import time, numpy as np, zray
from zray.util import placement_group
zray.init()

@zray.remote(num_cpus=1)
class Learner:
    def gradient(self, weights):
        time.sleep(0.05)
        return weights - 1

group = placement_group([{"CPU": 1}] * 2, "STRICT_SPREAD")
learners = [Learner.options(placement_group=group).remote() for _ in range(2)]
evaluate, weights = zray.remote(num_cpus=2)(lambda each: abs(each - 1).max()), np.zeros(100_000)
while True:
    weights = weights - sum(zray.get([each.gradient.remote(weights) for each in learners])) / 4
    assert zray.get(evaluate.remote(weights)) < 1
    print("step", flush=True)
"""

SERVICE = """
import itertools, time, zray
zray.init()

@zray.remote(num_cpus=2, recovery="state", max_restarts=-1, max_task_retries=-1)
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count

counter = Counter.options(name="counter", lifetime="detached", durable=True).remote()
for expected in itertools.count(1):
    assert zray.get(counter.add.remote(), timeout=30) == expected
    print("step", flush=True)
    if expected % 15 == 0:
        zray.kill(counter, no_restart=False)
    time.sleep(0.1)
"""


def advance(program, steps):
    goal = program.output.count("step") + steps
    wait_until(lambda: program.output.count("step") >= goal or program.returncode is not None, 60)
    assert program.returncode is None, program.output


def test_three_jobs_advance_together_and_the_sweep_can_be_cancelled(hosts):
    head, worker, laptop, other = map(hosts.add, ["head", "worker", "laptop", "other"])
    head.start_head("--num-cpus", "4")
    worker.join(head, "--num-cpus", "4")
    laptop.connect(head)
    other.connect(head)
    sweep = laptop.python(SWEEP)
    advance(sweep, 16)
    training, service = worker.python(TRAINING), head.python(SERVICE)
    for program, steps in [(service, 20), (training, 3), (sweep, 20)] * 2:
        advance(program, steps)
    job = sweep.output.split()[0]
    assert json.loads(other.run(f"zray-node cancel {job} --json"))["state"] == "stopped"
    assert "`zray-node cancel` ends this job" in sweep.wait(check=False)
    advance(training, 3)
    advance(service, 3)


@pytest.mark.long
def test_cancel_kills_a_driver_that_ignores_sigterm(hosts):
    head = hosts.add("head")
    head.start_head()
    sweep = head.python(SWEEP, "stubborn")
    advance(sweep, 1)
    assert "there is no job" in head.run("zray-node cancel xyz", check=False)
    for _ in range(2):
        assert " stopped" in head.run(f"zray-node cancel {sweep.output[:12]}")
    sweep.wait(check=False)
