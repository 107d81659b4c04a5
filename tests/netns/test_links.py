"""Tests that resets, full links, closed ports, DNS, NAT and new addresses end no actor."""

import re

import pytest

from tests.netns.hosts import BULK_PORT, PORT
from tests.tiers import sweep
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)

CALLER = """
    import select, sys, numpy, zray
    from zray.util import kv
    zray.init()

    @zray.remote(resources={"worker": 1})
    class Echo:
        count = 0

        def echo(self, array):
            self.count += 1
            return self.count, array

    echo, count = Echo.remote(), 0
    for turn in range(10**9):
        is_last = bool(select.select([sys.stdin], [], [], 0)[0])
        sizes = [50_000] * int(sys.argv[1]) + [5_000_000]
        arrays = [numpy.full(size, at % 251, "u1") for at, size in enumerate(sizes)]
        refs = [echo.echo.remote(array) for array in arrays]
        assert kv.put(f"turn {turn}", b"", overwrite=False)
        for array, (number, back) in zip(arrays, zray.get(refs)):
            count += 1
            assert number == count and numpy.array_equal(array, back)
        print(f"turn {turn} is done")
        if is_last:
            break
"""
"""Sends rounds of calls and a large object until it reads a line, and checks every reply."""

COUNT = """
    import zray
    zray.init(namespace="shop")

    @zray.remote(resources={"worker": 1})
    class Counter:
        count = 0

        def add(self):
            self.count += 1
            return self.count

    counter = Counter.options(name="counter", lifetime="detached", get_if_exists=True).remote()
    print(zray.get(counter.add.remote()))
"""

FETCH = """
    import numpy, zray
    zray.init()
    ones = zray.remote(resources={"worker": 1})(lambda: numpy.ones(8_000_000, "u1"))
    zray.get(ones.remote())
"""


def next_turn(caller):
    caller.expect(f"turn {caller.output.count('is done')} is done", 60)


def finish(caller):
    caller.send()
    caller.wait(90)


def wait_for_an_idle_transfer_connection(head, worker):
    """Wait until the head knows the worker's transfer connection, and owes it no acknowledgement.

    A node announces itself there at its next tick, and a firewall would reset the delayed ACK.
    """

    def statistics():
        return worker.run(f"ss -Htni state established dport = :{BULK_PORT}")

    def has_carried_an_object():
        head.python(FETCH).wait()
        return re.search(r"bytes_acked:\d{7}", statistics())

    wait_until(has_carried_an_object, 90)
    wait_until(lambda: "unacked:" not in statistics())


def test_resets_and_a_closed_transfer_port_only_delay_calls_and_objects(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    worker.firewall(f"tcp dport {BULK_PORT} drop")
    head.start_head()
    worker.join(head)
    caller = head.python(CALLER, "200")
    for host in [head, worker] * 4:
        next_turn(caller)
        assert host.reset_connections(port=PORT)
        host.reset_direct_links()
    finish(caller)
    assert "is gone" not in head.node_log() + worker.node_log()

    def status():
        print(report := head.run("zray-node status"))
        return " ".join(report.split())

    wait_until(lambda: "(head) cannot connect to the transfer port of" in status(), 30)
    assert f"(worker) at {worker.address}:{BULK_PORT}" in status()
    worker.firewall()
    wait_until(lambda: "nothing is wrong" in status(), 30)


@pytest.mark.long
def test_a_firewall_that_resets_every_packet_is_not_taken_for_an_exit(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    head.start_head("--lease-s", "30")
    worker.join(head)
    wait_for_an_idle_transfer_connection(head, worker)
    caller = head.python(CALLER.replace("5_000_000", "5"), "1")
    next_turn(caller)
    worker.firewall("meta l4proto tcp reject with tcp reset")
    wait_until(lambda: "paused" in worker.node_log() or "is gone" in head.node_log(), 30)
    worker.firewall()
    finish(caller)


@pytest.mark.long
def test_a_link_that_is_full_for_longer_than_a_lease_ends_nothing(hosts):
    head, worker = hosts.add("head"), hosts.add("worker", mbit=20)
    head.start_head("--lease-s", "3")
    worker.join(head)
    finish(head.python(CALLER, "300"))
    assert "is gone" not in head.node_log() + worker.node_log()
    assert "paused" not in worker.node_log()


def test_a_laptop_behind_nat_needs_one_port_of_one_node(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    laptop = hosts.add("laptop", behind_nat=True)
    head.start_head("--lease-s", "30")
    worker.join(head)
    laptop.connect(head)
    laptop.firewall(f"ip saddr {head.address} tcp sport {PORT} accept", "meta l4proto tcp drop")
    # Like `ssh -L`, the tunnel gives the head another address, whose port may close.
    tunnel = ("socat", "-d", "-d", "TCP-LISTEN:7000,fork,reuseaddr", f"TCP:{head.address}:{PORT}")
    laptop.spawn(*tunnel).expect("listening")
    laptop.env["ZRAY_ADDRESS"] = "zray://127.0.0.1:7000"
    caller = laptop.python(CALLER, "100")
    for host in laptop, worker:
        next_turn(caller)
        assert host.reset_connections()
    next_turn(caller)
    laptop.run("pkill -KILL socat; while ss -Htln | grep -q :7000; do :; done")
    laptop.spawn(*tunnel)
    next_turn(caller)
    head.run("zray-node status --check")
    head.reboot()
    head.start_head()
    laptop.reset_connections()
    finish(caller)
    laptop.write("train.py", "print('trained')")
    script = "id=$(zray-node run --detach train.py); zray-node wait $id; zray-node logs --job $id"
    assert "trained" in laptop.run(script + "; zray-node status --address $ZRAY_ADDRESS")


@pytest.mark.long
def test_a_silent_name_server_stops_no_link(hosts):
    head, worker, late = (hosts.add(name) for name in ("head", "worker", "late"))
    hosts.publish_names()
    head.start_head("--advertise", "head", "--lease-s", "3")
    worker.join(head, "--advertise", "worker")
    assert worker.python(COUNT).wait() == "1"
    late.firewall("udp dport 53 drop")
    head.write("/etc/resolv.conf", f"nameserver {late.address}\noptions timeout:5 attempts:1\n")
    head.write("/etc/hosts", "127.0.0.1 localhost\n")
    late.install_key(head)
    late.spawn_node("--join", f"head:{PORT}", "--advertise", "late")
    wait_until(lambda: f"tcp://late:{PORT}" in head.node_log(), 30)
    assert head.reset_connections(worker)
    head.run("getent hosts late", check=False)  # It takes longer than the lease.
    assert worker.python(COUNT).wait() == "2"


@pytest.mark.parametrize(
    "advertise", sweep([(), ("--advertise", "head")], in_ci=1), ids=["address", "name"]
)
def test_actors_outlive_reboots_of_the_head_with_the_same_and_with_new_addresses(hosts, advertise):
    head, worker = hosts.add("head"), hosts.add("worker", rtt_ms=20)
    hosts.publish_names()
    head.start_head("--lease-s", "10", "--grace-s", "120", *advertise)
    worker.join(head)
    assert worker.python(COUNT).wait() == "1"
    for count, address in enumerate(["10.77.0.50", "10.77.0.50"], 2):
        head.reboot(address)
        hosts.publish_names()
        head.start_head(*advertise)
        assert worker.python(COUNT).wait() == str(count)


@pytest.mark.long
def test_a_node_at_its_hard_file_limit_refuses_a_peer_and_keeps_running(hosts):
    head = hosts.add("head")
    head.run(
        f"ulimit -n 140; zray-node start --head --host {head.address} --port {PORT} --num-cpus 1"
    )
    hosts.add("worker").join(head)
    for number in range(8):
        host = hosts.add(f"more{number}")
        host.install_key(head)
        joining = host.spawn_node("--join", f"{head.address}:{PORT}")
        output = joining.wait(check=False)
        if joining.returncode:
            break
    assert "limit of open files" in " ".join(output.split())
    assert head.python(COUNT).wait() == "1"
    assert "refused a peer" in head.run("zray-node status")


SERVES = """
    import select, zray

    class Echo:
        def echo(self, data):
            return data

    embedded = zray.embed(namespace="shop")
    embedded.serve("echo", Echo())
    print("serving")
    while select.select([embedded], [], []):
        embedded.process()
"""

ECHOES = """
    import os, select, sys, zray
    zray.init(namespace="shop")
    echo = zray.get_actor("echo")
    for turn in range(10**9):
        is_last = bool(select.select([sys.stdin], [], [], 0)[0])
        values = [os.urandom(size) for size in [1000] * 50 + [5_000_000]]
        assert zray.get([echo.echo.remote(each) for each in values]) == values
        print(f"turn {turn} is done")
        if is_last:
            break
"""


def test_two_drivers_behind_nat_that_reach_different_nodes_call_each_other(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    one, two = hosts.add("one", behind_nat=True), hosts.add("two", behind_nat=True)
    head.start_head("--lease-s", "30")
    worker.join(head)
    for laptop, node in (one, head), (two, worker):
        laptop.connect(head)
        laptop.env["ZRAY_ADDRESS"] = f"zray://{node.address}:{PORT}"
        laptop.firewall(f"ip saddr {node.address} tcp sport {PORT} accept", "meta l4proto tcp drop")
    one.python(SERVES).expect("serving")
    caller = two.python(ECHOES)
    for host in one, worker, two:
        next_turn(caller)
        assert host.reset_connections()
    finish(caller)


SMALL_CALLS = """
    import sys, numpy, zray
    zray.init()

    @zray.remote(resources={"worker": 0.1}, num_cpus=0)
    class Store:
        count = 0

        def take(self, _array):
            self.count += 1

        def give(self, size):
            return numpy.ones(size, "u1")

        def taken(self):
            return self.count

    @zray.remote(resources={"head": 0.1}, num_cpus=0)
    class Other:
        def start(self, store, size, count, way):
            call = store.take if way == "in" else store.give
            value = numpy.ones(size, "u1") if way == "in" else size
            zray.get(call.remote(value))
            self.refs = [call.remote(value) for _ in range(count)]
            zray.get(self.refs[0])

        def pending(self):
            return len(zray.wait(self.refs, num_returns=len(self.refs), timeout=0)[1])

        def finish(self):
            zray.get(self.refs)

    store, service, other = Store.remote(), Store.remote(), Other.remote()
    zray.get(service.taken.remote())
    for size, way in (20_000, "in"), (2_000_000, "in"), (20_000, "out"):
        count = 16_000_000 // size
        zray.get(other.start.remote(store, size, count, way))
        before = zray.get(other.pending.remote())
        zray.get(service.taken.remote())
        after = zray.get(other.pending.remote())
        assert after > 0 and before - after <= count // 4, (size, way, before, after)
        zray.get(other.finish.remote())
"""


def test_a_small_call_overtakes_the_arrays_of_another_process(hosts):
    head, worker = hosts.add("head"), hosts.add("worker", mbit=40)
    head.start_head()
    worker.join(head)
    head.python(SMALL_CALLS).wait(120)
