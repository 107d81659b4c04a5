"""Where work may run, from the books and the load table alone.

What    What a node that leaves, a driver's node and a node that refused a moment ago take.
Never   makes a scheduler.
"""

from __future__ import annotations

from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.resources.node_selection import ANYWHERE, NodeConstraints
from zray.brokers.scheduling.feasibility import Feasibility
from zray.brokers.scheduling.state import SchedulerState
from zray.brokers.scheduling.types import SchedulingKey, WorkerRequest
from zray.protocol.units import RESOURCE_UNITS

ONE = RESOURCE_UNITS
OWN, OTHER = b"NODE\0\0\0\0", b"OTHR\0\0\0\0"
ONE_CPU = SchedulingKey({"CPU": ONE}, ())


def places(*, runs_work: bool = True, others: bool = True) -> tuple[SchedulerState, Feasibility]:
    """Return a node of one CPU, and what it knows of another one of two."""
    books = SchedulerState(ResourceSet({"CPU": ONE}), runs_work=runs_work)
    made = Feasibility(books, OWN, {"zone": "a"})
    for node in (OWN, OTHER)[: 1 + others]:
        made.table.update_from_peer(NodeLoad(node, 1, 1, {"CPU": 2 * ONE}, {"CPU": 2 * ONE}, {}))
    return books, made


def test_a_node_that_leaves_takes_work_only_where_nobody_else_could() -> None:
    books, known = places()
    assert known.may_run_here(ANYWHERE, {"CPU": ONE})
    books.is_draining = True
    assert not known.may_run_here(ANYWHERE, {"CPU": ONE})
    books, alone = places(others=False)
    books.is_draining = True
    assert alone.may_run_here(ANYWHERE, {"CPU": ONE})


def test_a_drivers_node_takes_no_work_even_if_it_is_alone() -> None:
    _books, known = places(runs_work=False, others=False)
    assert not known.may_run_here(ANYWHERE, {"CPU": ONE})


def test_what_is_held_fits_later_and_what_is_for_another_node_never() -> None:
    books, known = places()
    claim = WorkerRequest(b"actor", {"CPU": ONE}, {}, ())
    assert known.fits_here(ONE_CPU)
    assert known.request_fits_here(claim)
    assert books.resources.acquire({"CPU": ONE})
    assert not known.fits_here(ONE_CPU)
    assert not known.request_fits_here(claim)
    assert known.may_run_here(ANYWHERE, {"CPU": ONE}), "once it is free"
    assert not known.may_run_here(NodeConstraints(node=OTHER), {"CPU": ONE})


def test_a_node_that_refused_has_no_room_until_it_may_be_asked_again() -> None:
    _books, known = places()
    assert known.fits_on_other_node(ONE_CPU, 1.0)
    known.refused_until[OTHER] = 1.5
    assert not known.fits_on_other_node(ONE_CPU, 1.0)
    assert known.fits_on_other_node(ONE_CPU, 1.5)
