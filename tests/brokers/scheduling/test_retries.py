"""Tests at-most-once execution of non-retriable tasks when their worker dies.

The scheduler compares the worker's progress record with the tasks that it dispatched. The running
task fails, finished tasks do not run again, and unstarted tasks are requeued.
"""

import itertools

import pytest

from zray.brokers.processes.outbox import Send
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.retries import CRASHES_BEFORE_START_MAX
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Fail, Run
from zray.protocol import messages
from zray.protocol.at_most_once import AtMostOnceRecord
from zray.protocol.rows import Batch, Report

ONE = 10_000
CLIENT, OTHER = b"client-1", b"client-2"
WORKER, NEXT = b"worker-1", b"worker-2"
RETRIED, ONCE = 0, 1


def with_worker() -> Scheduler:
    """Return a one-CPU scheduler with a ready worker."""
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
    scheduler.submit(CLIENT, [Batch(number, first, count, 0, count, 0, retries)], [b"payload"])


def notes(
    first: int, begun: int, *, runs: bool, ended: tuple[tuple[int, int], ...] = ()
) -> AtMostOnceRecord:
    """Return the progress record of a worker whose last range belongs to batch ``first``."""
    outcomes = [(CLIENT, batch, item, b"outcome") for batch, item in ended]
    return AtMostOnceRecord(CLIENT, first, begun, runs, outcomes)


def after(
    scheduler: Scheduler, noted: AtMostOnceRecord | None
) -> tuple[list[int], dict[int, list[int]]]:
    """Kill the worker and return the failed items and the requeued items by batch."""
    scheduler.commands.clear()
    scheduler.worker_died(WORKER, "killed", noted)
    failed = [item for each in scheduler.commands if isinstance(each, Fail) for item in each.items]
    again: dict[int, list[int]] = {}
    for work in scheduler.queues.all_ranges():
        again.setdefault(work.first, []).extend(range(work.low, work.high))
    return failed, {first: sorted(items) for first, items in again.items()}


def test_non_retriable_tasks_are_dispatched_in_batches(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    (run,) = [each for each in scheduler.commands if isinstance(each, Run)]
    assert (run.low, run.high) == (0, 5)


def test_a_worker_without_a_progress_record_gets_non_retriable_tasks_one_at_a_time(
    scheduler: Scheduler,
) -> None:
    scheduler.worker_died(WORKER, "killed")
    start(scheduler, NEXT, takes_notes=False)
    scheduler.commands.clear()
    submit(scheduler, 1, 5)
    assert [each.high for each in scheduler.commands if isinstance(each, Run)] == [1]


def test_the_running_task_fails_and_later_tasks_are_requeued(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    assert after(scheduler, notes(1, 3, runs=True)) == ([2], {1: [3, 4]})


def test_finished_tasks_neither_fail_nor_run_again(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    assert after(scheduler, notes(1, 3, runs=False)) == ([], {1: [3, 4]})


def test_the_node_forwards_the_unsent_results_of_a_dead_worker(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 3)
    noted = notes(1, 3, runs=True, ended=((1, 0), (1, 1)))
    assert after(scheduler, noted) == ([2], {})
    assert [each for each in scheduler.commands if isinstance(each, Send)] == [
        Send(CLIENT, messages.Results(1, 0, 1, True, 0), (b"outcome",)),
        Send(CLIENT, messages.Results(1, 1, 1, True, 0), (b"outcome",)),
    ]


def test_a_range_before_the_latest_one_counts_as_finished(scheduler: Scheduler) -> None:
    """Its completion report may still be in flight to the node."""
    submit(scheduler, 1, 2)
    submit(scheduler, 7, 2)
    assert after(scheduler, notes(7, 1, runs=True)) == ([0], {7: [1]})


def test_no_task_runs_twice_at_the_boundary_of_two_ranges_of_a_batch(scheduler: Scheduler) -> None:
    """Ranges of one batch may arrive in any order, and the end of one is the start of another."""
    for low, high in ((5, 9), (0, 5)):
        scheduler.submit(CLIENT, [Batch(ONCE, 1, 9, low, high, 0, 0)], [b"payload"])
    assert after(scheduler, notes(1, 5, runs=False)) == ([], {})


def test_the_running_task_is_blamed_even_if_another_task_precedes_it(scheduler: Scheduler) -> None:
    """The retriable task has finished, although the node has no report of it yet."""
    submit(scheduler, 1, 1, number=RETRIED)
    submit(scheduler, 7, 2)
    assert after(scheduler, notes(7, 1, runs=True)) == ([0], {1: [0], 7: [1]})
    assert {work.retries for work in scheduler.queues.all_ranges() if work.first == 1} == {3}


def test_a_retriable_task_is_blamed_if_no_other_task_was_running(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 1, number=RETRIED)
    submit(scheduler, 7, 2)
    assert after(scheduler, notes(0, 0, runs=False)) == ([], {1: [0], 7: [0, 1]})
    assert {work.retries for work in scheduler.queues.all_ranges() if work.first == 1} == {2}


def test_tasks_that_ran_before_the_task_of_a_dead_caller_do_not_run_again(
    scheduler: Scheduler,
) -> None:
    """The node kills the worker for that task, which loses the earlier tasks' completion report."""
    scheduler.declare(OTHER, ONCE, [b"f", "other", {"CPU": ONE}, 1, 0, None, 0, {}, 0])
    submit(scheduler, 1, 2)
    scheduler.submit(OTHER, [Batch(ONCE, 1, 3, 0, 3, 0, 0)], [b"payload"])
    submit(scheduler, 7, 2)
    assert [work.first for work in scheduler.workers[WORKER].outstanding] == [1, 1, 7]
    scheduler.client_died(OTHER)
    noted = AtMostOnceRecord(OTHER, 1, 1, True, [])
    assert after(scheduler, noted) == ([], {7: [0, 1]})


def test_stolen_tasks_of_a_dead_caller_are_not_requeued(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 5)
    scheduler.client_died(CLIENT)
    scheduler.reclaimed(WORKER, [[CLIENT, 1, 1, 5]])
    assert after(scheduler, notes(1, 1, runs=True)) == ([], {})


@pytest.mark.parametrize("killed", [0, 1, 2])
def test_tasks_that_ran_before_a_killed_task_do_not_run_again(
    scheduler: Scheduler, killed: int
) -> None:
    submit(scheduler, 1, 2)
    submit(scheduler, 7, 3)
    submit(scheduler, 11, 2)
    scheduler.suppress_retry(WORKER, CLIENT, 7, killed)
    left = {7: list(range(killed + 1, 3)), 11: [0, 1]}
    noted = notes(7, killed + 1, runs=True)
    assert after(scheduler, noted) == ([], {first: items for first, items in left.items() if items})


def test_all_dispatched_tasks_fail_if_the_progress_record_is_missing(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 3)
    assert after(scheduler, None) == ([0, 1, 2], {})


def test_each_task_ends_exactly_once_wherever_its_worker_dies() -> None:
    """Covers every kill point in two batches, with and without a completion report."""
    for first_done, begun, runs, heard in itertools.product(
        (False, True), range(4), (False, True), (False, True)
    ):
        if runs and not begun:
            continue
        made = with_worker()
        submit(made, 1, 2)
        submit(made, 7, 3)
        if first_done and heard:
            made.finished(WORKER, [Report(CLIENT, 1, 0, 2, 10)], 1.0)
        latest, at = (7, begun) if first_done else (1, min(begun, 2))
        failed, again = after(made, notes(latest, at, runs=runs))
        ended = at - runs if not first_done else 2 + at - runs
        left = sum(map(len, again.values()))
        assert len(failed) == runs
        assert ended + len(failed) + left == 5, (first_done, begun, runs, heard)


@pytest.mark.parametrize("makes_progress", [False, True])
def test_tasks_fail_if_workers_keep_dying_without_progress(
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


@pytest.mark.reaches("brokers.scheduling.retries.CRASHES_BEFORE_START_MAX", 1)
def test_tasks_fail_when_too_many_workers_have_died_before_them(scheduler: Scheduler) -> None:
    submit(scheduler, 1, 2)
    scheduler.worker_died(WORKER, "OSError", notes(1, 0, runs=False))
    assert [
        item for each in scheduler.commands if isinstance(each, Fail) for item in each.items
    ] == [0, 1]
