"""Real nodes that are paused with SIGSTOP, and the settings `lease_s` and `grace_s`."""

import contextlib
import json
import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import psutil
import pytest

import zray
from tests.cluster.nodes import Place
from tests.probes import gcs_pid
from tests.waiting import wait_until


@zray.remote(num_cpus=0)
class _Counter:
    count = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def pid(self) -> int:
        return os.getpid()


Counter: Any = _Counter


@contextlib.contextmanager
def paused(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # A node replaces a paused GCS process.
                os.kill(pid, signal.SIGCONT)


def start(place: Place, name: str, *options: str) -> dict[str, Any]:
    return place.start("--dir", str(place.folder / name), "--num-cpus", "1", *options)


def node_id(node: dict[str, Any]) -> str:
    """Return the id of the current incarnation; "" while the node rewrites its report."""
    with contextlib.suppress(OSError, ValueError), open(f"{node['directory']}/node.json") as file:
        return str(json.load(file)["node"])
    return ""


def stall_for(seconds: float) -> None:
    """The length of a stall is the input of these tests, so they wait for the clock."""
    until = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > until, seconds + 10)


@pytest.mark.short_lease
def test_a_head_survives_stalls_longer_than_its_grace_period(place: Place) -> None:
    head = start(place, "head", "--head", "--grace-s", "1")
    with zray.init(head["directory"]):
        counter = Counter.remote()
        worker = psutil.Process(zray.get(counter.pid.remote(), timeout=30))
        with paused(head["pid"]):
            stall_for(3.5)
            wait_until(lambda: worker.status() == psutil.STATUS_STOPPED, what="the actor to pause")
        assert zray.get(counter.add.remote(), timeout=30) == 1

        other = start(place, "other", "--join", head["address"])
        with paused(head["pid"], gcs_pid(head["directory"])):
            # The other node inherits the head's grace period, and restarts when it expires.
            wait_until(lambda: node_id(other) not in ("", other["node"]), 30)
        assert zray.get(counter.add.remote(), timeout=30) == 2
        wait_until(lambda: sum(node["Alive"] for node in zray.nodes()) == 2, 30)
    assert node_id(head) == head["node"]


def test_a_joining_node_inherits_the_heads_lease_and_is_rejected_with_a_different_one(
    place: Place,
) -> None:
    head = start(place, "head", "--head", "--lease-s", "600")
    join = ("--join", head["address"])
    refused = place.run("start", "--dir", str(place.folder / "no"), *join, "--lease-s", "5")
    assert refused.returncode == 1
    assert "the cluster has lease_s=600" in refused.stderr
    other = start(place, "other", *join)
    with zray.init(other["directory"]):
        counter = Counter.remote()
        assert zray.get(counter.add.remote(), timeout=30) == 1
        with paused(other["pid"]):
            stall_for(3.0)
            assert zray.get(counter.add.remote(), timeout=30) == 2, "the actor is not even paused"
        assert zray.get(zray.remote(lambda: 1).remote(), timeout=30) == 1
    assert node_id(other) == other["node"]


@pytest.mark.parametrize("option", ["--lease-s=1", "--lease-s=nan", "--grace-s=0"])
def test_a_setting_out_of_range_is_a_usage_error(place: Place, option: str) -> None:
    done = place.run("start", "--head", option)
    assert done.returncode == 2
    assert "it must be a number of seconds from" in done.stderr
