"""Tests the load table: row ordering, dead incarnations and unreported work."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import astuple

from zray.brokers.resources.load_table import (
    ALIVE,
    DEAD,
    DRAINING,
    LoadTable,
    NodeLoad,
    estimate_wait_us,
    read_load,
    unpack_load,
)
from zray.errors import RemoteProtocolError
from zray.protocol.packing import packb

ONE = 10_000
OWN, A, B = b"own-0000", b"a-000000", b"b-000000"


def row(node: bytes, revision: int = 1, **changes: Any) -> NodeLoad:
    cpus = {"CPU": 4 * ONE}
    return replace(NodeLoad(node, 1, revision, cpus, cpus), **changes)


@pytest.fixture
def table() -> LoadTable:
    made = LoadTable(OWN)
    made.update_own(row(OWN))
    made.apply_published([row(A), row(B)])
    return made


def test_a_row_round_trips_through_a_message():
    sent = row(A, labels={"zone": "x"}, queue_tasks=3, wait_us=70, store_bytes=1, store_bytes_max=9)
    assert read_load(sent.report()) == sent


def test_a_cpu_deficit_is_published_as_zero():
    assert read_load(row(A, available={"CPU": -ONE}).report()).available == {}


@pytest.mark.parametrize(
    ("position", "wrong"),
    [
        (0, b"short"),
        (1, -1),
        (2, "1"),
        (3, {"CPU": -1}),
        (4, [1]),
        (5, {"zone": 1}),
        (6, True),
        (7, 2**63),
        (10, "WELL"),
    ],
)
def test_a_row_with_an_invalid_field_is_rejected(position: int, wrong: object):
    fields = list(astuple(row(A).report()))
    fields[position] = wrong
    with pytest.raises(RemoteProtocolError):
        unpack_load(packb(fields))
    with pytest.raises(RemoteProtocolError):
        unpack_load(packb(fields[:-1]))


def test_an_older_row_never_replaces_a_newer_one(table: LoadTable):
    table.apply_published([row(A, 5, wait_us=50)])
    table.apply_published([row(A, 4, wait_us=40)])
    assert table.rows[A].wait_us == 50
    table.apply_published([row(A, 1, incarnation=2, wait_us=10)])
    assert table.rows[A].wait_us == 10
    table.check()


def test_only_this_node_updates_its_own_row(table: LoadTable):
    table.apply_published([row(OWN, 99, wait_us=99)])
    assert table.rows[OWN].wait_us == 0
    table.update_own(row(OWN, 2, wait_us=7))
    assert table.wait_us(OWN, 0.0) == 7


def test_draining_and_dead_nodes_are_not_candidates(table: LoadTable):
    table.apply_published([row(A, 2, state=DRAINING)])
    assert table.candidates == [B, OWN]
    table.apply_published([row(B, 2, state=DEAD)])
    assert table.candidates == [OWN]
    assert not table.has_others()
    table.apply_published([row(A, 3, state=ALIVE)])
    assert table.candidates == [A, OWN]
    table.check()


def test_rows_of_a_dead_incarnation_are_ignored_and_a_new_one_is_accepted(table: LoadTable):
    table.record_sent(A, 5_000, 0.0)
    table.node_died(A, 1)
    table.apply_published([row(A, 9)])
    assert A not in table.rows
    table.check()
    table.apply_published([row(A, 1, incarnation=2)])
    assert table.work_us(A, 0.0) == 0
    table.node_died(A, 1)
    assert A in table.rows, "the end of the first incarnation does not affect the second"
    table.check()


def test_sent_work_counts_immediately_and_drains_at_the_speed_of_the_node(table: LoadTable):
    table.record_sent(A, 8_000, 1.0)
    assert table.wait_us(A, 1.0) == 2_000
    assert table.wait_us(A, 1.001) == pytest.approx(1_000)
    assert table.wait_us(A, 2.0) == 0
    table.record_sent(A, 8_000, 2.0)
    assert table.work_us(A, 2.0) == 8_000, "what has drained is not counted again"


def test_sent_work_is_assumed_to_be_included_in_the_second_later_report(table: LoadTable):
    table.record_sent(A, 8_000, 0.0, {"GPU": 4})
    table.apply_published([row(A, 2, total={"CPU": 4 * ONE, "GPU": 8}, available={"GPU": 8})])
    assert table.work_us(A, 0.0) == 4_000
    assert table.available(A) == {"GPU": 6}
    table.apply_published([row(A, 2)])
    assert table.work_us(A, 0.0) == 4_000, "a stale row does not count as a report"
    table.apply_published([row(A, 3)])
    assert table.work_us(A, 0.0) == 0
    table.check()


def test_local_work_is_not_counted_as_sent(table: LoadTable):
    table.record_sent(OWN, 8_000, 0.0)
    table.record_sent(b"nobody-0", 8_000, 0.0)
    assert table.work_us(OWN, 0.0) == 0
    table.check()


def test_sent_resources_are_unavailable_until_they_are_taken_back(table: LoadTable):
    amounts = {"CPU": 3 * ONE}
    assert table.fits_now(A, amounts)
    table.record_sent(A, 0.0, 0.0, amounts)
    assert not table.fits_now(A, amounts)
    assert table.fits_ever(A, amounts)
    table.apply_published([row(A, 2)])
    table.undo_sent(A, amounts)
    assert table.available(A) == {"CPU": 4 * ONE}, (
        "half was assumed to be reported, so the estimate is never too high"
    )


def test_sent_work_expires_if_no_report_arrives(table: LoadTable):
    """The GCS is unavailable or the row is unchanged, so the table trusts the last report."""
    table.record_sent(A, 0.0, 0.0, {"CPU": 3 * ONE})
    table.record_sent(B, 4 * 3e6, 0.0)
    table.expire_sent(0.9)
    assert table.available(A) == {"CPU": ONE}
    table.expire_sent(1.1)
    assert table.available(A) == {"CPU": 4 * ONE}
    assert table.wait_us(B, 1.1) > 1e6, "unfinished work was forgotten"
    table.expire_sent(60.0)
    assert table.wait_us(B, 60.0) == 0
    table.check()


def test_the_wait_estimate_is_the_time_until_a_cpu_is_free_after_the_queue():
    assert estimate_wait_us(0, [100_000, 0]) == 0
    assert estimate_wait_us(0, [100_000, 3_000]) == 3_000
    assert estimate_wait_us(2_000, [100_000, 3_000]) == 5_000
    assert estimate_wait_us(8_000, [1_000, 5_000]) == 7_000
    assert estimate_wait_us(8_000, []) == 8_000


def test_a_piggybacked_row_is_not_replaced_by_an_older_publication(table: LoadTable):
    revision = table.revision
    table.update_from_peer(row(A, 7, wait_us=70))
    table.apply_published([row(A, 6, wait_us=60)])
    assert table.rows[A].wait_us == 70
    table.update_from_peer(row(OWN, 7, wait_us=70))
    assert table.rows[OWN].wait_us == 0
    assert table.revision == revision + 1
