"""Tests the prestarting of workers for chains of nested blocked tasks."""

from tests.brokers.scheduling.test_scheduler import CLIENT, Node
from zray.brokers.scheduling.types import Fork


def _forked(node: Node) -> int:
    return sum(each.count for each in node.commands() if isinstance(each, Fork))


def _descend(node: Node, level: int) -> None:
    """Add one level to the chain: a worker gets a task and blocks on the next one."""
    worker = b"chain%03d" % level
    if worker not in node.scheduler.workers:
        node.start(worker)
    node.submit(level + 1, 1)
    (busy,) = [
        each.process
        for each in node.scheduler.workers.values()
        if each.outstanding and not each.blocked
    ]
    node.scheduler.blocked(busy)


def test_a_single_blocked_task_prestarts_no_worker() -> None:
    node = Node()
    _descend(node, 0)
    assert _forked(node) == 0
    node.scheduler.check()


def test_a_deeper_chain_prestarts_more_workers() -> None:
    node = Node()
    on_their_way = []
    for level in range(8):
        _descend(node, level)
        on_their_way.append(node.scheduler.forking.get((), 0))
    assert on_their_way == [0, 2, 2, 2, 2, 4, 4, 4]
    node.scheduler.check()


def test_no_worker_is_prestarted_if_enough_are_idle() -> None:
    node = Node()
    node.start(*(b"spare%03d" % number for number in range(8)))
    for level in range(4):
        node.submit(level + 1, 1, client=CLIENT)
        (busy,) = [
            each.process
            for each in node.scheduler.workers.values()
            if each.outstanding and not each.blocked
        ]
        node.scheduler.blocked(busy)
    assert _forked(node) == 0
    node.scheduler.check()
