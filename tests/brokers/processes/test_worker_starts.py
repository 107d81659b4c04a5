"""Tests the backoff for workers that die during startup."""

from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Fork

IDLE_S = 5.0


def forks(scheduler: Scheduler) -> int:
    """Return the number of forks since the commands were last read."""
    taken = scheduler.commands.take()
    return sum(command.count for command in taken if isinstance(command, Fork))


def test_a_worker_that_dies_during_startup_is_forked_again_after_a_backoff():
    scheduler = Scheduler(ResourceSet({"CPU": 10_000}), pool_size=1)
    scheduler.start_pool()
    assert forks(scheduler) == 1
    now, waits = 0.0, []
    for number in range(4):
        name = b"worker-%d" % number
        scheduler.worker_forked(name, ())
        scheduler.worker_died(name, "it could not start")
        assert forks(scheduler) == 0, "an immediate retry would spin"
        died_at = now
        while not forks(scheduler):
            now += 0.05
            scheduler.sweep(now, IDLE_S)
        waits.append(now - died_at)
    assert waits == sorted(waits), "the backoff increases"
    assert scheduler.failed_starts == 4


def test_a_successful_start_resets_the_backoff():
    scheduler = Scheduler(ResourceSet({"CPU": 10_000}), pool_size=1)
    scheduler.start_pool()
    scheduler.worker_forked(b"worker-1", ())
    scheduler.worker_died(b"worker-1", "it could not start")
    scheduler.sweep(1.0, IDLE_S)
    scheduler.worker_forked(b"worker-2", ())
    scheduler.worker_ready(b"worker-2")
    assert scheduler.failed_starts == 0
    forks(scheduler)
    scheduler.worker_died(b"worker-2", "killed")
    assert forks(scheduler) == 1, "a worker that had started is replaced immediately"


def test_a_stopping_node_replaces_no_workers():
    scheduler = Scheduler(ResourceSet({"CPU": 20_000}), pool_size=2)
    scheduler.start_pool()
    for name in (b"worker-1", b"worker-2"):
        scheduler.worker_forked(name, ())
    scheduler.worker_ready(b"worker-1")
    forks(scheduler)
    scheduler.stop_forking()
    scheduler.worker_died(b"worker-1", "it was told to")
    scheduler.worker_ready(b"worker-2")  # It was still starting.
    scheduler.worker_died(b"worker-2", "it was told to")
    scheduler.sweep(1000.0, IDLE_S)
    assert forks(scheduler) == 0
