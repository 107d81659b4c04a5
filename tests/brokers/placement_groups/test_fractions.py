"""Tests the placement of fractions of devices against a brute-force search, and best fit."""

import random
from itertools import pairwise, product

from zray.autoscaler.packing import NodeType, Packer
from zray.brokers.placement_groups.strategies import STRATEGIES, plan
from zray.brokers.resources.bundles import ResourcePools, in_group
from zray.brokers.resources.load_table import LoadTable, NodeLoad, read_load
from zray.brokers.resources.node_selection import PlacementRequest
from zray.protocol.autoscaling import Demand, Shape
from zray.protocol.packing import packb, unpackb

WHOLE = 10_000


def exists(free_by_node, sizes, strategy):
    devices = [(node, free) for node, each in enumerate(free_by_node) for free in each]
    for choice in product(range(len(devices)), repeat=len(sizes)):
        left = [free for _node, free in devices]
        for device, size in zip(choice, sizes, strict=True):
            left[device] -= size
        if min(left) >= 0:
            nodes = len({devices[each][0] for each in choice})
            if nodes == {"STRICT_PACK": 1, "STRICT_SPREAD": len(sizes)}.get(strategy, nodes):
                return True
    return False


def exact_fill(rng, free):
    """Cut each device into up to three fractions. A greedy packing often fails on those."""
    sizes = []
    for units in filter(None, free):
        cuts = sorted({0, units, *(rng.randrange(0, units, 100) for _ in range(2))})
        sizes += [high - low for low, high in pairwise(cuts)]
    return sizes


def test_a_plan_is_found_exactly_if_one_exists_and_its_nodes_accept_it():
    for seed in range(400):
        rng, table, pools = random.Random(seed), LoadTable(bytes(8)), {}
        for node in (b"aaaa\0\0\0\0", b"bbbb\0\0\0\0"):
            pool = pools[node] = ResourcePools({"GPU": WHOLE * rng.randint(1, 2)})
            for _ in range(rng.randint(0, 2)):
                pool.acquire({"GPU": 1000 * rng.randint(1, 7)})
            row = NodeLoad(node, 1, 1, pool.total, pool.available, devices=pool.offered_devices)
            table.update_from_peer(read_load(row.report()))
            for units in range(1000, WHOLE + 1, 1000):
                assert table.fits_now(node, {"GPU": units}) == pool.fits({"GPU": units})
        sizes = [1000 * rng.randint(2, 6) for _ in range(rng.randint(2, 6))]
        strategy = rng.choice(STRATEGIES)
        free = [pool.devices.values() for pool in pools.values()]
        if is_tight := seed % 2 == 1:
            sizes = exact_fill(rng, [units for each in free for units in each])
            strategy = rng.choice(("PACK", "SPREAD"))
        found = plan([PlacementRequest({"GPU": size}) for size in sizes], strategy, table)
        assert (found is not None) == (is_tight or exists(free, sizes, strategy)), seed
        for node, pool in pools.items() if found else ():
            requests = [{"GPU": sizes[at]} for at in sorted(found) if found[at] == node]
            assert pool.acquire_all(requests) is not None, seed
            pool.check()


def launched(demand, max_nodes):
    kind = NodeType("gpu", {"GPU": 2 * WHOLE}, {}, 0, max_nodes, 1.0, 1.0, 1.0)
    Packer(bins := [], [kind], {"gpu": max_nodes}).pack([Demand.parse(unpackb(packb(demand)))])
    return len(bins)


def test_the_autoscaler_launches_a_node_exactly_if_the_group_fits_its_devices():
    assert launched(Demand((Shape.of({"GPU": 6000}),), 6), 10) == 3
    for seed in range(200):
        rng = random.Random(seed)
        sizes = [1000 * rng.randint(2, 7) for _ in range(rng.randint(3, 6))]
        if seed % 2:
            sizes = exact_fill(rng, [WHOLE] * 2)
        bundles = [{"GPU": size} for size in sizes]
        for shapes in ((Shape.sum_of(bundles),), tuple(map(Shape.of, bundles))):
            assert launched(Demand(shapes, 1), 1) == exists([[WHOLE] * 2], sizes, "PACK"), seed


def test_a_request_takes_the_smallest_bundle_that_fits():
    for resource in ("CPU", "GPU", "memory"):
        pool = ResourcePools({resource: 7 * WHOLE})
        for index, count in enumerate((4, 1, 2)):
            pool.open(b"g", index, pool.acquire({resource: count * WHOLE}))
        for count in (1, 2, 4):
            assert pool.acquire(in_group({resource: count * WHOLE}, b"g", -1)) is not None


def test_the_work_of_a_plan_is_linear_in_its_bundles(monkeypatch):
    table, total, tests = LoadTable(bytes(8)), {"GPU": 8 * WHOLE}, []
    for number in range(64):
        table.update_from_peer(NodeLoad(b"%04d\0\0\0\0" % number, 1, 1, total, total))
    monkeypatch.setattr(PlacementRequest, "may_run_on", lambda *_: tests.append(1) or True)
    for strategy in ("PACK", "SPREAD"):
        tests.clear()
        assert len(plan([PlacementRequest({"GPU": WHOLE})] * 512, strategy, table)) == 512
        assert len(tests) < 4 * 512
