"""Tests where work may run, given only the scheduler state and the load table."""

from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.resources.node_selection import ANYWHERE, NodeConstraints
from zray.brokers.scheduling.admission import Admission
from zray.brokers.scheduling.feasibility import Feasibility
from zray.brokers.scheduling.state import SchedulerState
from zray.brokers.scheduling.types import SchedulingKey, WorkerRequest
from zray.protocol.units import RESOURCE_UNITS

ONE = RESOURCE_UNITS
OWN, OTHER = b"NODE\0\0\0\0", b"OTHR\0\0\0\0"
ONE_CPU = SchedulingKey({"CPU": ONE}, ())


def places(*, runs_work: bool = True, others: bool = True) -> tuple[SchedulerState, Feasibility]:
    """Return the state of a one-CPU node that knows of a two-CPU peer."""
    books = SchedulerState(ResourceSet({"CPU": ONE}), runs_work=runs_work)
    made = Feasibility(
        books, OWN, {"zone": "a"}, Admission(books, lambda _: False, lambda _: False)
    )
    for node in (OWN, OTHER)[: 1 + others]:
        made.table.update_from_peer(NodeLoad(node, 1, 1, {"CPU": 2 * ONE}, {"CPU": 2 * ONE}, {}))
    return books, made


def test_a_draining_node_accepts_work_only_if_no_other_node_can() -> None:
    books, known = places()
    assert known.may_run_here(ANYWHERE, {"CPU": ONE})
    books.is_draining = True
    assert not known.may_run_here(ANYWHERE, {"CPU": ONE})
    books, alone = places(others=False)
    books.is_draining = True
    assert alone.may_run_here(ANYWHERE, {"CPU": ONE})


def test_the_node_of_a_remote_driver_accepts_no_work_even_if_it_is_alone() -> None:
    _books, known = places(runs_work=False, others=False)
    assert not known.may_run_here(ANYWHERE, {"CPU": ONE})


def test_work_stays_feasible_on_a_busy_node_but_not_if_it_is_bound_to_another_node() -> None:
    books, known = places()
    claim = WorkerRequest(b"actor", {"CPU": ONE}, {}, ())
    assert known.fits_here(ONE_CPU)
    assert known.request_fits_here(claim)
    assert books.resources.acquire({"CPU": ONE})
    assert not known.fits_here(ONE_CPU)
    assert not known.request_fits_here(claim)
    assert known.may_run_here(ANYWHERE, {"CPU": ONE}), "the task can run once the CPU is free"
    assert not known.may_run_here(NodeConstraints(node=OTHER), {"CPU": ONE})


def test_a_node_that_rejected_a_request_counts_as_full_during_the_backoff() -> None:
    _books, known = places()
    assert known.fits_on_other_node(ONE_CPU, 1.0)
    known.refused_until[OTHER] = 1.5
    assert not known.fits_on_other_node(ONE_CPU, 1.0)
    assert known.fits_on_other_node(ONE_CPU, 1.5)
