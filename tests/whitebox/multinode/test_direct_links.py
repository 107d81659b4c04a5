"""Tests direct links with real processes: their use, their faults and their limits.

A test makes a link lose bytes by replacing its wire's write(), as a firewall would.
"""

import contextlib
import os
import random
import resource
import signal
import socket
import ssl
import subprocess
import sys
import textwrap
import threading

import numpy as np
import psutil
import pytest

import zray
from tests import knobs, link_modes
from tests.cluster.nodes import COMMAND
from tests.multinode.commands import printed
from tests.waiting import wait_until
from zray.client import global_state
from zray.launch.admin_client import AdminClient
from zray.net import fds
from zray.testing import Cluster

SOON = {"net.link_table._OFTEN_CALLS": 1, "net.link_table._ASK_AGAIN_S": 0.05}
NODE_PART = "brokers.peers.direct_links"


@pytest.fixture(autouse=True)
def links_from_the_first_call():
    if link_modes.current() in ("off", "cut"):
        pytest.skip("the test needs a link that only the test ends")
    with knobs.shrunk(SOON):
        yield


def start(cluster: Cluster, **far_options) -> None:
    cluster.add_node(num_cpus=1)
    cluster.add_node(num_cpus=1, resources={"far": 100}, **far_options)
    zray.init(cluster.address)


def counts(node) -> dict:
    with AdminClient(node.directory) as client:
        return client.query("status")["cluster"]["direct_links"]


def own_links() -> list:
    return [*global_state.runtime().sender.links.by_peer.values()]


def far_actor(**options):
    @zray.remote(num_cpus=0, resources={"far": 1})
    class Far:
        def __init__(self):
            self.seen = []

        def _links(self):
            from zray.client import global_state

            return [*global_state.runtime().sender.links.by_peer.values()]

        def echo(self, value):
            return value

        def note(self, number, *_values):
            self.seen.append(number)
            return number

        def noted(self):
            return self.seen

        def count(self, limit):
            yield from range(limit)

        def received(self):
            return sum(each.log.header.received for each in self._links())

        def sent(self):
            return sum(each.log.header.last for each in self._links())

        def mute(self):
            for link in self._links():
                link.wire.write = lambda _data: None

        def pid(self):
            return os.getpid()

        def wait_for(self, path):
            while not os.path.exists(path):
                os.sched_yield()

        def put(self):
            return [zray.put(1)]

        def leave(self):
            zray.actor.exit_actor()

        def die(self):
            from zray.client import global_state

            global_state.runtime().sender.flush()
            os.kill(os.getpid(), signal.SIGKILL)

        def use_up_descriptors(self):
            resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
            self.files = []
            with contextlib.suppress(OSError):
                while True:
                    self.files.append(os.open(os.devnull, os.O_RDONLY))

    return Far.options(**options).remote()


def linked(**options):
    actor = far_actor(**options)
    wait_until(lambda: zray.get(actor.received.remote()) and zray.get(actor.sent.remote()))
    return actor


def reset(link) -> None:
    with contextlib.suppress(OSError):
        link.wire._socket.shutdown(socket.SHUT_RDWR)


def link_files(pid: int) -> int:
    paths = [f"/proc/{pid}/fd/{each}" for each in os.listdir(f"/proc/{pid}/fd")]
    return sum("zray-link" in os.path.realpath(each) for each in paths)


@pytest.mark.quick
def test_calls_and_medium_values_pass_while_both_nodes_are_stopped(cluster):
    start(cluster)
    actor = linked()
    frame = np.arange(300_000, dtype=np.uint8)

    def passes_without_nodes() -> bool:
        for _ in range(3):  # The first results are stored, until the caller grants credit.
            zray.get(actor.echo.remote(frame))
        for node in cluster.nodes:
            os.kill(node.pid, signal.SIGSTOP)
        try:
            values = [zray.get(actor.echo.remote(each), timeout=0.2) for each in (7, frame, frame)]
        except zray.exceptions.GetTimeoutError:
            return False  # An RPC of either process has sent one of them through the relay.
        finally:
            for node in cluster.nodes:
                os.kill(node.pid, signal.SIGCONT)
        assert values[0] == 7
        assert all((each == frame).all() for each in values[1:])
        return True

    wait_until(passes_without_nodes)


def test_calls_keep_their_order_through_resets_with_all_kinds_of_arguments(cluster):
    start(cluster)
    actor, rng, is_done = linked(), random.Random(1), threading.Event()

    def cut() -> None:
        while not is_done.wait(rng.uniform(0.0, 0.1)):
            for link in own_links():
                reset(link)

    def values():
        size = rng.choice([0, 0, 0, 0, 100_000, 900_000, 3_000_000])
        value = np.ones(size, np.uint8)
        return rng.choice([value, value, value, zray.put(value), [zray.put(size)]])

    cutter = threading.Thread(target=cut)
    cutter.start()
    count = 0
    try:
        while counts(cluster.nodes[0])["opened"] < 15:
            numbers = range(count, count := count + rng.randint(1, 30))
            assert zray.get([actor.note.remote(each, values()) for each in numbers]) == [*numbers]
            assert [*map(zray.get, actor.count.remote(20))] == [*range(20)]
    finally:
        is_done.set()
        cutter.join()
    assert zray.get(actor.noted.remote()) == [*range(count)]


class Interrupt(BaseException):
    pass


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # An interrupt may strike in an open().
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Or in a finalizer.
def test_interrupts_neither_lose_nor_repeat_nor_damage_a_call(cluster):
    start(cluster)
    actor, rng, is_armed = linked(), random.Random(2), [False]
    zray.get(zray.put(np.ones(1_000_000)))  # The first view opens files, which an interrupt leaks.

    def interrupt(_signal, _frame):
        if is_armed[0]:
            is_armed[0] = False
            raise Interrupt

    def signal_often() -> None:
        while not is_done.wait(rng.uniform(0.0, 0.004)):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR2)

    before, is_done = signal.signal(signal.SIGUSR2, interrupt), threading.Event()
    thread = threading.Thread(target=signal_often)
    thread.start()
    refs, number = {}, 0
    try:
        while number % 50 or counts(cluster.nodes[0])["opened"] < 8:
            number += 1
            value = rng.randbytes(rng.choice([10, 10, 300_000]))
            with contextlib.suppress(Interrupt):
                is_armed[0] = True
                refs[number] = actor.note.remote(number)
                result = zray.get(actor.echo.remote(value))
                is_armed[0] = False
                assert result == value
    finally:
        is_armed[0] = False
        is_done.set()
        thread.join()
        signal.signal(signal.SIGUSR2, before)
    assert zray.get([*refs.values()]) == [*refs]
    noted = zray.get(actor.noted.remote())
    assert noted == sorted({*noted, *refs})


def test_the_node_resends_what_a_stalled_link_has_swallowed(cluster):
    start(cluster)
    actor = linked()
    (link,) = own_links()
    link.wire.write = lambda _data: None
    assert [zray.get(actor.note.remote(each)) for each in range(200)] == [*range(200)]
    assert zray.get(actor.noted.remote()) == [*range(200)]
    # The calls avoid the link once the actor, which gets no acknowledgements, avoids it too.
    assert 0 < counts(cluster.nodes[0])["resent"] < 10


@pytest.mark.parametrize("end", ["die", "leave"])
def test_the_last_replies_precede_the_notice_of_an_actors_end(cluster, end):
    start(cluster)
    actor = linked()
    refs = [actor.mute.remote(), *map(actor.note.remote, range(50))]
    last = getattr(actor, end).remote()
    assert zray.get(refs[1:]) == [*range(50)]
    with pytest.raises(zray.exceptions.ActorDiedError):
        zray.get(last)
    wait_until(lambda: counts(cluster.nodes[1])["open"] == 0)


SENDER = textwrap.dedent("""
    import os, signal, sys, zray
    from zray.client import global_state

    zray.init(sys.argv[1], namespace="links")
    actor, client = zray.get_actor("far"), global_state.runtime()
    while not any(each.log.header.last for each in client.sender.links.by_peer.values()):
        zray.get(actor.echo.remote(0))
    for link in client.sender.links.by_peer.values():
        link.wire.write = lambda _data: None
    for number in range(20):
        actor.note.remote(number)
        client.sender.flush()
    if sys.argv[2] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
""")


@pytest.mark.parametrize("end", ["kill", "exit"])
def test_calls_arrive_once_after_the_end_of_their_sender(cluster, end):
    start(cluster)
    actor = far_actor(name="far", namespace="links")
    zray.get(actor.echo.remote(0))
    done = subprocess.run([sys.executable, "-c", SENDER, cluster.address, end], timeout=50)
    assert done.returncode == (-signal.SIGKILL if end == "kill" else 0)
    wait_until(lambda: len(zray.get(actor.noted.remote())) >= 20)
    assert zray.get(actor.noted.remote()) == [*range(20)]


PRINTER = textwrap.dedent("""
    import os, signal, sys, threading, zray
    from zray.client import global_state

    zray.init(sys.argv[1])
    node = int(sys.argv[2])

    @zray.remote(num_cpus=0, resources={"far": 1})
    class Speaker:
        def sent(self):
            from zray.client import global_state
            links = global_state.runtime().sender.links.by_peer.values()
            return sum(each.log.header.last for each in links)

        def speak(self):
            os.write(1, b"the last line\\n")

    speaker = Speaker.remote()
    while zray.get(speaker.sent.remote()) < 5:
        pass
    os.kill(node, signal.SIGSTOP)
    try:
        ready, _ = zray.wait([ref := speaker.speak.remote()], timeout=0.3)
    finally:
        os.kill(node, signal.SIGCONT)
    assert not ready, "the result has overtaken the line"
    zray.get(ref)
""")


def test_a_result_waits_for_the_lines_that_its_call_has_printed(cluster):
    start(cluster)
    command = [sys.executable, "-c", PRINTER, cluster.address, str(cluster.nodes[1].pid)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50)
    assert done.returncode == 0, done.stderr
    assert "the last line" in done.stdout


def test_a_caller_keeps_the_replies_that_had_arrived_before_a_node_died(cluster):
    start(cluster)
    actor = linked()
    (link,) = own_links()
    connection = global_state.runtime().connection
    with connection.read_lock:  # No thread reads, as in a program that is busy.
        ref = actor.echo.remote("early")
        global_state.runtime().sender.flush()
        wait_until(lambda: zray.net.poller.is_readable(link.wire.descriptor, 0))
        cluster.kill_node(cluster.nodes[1])
        wait_until(lambda: link.log.header.is_revoked)
    assert zray.get(ref) == "early"
    with pytest.raises(zray.exceptions.RayActorError):
        zray.get(actor.echo.remote("late"))
    wait_until(lambda: not global_state.runtime().sender.links.by_id)


def test_a_busy_actor_gets_a_backlog_beyond_the_window_in_order(cluster, tmp_path):
    start(cluster)
    actor = linked()
    actor.wait_for.remote(str(tmp_path / "go"))
    refs = []
    for number in range(300):
        refs.append(actor.note.remote(number, bytes(50_000)))
        global_state.runtime().sender.flush()
    (tmp_path / "go").touch()
    assert zray.get(refs) == zray.get(actor.noted.remote()) == [*range(300)]
    received = zray.get(actor.received.remote())
    wait_until(
        lambda: zray.get(actor.received.remote()) > received + 5
    )  # The link is in use again.


def test_a_message_takes_the_relay_if_the_kernel_would_not_take_all_of_it(cluster):
    start(cluster)
    actor = linked()
    (link,) = own_links()
    link.wire._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 40_000)
    link.wire._room_bytes = 0
    zray.get(actor.note.remote(1, bytes(10)))
    written = link.log.header.last
    assert zray.get(actor.note.remote(2, bytes(400_000))) == 2
    assert link.log.header.last == written < link.number


def test_a_reply_through_the_relay_acknowledges_its_call(cluster):
    start(cluster)
    actor = linked()
    (link,) = own_links()
    for _ in range(5):
        zray.get(actor.put.remote())
    assert link.log.header.acked >= link.log.header.last > link.acked_on_link


def test_a_process_spends_at_most_an_eighth_of_its_descriptors_on_links(cluster, monkeypatch):
    monkeypatch.setattr("zray.net.fds.resource.getrlimit", lambda _kind: (32, 32))
    assert fds.links_allowed() == 2
    monkeypatch.undo()
    monkeypatch.setattr("zray.client.connection.links_allowed", lambda: 2)
    start(cluster)
    actors = [linked(), linked(), far_actor()]
    for number in range(300):
        assert zray.get([each.echo.remote(number) for each in actors]) == [number] * 3
    assert counts(cluster.nodes[0])["opened"] == 2


def test_busy_links_give_way_to_a_worker_that_needs_their_descriptors(cluster):
    start(cluster)
    actors, far = [linked() for _ in range(12)], cluster.nodes[1]
    # The reserve is a quarter of the limit, so the table is now just too full for a worker.
    limit = len(os.listdir(f"/proc/{far.pid}/fd")) * 4 // 3
    resource.prlimit(far.pid, resource.RLIMIT_NOFILE, (limit, limit))
    refs = [each.echo.remote(1) for each in [far_actor(), far_actor()]]

    def have_started() -> bool:
        zray.get([each.echo.remote(0) for each in actors])
        return not counts(far)["open"] and zray.wait(refs, timeout=0)[0]

    wait_until(have_started)


def test_an_idle_link_closes_and_frees_its_memory_and_a_busy_pair_gets_another(cluster):
    with knobs.shrunk({f"{NODE_PART}._IDLE_S": 0.4}):
        start(cluster)
    actor = linked()
    pids = [os.getpid(), zray.get(actor.pid.remote()), *(each.pid for each in cluster.nodes)]
    wait_until(lambda: [counts(each)["open"] for each in cluster.nodes] == [0, 0])
    wait_until(lambda: not any(map(link_files, pids)))
    wait_until(lambda: zray.get(actor.received.remote()))


@pytest.mark.parametrize("limit", ["_PROCESS_LINKS_MAX", "_NODE_LINKS_MAX"])
def test_calls_take_the_relay_at_a_limit_of_links(cluster, limit):
    with knobs.shrunk({f"{NODE_PART}.{limit}": 2}):
        start(cluster)
    actors = [linked(), linked(), far_actor()]
    for number in range(300):
        assert zray.get([each.echo.remote(number) for each in actors]) == [number] * 3
    assert [counts(each)["opened"] for each in cluster.nodes] == [2, 2]


def test_an_actor_without_free_descriptors_is_called_through_the_relay(cluster):
    with knobs.shrunk({"net.link_table._OFTEN_CALLS": 5}):
        start(cluster)
        actor = far_actor()
        zray.get(actor.use_up_descriptors.remote())
        wait_until(
            lambda: zray.get(actor.echo.remote(1)) and counts(cluster.nodes[1])["opened"] > 2
        )
    assert zray.get(actor.received.remote()) == 0
    wait_until(lambda: [counts(each)["open"] for each in cluster.nodes] == [0, 0])


@pytest.mark.parametrize("error", [ssl.SSLError, MemoryError])
def test_a_process_that_cannot_start_tls_calls_through_the_relay(cluster, monkeypatch, error):
    def fail(*_arguments, **_options):
        raise error

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", fail)
    start(cluster)
    actor = far_actor()
    wait_until(lambda: zray.get(actor.echo.remote(1)) and counts(cluster.nodes[0])["opened"] > 2)
    assert zray.get(actor.received.remote()) == 0
    wait_until(lambda: [counts(each)["open"] for each in cluster.nodes] == [0, 0])


def test_another_thread_may_close_a_link_as_soon_as_it_can_find_it(cluster):
    start(cluster)
    table, threads = global_state.runtime().sender.links, []

    class Closing(dict):
        def __setitem__(self, link_id, link):
            super().__setitem__(link_id, link)
            threads.append(threading.Thread(target=table.close, args=(link,)))
            threads[-1].start()
            threads[-1].join(0.1)  # It may have to wait for this thread.

    table.by_id, actor = Closing(), far_actor()
    wait_until(lambda: zray.get(actor.echo.remote(1)) and len(threads) > 2)
    for thread in threads:
        thread.join()


def test_a_node_with_links_off_has_no_port_and_no_links(cluster):
    start(cluster, direct_links=False)
    actor = far_actor()
    assert [zray.get(actor.echo.remote(each)) for each in range(300)] == [*range(300)]
    assert [counts(each)["opened"] for each in cluster.nodes] == [0, 0]

    def ports(node) -> int:
        connections = psutil.Process(node.pid).net_connections("tcp")
        return len({each.laddr.port for each in connections if each.status == "LISTEN"})

    assert [*map(ports, cluster.nodes)] == [3, 2]
    status = [*COMMAND, "status", "--dir", cluster.address]
    text = subprocess.run(status, capture_output=True, text=True, timeout=60).stdout
    assert f"direct links: 0 open, off on {cluster.nodes[1].node_id}" in text


@pytest.mark.parametrize(
    ("options", "error"),
    [((), "choose another direct_port"), (("--direct-links", "false"), "direct_port applies only")],
)
def test_a_node_does_not_start_with_an_unusable_direct_port(run_folder, options, error):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        command = [*COMMAND, "start", "--head", "--keys", "none", "--port", "0", "--direct-port"]
        command += [port, "--dir", str(run_folder / "node"), *options]
        done = subprocess.run(command, capture_output=True, text=True, timeout=50)
    assert done.returncode
    assert error in " ".join(done.stderr.split())


def test_a_remote_driver_gets_no_link(cluster):
    cluster.add_node(num_cpus=1, resources={"far": 1})
    zray.init(f"zray://{cluster.nodes[0].address}", keys=cluster.keys)
    try:
        actor, client = far_actor(), global_state.runtime()
        client.connection.transport.forward = client.sender.links.send  # It asks all the same.
        assert [zray.get(actor.echo.remote(each)) for each in range(300)] == [*range(300)]
    finally:
        zray.shutdown()
    assert counts(cluster.nodes[0])["opened"] == 0


@pytest.mark.reaches("net.link_port._ACCEPTS_MAX", 2)
def test_connections_without_a_ticket_are_closed_and_hold_nothing_up(cluster):
    start(cluster)
    far = cluster.nodes[1]
    address = "127.0.0.1", counts(far)["port"]
    with contextlib.ExitStack() as stack:
        os.kill(far.pid, signal.SIGSTOP)
        try:
            others = [stack.enter_context(socket.create_connection(address, 30)) for _ in range(50)]
        finally:
            os.kill(far.pid, signal.SIGCONT)
        for other in others[::2]:
            with contextlib.suppress(ConnectionError):
                other.sendall(os.urandom(100))
        linked()
        for other in others:
            with contextlib.suppress(ConnectionError):
                assert other.recv(1) == b""
    assert counts(far)["opened"] == 1
    assert printed("status", "--dir", far.directory)["problems"] == []


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_of_the_caller_has_no_link_and_leaves_its_parents_open(cluster):
    start(cluster)
    actor = linked()
    table = global_state.runtime().sender.links
    (link,) = own_links()
    if not (pid := os.fork()):
        os._exit(len(table.by_peer))
    assert os.waitpid(pid, 0)[1] == 0
    assert zray.get(actor.echo.remote(1)) == 1
    assert own_links() == [link]


@pytest.mark.parametrize("kind", ["key", "durable key", "group", "topic"])
def test_keys_groups_and_topics_use_links(cluster, kind):
    start(cluster)

    class Member:
        def __init__(self, *_key):
            self.calls = 0

        def call(self, *_message):
            self.calls += 1

    options = {"num_cpus": 0, "resources": {"far": 1}}
    cls = zray.remote(**options)(Member)
    if kind == "group":
        target = zray.ActorGroup(cls, size=2).any
    elif kind == "topic":
        topic, target = zray.topic("ticks"), cls.remote()
        topic.subscribe(target.call)
    else:
        options |= {"durable": True} if kind == "durable key" else {}
        target = zray.KeyedActors(Member, name="keys", shards=1, **options)["a"]

    def takes_link_both_ways() -> bool:
        if kind == "topic":
            topic.publish("key", 1)
            topic.flush()
        else:
            zray.get(target.call.remote())
        return any(min(each.log.header.last, each.log.header.received) > 50 for each in own_links())

    wait_until(takes_link_both_ways, interval_s=0.0)
    for link in own_links():
        assert link.log.header.received > link.delivered // 2
