"""The addresses that nodes advertise on separate hosts, and what a join says about them."""

import json

import pytest

from tests.netns.hosts import NODE_DIRECTORY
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
    laptop.connect(head)  # First, because a node reports a key that it has yet to learn.
    right.join(head)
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


FETCHES = """
import zray
zray.init("zray://head.test:6380")
made = zray.remote(resources={"head": 1})(lambda: bytes(5 << 20)).remote()
print(len(zray.get(zray.remote(resources={"worker": 1})(lambda data: data).remote(made))))
"""


@pytest.mark.parametrize(
    ("network", "head_host", "worker_host"),
    sweep(
        [
            ("dual", "0.0.0.0", "::"),
            ("ipv6", "0.0.0.0", "0.0.0.0"),
            ("dual", "0.0.0.0", ""),
            ("dual", "::", "0.0.0.0"),
            ("dual", "2001:db8::1", "0.0.0.0"),
            ("silent ipv6", "::", "::"),
            ("ipv6", "::", "::"),
            ("ipv4", "::", "::"),
        ],
        in_ci=2,
        rows=True,
    ),
)
def test_a_name_works_with_any_families_of_addresses(hosts, network, head_host, worker_host):
    head, worker, laptop = map(hosts.add, ("head", "worker", "laptop"))
    for number, host in enumerate(hosts.all, 1):
        rows = f"127.0.0.1 localhost\n2001:db8::{9 if 'silent' in network else 1} head.test\n"
        host.run(f"echo {int(network == 'ipv4')} >/proc/sys/net/ipv6/conf/all/disable_ipv6")
        if network != "ipv4":
            host.run(f"ip address add 2001:db8::{number}/64 dev eth0 nodad")
        if network == "ipv6":
            host.run("ip -4 address flush dev eth0")
        else:
            rows += f"{head.address} head.test\n"
        host.write("/etc/hosts", rows)
    head.start_head("--host", head_host, "--advertise", "head.test")
    worker.install_key(head)
    laptop.install_key(head, "client")
    options = ["--host", worker_host] if worker_host else []
    assert "warning" not in worker.spawn_node("--join", "head.test:6380", *options).wait()
    assert laptop.python(FETCHES).wait() == str(5 << 20)
    if (network, head_host) == ("dual", "0.0.0.0"):
        assert "refused" in worker.run(": </dev/tcp/2001:db8::1/6380", check=False)


COUNTS = """
import zray
zray.init(namespace="shop")

@zray.remote(recovery="state", durable=True, lifetime="detached", resources={"b": 1})
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count

print(zray.get(Counter.options(name="counter", get_if_exists=True).remote().add.remote()))
"""


@pytest.mark.parametrize("remedy", sweep(["gcs recover", "old ones again"], in_ci=0))
def test_voters_with_new_addresses_name_remedies_that_work(hosts, remedy):
    head, *others = map(hosts.add, "abc")

    def start():
        return [head.start_head(), *(each.join(head, "--voter") for each in others)]

    def count():
        head.run("until zray-node gcs | grep 'any one may be lost'; do sleep 0.2; done")
        return head.python(COUNTS).wait().splitlines()[-1]

    def move(addresses):
        for host in hosts.all:
            host.power_off()
        for host, address in zip(hosts.all, addresses, strict=True):
            host.power_on(address)

    start()
    assert count() == "1"
    old = [host.address for host in hosts.all]
    new = [f"{head.address.rpartition('.')[0]}.{number}" for number in (71, 72, 73)]
    move(new)
    assert all(remedy in output for output in start())
    if remedy == "gcs recover":
        for host in hosts.all:
            host.run("zray-node stop")
        head.run("zray-node", "gcs", "recover", NODE_DIRECTORY)
    else:
        move([new[0], *old[1:]])
    start()
    assert count() == "2"
