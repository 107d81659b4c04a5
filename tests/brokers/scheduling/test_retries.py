"""What becomes of a dead worker's tasks that must not run twice.

What    The notes of a worker against what its node had handed to it: one fails, none runs again,
        and what had not begun runs elsewhere.
Never   starts a worker.
"""

from __future__ import annotations

import itertools

import pytest

from zray.brokers.processes.outbox import Send
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.retries import CRASHES_BEFORE_START_MAX
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Fail, Run
from zray.protocol.at_most_once import AtMostOnceRecord
from zray.protocol.messages import RESULTS

ONE = 10_000
CLIENT, OTHER = b"client-1", b"client-2"
WORKER, NEXT = b"worker-1", b"worker-2"
RETRIED, ONCE = 0, 1


def with_worker() -> Scheduler:
    """Return a scheduler of one CPU, whose worker is ready."""
    made = Scheduler(ResourceSet({"CPU": ONE}), pool_size=1)
    for number, retries in ((RETRIED, 3), (ONCE, 0)):
        made.declare(CLIENT, number, [b"f", f"f{number}", {"CPU": ONE}, 1, retries, None, 0, {}, 0])
    start(made, WORKER)
    return made


@pytest.fixture
def scheduler() -> Scheduler:
    return with_worker()


def start(scheduler: Scheduler, worker: bytes, *, takes_notes: bool = True) -> None:
    scheduler.worker_forked(worker, (), has_task_log=takes_notes)
    scheduler.worker_ready(worker)


def submit(scheduler: Scheduler, first: int, count: int, number: int = ONCE) -> None:
    retries = 0 if number == ONCE else 3
    scheduler.submit(CLIENT, [[number, first, count, 0, count, 0, retries]], [b"payload"])


def notes(
    first: int, begun: int, *, runs: bool, ended: tuple[tuple[int, int], ...] = ()
) -> AtMostOnceRecord:
    """Return notes of a worker whose last range is of batch ``first``."""
    outcomes = [(CLIENT, batch, item, b"outcome") for batch, item in ended]
    return AtMostOnceRecord(CLIENT, first, begun, runs, outcomes)


def after(
    scheduler: Scheduler, noted: AtMostOnceRecord | None
) -> tuple[list[int], dict[int, list[int]]]:
    """Return what has failed, and what is to run again, by batch, when the worker dies."""
    scheduler.commands.clear()
    scheduler.worker_died(WORKER, "killed", noted)
    failed = [item for each in scheduler.commands if isinstance(each, Fail) for item in each.items]
    again: dict[int, list[int]] = {}
    for work in scheduler.queues.all_ranges():
        again.setdefault(work.first, []).extend(range(work.low, work.high))
    return failed, {first: sorted(items) for first, items in again.items()}


def test_tasks_that_run_once_are_handed_out_together(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    (run,) = [each for each in scheduler.commands if isinstance(each, Run)]
    assert (run.low, run.high) == (0, 5)


def test_a_worker_without_notes_gets_them_one_at_a_time(scheduler: Scheduler) -> None:
    scheduler.worker_died(WORKER, "killed")
    start(scheduler, NEXT, takes_notes=False)
    scheduler.commands.clear()
    submit(scheduler, 1, 5)
    assert [each.high for each in scheduler.commands if isinstance(each, Run)] == [1]


def test_the_one_that_ran_fails_and_those_behind_it_run_elsewhere(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    assert after(scheduler, notes(1, 3, runs=True)) == ([2], {1: [3, 4]})


def test_what_had_ended_neither_fails_nor_runs_again(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    assert after(scheduler, notes(1, 3, runs=False)) == ([], {1: [3, 4]})


def test_outcomes_that_had_not_left_are_sent_on(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 3)
    noted = notes(1, 3, runs=True, ended=((1, 0), (1, 1)))
    assert after(scheduler, noted) == ([2], {})
    assert [each for each in scheduler.commands if isinstance(each, Send)] == [
        Send(CLIENT, RESULTS, (1, 0, 1, True, 0), (b"outcome",)),
        Send(CLIENT, RESULTS, (1, 1, 1, True, 0), (b"outcome",)),
    ]


def test_a_range_before_the_latest_one_is_over(scheduler: Scheduler) -> None:
    """The word that it has ended may still be on its way to the node."""
    submit(scheduler, 1, 2)
    submit(scheduler, 7, 2)
    assert after(scheduler, notes(7, 1, runs=True)) == ([0], {7: [1]})


def test_at_the_seam_of_two_ranges_of_a_batch_none_runs_twice(scheduler: Scheduler) -> None:
    """Parts of one batch may come in any order: the last item of one is the first of another."""
    for low, high in ((5, 9), (0, 5)):
        scheduler.submit(CLIENT, [[ONCE, 1, 9, low, high, 0, 0]], [b"payload"])
    assert after(scheduler, notes(1, 5, runs=False)) == ([], {})


def test_who_ran_is_blamed_though_another_task_is_before_it(scheduler: Scheduler) -> None:
    """The one that may run again has ended, and its node has not heard: it is no culprit."""
    submit(scheduler, 1, 1, number=RETRIED)
    submit(scheduler, 7, 2)
    assert after(scheduler, notes(7, 1, runs=True)) == ([0], {1: [0], 7: [1]})
    assert {work.retries for work in scheduler.queues.all_ranges() if work.first == 1} == {3}


def test_a_task_that_may_run_again_is_blamed_where_no_other_ran(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 1, number=RETRIED)
    submit(scheduler, 7, 2)
    assert after(scheduler, notes(0, 0, runs=False)) == ([], {1: [0], 7: [0, 1]})
    assert {work.retries for work in scheduler.queues.all_ranges() if work.first == 1} == {2}


def test_what_ran_before_a_task_of_a_dead_caller_does_not_run_again(scheduler: Scheduler) -> None:
    """Its worker is killed for that task; the word that the one before it has ended is lost."""
    scheduler.declare(OTHER, ONCE, [b"f", "other", {"CPU": ONE}, 1, 0, None, 0, {}, 0])
    submit(scheduler, 1, 2)
    scheduler.submit(OTHER, [[ONCE, 1, 3, 0, 3, 0, 0]], [b"payload"])
    submit(scheduler, 7, 2)
    assert [work.first for work in scheduler.workers[WORKER].outstanding] == [1, 1, 7]
    scheduler.client_died(OTHER)
    noted = AtMostOnceRecord(OTHER, 1, 1, True, [])
    assert after(scheduler, noted) == ([], {7: [0, 1]})


def test_what_was_taken_back_of_a_dead_caller_is_not_queued(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    scheduler.client_died(CLIENT)
    scheduler.reclaimed(WORKER, [[CLIENT, 1, 1, 5]])
    assert after(scheduler, notes(1, 1, runs=True)) == ([], {})


@pytest.mark.parametrize("killed", [0, 1, 2])
def test_what_ran_before_a_task_that_is_killed_does_not_run_again(
    scheduler: Scheduler, killed: int
) -> None:
    submit(scheduler, 1, 2)
    submit(scheduler, 7, 3)
    submit(scheduler, 11, 2)
    scheduler.suppress_retry(WORKER, CLIENT, 7, killed)
    left = {7: list(range(killed + 1, 3)), 11: [0, 1]}
    noted = notes(7, killed + 1, runs=True)
    assert after(scheduler, noted) == ([], {first: items for first, items in left.items() if items})


def test_where_nobody_knows_what_had_begun_none_runs_again(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 3)
    assert after(scheduler, None) == ([0, 1, 2], {})


def test_each_item_ends_once_wherever_its_worker_dies() -> None:
    """All places where a worker can be killed, for two batches, with and without news of them."""
    for first_done, begun, runs, heard in itertools.product(
        (False, True), range(4), (False, True), (False, True)
    ):
        if runs and not begun:
            continue
        made = with_worker()
        submit(made, 1, 2)
        submit(made, 7, 3)
        if first_done and heard:
            made.finished(WORKER, [[CLIENT, 1, 0, 2, 10]], 1.0)
        latest, at = (7, begun) if first_done else (1, min(begun, 2))
        failed, again = after(made, notes(latest, at, runs=runs))
        ended = at - runs if not first_done else 2 + at - runs
        left = sum(map(len, again.values()))
        assert len(failed) == runs
        assert ended + len(failed) + left == 5, (first_done, begun, runs, heard)


@pytest.mark.parametrize("makes_progress", [False, True])
def test_workers_that_die_between_tasks_do_not_keep_them_waiting_for_ever(
    scheduler: Scheduler, makes_progress: bool
) -> None:
    submit(scheduler, 1, 8)
    worker = WORKER
    for death in range(1, CRASHES_BEFORE_START_MAX + 1):
        assert not [each for each in scheduler.commands if isinstance(each, Fail)]
        scheduler.worker_died(worker, "OSError", notes(1, death * makes_progress, runs=False))
        worker = b"worker%02d" % death
        start(scheduler, worker)
    failed = [(e.reason, e.items) for e in scheduler.commands if isinstance(e, Fail)]
    assert failed == ([] if makes_progress else [("OSError", list(range(8)))])
