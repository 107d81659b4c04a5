"""Tests the available memory calculation with fake /proc and cgroup (v1 and v2) files."""

from pathlib import Path

import pytest

from zray.store.available_memory import AvailableMemory

MIB = 1 << 20


class Machine:
    """A fake root directory with configurable memory figures."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.write("proc/meminfo", f"MemTotal: {8 << 20} kB\nMemAvailable: {6 << 20} kB\n")

    def write(self, name: str, text: object) -> None:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")

    def swap(self, free_mib: int) -> None:
        path = self.root / "proc/meminfo"
        path.write_text(f"{path.read_text()}SwapFree: {free_mib << 10} kB\n")

    def group_v2(self, name: str, limit: object, used_mib: int, cached_mib: int = 0) -> None:
        folder = f"sys/fs/cgroup/{name}"
        self.write(f"{folder}/memory.max", limit)
        self.write(f"{folder}/memory.current", used_mib * MIB)
        self.write(
            f"{folder}/memory.stat",
            f"anon 5\nshmem {99 * MIB}\ninactive_file {cached_mib * MIB}\nactive_file 0",
        )

    def left_mib(self) -> int:
        return min(AvailableMemory(self.root).headrooms()).left_bytes // MIB


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_without_cgroups_the_memory_of_the_machine_counts(machine: Machine) -> None:
    assert machine.left_mib() == 6 << 10
    machine.swap(100)
    assert machine.left_mib() == (6 << 10) + 100


def test_the_lowest_limit_of_all_cgroup_ancestors_counts(machine: Machine) -> None:
    machine.write("proc/self/cgroup", "0::/pods/mine")
    machine.group_v2("pods/mine", "max", 10)
    machine.group_v2("pods", 1000 * MIB, 900)
    machine.group_v2("", 2000 * MIB, 1000)
    assert machine.left_mib() == 100
    machine.group_v2("pods/mine", 500 * MIB, 450, cached_mib=20)
    assert machine.left_mib() == 70
    machine.swap(1000)
    assert machine.left_mib() == 1070
    machine.write("sys/fs/cgroup/pods/mine/memory.swap.max", 30 * MIB)
    machine.write("sys/fs/cgroup/pods/mine/memory.swap.current", 10 * MIB)
    assert machine.left_mib() == 90


def test_cgroup_v1_is_supported(machine: Machine) -> None:
    machine.write("proc/self/cgroup", "5:cpu,cpuacct:/x\n4:memory:/docker/abc\n0::/")
    folder = "sys/fs/cgroup/memory/docker"
    machine.write(f"{folder}/memory.limit_in_bytes", 9223372036854771712)
    machine.write(f"{folder}/memory.usage_in_bytes", 5000 * MIB)
    machine.write(f"{folder}/abc/memory.limit_in_bytes", 400 * MIB)
    machine.write(f"{folder}/abc/memory.usage_in_bytes", 350 * MIB)
    machine.write(
        f"{folder}/abc/memory.stat",
        f"inactive_file 5\ntotal_inactive_file {10 * MIB}\ntotal_active_file {5 * MIB}",
    )
    assert machine.left_mib() == 65
    machine.swap(1000)
    machine.write(f"{folder}/abc/memory.memsw.limit_in_bytes", 500 * MIB)
    machine.write(f"{folder}/abc/memory.memsw.usage_in_bytes", 360 * MIB)
    assert machine.left_mib() == 155


def test_a_reserve_is_kept_and_the_error_names_the_limit(machine: Machine) -> None:
    machine.write("proc/self/cgroup", "0::/mine")
    machine.group_v2("mine", 800 * MIB, 500)
    room = AvailableMemory(machine.root)
    assert room.shortage(200 * MIB) == ""
    assert "mine has 314572800 bytes of memory left of 838860800" in room.shortage(201 * MIB)
    assert room.shortage(101 * MIB, reserves=2) != ""
    assert room.shortage(100 * MIB, reserves=2) == ""


def test_small_requests_reuse_the_last_reading(machine: Machine) -> None:
    machine.write("proc/self/cgroup", "0::/mine")
    machine.group_v2("mine", 8000 * MIB, 0)
    room = AvailableMemory(machine.root)
    assert room.shortage(MIB) == ""
    machine.group_v2("mine", 8000 * MIB, 7999)
    assert room.shortage(MIB) == ""  # Uses the cached reading.
    assert room.shortage(100 * MIB) != ""
    assert room.shortage(MIB) != ""


def test_malformed_and_missing_files_set_no_limit(tmp_path: Path) -> None:
    assert AvailableMemory(tmp_path).shortage(1 << 60) == ""
    machine = Machine(tmp_path)
    machine.write("proc/meminfo", "MemTotal:\nrubbish")
    machine.write("proc/self/cgroup", "0::/mine\nrubbish")
    machine.write("sys/fs/cgroup/mine/memory.max", "many")
    assert AvailableMemory(tmp_path).shortage(1 << 60) == ""


def test_reclaimable_kernel_memory_is_available(machine: Machine) -> None:
    machine.write("proc/self/cgroup", "0::/job")
    machine.group_v2("job", 1000 * MIB, used_mib=990)
    machine.write("sys/fs/cgroup/job/memory.stat", f"slab_reclaimable {500 * MIB}")
    assert machine.left_mib() == 510


@pytest.mark.parametrize(("hard_limit", "left_mib"), [("max", 500), (300 * MIB, 200)])
def test_the_throttling_limit_counts(machine: Machine, hard_limit: object, left_mib: int) -> None:
    machine.write("proc/self/cgroup", "0::/job")
    machine.group_v2("job", hard_limit, used_mib=100)
    machine.write("sys/fs/cgroup/job/memory.high", 600 * MIB)
    assert machine.left_mib() == left_mib
