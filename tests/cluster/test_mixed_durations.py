"""Tests that a long task does not delay the results of short tasks on the same worker."""

import threading
import time

import pytest

import zray
from tests import probes
from tests.waiting import wait_until

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]

LONG_S = 1.0


def busy(seconds):
    """Spin on the CPU without sleeping."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def hears_of_quick_ones(refs):
    """Assert that all refs but the last, which is a long task, finish before it."""
    zray.get(refs[:-1])
    over, _runs = zray.wait(refs[-1:], timeout=0)
    assert not over
    zray.get(refs[-1])


@pytest.mark.parametrize("options", [{}, {"max_concurrency": 2}], ids=["plain", "threaded"])
def test_replies_of_quick_calls_do_not_wait_for_a_later_long_call(options):
    @zray.remote(**options)
    class Worker:
        def work(self, seconds):
            busy(seconds)

    worker = Worker.remote()
    zray.get(worker.work.remote(0))
    if options:
        blocking = worker.work.remote(2 * LONG_S)  # Leaves one thread for the other calls.
        hears_of_quick_ones([worker.work.remote(seconds) for seconds in (0, 0, LONG_S)])
        zray.get(blocking)
    else:
        hears_of_quick_ones([worker.work.remote(seconds) for seconds in (0, 0, LONG_S)])


@pytest.mark.parametrize("max_retries", [3, 0])
def test_results_of_quick_tasks_do_not_wait_for_a_later_long_task(max_retries):
    @zray.remote(max_retries=max_retries)
    def work(seconds):
        busy(seconds)

    zray.get([work.remote(0) for _ in range(1000)])
    for _ in range(3):
        hears_of_quick_ones([work.remote(seconds) for seconds in (*[0] * 40, LONG_S)])


def test_results_of_a_map_do_not_wait_for_its_long_item():
    @zray.remote
    def work(seconds):
        busy(seconds)

    zray.get(list(work.map([0] * 1000)))
    hears_of_quick_ones(list(work.map([*[0] * 40, LONG_S])))


def test_quick_tasks_queued_after_a_long_one_move_to_another_worker():
    @zray.remote
    def work(seconds):
        busy(seconds)

    zray.get([work.remote(0) for _ in range(1000)])
    for _ in range(3):
        long, *quick = [work.remote(seconds) for seconds in (LONG_S, *[0] * 10)]
        hears_of_quick_ones([*quick, long])
    items = work.map([LONG_S, *[0] * 10])
    hears_of_quick_ones([*items[1:], items[0]])


def test_quick_tasks_move_away_from_a_long_one_even_if_a_thread_leases_the_other_worker():
    @zray.remote
    def work(seconds):
        busy(seconds)

    over = threading.Event()

    def works_synchronously():
        while not over.is_set():
            zray.get(work.remote(0))

    thread = threading.Thread(target=works_synchronously)
    thread.start()
    try:
        for _ in range(3):
            long, *quick = [work.remote(seconds) for seconds in (LONG_S, *[0] * 10)]
            hears_of_quick_ones([*quick, long])
    finally:
        over.set()
        thread.join()


def test_quick_tasks_of_threads_do_not_wait_behind_a_long_one(tmp_path):
    """Tasks of several threads share a batch as long as all of them are quick."""

    @zray.remote
    def work(path):
        if path is not None:
            path.touch()
            while path.exists():
                pass

    over = threading.Event()
    results = [0] * 7

    def works_synchronously(index):
        while not over.is_set():
            zray.get(work.remote(None))
            results[index] += 1

    threads = [threading.Thread(target=works_synchronously, args=(at,)) for at in range(7)]
    for thread in threads:
        thread.start()
    path = tmp_path / "running"
    try:
        for _ in range(3):
            wait_until(probes.leased_workers)
            long = work.remote(path)
            wait_until(path.exists)
            then = list(results)
            wait_until(
                lambda then=then: all(now > was + 1 for now, was in zip(results, then, strict=True))
            )
            path.unlink()
            zray.get(long)
    finally:
        path.unlink(missing_ok=True)
        over.set()
        for thread in threads:
            thread.join()


class SlowToLoad:
    """Simulates a module that is slow to import."""

    def __reduce__(self):
        return time.sleep, (0.1,)


def test_all_batched_tasks_of_threads_run_if_the_worker_must_first_load_the_function():
    """Regression: the worker returned all of them, and the first one was lost."""
    quick, slow_to_load, found = zray.remote(lambda item: item), SlowToLoad(), []

    def calls(fresh):
        for item in range(200):
            zray.get(quick.remote(item))
        found.append(zray.get([fresh.remote(item) for item in range(3)], timeout=10))

    for number in range(3):
        fresh = zray.remote(lambda item, _loaded=(slow_to_load, number): item)
        threads = [threading.Thread(target=calls, args=(fresh,)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert found == [[0, 1, 2]] * 24
