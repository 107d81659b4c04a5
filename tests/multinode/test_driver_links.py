"""Tests the links between remote drivers, with a key for each. tests/sim has the faults."""

from contextlib import closing

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.nodes import line_of
from tests.cluster.serving import NAMESPACE, Program
from tests.multinode.commands import printed
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.slow

OWNER = """
import sys, zray
zray.init(sys.argv[1], keys=sys.argv[2], namespace="served")

@zray.remote(num_cpus=0)
class Box:
    values = None
    def keep(self, values): self.values = values
    def take(self): return self.values
    def on_message(self, key, value): self.values = value

group = zray.ActorGroup(Box, size=1, name="group")
own = Box.options(name="own").remote()
zray.topic("between drivers").subscribe(own.on_message)
box = Box.options(name="box", lifetime="detached").remote()
zray.get([box.keep.remote([zray.put(bytes(2_000_000)), own]), own.take.remote()])
print("stored", flush=True)
sys.stdin.readline()
"""


def got(ref):
    return zray.get(ref, timeout=30)


@zray.remote
def length(value):
    return len(value)


@pytest.fixture
def issue(cluster, tmp_path):
    """Start a node. Return a function that issues a key, and returns its directory."""
    cluster.add_node(num_cpus=1)

    def issue(name, role="client"):
        out = str(tmp_path / name)
        printed("keys", "issue", name, "--role", role, "--out", out, "--dir", cluster.keys)
        return out

    return issue


@pytest.fixture
def address(cluster, issue):
    return f"zray://{cluster.nodes[0].address}"


@pytest.fixture
def program(address, issue, place, monkeypatch):
    monkeypatch.setenv("ZRAY_TMPDIR", str(place.folder))  # A killed node leaves its directory.
    with closing(Program(address, issue("server"))) as made:
        assert made.do("embedded.serve('prices', prices := Prices()) and None") == "None"
        yield made


@pytest.mark.parametrize("ports", [{}, {"driver_host": "127.0.0.1"}])
def test_a_driver_uses_what_another_owns_until_that_one_exits(place, address, issue, ports):
    other = place.launch(OWNER, address, issue("one"), embedded=True)
    assert line_of(other) == "stored"
    with zray.init(address, keys=issue("two"), namespace=NAMESPACE, **ports):
        ref, own = got(zray.get_actor("box").take.remote())
        assert got([length.remote(ref), ref]) == [2_000_000, bytes(2_000_000)]
        zray.topic("between drivers").publish("key", 7)
        wait_until(lambda: got(own.take.remote()) == 7)
        assert got(zray.get_actor("group").take.remote()) is None
        other.communicate("\n", timeout=60)
        with pytest.raises(errors.ActorDiedError):
            got(own.take.remote())


@pytest.mark.parametrize("role", ["client", "gateway"])
def test_a_driver_calls_an_object_that_another_serves(program, address, issue, role, tmp_path):
    with zray.init(address, keys=issue("user", role), namespace=NAMESPACE):
        prices, array = zray.get_actor("prices"), np.arange(1e6)
        assert np.array_equal(got(prices.twice.remote(array)), array * 2)
        numbers = prices.count.options(num_returns="streaming").remote()
        assert [got(next(numbers)) for _ in range(100)] == [*range(100)]
        del numbers
        waiting = prices.wait_for.remote(str(tmp_path / "never"))
        program.process.kill()
        with pytest.raises(errors.ActorDiedError):
            got(waiting)


def test_the_serving_driver_keeps_the_calls_of_one_that_exits(
    program, address, issue, tmp_path, caplog
):
    program.do("setattr(prices, 'table', __import__('collections').defaultdict(float))")
    with zray.init(address, keys=issue("user"), namespace=NAMESPACE):
        prices = zray.get_actor("prices")
        got(prices.pid.remote())
        prices.wait_for.remote(str(tmp_path / "gate"))
        prices.quote.remote(zray.put(bytes(2_000_000)))
    assert "may be lost" not in caplog.text
    (tmp_path / "gate").touch()
    wait_until(lambda: program.do("[*map(len, prices.table)]") == "[2000000]")


@pytest.mark.short_lease
@pytest.mark.parametrize("fault", ["kill", "revoke"])
def test_a_waiting_call_fails_if_the_serving_node_is_lost(
    cluster, program, address, issue, tmp_path, fault
):
    with zray.init(address, keys=issue("user"), namespace=NAMESPACE):
        waiting = zray.get_actor("prices").wait_for.remote(str(tmp_path / "never"))
        if fault == "revoke":
            printed("keys", "revoke", "server", "--dir", cluster.keys)
        else:
            for each in psutil.Process(program.process.pid).children(recursive=True):
                each.kill()
        with pytest.raises(errors.ActorDiedError):
            got(waiting)
