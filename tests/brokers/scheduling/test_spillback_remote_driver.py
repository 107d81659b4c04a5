"""Tests the scheduler of a remote driver, which has no CPUs and leases all its workers."""

from tests.brokers.scheduling.test_spillback import CLIENT, LENT, OTHER, Home
from zray.brokers.scheduling import types
from zray.brokers.scheduling.types import WorkerRequest


def driver() -> Home:
    return Home(cpus=0, pool=0, runs_work=False)


def test_a_remote_driver_spills_immediately_even_if_a_task_needs_no_resources() -> None:
    home = driver()
    home.submit(2, nothing=0)
    (asked, *_more) = home.seek()
    assert asked.node == OTHER
    home.submit(1)
    assert {each.node for each in home.seek()} == {OTHER}


def test_a_remote_driver_forks_no_worker_and_runs_no_actor() -> None:
    home = driver()
    home.scheduler.request_worker(WorkerRequest(b"actor", {}, {}, (), None))
    home.scheduler.start_pool()
    home.scheduler.tick(home.now)
    home.scheduler.sweep(home.now, 0.0)
    assert not [each for each in home.take() if isinstance(each, types.Fork)]
    (asked,) = home.seek()
    home.borrowing.on_grant(OTHER, asked.request, LENT, (), home.now)
    claimed = [each for each in home.take() if isinstance(each, types.WorkerAssigned)]
    assert [each.worker for each in claimed] == [LENT]


def test_a_remote_driver_grants_no_workers_to_other_nodes() -> None:
    home = driver()
    for patient in (False, True):
        home.lending.on_request(
            OTHER, 1, {}, {}, (), for_actor=False, may_wait=patient, now=home.now
        )
        (answer,) = home.take()
        assert answer == types.GrantWorker(OTHER, 1, None)


def test_a_remote_driver_is_not_a_spread_target() -> None:
    home = driver()
    assert home.borrowing.table.candidates == [OTHER]
    home.submit(4, ["SPREAD", b"", False, {}])
    assert {each.node for each in home.seek()} == {OTHER}


def test_a_remote_driver_rejects_local_lease_requests() -> None:
    home = driver()
    home.submit(1, nothing=0)
    home.take()
    home.scheduler.lease(CLIENT, 0)
    (granted,) = home.take()
    assert isinstance(granted, types.LeaseReply)
    assert granted.worker is None
