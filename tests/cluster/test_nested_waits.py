"""Tests tasks that wait for other tasks claimed by the same worker.

A worker claims several quick tasks at once. If one of them blocks, the worker must send the earlier
results and let the later tasks move to another worker.
"""

import pytest

import zray

pytestmark = [pytest.mark.node(num_cpus=1), pytest.mark.slow]


@zray.remote
def after(inner):
    return 0 if inner is None else zray.get(inner[0]) + 1


def test_a_task_can_wait_for_an_earlier_task_claimed_with_it(node):
    """Regression: the task waited for a result that its own worker had not sent."""
    zray.get(after.remote(None), timeout=20)
    for _ in range(20):
        refs = []
        for index in range(60):
            refs.append(after.remote([refs[-1]] if index % 3 == 0 and refs else None))
        wanted = [1 if index % 3 == 0 and index else 0 for index in range(60)]
        assert zray.get(refs, timeout=20) == wanted


def test_items_of_a_map_may_wait_for_those_of_another(node):
    quick = after.map([None] * 50)
    waiting = after.map([[quick[index]] for index in range(50)])
    assert zray.get(waiting, timeout=20) == [1] * 50


@zray.remote
def chained(depth, path):
    with open(path, "a") as file:
        file.write(f"{depth}\n")
    return 0 if depth == 0 else 1 + zray.get(chained.remote(depth - 1, path))


@pytest.mark.node(num_cpus=2)
def test_each_task_of_a_chain_runs_once(node, tmp_path):
    """Regression: a lease reply that arrived while the caller reported blocking sent the task
    twice.
    """
    path = str(tmp_path / "ran")
    for _ in range(12):
        assert zray.get(chained.remote(25, path), timeout=30) == 25
    with open(path) as file:
        ran = file.read().split()
    assert sorted(ran) == sorted(str(depth) for depth in range(26) for _ in range(12))


def test_auto_sized_tasks_can_wait_for_tasks_of_the_same_function(node: None) -> None:
    """Until their usage is known they run one at a time, but blocked tasks do not count."""

    @zray.remote(memory="auto", num_cpus="auto")
    def fibonacci(number: int) -> int:
        if number < 2:
            return number
        return sum(zray.get([fibonacci.remote(number - 1), fibonacci.remote(number - 2)]))

    assert zray.get(fibonacci.remote(5), timeout=60) == 5
