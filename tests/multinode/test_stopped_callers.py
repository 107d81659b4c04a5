"""Tests that a caller that does not read its results holds back only its own calls."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.testing import Cluster

pytestmark = pytest.mark.slow

COUNT = 2500
CALLER = f"""
import os, signal, sys, zray
zray.init(sys.argv[1], namespace="shop")
images = zray.get(zray.get_actor("holder").get.remote())
zray.get(images.total.remote())
refs = [images.read.remote(n, os.getpid()) for n in range({COUNT})]
zray.get(zray.get_actor("holder").get.remote())
os.kill(os.getpid(), signal.SIGSTOP)
assert [number for number, _data in zray.get(refs, timeout=60)] == [*range({COUNT})]
"""


def classes():
    def wait_for_stop(pid):
        while psutil.Process(pid).status() != psutil.STATUS_STOPPED:
            time.sleep(0.01)

    class Images:
        def __init__(self, _key=None):
            self.count = 0

        def read(self, number, pid):
            if not number:
                wait_for_stop(pid)
            self.count += 1
            return self.count - 1, bytes(60_000)

        def total(self):
            return self.count

    class Async(Images):
        async def read(self, number, pid):
            await asyncio.sleep(0)
            return super().read(number, pid)

    class Threaded(Images):
        def read(self, number, pid):
            if number < 2:
                wait_for_stop(pid)
            return number, super().read(number, pid)[1]

    class Batched(Images):
        @zray.method(batch_size=8)
        def read(self, numbers, pids):
            return [Images.read(self, *each) for each in zip(numbers, pids, strict=True)]

    return Images, Async, Threaded, Batched


Images, Async, Threaded, Batched = classes()


def actor(cls, **options):
    return zray.remote(num_cpus=0, **options)(cls).remote()


KINDS = {
    "plain": lambda: actor(Images),
    "async": lambda: actor(Async, max_concurrency=8),
    "replay": lambda: actor(Images, recovery="replay", max_restarts=1),
}
LONG_KINDS = {
    "async key": lambda: zray.KeyedActors(Async, name="async", shards=1)[0],
    "shared": lambda: actor(Images, isolation="shared"),
    "threads": lambda: actor(Threaded, max_concurrency=2),
    "batches": lambda: actor(Batched),
    "journaled batches": lambda: actor(Batched, recovery="replay"),
    "state": lambda: actor(Images, recovery="state", max_restarts=1),
    "async state": lambda: actor(Async, recovery="state"),
    "key": lambda: zray.KeyedActors(Images, name="sync", shards=1)[0],
}


@zray.remote(num_cpus=0)
class Holder:
    def __init__(self, value):
        self.value = value

    def get(self):
        return self.value


def await_pause(images):
    """Call an actor until it runs no more calls of the stopped caller, and return their number."""
    totals = [0, 0]

    def has_paused():
        totals.append(zray.get(images.total.remote(), timeout=15))
        return totals[-1] == totals[-3] > 0

    wait_until(has_paused, 30, interval_s=0.1)
    return totals[-1]


@pytest.fixture(scope="module")
def address():
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node()
        yield cluster.address


@pytest.mark.parametrize(
    "kind", [*KINDS, *(pytest.param(each, marks=pytest.mark.long) for each in LONG_KINDS)]
)
def test_an_actor_serves_others_beside_a_stopped_caller(address, kind):
    with zray.init(address, namespace="shop"):
        images = (KINDS | LONG_KINDS)[kind]()
        holder = Holder.options(name="holder").remote(images)
        zray.get(holder.get.remote(), timeout=20)
        with subprocess.Popen([sys.executable, "-c", CALLER, address]) as caller:
            try:
                total = await_pause(images)
                assert total < COUNT
                if kind in ("replay", "state"):  # The unread results must outlive the worker.
                    for _ in range(150):  # These calls trim the reply log.
                        zray.get(images.total.remote(), timeout=20)
                    zray.kill(images, no_restart=False)
                    assert zray.get(images.total.remote(), timeout=20) >= total
                caller.send_signal(signal.SIGCONT)
                assert caller.wait(60) == 0
            finally:
                caller.kill()
        zray.kill(holder)


@pytest.mark.parametrize("stops_node", [True, pytest.param(False, marks=pytest.mark.long)])
def test_an_actor_serves_others_beside_a_stopped_caller_on_another_node(stops_node, tmp_path):
    class Gated(Images):
        def read(self, number, pid):
            while not (tmp_path / "go").exists():
                time.sleep(0.01)
            return super().read(number, pid)

    with Cluster(lease_s=60) as cluster:
        head, other = cluster.add_node(), cluster.add_node(num_cpus=0)
        with zray.init(head.directory, namespace="shop"):
            images = actor(Gated, resources={"node:__internal_head__": 0.1})
            holder = Holder.options(name="holder").remote(images)
            zray.get(holder.get.remote(), timeout=20)
            with subprocess.Popen([sys.executable, "-c", CALLER, other.directory]) as caller:
                try:
                    wait_until(lambda: psutil.Process(caller.pid).status() == "stopped", 30)
                    os.kill(other.pid, signal.SIGSTOP if stops_node else 0)
                    (tmp_path / "go").touch()
                    assert await_pause(images) < COUNT or not stops_node
                finally:
                    for pid in (other.pid, caller.pid):
                        os.kill(pid, signal.SIGCONT)
                assert caller.wait(60) == 0


LESSEE = """
import os, signal, sys, zray
zray.init(sys.argv[1])
task = zray.remote(lambda: 1)
for _ in range(300):
    zray.get(task.remote())
os.kill(os.getpid(), signal.SIGSTOP)
assert zray.get(task.remote(), timeout=60) == 1
"""


SUBMITTER = """
import os, signal, sys, time, zray
zray.init(sys.argv[1])
task = zray.remote(lambda: (time.sleep(0.003), bytes(60_000)))
refs = [task.remote() for _ in range(1400)]
zray.get(refs[20])
os.kill(os.getpid(), signal.SIGSTOP)
zray.get(refs, timeout=60)
"""


@contextlib.contextmanager
def stopped_driver(program):
    """Share one CPU with a program that stops itself. It must succeed once it continues."""
    with (
        Cluster(lease_s=DEFAULT_LEASE_S) as cluster,
        zray.init(cluster.add_node(num_cpus=1).directory),
    ):
        driver = subprocess.Popen([sys.executable, "-c", program, cluster.address])
        try:
            os.waitpid(driver.pid, os.WUNTRACED)
            yield
        finally:
            driver.send_signal(signal.SIGCONT)
        assert driver.wait(60) == 0


def test_the_unread_results_of_a_stopped_driver_do_not_keep_a_cpu():
    with stopped_driver(SUBMITTER):
        wait_until(lambda: zray.available_resources().get("CPU"), 40)
        assert zray.get(zray.remote(lambda: 2).remote(), timeout=20) == 2


def test_a_stopped_driver_does_not_keep_the_cpu_of_its_worker_lease():
    with stopped_driver(LESSEE):
        assert zray.get(zray.remote(lambda: 2).remote(), timeout=20) == 2
