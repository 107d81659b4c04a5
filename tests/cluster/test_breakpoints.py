"""breakpoint() in a task: it says how to attach, and whoever does sees the program's state.

What    `zray-node debug` is run as people run it, with what they type on its standard input.
Never   tests pdb.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.printed import printed
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def node():
    """Return the directory of a node whose programs have breakpoints."""
    with zray.init("local", num_cpus=2) as context:
        yield Path(context.address)


def attached(node: Path, typed: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Attach to what waits at a breakpoint, and type."""
    wait_until(lambda: list(node.glob("*.breakpoint")), what="a breakpoint that waits")
    return subprocess.run(
        [*COMMAND, "debug", "--dir", str(node), *arguments],
        input=typed,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


@zray.remote
def halves(number):
    half = number / 2
    breakpoint()
    return half


def test_who_attaches_sees_the_variables_and_lets_the_task_run_on(node):
    with printed() as said:
        ref = halves.remote(42)
        done = attached(node, "p half + 0.5\ncontinue\n")
        wait_until(lambda: "zray-node debug" in said(), what="how to attach")
    assert done.returncode == 0, done.stderr
    assert "21.5" in done.stdout
    assert zray.get(ref, timeout=20) == 21
    assert list(node.glob("*.breakpoint")) == []


def test_who_detaches_lets_the_task_run_on(node):
    ref = halves.remote(2)
    assert attached(node, "").returncode == 0
    assert zray.get(ref, timeout=20) == 1


def test_the_method_of_an_actor_is_debugged_line_by_line(node):
    @zray.remote
    class Account:
        def __init__(self):
            self.sum = 0

        def add(self, amount):
            breakpoint()
            self.sum += amount
            return self.sum

    account = Account.remote()
    ref = account.add.remote(5)
    steps = 2 if sys.version_info >= (3, 13) else 1  # Newer pdb stops on breakpoint() itself.
    done = attached(node, "next\n" * steps + "p ('sum', self.sum)\ncontinue\n")
    assert "('sum', 5)" in done.stdout
    assert zray.get(ref, timeout=20) == 5


def test_a_cancelled_task_waits_for_nobody(node):
    ref = halves.remote(2)
    wait_until(lambda: list(node.glob("*.breakpoint")), what="a breakpoint that waits")
    zray.cancel(ref)
    with pytest.raises(zray.exceptions.TaskCancelledError):
        zray.get(ref, timeout=20)
    assert list(node.glob("*.breakpoint")) == []


def test_without_a_breakpoint_the_command_says_so(node):
    done = subprocess.run(
        [*COMMAND, "debug", "--dir", str(node)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "nothing here waits" in done.stderr


def test_another_debugger_is_left_alone(node):
    @zray.remote(runtime_env={"env_vars": {"PYTHONBREAKPOINT": "0"}})
    def passes():
        breakpoint()
        return os.environ["PYTHONBREAKPOINT"]

    assert zray.get(passes.remote(), timeout=20) == "0"


def test_threads_of_an_actor_may_wait_as_well(node):
    @zray.remote(max_concurrency=2)
    class Threaded:
        def stops(self):
            breakpoint()
            return threading.current_thread() is threading.main_thread()

        def runs(self):
            return 1

    actor = Threaded.remote()
    ref = actor.stops.remote()
    wait_until(lambda: list(node.glob("*.breakpoint")), what="a breakpoint that waits")
    assert zray.get(actor.runs.remote(), timeout=20) == 1
    assert attached(node, "c\n").returncode == 0
    assert zray.get(ref, timeout=20) is False
