"""Tests that all workers of a cluster share a hash seed, and so iterate sets in the same order."""

import json
from typing import Any

import pytest

import zray
from tests.cluster.nodes import Place
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.objects import at
from zray.testing import Cluster

PROGRAM = """
import json, os, zray

@zray.remote(num_cpus=0.1)
def order():
    return [*{str(number) for number in range(100)}], os.environ["PYTHONHASHSEED"]

zray.init()
print(json.dumps(zray.get(order.remote())))
"""


@zray.remote(num_cpus=0.1)
def order() -> list[str]:
    return [*{str(number) for number in range(100)}]


def orders(cluster: Cluster) -> list[list[str]]:
    """Return the order of a set on each of two nodes."""
    for name in ("first", "second"):
        cluster.add_node(resources={name: 1})
    with zray.init(cluster.address):
        found: list[list[str]] = zray.get(
            [at(order, name).remote() for name in ("first", "second")], timeout=30
        )
        return found


def order_at(place: Place) -> Any:
    """Start a node, and return the set order and the hash seed of its workers."""
    place.start()
    return json.loads(place.drive(PROGRAM))


def test_a_set_of_strings_has_the_same_order_on_every_node(cluster: Cluster) -> None:
    first, second = orders(cluster)
    assert first == second
    assert first != sorted(first, key=int), (
        "these strings are in sorted order even without a hash seed"
    )


@pytest.mark.slow
def test_set_order_is_the_same_on_nodes_without_keys(no_leaks: object) -> None:
    with Cluster(keys=False, lease_s=DEFAULT_LEASE_S) as cluster:
        first, second = orders(cluster)
    assert first == second


@pytest.mark.long
def test_another_cluster_has_a_different_set_order(cluster: Cluster) -> None:
    with Cluster(lease_s=DEFAULT_LEASE_S) as other:
        assert orders(cluster)[0] != orders(other)[0]


def test_a_restarted_node_keeps_its_set_order(place: Place) -> None:
    before = order_at(place)
    assert place.run("stop", "--dir", str(place.node)).returncode == 0
    assert order_at(place) == before


def test_a_hash_seed_set_by_the_user_is_kept(place: Place) -> None:
    place.env["PYTHONHASHSEED"] = "7"
    _order, seed = order_at(place)
    assert seed == "7"
