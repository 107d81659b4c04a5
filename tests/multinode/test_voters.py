"""Tests a cluster of three voters through the death of its head and through a power loss."""

import contextlib
import json
import os
import signal
import threading
import time
from typing import Any

import pytest

import zray
from tests import probes
from tests.cluster.nodes import Place
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.errors import ClusterError
from zray.util import kv

STEP_S = 0.01
SMALL = ("--json", "--object-store-memory", "64MiB", "--num-cpus", "1")


@zray.remote(num_cpus=0)
class _Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


Counter: Any = _Counter


@zray.remote(max_retries=5)
def square(number: int) -> int:
    time.sleep(STEP_S)
    return number * number


def start(place: Place, name: str, *options: str) -> dict[str, Any]:
    done = place.run("start", "--dir", str(place.folder / name), *SMALL, *options)
    assert done.returncode == 0, done.stdout + done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def roles(directory: str) -> dict[str, str]:
    """Return each GCS member's role by address, or {} if the node does not answer."""
    with contextlib.suppress(ClusterError):
        return {row["address"]: row["role"] for row in probes.voters(directory)}
    return {}


class Writer:
    """Writes unique keys in a thread, and records duplicates and latencies."""

    def __init__(self) -> None:
        self.took_s: list[float] = []
        self.doubled: list[int] = []
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._is_over.is_set():
            number, began = len(self.took_s), time.monotonic()
            if not kv.put(f"key {number}", b"value", overwrite=False):
                self.doubled.append(number)
            self.took_s.append(time.monotonic() - began)

    def stop(self) -> None:
        self._is_over.set()
        self._thread.join(40)
        assert not self._thread.is_alive()


@pytest.mark.quick
@pytest.mark.timeout(150)
def test_a_program_survives_the_heads_death_and_the_head_rejoins(place: Place) -> None:
    head = start(place, "head", "--head")
    one, _two = (
        start(place, name, "--join", head["address"], "--voter") for name in ("one", "two")
    )
    wait_until(lambda: sorted(roles(one["directory"]).values()) == ["leader", "voter", "voter"], 20)
    with zray.init(one["directory"], namespace="n", log_to_driver=False):
        counter = Counter.options(name="counter", lifetime="detached").remote()
        assert zray.get(counter.add.remote(), timeout=20) == 1
        writer = Writer()
        squares = [square.remote(number) for number in range(300)]
        wait_until(lambda: len(writer.took_s) > 20, 20)
        for pid in (head["pid"], gcs_pid(head["directory"])):
            os.kill(pid, signal.SIGKILL)
        written = len(writer.took_s)
        wait_until(lambda: len(writer.took_s) > written + 20, 20)
        assert zray.get(squares, timeout=60) == [number * number for number in range(300)]
        assert zray.get(zray.get_actor("counter").add.remote(), timeout=20) == 2
        writer.stop()
        print(f"a write took {max(writer.took_s):.2f} s at most")
        assert writer.doubled == []
        assert len(kv.keys("key ")) == len(writer.took_s)

    # A remote driver that was connected before can still use the dead head's address.
    with zray.init(f"zray://{head['address']}", keys=str(place.folder / ".zray" / "cluster")):
        assert zray.get(square.remote(3), timeout=20) == 9
    elsewhere = place.run("start", "--dir", str(place.folder / "new"), *SMALL, "--head")
    assert "the cluster of these keys is still running at" in elsewhere.stdout

    again = start(place, "head", "--head")
    assert roles(again["directory"])[again["address"]] == "voter"
    with zray.init(again["directory"], namespace="n", log_to_driver=False):
        assert len(kv.keys("key ")) == len(writer.took_s)
        assert zray.get(zray.get_actor("counter").add.remote(), timeout=20) == 3
    moved = place.run("gcs", "lead", again["node"], "--json")
    assert moved.returncode == 0, moved.stdout + moved.stderr
    wait_until(lambda: roles(one["directory"]).get(again["address"]) == "leader", 20)
    assert place.run("stop", "--all").returncode == 0


@pytest.mark.long
@pytest.mark.timeout(150)
def test_after_a_power_loss_a_voter_stays_up_and_names_the_voters_that_it_waits_for(
    place: Place,
) -> None:
    head = start(place, "head", "--head")
    join = ("--join", head["address"], "--voter")
    one, two = (start(place, name, *join) for name in ("one", "two"))
    wait_until(lambda: sorted(roles(one["directory"]).values()) == ["leader", "voter", "voter"], 20)
    with zray.init(one["directory"]):
        kv.put("key", b"value")
    place.close()
    done = place.run("start", "--dir", two["directory"], "--num-cpus", "1", *join)
    assert done.returncode == 0, done.stderr
    assert "waits for 1 of these voters" in done.stderr
    assert head["address"] in done.stderr
    assert one["address"] in done.stderr
    start(place, "one", *join)
    with zray.init(two["directory"]):
        assert kv.get("key") == b"value"
