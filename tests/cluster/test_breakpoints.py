"""Tests breakpoint() in tasks, by running `zray-node debug` with input on stdin."""

import os
import subprocess
import threading
from pathlib import Path

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.printed import printed
from tests.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def node():
    """Start a node and yield its directory."""
    with zray.init("local", num_cpus=2) as context:
        yield Path(context.address)


def attached(node: Path, typed: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Wait for a breakpoint, attach to it and send the typed input."""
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


@pytest.mark.quick
def test_the_debugger_shows_variables_and_continues_the_task(node):
    with printed() as said:
        ref = halves.remote(42)
        done = attached(node, "p half + 0.5\ncontinue\n")
        wait_until(lambda: "zray-node debug" in said(), what="how to attach")
    assert done.returncode == 0, done.stderr
    assert "21.5" in done.stdout
    assert zray.get(ref, timeout=20) == 21
    assert list(node.glob("*.breakpoint")) == []


def test_detaching_resumes_the_task(node):
    ref = halves.remote(2)
    assert attached(node, "").returncode == 0
    assert zray.get(ref, timeout=20) == 1


def test_the_debugger_steps_through_an_actor_method(node):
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
    # pdb stops on breakpoint() itself.
    done = attached(node, "next\nnext\np ('sum', self.sum)\ncontinue\n")
    assert "('sum', 5)" in done.stdout
    assert zray.get(ref, timeout=20) == 5


def test_a_task_at_a_breakpoint_can_be_cancelled(node):
    ref = halves.remote(2)
    wait_until(lambda: list(node.glob("*.breakpoint")), what="a breakpoint that waits")
    zray.cancel(ref)
    with pytest.raises(zray.exceptions.TaskCancelledError):
        zray.get(ref, timeout=20)
    assert list(node.glob("*.breakpoint")) == []


def test_debug_reports_that_no_breakpoint_is_waiting(node):
    done = subprocess.run(
        [*COMMAND, "debug", "--dir", str(node)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "nothing here waits" in done.stderr


def test_PYTHONBREAKPOINT_is_respected(node):
    @zray.remote(runtime_env={"env_vars": {"PYTHONBREAKPOINT": "0"}})
    def passes():
        breakpoint()
        return os.environ["PYTHONBREAKPOINT"]

    assert zray.get(passes.remote(), timeout=20) == "0"


def test_a_breakpoint_works_in_a_threaded_actor(node):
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
