"""The addresses that nodes advertise on separate hosts, and what a join says about them."""

import json

import pytest

from tests.tiers import sweep

pytestmark = pytest.mark.timeout(180)


def add_default_route_elsewhere(host, address):
    host.run(
        "ip link add wan type veth peer name isp; ip link set wan up; ip link set isp up;"
        f" ip address add {address}/24 dev wan; ip route replace default dev wan"
    )


@pytest.mark.parametrize("host", sweep(["0.0.0.0", "::", "head"], in_ci=1))
def test_a_head_without_a_default_route_prints_an_address_that_others_can_use(hosts, host):
    head, other = hosts.add("head"), hosts.add("other")
    head.run("ip route flush exact 0.0.0.0/0")
    assert f"--join {head.address}:6380" in head.start_head("--host", host)
    other.run(f"for port in 6380 6381; do : </dev/tcp/{head.address}/$port; done")


def test_a_join_names_a_wrong_address_and_a_closed_port(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    add_default_route_elsewhere(head, "172.30.1.1")
    add_default_route_elsewhere(worker, "172.30.2.1")
    assert f"at {head.address} instead" in head.start_head("--host", "0.0.0.0")
    with pytest.raises(AssertionError, match=f"use --host {worker.address}"):
        worker.join(head, "--host", "127.0.0.1")
    with pytest.raises(AssertionError, match=f"172.30.1.1:6380.* --advertise {head.address}:6380"):
        worker.join(head)
    assert "no node runs" in worker.run("zray-node status", check=False)
    with pytest.raises(AssertionError, match="already, and listens on port"):
        head.start_head()
    head.run("zray-node stop")

    closed = f"{head.address}:7"
    head.start_head("--host", "0.0.0.0", "--advertise", head.address, "--bulk-advertise", closed)
    output = worker.join(head, "--host", "0.0.0.0")
    assert f"--join {worker.address}:6380" in output
    assert f"transfer port {closed}, which this machine can't reach (connection refused)" in output
    assert f"--join {head.address}:" in head.run("zray-node start --join head:6380 --num-cpus 0")


WAITS = """
import zray
from zray.util import state
zray.init()
ref = zray.remote(resources={"right": 1})(lambda: "done").remote()
input()
print("why:", state.why(ref), "end of why")
print(zray.get(ref))
"""


def test_a_missing_link_is_named_at_the_join_to_the_driver_and_in_a_remote_status(hosts):
    head, left, right, laptop = map(hosts.add, ("head", "left", "right", "laptop"))
    head.start_head()
    right.join(head)
    laptop.connect(head)
    print(shown := laptop.run("zray-node status --check"))
    assert right.node_id() in shown
    left.run(f"ip route add unreachable {right.address}")
    assert f"advertises {right.address}:6380, which this machine can't reach" in left.join(head)
    program = left.python(WAITS)
    missing = f"{right.node_id()} is alive and could run it, but node {left.node_id()} has no link"
    program.expect(missing)
    program.send()
    program.expect("end of why")
    assert missing in program.output.partition("why:")[2]
    owned_by_right = right.node_id()[:8] + "1" * 24
    assert f"{left.node_id()} has no link" in left.run(f"zray-node why {owned_by_right}")
    problems = str(json.loads(laptop.run("zray-node status --json"))["problems"])
    assert missing in problems
    assert "add a node" not in program.output + problems
    left.run(f"ip route delete unreachable {right.address}")
    assert program.wait().endswith("done")
