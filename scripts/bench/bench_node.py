"""Starts and stops the node of a benchmark, and reads its statistics."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import zray
from scripts.bench.measuring import WAIT_S, wait_until
from zray import state

COMMAND = str(Path(sys.executable).with_name("zray-node"))
NUM_CPUS = 2
"""A fixed CPU count makes results comparable on all machines with two cores or more."""


@dataclass(frozen=True)
class Bench:
    """The settings of one run of one benchmark.

    Args:
        folder: an empty directory that is removed after the run.
        quick: use small sizes and short durations, only to check that the benchmark works.
    """

    folder: Path
    quick: bool

    def sizes(self, *full: int, quick: int) -> list[int]:
        """Return the sizes to measure: all, or in a quick run those up to ``quick``."""
        return [size for size in full if not self.quick or size <= quick]

    def seconds(self, full: float) -> float:
        """Return the duration of a timed loop."""
        return full / 5 if self.quick else full

    @property
    def address(self) -> str:
        """Return the directory of the node."""
        return str(self.folder / "node")


@contextmanager
def started_node(
    bench: Bench, *, connect: bool = True, store_bytes: int | None = None
) -> Iterator[int]:
    """Start a node and yield its pid.

    Args:
        bench: provides the node's directory.
        connect: whether this process connects as a driver.
        store_bytes: the size of the object store; None for the default.
    """
    command = [COMMAND, "start", "--dir", bench.address, "--num-cpus", str(NUM_CPUS), "--json"]
    if store_bytes is not None:
        command += ["--object-store-memory", str(store_bytes)]
    # Do not capture stderr: the node would keep the pipe open forever.
    completed = subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=False
    )
    if completed.returncode != 0:
        raise RuntimeError(f"zray-node start failed: {completed.stdout}")
    try:
        if connect:
            zray.init(address=bench.address, log_to_driver=False)
            wait_until(lambda: idle_workers() >= NUM_CPUS, "the first workers")
        yield int(json.loads(completed.stdout)["pid"])
    finally:
        zray.shutdown()
        complaint = stop_node(bench.folder)
        if complaint:
            raise RuntimeError(complaint)


def stop_node(folder: Path) -> str:
    """Stop the node in this directory, if there is one.

    Return the error message if the node had to be killed, and otherwise "".
    """
    if not (folder / "node").exists():
        return ""
    command = [COMMAND, "stop", "--dir", str(folder / "node"), "--json"]
    completed = subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=False
    )
    if completed.returncode == 0:
        return ""
    subprocess.run([*command, "--force"], stdout=subprocess.DEVNULL, timeout=WAIT_S, check=False)
    return f"zray-node stop failed: {completed.stdout}"


def scheduler() -> dict[str, Any]:
    """Return the scheduler's counters."""
    counts: dict[str, Any] = state.ask("status")["scheduler"]
    return counts


def store() -> dict[str, int]:
    """Return the sizes of the node's object store, in bytes."""
    sizes: dict[str, int] = state.ask("status")["store"]
    return sizes


def queued_tasks() -> int:
    return int(scheduler()["queued_tasks"])


def tasks_at_node() -> int:
    """Return the number of tasks that are queued at the node or its workers, or running."""
    return sum(int(row["count"]) for row in state.ask("tasks"))


def idle_workers() -> int:
    return int(scheduler()["workers"].get("idle", 0))


def living_actors() -> int:
    """Return the number of actors, including those that are starting."""
    return sum(state.ask("status")["actor_counts"].values())


def worker_pids() -> list[int]:
    return [int(row["pid"]) for row in state.ask("workers") if row["pid"]]
