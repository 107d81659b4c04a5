"""Tests that each caller's order is kept while an actor restarts on another node.

Callers on several nodes send numbered calls in bursts while the actor's node is killed. The actor
logs each call with its incarnation. tests/sim/test_node_deaths.py also drains the node, and calls
without retries.
"""

import itertools
import os
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import zray
from tests.waiting import wait_until
from zray.testing import Cluster, TestNode

BURST = 300
CALL_S = 0.001
CALLERS = ("near", "far", "third")


@zray.remote(num_cpus=0, resources={"home": 1}, max_restarts=3)
class Writer(zray.Actor):
    """Logs the incarnation, caller and number of each call."""

    def __init__(self, path: str) -> None:
        self.file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self.life = os.getpid()

    def note(self, who: str, number: int) -> int:
        os.write(self.file, f"{self.life} {who} {number}\n".encode())
        time.sleep(CALL_S)
        return number

    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())


@zray.remote(num_cpus=0)
class Caller(zray.Actor):
    """Sends bursts of calls, and reports which succeeded."""

    def call(self, writer: Any, who: str, over: str) -> tuple[int, list[int]]:
        return ended(writer, who, over)


def ended(writer: Any, who: str, over: str) -> tuple[int, list[int]]:
    """Call in bursts until the file `over` exists. Return the call count and the results."""
    found: list[int] = []
    called = 0
    last = False
    while not last:
        last = os.path.exists(over)
        refs = [writer.note.remote(who, called + number) for number in range(BURST)]
        called += BURST
        found += zray.get(refs, timeout=60)
    return called, found


def lines(path: Path) -> list[list[str]]:
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


def test_each_incarnation_runs_each_callers_calls_in_order(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.add_node(num_cpus=1, resources={"near": 1})
    first: TestNode = cluster.add_node(num_cpus=1, resources={"home": 1})
    cluster.add_node(num_cpus=1, resources={"far": 1})
    zray.init(cluster.address, log_to_driver=False)
    path = tmp_path / "calls"
    writer: Any = Writer.options(max_task_retries=-1).remote(str(path))
    assert zray.get(writer.node.remote(), timeout=30) == first.node_id
    cluster.add_node(num_cpus=1, resources={"home": 1})
    callers: list[Any] = [Caller.options(resources={who: 1}).remote() for who in CALLERS[:2]]
    callers.append(Caller.remote())
    over = tmp_path / "over"
    told = [
        each.call.remote(writer, who, str(over)) for each, who in zip(callers, CALLERS, strict=True)
    ]
    wait_until(lambda: {who for _, who, _ in lines(path)} == set(CALLERS), 30)
    cluster.kill_node(first)
    wait_until(lambda: len({life for life, _, _ in lines(path)}) == 2, 60)
    over.touch()
    came = dict(zip(CALLERS, zray.get(told, timeout=120), strict=True))
    ran: dict[str, dict[str, list[int]]] = {who: defaultdict(list) for who in CALLERS}
    for life, who, number in lines(path):
        ran[who][life].append(int(number))
    for who in CALLERS:
        called, back = came[who]
        for numbers in ran[who].values():
            assert numbers == list(range(numbers[0], numbers[-1] + 1)), (who, numbers)
        # The next incarnation continues without a gap, and may repeat unfinished calls.
        for before, after in itertools.pairwise(ran[who].values()):
            assert after[0] <= before[-1] + 1, (who, before[-1], after[0])
        assert back == list(range(called))
    assert len({life for who in CALLERS for life in ran[who]}) == 2
