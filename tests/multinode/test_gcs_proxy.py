"""Tests that GCS commands proxied by the head run exactly once despite faults.

A driver on another node writes unique keys while the GCS process is killed, or the link to the head
is reset or stalled.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

import zray
from tests.cluster.nodes import Place
from tests.cluster.observing import last_death_cause
from tests.multinode.forwarder import Forwarder, free_port
from tests.multinode.test_gcs import kill_gcs, known_to, log, on
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster
from zray.util import kv, list_named_actors

WRITERS = 6
PULLED_S = 0.7
"""The length of a network stall, which must be shorter than a lease even on a busy machine."""


class Writing:
    """Threads that keep writing unique keys, and record any duplicate or error."""

    def __init__(self) -> None:
        self.counts = [0] * WRITERS
        self.wrong: list[str] = []
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(number,)) for number in range(WRITERS)
        ]
        for thread in self._threads:
            thread.start()

    def _write(self, number: int) -> None:
        while not self._stopping.is_set():
            key = f"{number}/{self.counts[number]}"
            try:
                if not kv.put(key, b"x", overwrite=False):
                    self.wrong.append(f"{key} was put twice")
            except zray.errors.ZrayError as error:
                self.wrong.append(f"{key}: {error!r}")
            self.counts[number] += 1

    def goes_on(self, more: int = 20) -> None:
        """Wait until every thread has written `more` additional keys."""
        goal = [count + more for count in self.counts]
        wait_until(
            lambda: (
                bool(self.wrong)
                or all(has >= want for has, want in zip(self.counts, goal, strict=True))
            ),
            30,
            what=f"more than {self.counts}",
        )
        assert not self.wrong

    def end(self) -> None:
        """Stop the threads, and check that all keys exist."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(40)
        assert not self.wrong
        assert len(kv.keys()) == sum(self.counts)


@pytest.fixture
def writing() -> Iterator[Callable[[], Writing]]:
    begun: list[Writing] = []

    def begin() -> Writing:
        begun.append(Writing())
        return begun[-1]

    yield begin
    for each in begun:
        each._stopping.set()


@dataclass
class Pair:
    """A head and a second node, each with a forwarder in front of its control port."""

    forwarder: Forwarder
    """The head's forwarder."""
    back: Forwarder
    """The second node's forwarder."""
    head: str
    node: str
    process: psutil.Process

    def log(self, directory: str) -> str:
        return Path(directory, "node.log").read_text()

    def nodes(self) -> list[int]:
        found = []
        for directory in (self.head, self.node):
            # A node is briefly unreachable while it restarts.
            with contextlib.suppress(zray.errors.ClusterError):
                found.append(int(ask("cluster", address=directory)["nodes"]))
        return found


@pytest.fixture
def pair(place: Place) -> Iterator[Pair]:
    ports = [free_port(), free_port()]
    with Forwarder(ports[0]) as forwarder, Forwarder(ports[1]) as back:
        roles = {
            "head": ("--head", "--advertise", forwarder.address),
            "node": ("--join", forwarder.address, "--advertise", back.address),
        }
        reports = []
        for (name, role), port in zip(roles.items(), ports, strict=True):
            options = ("--dir", str(place.folder / name), "--port", str(port), "--keys", "none")
            reports.append(place.start(*options, "--num-cpus", "1", *role))
        head, node = (report["directory"] for report in reports)
        yield Pair(forwarder, back, head, node, psutil.Process(reports[1]["pid"]))
        zray.shutdown()
        for directory in (node, head):
            place.run("stop", "--dir", directory)


def test_commands_in_flight_run_once_when_the_gcs_is_killed(
    cluster: Cluster, writing: Callable[[], Writing]
) -> None:
    head, node = cluster.add_node(num_cpus=1), cluster.add_node(num_cpus=1)
    zray.init(node.directory)
    at_work = writing()
    for _ in range(4):
        at_work.goes_on()
        before = kill_gcs(head)
        wait_until(lambda before=before: gcs_pid(head) != before, 20)  # type: ignore[misc]
    at_work.goes_on()
    at_work.end()
    assert all("is gone" not in log(each) for each in cluster.nodes)


@pytest.mark.short_lease
@pytest.mark.long
def test_a_gcs_session_survives_a_reset_of_the_link_to_the_head(
    pair: Pair, writing: Callable[[], Writing]
) -> None:
    zray.init(pair.node)
    at_work = writing()
    for _ in range(3):
        at_work.goes_on()
        pair.forwarder.cut()
        at_work.goes_on(2)
    at_work.end()
    # A node that did not redial and resend at once would lose its lease of 2 s.
    assert "is gone" not in pair.log(pair.node) + pair.log(pair.head)
    wait_until(lambda: pair.nodes() == [2, 2])
    assert pair.process.status() != psutil.STATUS_ZOMBIE


@pytest.mark.long
def test_a_brief_network_stall_only_delays_commands(
    pair: Pair, writing: Callable[[], Writing]
) -> None:
    zray.init(pair.node)
    at_work = writing()
    at_work.goes_on()
    pair.forwarder.deaf()
    pair.back.deaf()
    time.sleep(PULLED_S)
    pair.forwarder.hear()
    pair.back.hear()
    at_work.goes_on()
    at_work.end()
    assert pair.nodes() == [2, 2]
    assert "is gone" not in pair.log(pair.node) + pair.log(pair.head)


@pytest.mark.short_lease
@pytest.mark.long
def test_a_node_that_was_declared_dead_learns_it_when_the_partition_heals(pair: Pair) -> None:
    for forwarder in (pair.forwarder, pair.back):
        forwarder.deaf()
    wait_until(lambda: ask("cluster", address=pair.head)["nodes"] == 1)
    for forwarder in (pair.forwarder, pair.back):
        forwarder.hear()
    # Without the notification, it would restart only 10 s after its lease expired.
    wait_until(lambda: "restarts as a new node" in pair.log(pair.node))
    assert "lease at the GCS expired" not in pair.log(pair.node)
    wait_until(lambda: pair.nodes() == [2, 2], 20)


def test_the_gcs_learns_of_a_killed_node_before_its_lease_expires(cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    victim = cluster.add_node(num_cpus=1)
    zray.init(cluster.address, namespace="shared")
    program = """
        @zray.remote(num_cpus=0)
        class Far:
            pass
        far = Far.options(name='far', lifetime='detached').remote()
        zray.get(far.__ray_ready__.remote(), timeout=20)
    """
    on(victim, program)
    assert list_named_actors() == ["far"]
    cluster.kill_node(victim)
    wait_until(lambda: list_named_actors() == [], 10)
    assert "its connection broke" in last_death_cause()
    assert known_to(cluster.nodes[0]) == 1


@pytest.mark.usefixtures("own_nodes", "no_leaks")
def test_a_value_larger_than_a_link_frame_round_trips_through_the_gcs() -> None:
    # A virtual machine may need seconds for the page faults of a copy of this size.
    with Cluster(lease_s=30) as cluster:
        cluster.add_node(num_cpus=1)
        with zray.init(cluster.add_node(num_cpus=1).directory):
            value = os.urandom(48 << 20)
            assert kv.put("large", value)
            assert kv.get("large") == value
