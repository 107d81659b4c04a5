"""Tests the worker's queue: each item is started, stolen or cancelled exactly once."""

import random
from collections import deque
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from tests.actors.fakes import CALLER, OTHER, task_class, task_range
from zray.actors.actor_call import ActorCall
from zray.actors.work_queue import ActorEnd, TaskRange, WorkQueue
from zray.actors.worker_loop import WorkerLoop
from zray.protocol import messages
from zray.protocol.rows import MethodCall


@pytest.fixture
def queue() -> WorkQueue:
    return WorkQueue()


def call(number: int, client: bytes = CALLER) -> ActorCall:
    return ActorCall(client, 0, b"actor", number, "m", 1, b"arguments")


def claimed(queue: WorkQueue, work: TaskRange) -> list[int]:
    """Claim and return the remaining items one by one."""
    found: list[int] = []
    low, high = queue.claim(work, 1)
    while low < high:
        found.append(low)
        low, high = queue.claim(work, 1)
    return found


# -- claim, unclaim --------------------------------------------------------------------------------


def test_items_are_claimed_in_order_up_to_the_end_of_the_range(queue):
    work = task_range(2, 9)
    assert [queue.claim(work, 3) for _ in range(4)] == [(2, 5), (5, 8), (8, 9), (9, 9)]


def test_unclaimed_items_are_claimed_again(queue):
    work = task_range(0, 8)
    queue.claim(work, 6)
    assert queue.unclaim(work, 4) == 4
    assert claimed(queue, work) == [4, 5, 6, 7]


def test_an_item_that_was_not_claimed_is_not_skipped_by_unclaim(queue):
    work = task_range(0, 8)
    queue.claim(work, 2)
    assert queue.unclaim(work, 5) == 5
    assert queue.claim(work, 1) == (2, 3)


# -- two threads -----------------------------------------------------------------------------------


def test_the_queue_tolerates_removal_during_iteration_by_another_thread(queue):
    class Taken:
        """An item that removes the queue's head when inspected, as another thread might."""

        @property
        def __class__(self):
            queue.items.popleft()
            return Taken

    last = task_range(0, 4)
    queue.items.extend((task_range(4, 8), Taken(), last))
    assert queue.ranges()[-1] is last
    assert list(queue.items)[-1] is last
    assert len(queue.items) == 2


def test_work_is_queued_in_the_same_step_that_consumes_its_message(queue):
    arrived = deque([b"this one", b"the next"])
    host = SimpleNamespace(queue=queue, runtime=SimpleNamespace(connection=SimpleNamespace()))
    host.runtime.connection.transport = SimpleNamespace(arrived=arrived)
    host._enqueue = partial(WorkerLoop._enqueue, host)
    host.runtime.hooks = SimpleNamespace(reader_loop=None)
    host.context = SimpleNamespace(early_ready=SimpleNamespace(actors=()))
    host.dispatcher = SimpleNamespace(callers=SimpleNamespace(early_cancels={}))
    WorkerLoop.on_work(host, CALLER, messages.Call([MethodCall(b"actor", 1, "m", 1, b"")], 0), [])
    assert [each.number for each in queue.calls()] == [1]
    assert list(arrived) == [b"the next"]


# -- take_back -------------------------------------------------------------------------------------


def test_work_stealing_starts_at_the_end_of_the_last_range(queue):
    first, second = task_range(0, 4), task_range(4, 10)
    queue.items.extend((first, second))
    assert queue.steal(4) == [(CALLER, 100, 6, 10)]
    assert queue.steal(3) == [(CALLER, 100, 3, 4), (CALLER, 100, 4, 6)], (
        "stolen tasks keep their order"
    )
    assert (claimed(queue, first), claimed(queue, second)) == ([0, 1, 2], [])


def test_only_unclaimed_items_of_the_running_range_are_stolen(queue):
    running, waiting = task_range(0, 10), task_range(0, 2, first=200)
    queue.items.append(waiting)
    queue.running = running
    queue.claim(running, 7)
    assert queue.steal(None) == [(CALLER, 100, 7, 10), (CALLER, 200, 0, 2)]
    assert claimed(queue, running) == []
    assert queue.steal(None) == [], "no task is stolen twice"


def test_the_running_range_is_stolen_from_last(queue):
    queue.running = task_range(0, 5)
    queue.items.append(task_range(0, 5, first=200))
    assert queue.steal(6) == [(CALLER, 100, 4, 5), (CALLER, 200, 0, 5)]


def test_the_node_cannot_steal_tasks_sent_by_a_lessee(queue):
    leased, queued = task_range(direct=True), task_range(0, 3, first=200)
    queue.items.extend((queued, leased))
    assert queue.steal(1) == [(CALLER, 200, 2, 3)]
    assert claimed(queue, leased) == list(range(10))


def test_stealing_zero_items_changes_nothing(queue):
    work = task_range()
    queue.items.append(work)
    assert queue.steal(0) == []
    assert claimed(queue, work) == list(range(10))


def test_actor_calls_are_not_stolen(queue):
    items = [[call(1)], ActorEnd(b"actor", 0, killed=False)]
    queue.items.extend(items)
    assert queue.steal(None) == []
    assert list(queue.items) == items


# -- cancel ----------------------------------------------------------------------------------------


def test_a_waiting_task_is_marked_and_the_others_are_not(queue):
    work = task_range()
    queue.items.append(work)
    assert queue.cancel(CALLER, 100, 3, last_started=-1) is work
    assert queue.cancel(CALLER, 100, 7, last_started=-1) is work
    assert work.cancelled == {3, 7}


@pytest.mark.parametrize(
    ("client", "first", "item"),
    [(OTHER, 100, 5), (CALLER, 200, 5), (CALLER, 100, 10), (CALLER, 100, 1)],
    ids=["another caller", "another batch", "after the range", "before the range"],
)
def test_a_cancel_of_a_task_that_is_not_queued_marks_nothing(queue, client, first, item):
    work = task_range(2, 10)
    queue.items.append(work)
    assert queue.cancel(client, first, item, last_started=-1) is None
    assert work.cancelled is None


def test_a_cancel_marks_the_correct_range_of_a_split_batch(queue):
    first, second = task_range(0, 5), task_range(5, 10)
    queue.items.extend((first, second))
    assert queue.cancel(CALLER, 100, 6, last_started=-1) is second
    assert (first.cancelled, second.cancelled) == (None, {6})


def test_a_claimed_but_unstarted_item_can_be_cancelled(queue):
    work = queue.running = task_range()
    queue.claim(work, 8)
    assert queue.cancel(CALLER, 100, 3, last_started=3) is None, "the call is running"
    assert queue.cancel(CALLER, 100, 4, last_started=3) is work
    assert work.cancelled == {4}


def test_the_progress_of_the_running_range_does_not_apply_to_other_ranges(queue):
    queue.running = task_range()
    waiting = task_range(first=200)
    # Another thread has claimed it; the main thread runs a different range.
    queue.claim(waiting, 5)
    queue.items.append(waiting)
    assert queue.cancel(CALLER, 200, 4, last_started=0) is None


def test_a_stolen_task_is_not_cancelled_here(queue):
    work = task_range()
    queue.items.append(work)
    queue.steal(5)
    assert queue.cancel(CALLER, 100, 5, last_started=-1) is None
    assert queue.cancel(CALLER, 100, 4, last_started=-1) is work


# -- find_call -------------------------------------------------------------------------------------


def test_a_waiting_call_is_found_by_its_caller_and_number(queue):
    mine, theirs = call(7), call(7, OTHER)
    queue.items.extend((task_range(first=7), [theirs], [call(6), mine]))
    assert queue.find_call(CALLER, 7) is mine
    assert queue.find_call(OTHER, 7) is theirs
    assert queue.find_call(OTHER, 6) is None


@pytest.mark.parametrize("seed", range(10))
def test_the_index_of_calls_agrees_with_a_scan(queue, seed):
    rng, numbers = random.Random(seed), count(1)
    for _ in range(2000):
        delivery = [call(next(numbers)) for _ in range(rng.randint(1, 3))]
        if (draw := rng.random()) < 0.45:
            queue.items.append(rng.choice((delivery, delivery, None, task_range())))
        elif draw < 0.5:
            queue.items.appendleft(rng.choice((delivery, None)))
        elif queue.items:
            queue.items.popleft()
        if rng.random() < 0.3:
            queued = {each.number: each for each in queue.calls()}
            for number in range(delivery[0].number - 100, delivery[-1].number + 1):
                assert queue.find_call(CALLER, number) is queued.get(number)
    queue.items.clear()
    queue.trim_index()
    assert not queue.indexed
    assert not queue._calls


def test_a_search_reads_only_the_deliveries_since_the_last_one(queue):
    reads = []

    class Counted(list):
        def __iter__(self):
            reads.append(None)
            return super().__iter__()

    for number in range(1, 501):
        queue.items.append(Counted([call(number)]))
        assert queue.find_call(CALLER, number) is not None
    assert len(reads) == 500


def test_the_first_task_of_a_lessee_is_not_returned_even_if_unstarted(queue: WorkQueue) -> None:
    work = TaskRange(CALLER, task_class(), 1, 3, 0, 3, 0, b"", [], direct=True)
    assert queue.requeue_unstarted(work) == (1, 3)
    assert queue.claim(work, 3) == (0, 1)
