"""Tests a head with a full disk, and nodes that run out of file descriptors."""

import resource
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

import zray
from tests.cluster.nodes import Place
from tests.multinode.test_crashes import status
from tests.multinode.test_start_join import start
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import GcsUnavailableError, OutOfMemoryError
from zray.testing import Cluster
from zray.util import kv, state

DISK = "24m"
STEP_S = 0.1
PUTS = 24
"""The number of 500 kB writes, which together exceed the GCS log's preallocated space."""


@zray.remote(num_cpus=0, resources={"far": 0.01})
class _Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


Counter: Any = _Counter


@zray.remote(num_cpus=0, resources={"far": 0.01})
def next_of(number: int) -> int:
    return number + 1


@pytest.fixture
def small_disk(place: Place) -> Iterator[Path]:
    """Return a directory on a small tmpfs, or skip the test if mounting fails."""
    folder = place.folder / "disk"
    folder.mkdir(mode=0o700)
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK},mode=0700", "none", str(folder)]
    made = subprocess.run(command, capture_output=True, text=True, timeout=10, check=False)
    if made.returncode:
        pytest.skip(f"cannot create a small file system: {made.stderr.strip()}")
    try:
        yield folder
    finally:
        place.run("stop", "--all", "--force")
        place.await_no_process()
        subprocess.run(["umount", "-l", str(folder)], timeout=10, check=True)


def fill(folder: Path) -> Path:
    """Fill a directory's file system, and return the file that takes the space."""
    path = folder / "fill"
    with path.open("wb", buffering=0) as file:
        size = 1 << 16
        while size:
            try:
                file.write(b"x" * size)
            except OSError:
                size //= 2
    return path


def put_much(told: list[Any]) -> None:
    """Write more than the GCS has space for, and append the replies to `told`."""
    for _ in range(PUTS):
        told.append(kv.put("key", bytes(500_000)))


@pytest.mark.timeout(120)
def test_a_full_disk_on_the_head_blocks_only_durable_writes(place: Place, small_disk: Path) -> None:
    options = ("--num-cpus", "1")
    head = start(place, "--head", "--dir", str(small_disk / "head"), *options)
    start(
        place,
        *("--join", head["address"], "--dir", str(place.folder / "one"), *options),
        *("--resources", '{"far": 1}'),
    )
    before = [psutil.Process(head["pid"])]
    # The modules of the test suite would take a third of the disk.
    with zray.init(head["directory"], log_to_driver=False, send_modules=False):
        counter = Counter.options(name="counter").remote()
        assert zray.get([counter.add.remote(), next_of.remote(1)], timeout=20) == [1, 2]
        filling = fill(small_disk)
        told: list[Any] = []

        def put() -> None:
            try:
                put_much(told)
            except GcsUnavailableError as error:
                told.append(error)

        putting = threading.Thread(target=put)
        putting.start()
        # This is long enough for the GCS process to give up and restart several times.
        until = time.monotonic() + 12.0
        number = 1
        while time.monotonic() < until:
            number += 1
            found = zray.get([counter.add.remote(), next_of.remote(number)], timeout=20)
            assert found == [number, number + 1]
            time.sleep(STEP_S)
        assert told == [True, *[False] * (len(told) - 1)]
        assert len(told) < PUTS, "a write was neither durable nor rejected"
        filling.unlink()
        putting.join(40)
        assert told == [True, *[False] * (PUTS - 1)]
        assert kv.put("after", b"1")
        assert zray.get(Counter.options(name="another").remote().add.remote(), timeout=20) == 1
        assert len([row for row in zray.nodes() if row["Alive"]]) == 2
    assert all(each.is_running() for each in before)


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_a_write_that_times_out_on_a_full_disk_reports_the_cause(
    place: Place, small_disk: Path
) -> None:
    head = start(place, "--head", "--dir", str(small_disk / "head"), "--num-cpus", "1")
    with zray.init(head["directory"], log_to_driver=False):
        filling = fill(small_disk)
        with pytest.raises(GcsUnavailableError, match="room"):
            put_much([])
        filling.unlink()
        assert kv.put("after", b"1")


@pytest.mark.parametrize("which", [0, 1])
def test_a_node_that_runs_low_on_descriptors_stops_forking_workers_and_continues(
    cluster: Cluster, which: int
) -> None:
    head = cluster.add_node(num_cpus=1)
    other = cluster.add_node(num_cpus=1, resources={"far": 1})
    zray.init(cluster.address, log_to_driver=False)
    node = (head, other)[which]
    counter = Counter.remote()
    assert zray.get([counter.add.remote(), next_of.remote(1)], timeout=20) == [1, 2]
    process = psutil.Process(node.pid)
    before = resource.prlimit(node.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(
        node.pid, resource.RLIMIT_NOFILE, ((process.num_fds() + 40) * 4 // 3, before[1])
    )
    try:
        more = [Counter.remote() for _ in range(20)]
        log = Path(node.directory, "node.log")
        if node is other:
            wait_until(lambda: "few descriptors are left" in log.read_text(), 20)
            wait_until(lambda: "cannot start the workers" in str(status(node)["problems"]), 20)
        assert zray.get([counter.add.remote() for _ in range(10)], timeout=20)[-1] == 11
        # The remaining descriptors suffice for another node to join.
        third = cluster.add_node(num_cpus=1)
    finally:
        resource.prlimit(node.pid, resource.RLIMIT_NOFILE, before)
    assert zray.get([each.add.remote() for each in more], timeout=30) == [1] * 20
    assert zray.get(next_of.remote(3), timeout=20) == 4
    cluster.remove_node(third)
    assert process.is_running()


class Pages:
    def __init__(self, _key: object = None) -> None:
        self.count, self.page = 0, b""

    def add(self, page: bytes) -> int:
        self.count, self.page = self.count + 1, page
        return self.count


@pytest.mark.timeout(120)
@pytest.mark.parametrize("is_on_node", [True, pytest.param(False, marks=pytest.mark.long)])
def test_durable_actors_and_keys_outlast_a_full_disk(
    place: Place, small_disk: Path, is_on_node: bool
) -> None:
    directory = str(small_disk / "node")
    assert place.run("start", "--dir", directory, "--num-cpus", "1").returncode == 0
    durable: Any = is_on_node or str(small_disk / "state")
    with printed() as output, zray.init(directory, send_modules=False):
        options: Any = {"name": "one", "lifetime": "detached", "recovery": "replay"}
        one: Any = zray.remote(durable=durable, **options)(Pages).remote()
        keys: Any = zray.KeyedActors(Pages, name="keys", shards=1, durable=durable)
        assert zray.get([one.add.remote(b""), keys[0].add.remote(bytes(1 << 20))]) == [1, 1]
        filler, page = fill(small_disk), bytes(50_000)
        refs = [keys[key].add.remote(page) for key in range(1, 41)]
        refs += [one.add.remote(page) for _ in range(5)]
        wait_until(lambda: "waits until its disk has space" in output(), 20)
        assert "Traceback" not in output()
        assert "is full" in str(state.ask("status")["problems"])
        zray.kill(one, no_restart=False)
        assert zray.wait([refs[39], refs[-1]], timeout=1)[0] == []
        filler.unlink()
        assert zray.get(refs, timeout=30) == [1] * 40 + [2, 3, 4, 5, 6]


def test_the_error_and_the_status_name_the_actor_that_has_the_memory(place: Place) -> None:
    place.env["ZRAY_WORKER_MEMORY"] = "256MiB"
    head = start(place, "--head", "--dir", str(place.folder / "head"), "--num-cpus", "1")

    class Leaker:
        def leak(self) -> int:
            self.kept = b"x" * (300 << 20)
            return int(Path("/proc/self/oom_score_adj").read_text())

    with zray.init(head["directory"]):
        leaker: Any = zray.remote(num_cpus=0)(Leaker).remote()
        node_score = int(Path(f"/proc/{head['pid']}/oom_score_adj").read_text())
        assert zray.get(leaker.leak.remote(), timeout=20) == min(1000, node_score + 500)
        wait_until(lambda: "largest process is Leaker" in str(state.ask("status")["problems"]))
        with pytest.raises(OutOfMemoryError, match=r"process was Leaker \(pid \d+, job \w+\)"):
            zray.get(zray.remote(max_retries=0)(lambda: time.sleep(60)).remote(), timeout=20)
        assert "largest process was Leaker" in str(state.ask("status")["problems"])
