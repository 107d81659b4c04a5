"""A job's tasks and actors compete for the same resources, and neither shuts the other out."""

import time

import pytest

import zray


@zray.remote
def nap(seconds):
    time.sleep(seconds)


@zray.remote
class Member:
    def score(self):
        return 7


@pytest.fixture(scope="module", autouse=True)
def node():
    with zray.init("local", num_cpus=2, num_gpus=2):
        yield


@pytest.mark.parametrize("size", [{"num_cpus": 1}, {"num_cpus": 0, "num_gpus": 1}], ids=str)
def test_tasks_before_and_after_a_pool_of_actors_all_finish(size):
    task = nap.options(**size)
    earlier = [task.remote(0.2) for _ in range(8)]
    zray.wait(earlier)
    pool = [Member.options(**size).remote() for _ in range(2)]
    zray.get(earlier + [task.remote(0.01) for _ in range(40)], timeout=60)
    assert zray.get([each.score.remote() for each in pool], timeout=60) == [7, 7]
    for each in pool:
        zray.kill(each)


def test_an_actor_gets_its_gpus_although_tasks_keep_coming():
    task = nap.options(num_gpus=2)
    pending = [task.remote(0.05) for _ in range(4)]
    zray.wait(pending)
    evaluator = Member.options(num_gpus=2).remote()
    score, count = evaluator.score.remote(), 0
    while not zray.wait([score], timeout=0)[0]:
        done, pending = zray.wait(pending, timeout=0.1)
        pending += [task.remote(0.05) for _ in done]
        count += len(done)
        assert count < 200
    zray.kill(evaluator)
    zray.get(pending, timeout=60)
