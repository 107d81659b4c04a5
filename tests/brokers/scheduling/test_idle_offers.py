"""Tests the offers that idle nodes send to loaded nodes."""

from collections import Counter
from dataclasses import replace

import pytest

from tests.brokers.scheduling.test_spillback import ONE, OTHER, Home
from zray.brokers.resources.load_table import LoadTable, NodeLoad
from zray.brokers.scheduling.idle_offers import choose_overloaded_node
from zray.brokers.scheduling.types import Offer, RequestRemoteWorker, WorkerRequest

BUSY_US = 50_000


def is_loaded(home: Home, node: bytes, tasks: int, wait_us: int = BUSY_US) -> None:
    """Report a task queue on another node."""
    home.hear(node, {"CPU": 2 * ONE}, {})
    row = home.borrowing.table.rows[node]
    home.revision += 1
    home.borrowing.on_load_report(
        replace(row, queue_tasks=tasks, wait_us=wait_us, revision=home.revision)
    )


def offers(home: Home, after_s: float = 0.0) -> list[bytes]:
    home.now += after_s
    home.scheduler.idle_offers.tick(home.now)
    return [each.node for each in home.take() if isinstance(each, Offer)]


def test_an_idle_node_sends_offers_to_a_loaded_node_with_backoff() -> None:
    home = Home()
    is_loaded(home, OTHER, 20)
    assert offers(home) == [OTHER]
    assert offers(home, 0.005) == []
    told = sum(len(offers(home, 0.005)) for _ in range(400))
    assert 3 < told < 12, "offers back off to two per second"


def test_an_accepted_offer_resets_the_backoff() -> None:
    home = Home()
    is_loaded(home, OTHER, 20)
    for _ in range(400):
        offers(home, 0.005)
    home.scheduler.idle_offers.worker_granted()
    assert offers(home, 0.6) == [OTHER]
    assert offers(home, 0.02) == [OTHER]


def test_a_busy_full_or_lone_node_sends_no_offers() -> None:
    busy = Home()
    is_loaded(busy, OTHER, 20)
    busy.submit(100)
    assert offers(busy) == []
    wanted = Home()
    is_loaded(wanted, OTHER, 20)
    wanted.scheduler.request_worker(WorkerRequest(b"a" * 16, {"CPU": ONE}, {}, ()))
    assert offers(wanted) == []
    full = Home()
    is_loaded(full, OTHER, 20)
    assert full.scheduler.resources.acquire({"CPU": ONE})
    assert offers(full) == []
    assert offers(Home(others=0)) == []


def test_no_offer_is_sent_if_all_queues_are_short() -> None:
    home = Home()
    is_loaded(home, OTHER, 3, wait_us=500)
    assert offers(home) == []
    assert home.scheduler.idle_offers.due_s(home.now) > 0.01


def test_an_offer_overrides_the_backoff_after_a_rejection() -> None:
    home = Home()
    (asked, *_more) = home.waits(30)
    home.borrowing.on_grant(OTHER, asked.request, None, (), home.now)
    home.borrowing.requests.clear()
    assert home.seek(0.001) == []
    row = home.borrowing.table.rows[OTHER]
    home.revision += 1
    home.borrowing.on_offer(replace(row, revision=home.revision), home.now)
    found = [each.node for each in home.take() if isinstance(each, RequestRemoteWorker)]
    assert found
    assert set(found) == {OTHER}


def test_a_node_without_queued_tasks_ignores_an_offer() -> None:
    home = Home()
    home.borrowing.on_offer(home.borrowing.table.rows[OTHER], home.now)
    assert home.take() == []


# -- many nodes ------------------------------------------------------------------------------------


def node(number: int) -> bytes:
    return number.to_bytes(4, "big") + bytes(4)


def table(own: int, queues: dict[int, int], count: int) -> LoadTable:
    """Return one node's load table for ``count`` nodes with the given queue lengths."""
    made = LoadTable(node(own))
    for number in range(1, count + 1):
        tasks = queues.get(number, 0)
        total = {"CPU": 4 * ONE}
        row = NodeLoad(node(number), 1, 1, total, total, {}, tasks, tasks * 1_000)
        made.update_from_peer(row)
        if number == own:
            made.update_own(row)
    return made


def test_the_longest_queue_gets_the_most_offers() -> None:
    mine = table(1, {2: 90, 4: 30, 5: 1}, 5)
    told = Counter(choose_overloaded_node(mine, seed=seed) for seed in range(400))
    assert told.keys() == {node(2), node(4)}
    assert told[node(2)] > 2 * told[node(4)]


@pytest.mark.parametrize("tasks", [4, 12])
def test_a_hundred_idle_nodes_do_not_all_send_offers_for_a_few_tasks(tasks: int) -> None:
    told = [choose_overloaded_node(table(own, {1: tasks}, 100), seed=7) for own in range(2, 101)]
    helpers = sum(each is not None for each in told)
    assert helpers <= 4 * tasks
    assert choose_overloaded_node(table(2, {}, 100), seed=1) is None
