"""Tests the priority of tasks that consume stored results, within a queue and between queues."""

import itertools

import pytest

from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.protocol.ids import JOB_VARIABLE
from zray.protocol.rows import Batch, Report

ONE = 10_000


class Node:
    """A two-CPU scheduler whose tasks have labels, and finish in the order of their starts."""

    def __init__(self, store_percent: int = 60) -> None:
        self.scheduler = Scheduler(
            ResourceSet({"CPU": 2 * ONE}), pool_size=8, store_usage=lambda: (store_percent, 100)
        )
        self.labels: dict[int, str] = {}
        self.numbers = itertools.count(1)
        for number in range(8):
            self.scheduler.worker_forked(b"worker-%d" % number, ())
            self.scheduler.worker_ready(b"worker-%d" % number)

    def submit(self, label: str, stage: int = 0, cpus: float = 1, client: bytes = b"job-1") -> None:
        number = next(self.numbers)
        self.labels[number] = label
        env = {JOB_VARIABLE: "job-1" if client.startswith(b"worker") else client.decode()}
        spec = [b"f", "f", {"CPU": int(cpus * ONE)}, 1, 3, None, 0, env, 0]
        self.scheduler.declare(client, number, spec)
        self.scheduler.submit(client, [Batch(number, number, 1, 0, 1, 0, 0, (), stage)], [b""])

    def finish(self, besides: bytes = b"") -> str:
        workers = self.scheduler.workers.values()
        busy = [each for each in workers if each.outstanding and each.process != besides]
        worker = min(busy, key=lambda each: each.reported_at)
        work = worker.outstanding[0]
        report = Report(work.task_class.client, work.first, 0, 1, 1000)
        self.scheduler.finished(worker.process, [report], self.scheduler.state.now + 0.001)
        self.scheduler.check()
        return self.labels[work.first]


@pytest.mark.parametrize("cpus", [(1, 1, 1), (1, 2, 1), (1, 1, 2), (2, 0.5, 1)])
def test_the_results_of_a_chain_do_not_pile_up(cpus: tuple[float, ...]) -> None:
    node, stored = Node(), 0
    for _ in range(100):
        node.submit("0", 0, cpus[0])
    for _ in range(300):
        stage = int(node.finish())
        stored += (stage == 0) - (stage == 2)
        assert stored <= 6
        if stage < 2:
            node.submit(str(stage + 1), stage + 1, cpus[stage + 1])


@pytest.mark.parametrize("is_nested", [False, True])
def test_later_stages_go_first_and_each_stage_keeps_its_order(is_nested: bool) -> None:
    node = Node()
    node.submit("parent")
    (parent,) = [each.process for each in node.scheduler.workers.values() if each.outstanding]
    node.submit("first")
    for label in ("0a", "1a", "2a", "0b", "1b", "2b"):
        node.submit(label, int(label[0]), client=parent if is_nested else b"job-1")
    finished = [node.finish(besides=parent) for _ in range(7)]
    assert finished == ["first", "2a", "2b", "1a", "1b", "0a", "0b"]


@pytest.mark.parametrize(("own", "other", "position"), [(40, 40, 5), (60, 40, 2), (40, 60, 2)])
def test_a_consumer_overtakes_only_if_a_store_is_crowded(
    own: int, other: int, position: int
) -> None:
    node = Node(store_percent=own)
    report = NodeLoad(b"the-peer", 1, 1, {}, {}, store_bytes=other, store_bytes_max=100)
    node.scheduler.spillback.on_load_report(report)
    for _ in range(5):
        node.submit("producer")
    node.submit("consumer", 1)
    assert [node.finish() for _ in range(6)].index("consumer") == position


def test_a_wide_consumer_keeps_no_cpu_idle_beside_a_long_task() -> None:
    node = Node()
    node.submit("server")
    (server,) = [each.process for each in node.scheduler.workers.values() if each.outstanding]
    node.submit("consumer", 1, cpus=2)
    node.scheduler.state.now += 0.1
    node.submit("small")
    assert node.finish(besides=server) == "small"


@pytest.mark.parametrize(
    ("other", "within"),
    [
        ({}, 20),
        ({"stage": 1}, 20),
        ({"cpus": 2}, 40),
        ({"cpus": 0.5}, 40),
        ({"client": b"job-2"}, 4),
    ],
)
@pytest.mark.parametrize("cpus", [1, 2])
def test_endless_consumers_starve_no_other_task(other: dict, within: int, cpus: int) -> None:
    node = Node()
    for _ in range(10):
        node.submit("consumer", 2, cpus)
    node.submit("other", **{"cpus": cpus, **other})
    for _ in range(within):
        if node.finish() == "other":
            return
        node.submit("consumer", 2, cpus)
    pytest.fail("the task has starved")
