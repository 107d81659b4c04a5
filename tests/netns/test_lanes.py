"""Tests lanes and unencrypted objects between hosts, with firewalls, resets and NAT."""

import pytest

from tests.netns.hosts import BULK_PORT, PORT
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

PLAIN_PORT = 6390
LANES = ("--transfer-lanes", "4")
PLAIN = (*LANES, "--encrypt-objects", "false", "--plain-port", str(PLAIN_PORT))

MOVER = """
    import select, sys, numpy, zray
    zray.init()

    @zray.remote(resources={"worker": 1}, max_retries=0)
    def negate(array):
        return ~array

    for turn in range(10**9):
        is_last = bool(select.select([sys.stdin], [], [], 0)[0])
        array = numpy.random.default_rng(turn).integers(0, 256, 30_000_000, "u1")
        array[: 1 << 22] = numpy.frombuffer(b"A MARKER" * (1 << 19), "u1")
        array[-(1 << 22) :] = array[: 1 << 22]
        assert numpy.array_equal(zray.get(negate.remote(array)), ~array)
        print(f"turn {turn} is done")
        if is_last:
            break
"""

SNIFFER = """
    import select, socket, sys
    wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    wire.bind(("eth0", 0))
    print("listening")
    packets = readable = 0
    while sys.stdin not in select.select([sys.stdin, wire], [], [])[0]:
        packet = wire.recv(1 << 17)
        packets += len(packet) > 1000
        readable += b"A MARKER" * 8 in packet
    assert packets > 100
    print("some were readable" if readable else "none was readable")
"""


def next_turn(mover):
    mover.expect(f"turn {mover.output.count('is done')} is done", 120)


def finish(program):
    program.send()
    return program.wait(120)


def status(host):
    return " ".join(host.run("zray-node status").split())


def is_readable_on_the_wire(head, mover):
    sniffer = head.python(SNIFFER)
    sniffer.expect("listening")
    for _ in range(3):
        next_turn(mover)
    return "some were readable" in finish(sniffer)


def test_objects_are_in_the_clear_only_while_both_nodes_choose_and_reach_the_plain_port(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    for host in (head, worker):
        host.firewall(f"tcp dport {PLAIN_PORT} drop")
    head.start_head(*PLAIN)
    assert "objects: NOT encrypted (encrypt_objects=false); transfer_lanes is 4" in status(head)
    worker.join(head, *PLAIN)
    mover = head.python(MOVER)
    assert not is_readable_on_the_wire(head, mover)
    wait_until(lambda: f"before its plain port {PLAIN_PORT}" in status(head), 60)
    for host in (head, worker):
        host.firewall()
    wait_until(lambda: "nothing is wrong" in status(head), 120)
    assert is_readable_on_the_wire(head, mover)
    worker.firewall(f"tcp dport {PLAIN_PORT} drop")  # The open lanes stall.
    next_turn(mover)
    head.reset_connections(port=PLAIN_PORT)
    finish(mover)
    assert "is gone" not in head.node_log() + worker.node_log()

    worker.firewall()
    worker.run("zray-node stop")
    worker.spawn_node("--join", f"{head.address}:{PORT}", *LANES).wait()
    assert "objects: encrypted, because only" in status(head)
    mover = head.python(MOVER)
    assert not is_readable_on_the_wire(head, mover)
    finish(mover)


@pytest.mark.long
def test_lanes_need_no_further_port_and_survive_resets_also_from_behind_nat(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    laptop = hosts.add("laptop", behind_nat=True)
    head.start_head(*LANES)
    worker.join(head, *LANES)
    worker.firewall(f"tcp dport {{ {PORT}, {BULK_PORT} }} accept", "tcp flags == syn drop")
    laptop.connect(head)
    laptop.env["ZRAY_TRANSFER_LANES"] = "4"
    movers = [head.python(MOVER), laptop.python(MOVER)]

    def has_lanes(host):
        listing = host.run(f"ss -Htn state established dst {worker.address}:{BULK_PORT}")
        return len(listing.splitlines()) > 1

    for host, mover in zip((head, laptop), movers, strict=True):
        wait_until(lambda host=host: has_lanes(host), 120)
        assert host.reset_connections(port=BULK_PORT)
        next_turn(mover)
    assert "is gone" not in head.node_log() + worker.node_log()
    for mover in movers:
        finish(mover)
