"""Tests that the test hosts are separate and that their faults happen, as other tests assume."""

from tests.netns.hosts import Host, Hosts
from tests.netns.network import LAN, ROUTER

IDENTITY = """hostname; cat /proc/sys/kernel/random/boot_id; readlink /proc/self/ns/pid
    python -c 'import time; print(time.monotonic() // 1000)'"""
SERVER = """
    import socket
    server = socket.create_server(("", 7000))
    print("listening")
    while True:
        connection, (address, _) = server.accept()
        while connection.recv(1 << 20):
            pass
        connection.sendall(address.encode())
"""
CLIENT = """
    import socket, sys, time
    began = time.monotonic()
    connection = socket.create_connection((sys.argv[1], 7000), float(sys.argv[3]))
    connection.sendall(bytes(int(sys.argv[2])))
    connection.shutdown(socket.SHUT_WR)
    print(connection.recv(99).decode(), time.monotonic() - began)
"""


def send(host: Host, address: str, size: int = 0, timeout_s: float = 20.0) -> str:
    return host.python(CLIENT, address, str(size), str(timeout_s)).wait(check=False)


def test_hosts_share_nothing_and_only_the_home_survives_a_reboot(hosts: Hosts) -> None:
    one, two = hosts.add("one"), hosts.add("two")
    files = "~/mark /tmp/mark /dev/shm/mark"
    before = one.run(f"touch {files}; {IDENTITY}").split()
    assert not set(before) & set(two.run(IDENTITY).split())
    assert two.run(f"ls {files}", check=False).count("No such file") == 3
    sleeper = one.spawn("echo asleep; sleep 1000")
    sleeper.expect("asleep")
    one.reboot(f"{LAN}.99")
    assert sleeper.returncode
    assert one.run(f"ls {files}", check=False).count("No such file") == 2
    assert before[1] not in one.run(IDENTITY)
    one.python(SERVER).expect("listening")
    hosts.publish_names()
    assert send(two, "one").startswith(two.address)


def test_a_link_has_the_faults_that_a_test_requests(hosts: Hosts) -> None:
    server, client = hosts.add("server"), hosts.add("client", rtt_ms=100)
    server.python(SERVER).expect("listening")
    assert float(send(client, server.address).split()[1]) >= 0.2
    client.shape(mbit=8)
    assert float(send(client, server.address, 300_000).split()[1]) >= 0.2
    client.shape(loss=1)
    assert "TimeoutError" in send(client, server.address, timeout_s=0.2)
    client.shape()
    server.firewall("tcp dport 7000 reject with tcp reset")
    assert "ConnectionRefusedError" in send(client, server.address)
    server.firewall()
    reader = client.spawn(f"exec 3<>/dev/tcp/{server.address}/7000; echo open; cat <&3")
    reader.expect("open")
    assert server.reset_connections(client, 7000) == 1
    reader.expect("reset by peer")


def test_a_host_behind_nat_connects_but_accepts_nothing(hosts: Hosts) -> None:
    server, laptop = hosts.add("server"), hosts.add("laptop", behind_nat=True, rtt_ms=1)
    for host in server, laptop:
        host.python(SERVER).expect("listening")
    assert send(laptop, server.address).startswith(ROUTER)
    server.configure(f"ip route add default via {ROUTER}")
    assert "TimeoutError" in send(server, laptop.address, timeout_s=0.2)


def test_a_task_runs_on_another_host(hosts: Hosts) -> None:
    head, worker = hosts.add("head"), hosts.add("worker", rtt_ms=5, mbit=1000)
    head.start_head()
    worker.join(head)
    program = head.python("""
        import socket, zray
        zray.init()
        print(zray.get(zray.remote(resources={"worker": 1})(lambda: socket.gethostname()).remote()))
    """)
    assert program.wait().endswith("worker")
    assert "" != head.node_id() != worker.node_id()
