"""Tests the transfer and release of objects between real nodes.

Object loss is tested in test_objects_lost.py.
"""

from collections.abc import Iterator

import numpy as np
import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.objects import (
    MB,
    Keeper,
    asked,
    at,
    await_nothing_left,
    large_objects,
    ones,
    received,
    total,
)
from zray.testing import Cluster, TestNode

pytestmark = pytest.mark.slow

LARGE = 100 * MB


@pytest.fixture(scope="module")
def three_nodes() -> Iterator[Cluster]:
    """Start three nodes, each with a custom resource for pinning tasks to it."""
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        for name in ("first", "second", "third"):
            made.add_node(num_cpus=2, resources={name: 4})
        with zray.init(made.address):
            yield made


@pytest.fixture(autouse=True)
def nothing_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """Check after each test on the shared nodes that all of its objects were freed."""
    yield
    if "three_nodes" in request.fixturenames:
        await_nothing_left(request.getfixturevalue("three_nodes"))


@pytest.mark.long
def test_large_arrays_are_transferred_in_both_directions(three_nodes: Cluster) -> None:
    array = np.ones(LARGE, dtype=np.uint8)
    assert zray.get(at(total, "second").remote(array), timeout=60) == LARGE
    back = zray.get(at(ones, "second").remote(LARGE), timeout=60)
    assert back.nbytes == LARGE
    assert int(back[0]) == int(back[-1]) == 1


def test_a_result_that_is_used_on_its_own_node_is_not_transferred(three_nodes: Cluster) -> None:
    before = [received(node) for node in three_nodes.nodes]
    ref = at(ones, "second").remote(LARGE)
    assert zray.get(at(total, "second").remote(ref), timeout=60) == LARGE
    assert [received(node) for node in three_nodes.nodes] == before
    del ref
    await_nothing_left(three_nodes)


@pytest.mark.quick
def test_a_transfer_between_two_nodes_bypasses_the_owner_node(three_nodes: Cluster) -> None:
    ref = at(ones, "second").remote(10 * MB)
    home = three_nodes.nodes[0]
    before = received(home)
    assert zray.get(at(total, "third").remote(ref), timeout=60) == 10 * MB
    assert received(home) == before


def test_a_mid_sized_value_is_inlined_in_the_location_reply(three_nodes: Cluster) -> None:
    def along(node: TestNode) -> int:
        return int(asked(node, "status")["cluster"]["transfers"]["values_along_bytes"])

    second = three_nodes.nodes[1]
    before = along(second), received(second)
    array = np.arange(100_000, dtype=np.uint32)
    assert zray.get(at(total, "second").remote(zray.put(array)), timeout=60) == array.sum()
    assert along(second) - before[0] == received(second) - before[1] >= array.nbytes
    home = three_nodes.nodes[0]
    before = along(home), received(home)
    assert len(zray.get(at(ones, "second").remote(500_000), timeout=60)) == 500_000
    assert along(home) - before[0] == received(home) - before[1] >= 500_000


def test_a_reference_stays_valid_when_its_sender_drops_it(three_nodes: Cluster) -> None:
    one, other = at(Keeper, "second").remote(), at(Keeper, "third").remote()
    for _ in range(20):
        ref = zray.put(np.ones(MB, dtype=np.uint8))
        assert zray.get(one.keep.remote([ref]), timeout=20) == 1
        del ref
        assert zray.get(one.hand_on.remote(other), timeout=20) == 1
        assert zray.get(other.total.remote(), timeout=20) == MB
    zray.kill(one)
    zray.kill(other)


def test_a_broadcast_transfers_an_object_once_per_node(three_nodes: Cluster) -> None:
    first, second, third = three_nodes.nodes
    before = received(first)
    ref = zray.put(np.ones(LARGE, dtype=np.uint8))
    keepers = [at(Keeper, name).remote() for name in ("first", "second", "third")]
    zray.get([keeper.keep.remote([ref]) for keeper in keepers], timeout=20)
    counts = {node: received(node) for node in (second, third)}
    totals = [keeper.total.remote() for keeper in keepers for _ in range(2)]
    assert zray.get(totals, timeout=120) == [LARGE] * 6
    assert received(first) == before
    for node in (second, third):
        assert LARGE <= received(node) - counts[node] < LARGE + MB, (
            "the object was transferred once"
        )
    where = [row["where"] for _node, row in large_objects(three_nodes)]
    assert where == ["memory"] * 3
    for keeper in keepers:
        zray.kill(keeper)


def test_an_object_is_freed_on_all_nodes_within_a_second(three_nodes: Cluster) -> None:
    ref = zray.put(np.ones(10 * MB, dtype=np.uint8))
    keepers = [at(Keeper, name).remote() for name in ("second", "third")]
    zray.get([keeper.keep.remote([ref]) for keeper in keepers], timeout=20)
    zray.get([keeper.total.remote() for keeper in keepers], timeout=60)
    assert len(large_objects(three_nodes)) == 3
    del ref
    zray.get([keeper.keep.remote([]) for keeper in keepers], timeout=20)
    await_nothing_left(three_nodes)
    for keeper in keepers:
        zray.kill(keeper)
