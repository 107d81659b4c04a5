"""Tests speculative attempts (speculate=True) with stopped or slow workers.

scripts/bench/stragglers.py measures the speedup.
"""

import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.cluster.observing import wait_for_empty_store
from tests.waiting import wait_until
from zray.state import ask

TASK_S = 0.005
LONG_TASK_S = 0.1
KNOWN = 40
"""Warm-up tasks. A twentieth of their total time is enough budget for a speculative attempt."""
LARGE = 3_000_000


def stand_still_once(marker: str) -> None:
    """Stop this process and write its pid to the marker, unless the marker exists."""
    try:
        with open(marker, "x", encoding="ascii") as file:
            file.write(str(os.getpid()))
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGSTOP)


@zray.remote(speculate=True)
def small(marker: str) -> int:
    time.sleep(TASK_S)
    if marker:
        stand_still_once(marker)
    return 7


@zray.remote(speculate=True)
def large(marker: str) -> Any:
    time.sleep(TASK_S)
    if marker:
        stand_still_once(marker)
    return np.full(LARGE, 7, "u1")


@zray.remote(speculate=True, num_returns=2)
def two(marker: str) -> tuple[Any, int]:
    time.sleep(TASK_S)
    if marker:
        stand_still_once(marker)
    return np.full(LARGE, 7, "u1"), 7


def goes_on(marker: Path) -> psutil.Process:
    """Resume the process that a task stopped, and return it."""
    stopped = psutil.Process(int(marker.read_text()))
    assert stopped.status() == psutil.STATUS_STOPPED
    stopped.resume()
    return stopped


def wait_until_idle() -> None:
    wait_until(lambda: set(ask("status")["scheduler"]["workers"]) <= {"idle"})


@pytest.mark.parametrize("function", [small, large, two], ids=["small", "large", "two"])
def test_a_task_on_a_stalled_worker_finishes_on_another(
    own_node: Any, tmp_path: Path, function: Any
) -> None:
    for _ in range(KNOWN):
        function.remote("")
    wait_until_idle()
    marker = tmp_path / "stopped"
    refs = function.remote(str(marker))
    values = zray.get(refs if isinstance(refs, list) else [refs], timeout=20)
    assert all(np.all(value == 7) for value in values)
    worker = goes_on(marker)
    wait_until_idle()
    assert worker.is_running(), "the worker survives"
    again = zray.get(refs if isinstance(refs, list) else [refs], timeout=20)
    assert all(np.all(value == 7) for value in again)
    del refs, values, again
    wait_for_empty_store()


def test_the_late_result_of_the_slower_attempt_is_freed(own_node: Any, tmp_path: Path) -> None:
    zray.get([large.remote("") for _ in range(KNOWN)], timeout=20)
    marker = tmp_path / "stopped"
    assert zray.get(large.remote(str(marker)), timeout=20)[0] == 7
    wait_until(lambda: not ask("objects"), what="the result of the second run to be given up")
    goes_on(marker)
    wait_until_idle()
    wait_for_empty_store()


@pytest.mark.quick
def test_map_items_get_speculative_attempts(own_node: Any, tmp_path: Path) -> None:
    zray.get(small.map([""] * KNOWN))
    marker = tmp_path / "stopped"
    items = [str(marker) if number == 30 else "" for number in range(60)]
    assert list(zray.get(small.map(items), timeout=20)) == [7] * 60
    assert goes_on(marker).is_running()
    wait_until_idle()


def test_speculative_attempts_appear_in_the_timeline_and_status(
    own_node: Any, tmp_path: Path
) -> None:
    zray.get([small.remote("") for _ in range(KNOWN)])
    marker = tmp_path / "stopped"
    assert zray.get(small.remote(str(marker)), timeout=20) == 7
    names = {span["name"] for span in zray.timeline()}
    assert "small (second run)" in names
    command = [*COMMAND, "status", "--dir", own_node.address]
    shown = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert "speculative runs" in shown
    counts = ask("status")["scheduler"]["second_runs"]
    assert counts["begun"] >= counts["ended_first"] >= 1
    # A busy machine stretches the attempt. test_speculation.py checks the limit of 5 %.
    assert 0 < counts["share"] < 1
    goes_on(marker)


@pytest.mark.node(num_cpus=4)
def test_one_stopped_worker_of_four_does_not_block_the_batch(own_node: Any, tmp_path: Path) -> None:
    @zray.remote(speculate=True)
    def work(marker: str) -> None:
        if marker:
            stand_still_once(marker)
        time.sleep(LONG_TASK_S)

    zray.get([work.remote("") for _ in range(80)], timeout=60)
    marker = tmp_path / "stopped"
    assert zray.get([work.remote(str(marker)) for _ in range(80)], timeout=30) == [None] * 80
    assert goes_on(marker).is_running()
