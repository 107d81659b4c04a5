"""Tests the choice of a node for one request; tests/sim/test_cluster.py uses schedulers."""

from collections import Counter
from dataclasses import replace

import pytest

from zray.brokers.resources.load_table import LoadTable, NodeLoad
from zray.brokers.resources.node_selection import (
    Locality,
    PlacementRequest,
    choose,
    hash_fraction,
    why_infeasible,
)
from zray.errors import OptionError, RemoteProtocolError
from zray.protocol.labels import parse_selector

ONE = 10_000
CPU = PlacementRequest({"CPU": ONE})
MB = 1_000_000


def node(number: int) -> bytes:
    return number.to_bytes(4, "big") + bytes(4)


OWN = node(1)


def cluster(*waits_us: int, own: bytes = OWN) -> LoadTable:
    """Return a load table in which node n has the nth wait time."""
    table = LoadTable(own)
    for number, wait_us in enumerate(waits_us, 1):
        total = {"CPU": 4 * ONE}
        free_now = {} if wait_us else total
        row = NodeLoad(node(number), 1, 1, total, free_now, {}, 8 if wait_us else 0, wait_us)
        table.update_from_peer(row)
        if row.node == own:
            table.update_own(row)
    return table


def change(table: LoadTable, number: int, **changes: object) -> None:
    row = table.rows[node(number)]
    changed = replace(row, revision=row.revision + 1, **changes)  # type: ignore[arg-type]
    table.update_from_peer(changed)
    if row.node == table.own:
        table.update_own(changed)


# ------------------------------------------------------------------------------------ one request


def test_the_shortest_wait_wins():
    table = cluster(50_000, 20_000, 3_000, 40_000)
    assert {choose(CPU, table, seed=seed, now=0.0) for seed in range(20)} == {node(3)}


def test_the_local_node_wins_if_it_is_nearly_as_good():
    table = cluster(300, 0, 0)
    assert choose(CPU, table, seed=1, now=0.0) == OWN


def test_ties_are_broken_roughly_uniformly():
    table = cluster(90_000, 0, 0, 0, 0, 0, 0)
    chosen = Counter(choose(CPU, table, seed=seed, now=0.0) for seed in range(600))
    assert len(chosen) == 6
    assert max(chosen.values()) < 200


def test_the_same_seed_gives_the_same_choice():
    table = cluster(90_000, 0, 0, 0, 0)
    assert choose(CPU, table, seed=5, now=0.0) == choose(CPU, table, seed=5, now=0.0)
    assert hash_fraction(1, b"x") == hash_fraction(1, b"x") != hash_fraction(2, b"x")


def test_missing_inputs_count_as_the_time_to_fetch_them():
    table = cluster(0, 8_000, 0)
    there = Locality(100 * MB, {node(2): 100 * MB})
    assert choose(CPU, table, locality=there, seed=1, now=0.0) == node(2)
    little = Locality(MB, {node(2): MB})
    assert choose(CPU, table, locality=little, seed=1, now=0.0) == OWN, "2 ms is less than 8 ms"


def test_an_infeasible_node_is_never_chosen():
    table = cluster(0, 0, 0)
    gpu = PlacementRequest({"GPU": 2 * ONE})
    assert choose(gpu, table, seed=1, now=0.0) is None
    assert why_infeasible(gpu, table) == "the largest node has too little: GPU 2 of 0"
    change(table, 3, total={"CPU": ONE, "GPU": 2 * ONE})
    assert choose(gpu, table, seed=1, now=0.0) == node(3)
    assert why_infeasible(gpu, table) == ""


def test_a_node_with_a_free_gpu_is_preferred_to_one_with_a_busy_gpu():
    table = cluster(0, 0, 0)
    gpu = PlacementRequest({"GPU": ONE})
    change(table, 2, total={"GPU": ONE}, available={})
    change(table, 3, total={"GPU": ONE}, available={"GPU": ONE}, wait_us=5_000)
    assert choose(gpu, table, seed=1, now=0.0) == node(3)


def test_hard_affinity_fails_and_soft_affinity_falls_back_if_the_node_is_dead():
    table = cluster(0, 90_000, 0)
    hard, soft = (
        PlacementRequest({"CPU": ONE}, node=node(2)),
        PlacementRequest({"CPU": ONE}, node=node(2), soft=True),
    )
    assert choose(hard, table, seed=1, now=0.0) == choose(soft, table, seed=1, now=0.0) == node(2)
    table.node_died(node(2), 1)
    assert choose(hard, table, seed=1, now=0.0) is None
    assert "is not alive" in why_infeasible(hard, table)
    assert choose(soft, table, seed=1, now=0.0) == OWN


def test_spread_rotates_over_nodes_and_skips_full_ones():
    table = cluster(0, 0, 0, 0)
    spread = PlacementRequest({"CPU": ONE}, strategy="SPREAD")
    turns = [choose(spread, table, seed=counter, now=0.0) for counter in range(8)]
    assert Counter(turns) == {node(number): 2 for number in range(1, 5)}
    change(table, 2, available={})
    turns = [choose(spread, table, seed=counter, now=0.0) for counter in range(8)]
    assert node(2) not in turns


def test_label_selectors_filter_nodes():
    table = cluster(90_000, 0, 0, 0)
    change(table, 2, labels={"zone": "a"})
    change(table, 3, labels={"zone": "b", "ssd": "yes"})

    def fits(**selector: str) -> set[int]:
        request = PlacementRequest({"CPU": ONE}, parse_selector(selector))
        return {number for number in range(1, 5) if request.may_run_on(table, node(number))}

    assert fits(zone="a") == {2}
    assert fits(zone="!a") == {1, 3, 4}
    assert fits(zone="in(a, b)") == {2, 3}
    assert fits(zone="!in(a)") == {1, 3, 4}
    assert fits(ssd="exists()") == {3}
    assert fits(ssd="!exists()", zone="!a") == {1, 4}
    nowhere = PlacementRequest({"CPU": ONE}, parse_selector({"zone": "c"}))
    assert choose(nowhere, table, seed=1, now=0.0) is None
    assert why_infeasible(nowhere, table) == "none of 4 nodes has the labels it asks for"


@pytest.mark.parametrize(
    "condition", ["", "!", "in()", "near(a)", "in(a", "in(a,, b)", "exists(a)"]
)
def test_a_malformed_label_condition_is_rejected(condition: str):
    with pytest.raises(OptionError, match=r"label"):
        parse_selector({"zone": condition})


def test_an_unknown_strategy_is_refused():
    with pytest.raises(RemoteProtocolError):
        PlacementRequest({}, strategy="EVERYWHERE")
