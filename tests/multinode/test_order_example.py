"""Sends HTTP requests to docs/examples/order_service.py. tests/netns runs it through faults."""

import runpy

import pytest

import zray
from tests.house.sources import ROOT
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.testing import Cluster

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def shop(own_nodes):
    """Yield the keys, and a function that sends a request through a new front end."""
    pytest.importorskip("uvicorn")
    client_class = pytest.importorskip("starlette.testclient").TestClient
    example = runpy.run_path(str(ROOT / "docs" / "examples" / "order_service.py"))

    def ask(path, key=None, **body):
        found = zray.get_actor("orders"), zray.get_actor("stock")
        headers = {"Idempotency-Key": key} if key else {}
        with client_class(example["front_end"](*found, 600, 60), headers=headers) as client:
            response = client.put(path, json=body) if body else client.get(path)
        return response.json() if response.status_code == 200 else response.status_code

    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=2)
        with zray.init(cluster.address, namespace="shop"):
            stock = zray.KeyedActors(example["Stock"], name="stock", shards=1)
            yield zray.KeyedActors(example["Order"], name="orders", shards=1), stock, ask


def test_a_get_creates_no_key(shop):
    orders, stock, ask = shop
    assert ask("/orders/absent")["status"] == "new"
    assert ask("/stock/absent")["latest"] == []
    assert "absent" not in [*orders.keys(), *stock.keys()]


def test_a_repeated_put_has_no_second_effect(shop):
    orders, stock, ask = shop
    for _ in range(2):
        ask("/stock/tea", delivery="d1", count=10, price=450)
        assert ask("/orders/1", "a", product="tea", count=2)["cents"] == 900
        assert ask("/orders/1/payment", "wrong", cents=1) == 400
        assert ask("/orders/1/payment", "b", cents=900)["status"] == "paid"
        zray.kill(orders, no_restart=False)
        zray.kill(stock, no_restart=False)
    assert ask("/stock/tea", delivery="d1", count=11, price=450) == 400
    for key in None, "c":
        assert ask("/orders/1", key, product="tea", count=2) == 400
        assert ask("/orders/1/payment", key and "d", cents=900) == 400
    wait_until(lambda: ask("/stock/tea")["sold"])
    latest = [{"delivery": "d1", "count": 10}, {"sold": 2, "cents": 900}]
    expected = {"available": 8, "reserved": 0, "sold": 2, "revenue": 900, "latest": latest}
    assert ask("/stock/tea") == expected
