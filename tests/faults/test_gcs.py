"""Tests the cluster when disk calls of the GCS process fail or hang.

Requests must complete, running actors must continue, and everything must work afterwards.
"""

import errno
import itertools
import os
from collections.abc import Iterator
from typing import Any

import psutil
import pytest

import zray
from tests.faults.injection import Faults
from tests.leaks import Snapshot, command_of
from tests.leases import DEFAULT_LEASE_S
from tests.probes import gcs_pid
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode
from zray.util import kv

pytestmark = pytest.mark.slow

GCS = "brokers gcs"
STEPS_MAX = 12
_serial = itertools.count()


@zray.remote(num_cpus=0)
class _Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


Counter: Any = _Counter
"""Typed as Any, because mypy does not see that the decorator replaces the class."""


@pytest.fixture
def cluster(faults: Faults, no_leaks: Snapshot) -> Iterator[Cluster]:
    """Start a head, whose GCS has a standby, and connect to it."""
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=1)
        zray.init(made.address, log_to_driver=False)
        try:
            wait_until(lambda: len(gcs_processes(made.nodes[0])) == 2, 20, what="the standby")
            yield made
        finally:
            faults.heal()
            zray.shutdown()


def gcs_processes(head: TestNode) -> list[psutil.Process]:
    """Return a head's GCS process and its standby."""
    return [each for each in psutil.Process(head.pid).children() if "gcs" in command_of(each)]


def put_and_get() -> None:
    """Write a new key, and read it back."""
    # The pid is needed because each worker has its own counter.
    key = f"key-{os.getpid()}-{next(_serial)}"
    assert kv.put(key, b"value") is True, "the write was applied twice"
    assert kv.get(key) == b"value"


@pytest.mark.parametrize(
    ("call", "error"),
    sweep(
        [("write", errno.ENOSPC), ("sync", errno.EIO), ("write", errno.EINTR)], in_ci=1, rows=True
    ),
    ids=lambda each: str(each),
)
def test_a_write_that_fails_once_is_applied_exactly_once(
    cluster: Cluster, faults: Faults, call: str, error: int
) -> None:
    folder = f"{cluster.nodes[0].directory}/cluster-gcs"
    for step in range(STEPS_MAX):
        faults.fail(call, error=error, program=GCS, under=folder, skip=step, count=1)
        while not faults.failed:
            put_and_get()
        put_and_get()


def test_the_gcs_recovers_from_a_full_disk_and_no_actor_is_lost(
    cluster: Cluster, faults: Faults
) -> None:
    counter = Counter.remote()
    calls = itertools.count(1)
    assert zray.get(counter.add.remote(), timeout=20) == next(calls)
    head = cluster.nodes[0]
    first = gcs_pid(head)
    faults.fail("write", "room", error=errno.ENOSPC, program=GCS, under=head.directory)
    waiting = zray.remote(num_cpus=0)(put_and_get).remote()

    def is_replaced() -> bool:
        assert zray.get(counter.add.remote(), timeout=10) == next(calls)
        return first not in {each.pid for each in gcs_processes(head)}

    wait_until(is_replaced, 30, what="the end of a process whose commits all fail")
    faults.heal()
    zray.get(waiting, timeout=30)
    put_and_get()
    assert zray.get(counter.add.remote(), timeout=10) == next(calls)


def test_a_gcs_process_whose_disk_hangs_is_replaced_before_leases_expire(
    cluster: Cluster, faults: Faults
) -> None:
    counter = Counter.remote()
    assert zray.get(counter.add.remote(), timeout=20) == 1
    first = gcs_pid(cluster.nodes[0])
    faults.fail("sync", pid=first, delay_s=600)
    put_and_get()
    assert gcs_pid(cluster.nodes[0]) != first
    assert zray.get(counter.add.remote(), timeout=10) == 2


def test_a_paused_gcs_process_is_replaced_and_running_actors_continue(
    cluster: Cluster,
) -> None:
    counter = Counter.remote()
    assert zray.get(counter.add.remote(), timeout=20) == 1
    stopped = psutil.Process(gcs_pid(cluster.nodes[0]))
    stopped.suspend()
    put_and_get()
    assert not stopped.is_running()
    assert zray.get(counter.add.remote(), timeout=10) == 2
