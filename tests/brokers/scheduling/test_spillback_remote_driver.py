"""The node of a driver elsewhere: it has no CPUs, borrows all workers, and keeps nothing.

What    One event at a time, with the Home of test_borrowing.
Never   uses a socket.
"""

from __future__ import annotations

from tests.brokers.scheduling.test_spillback import CLIENT, LENT, OTHER, Home
from zray.brokers.scheduling import types
from zray.brokers.scheduling.types import WorkerRequest


def driver() -> Home:
    return Home(cpus=0, pool=0, runs_work=False)


def test_a_drivers_node_asks_at_once_for_what_it_would_itself_have_room_for() -> None:
    home = driver()
    home.submit(2, nothing=0)
    (asked, *_more) = home.seek()
    assert asked.node == OTHER
    home.submit(1)
    assert {each.node for each in home.seek()} == {OTHER}


def test_a_drivers_node_forks_nothing_and_keeps_no_actor() -> None:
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


def test_a_drivers_node_lends_nothing() -> None:
    home = driver()
    for patient in (False, True):
        home.lending.on_request(
            OTHER, 1, {}, {}, (), for_actor=False, may_wait=patient, now=home.now
        )
        (answer,) = home.take()
        assert answer == types.GrantWorker(OTHER, 1, None)


def test_a_drivers_node_is_no_candidate_and_deals_itself_nothing() -> None:
    home = driver()
    assert home.borrowing.table.candidates == [OTHER]
    home.submit(4, ["SPREAD", b"", False, {}])
    assert {each.node for each in home.seek()} == {OTHER}


def test_a_drivers_node_refuses_leases() -> None:
    home = driver()
    home.submit(1, nothing=0)
    home.take()
    home.scheduler.lease(CLIENT, 0)
    (granted,) = home.take()
    assert isinstance(granted, types.LeaseReply)
    assert granted.worker is None
