"""Tests that a worker serves only one job and that jobs are scheduled fairly."""

import random
from itertools import count
from typing import Any

import pytest

from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.processes.outbox import Notify
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import Fork, Kill, Run
from zray.protocol import messages
from zray.protocol.rows import Batch, Report

A, B = b"client-a", b"client-b"
NUMBERS = count()


def _scheduler(pool: int = 2) -> Scheduler:
    scheduler = Scheduler(ResourceSet({"CPU": pool * 10000}, ()), pool_size=pool)
    scheduler.start_pool()
    _start_forked(scheduler)
    return scheduler


def _commands(scheduler: Scheduler, kind: type[Any]) -> list[Any]:
    found = [command for command in scheduler.commands if type(command) is kind]
    scheduler.commands[:] = [each for each in scheduler.commands if type(each) is not kind]
    return found


def _ended(scheduler: Scheduler) -> list[bytes]:
    """Return the workers that were told to exit or were killed."""
    told = [
        line.peer
        for line in _commands(scheduler, Notify)
        if isinstance(line.message, messages.Exit)
    ]
    return told + [kill.worker for kill in _commands(scheduler, Kill)]


def _start_forked(scheduler: Scheduler) -> list[bytes]:
    names = []
    for command in _commands(scheduler, Fork):
        for _ in range(command.count):
            name = b"worker%d" % next(NUMBERS)
            scheduler.worker_forked(name, command.env)
            names.append(name)
    for name in names:
        scheduler.worker_ready(name)
    scheduler.check()
    return names


def _submit(scheduler: Scheduler, client: bytes, first: int = 1, count: int = 1) -> None:
    if (client, 0) not in scheduler.classes:
        spec = [b"f", "f", {"CPU": 10000}, 1, 3, None, 64, {JOB_VARIABLE: client.hex()}, 0]
        scheduler.declare(client, 0, spec)
    scheduler.submit(client, [Batch(0, first, count, 0, count, 0, 3)], [b""])
    scheduler.check()


def _finish(scheduler: Scheduler, run: Run, now: float = 0.0) -> None:
    scheduler.finished(
        run.worker,
        [
            Report(
                run.work.task_class.client,
                run.work.first,
                run.low,
                run.high,
                5000 * (run.high - run.low),
            )
        ],
        now,
    )
    scheduler.check()


def test_a_worker_that_has_served_one_job_never_serves_another() -> None:
    scheduler = _scheduler()
    served: dict[bytes, set[bytes]] = {A: set(), B: set()}
    for turn in range(20):
        client = (A, B)[turn % 2]
        _submit(scheduler, client, first=turn + 1)
        _start_forked(scheduler)
        (run,) = _commands(scheduler, Run)
        served[client].add(run.worker)
        _finish(scheduler, run)
    assert served[A]
    assert served[B]
    assert not served[A] & served[B]


def test_a_job_that_ends_before_its_last_task_is_reported_leaks_no_scheduling_key() -> None:
    scheduler = _scheduler()
    _submit(scheduler, A)
    (run,) = _commands(scheduler, Run)
    scheduler.client_died(A)
    scheduler.job_ended(A.hex())
    scheduler.worker_died(run.worker, "")
    scheduler.sweep(1.0, 60.0)
    assert not scheduler.running


def test_unused_workers_are_assigned_before_any_is_forked() -> None:
    scheduler = _scheduler()
    fresh = set(scheduler.workers)
    _submit(scheduler, A, count=2)
    assert not _commands(scheduler, Fork)
    assert {run.worker for run in _commands(scheduler, Run)} == fresh


def test_the_workers_of_a_job_exit_with_it_and_are_replaced() -> None:
    scheduler = _scheduler()
    _submit(scheduler, A)
    (run,) = _commands(scheduler, Run)
    _finish(scheduler, run)
    scheduler.client_died(A)
    scheduler.job_ended(A.hex())
    assert _ended(scheduler) == [run.worker]
    scheduler.worker_died(run.worker, "")
    assert [(fork.env, fork.count) for fork in scheduler.commands if type(fork) is Fork] == [
        ((), 1)
    ]
    _start_forked(scheduler)
    assert not scheduler.queues.by_key, "a job's queues are removed with the job"


def test_idle_workers_of_a_job_are_kept_up_to_the_pool_size() -> None:
    scheduler = _scheduler()
    for number in range(2):
        _submit(scheduler, A, first=number + 1)
    for run in _commands(scheduler, Run):
        _finish(scheduler, run)
    scheduler.sweep(100.0, 5.0)
    assert not _ended(scheduler)
    _submit(scheduler, B)
    _start_forked(scheduler)
    (run,) = _commands(scheduler, Run)
    _finish(scheduler, run, now=100.0)
    scheduler.sweep(200.0, 5.0)
    ended = _ended(scheduler)
    assert len(scheduler.workers) - len(ended) == 2


def test_a_worker_that_lingers_for_its_submitted_tasks_exits_with_its_job() -> None:
    scheduler = _scheduler()
    for number, clients in enumerate(((A, A), (B,))):
        for client in clients:
            _submit(scheduler, client, first=10 * number + len(scheduler.classes) + 1)
        _start_forked(scheduler)
        for run in _commands(scheduler, Run):
            _finish(scheduler, run)
    scheduler.sweep(100.0, 5.0)
    leaving = _ended(scheduler)
    assert leaving, "no worker exceeds the pool size"
    scheduler.client_died(A)
    scheduler.job_ended(A.hex())
    told = [
        line for line in _commands(scheduler, Notify) if isinstance(line.message, messages.Exit)
    ]
    assert {line.peer for line in told} >= set(leaving)
    assert all(line.message.reason for line in told), "the workers would wait for a finished job"


def test_jobs_take_turns_while_both_have_queued_work() -> None:
    scheduler = _scheduler(pool=1)
    for number in range(50):
        _submit(scheduler, A, first=1 + 10 * number, count=10)
    _submit(scheduler, B)
    done: list[bytes] = []
    for step in range(40):
        _start_forked(scheduler)
        for run in _commands(scheduler, Run):
            done.append(run.work.task_class.client)
            _finish(scheduler, run, now=step * 0.01)
        if B in done:
            break
    assert B in done
    assert scheduler.queues.task_count, "job A finished too early, so the test proves nothing"


def test_a_gpu_is_reassigned_only_after_its_process_exits_or_a_timeout_passes() -> None:
    """CUDA frees memory only at exit, but a worker that waits for its own tasks may linger."""
    scheduler = Scheduler(ResourceSet({"CPU": 10000, "GPU": 10000}), pool_size=1)
    spec = [b"f", "f", {"CPU": 10000, "GPU": 10000}, 1, 3, None, 64, {JOB_VARIABLE: A.hex()}, 1]
    scheduler.declare(A, 0, spec)
    _submit(scheduler, A, count=3)
    for end in ("its process ends", "it stays"):
        _start_forked(scheduler)
        (run,) = _commands(scheduler, Run)
        _finish(scheduler, run, now=10.0)
        assert _ended(scheduler) == [run.worker]
        _submit(scheduler, B, first=100 + len(end))  # This task needs only a CPU.
        _start_forked(scheduler)
        (other,) = _commands(scheduler, Run)
        assert other.work.task_class.client == B
        _finish(scheduler, other, now=10.0)
        if end == "it stays":
            scheduler.sweep(20.1, 50.0)
            assert [kill.worker for kill in _commands(scheduler, Kill)] == [run.worker]
            assert not _start_forked(scheduler)
            assert not _commands(scheduler, Run)
            scheduler.blocked(run.worker)
            scheduler.sweep(20.2, 50.0)
        else:
            assert not _start_forked(scheduler)
            assert not _commands(scheduler, Run)
            scheduler.worker_died(run.worker, "")
    _start_forked(scheduler)
    assert len(_commands(scheduler, Run)) == 1


@pytest.mark.slow
def test_a_gpu_never_has_the_subprocesses_of_two_workers() -> None:
    assert sum(map(_run_gpu_tasks, range(25))), "no worker has kept its GPU between two tasks"


def _run_gpu_tasks(seed: int, *, has_subprocesses: bool = True) -> int:
    """Run a random history of tasks that leave subprocesses. Count the reuses of idle workers."""
    rng, users, runs, exiting = random.Random(seed), {}, [], set()
    scheduler = Scheduler(
        ResourceSet({"CPU": 20000, "GPU": 20000}),
        pool_size=1,
        has_processes=users.__contains__,
        has_subprocesses=lambda worker: has_subprocesses and worker in users,
    )
    for client in (A, B):
        needs, env = {"CPU": 10000, "GPU": 10000 * rng.randint(1, 2)}, {JOB_VARIABLE: client.hex()}
        scheduler.declare(client, 0, [b"f", "f", needs, 1, 99, None, 64, env, rng.randint(0, 3)])
    reuses = 0
    for step in range(300):
        now, idle = step / 4, set(scheduler.exiting_workers.held)
        if step < 100 and rng.random() < 0.15:
            _submit(scheduler, rng.choice((A, B)), first=step)
        _start_forked(scheduler)
        for run in _commands(scheduler, Run):
            users.setdefault(run.worker, set()).update(run.gpu_ids)
            assert sum(map(len, users.values())) == len(set().union(*users.values())), seed
            reuses += run.worker in idle
            runs.append(run)
        exiting.update(_ended(scheduler))
        for worker in list(scheduler.workers):
            if rng.random() < (0.5 if worker in exiting else 0.01 * (step < 100)):
                scheduler.worker_died(worker, "")
                break
        if runs and rng.random() < 0.5:
            _finish(scheduler, runs.pop(0), now=now)
        for worker in list(users):
            if worker not in scheduler.workers and rng.random() < 0.5:
                del users[worker]
        scheduler.release_devices()
        scheduler.sweep(now, 5.0)
        scheduler.check()
    assert not scheduler.queues.task_count, seed
    assert scheduler.resources.available == scheduler.resources.total, seed
    return reuses


def test_a_kept_worker_without_subprocesses_never_shares_its_gpu() -> None:
    assert sum(_run_gpu_tasks(seed, has_subprocesses=False) for seed in range(20))


@pytest.mark.parametrize("for_actor", [False, True])
def test_another_node_gets_a_kept_worker_again_or_its_gpu_after_its_exit(for_actor: bool) -> None:
    needs, env = {"CPU": 10000, "GPU": 10000}, ((JOB_VARIABLE, A.hex()),)
    scheduler = Scheduler(ResourceSet(needs), pool_size=1)
    grants = scheduler.remote_grants

    def request(number: int, *, for_actor: bool) -> list[bytes]:
        grants.on_request(B, number, needs, needs, env, for_actor=for_actor, may_wait=True, now=0)
        _start_forked(scheduler)
        return [*grants.leases]

    [kept] = request(1, for_actor=False)
    grants.worker_returned(B, kept, spent=False)
    assert request(2, for_actor=for_actor) == ([] if for_actor else [kept])
    assert _ended(scheduler) == ([kept] if for_actor else [])
    scheduler.worker_died(kept, "")
    _start_forked(scheduler)
    assert len(grants.leases) == for_actor
