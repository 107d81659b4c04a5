"""Tests cleanup after an embedded node exits, and that its program can start a new one."""

import os
import signal
import subprocess
import threading
from pathlib import Path
from typing import Any

import psutil
import pytest

import zray
from tests.cluster.programs import double, wait_for
from tests.leaks import Snapshot
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.slow


def _start(path: Path) -> None:
    """Start a process in a new session that writes its pid to a file."""
    program = f"echo $$ > {path}.new; mv {path}.new {path}; exec sleep 1000"
    subprocess.Popen(["sh", "-c", program], start_new_session=True)


@pytest.mark.parametrize("end", ["shutdown", "kill"])
def test_subprocesses_of_a_task_exit_with_the_embedded_node(no_leaks, tmp_path, end):
    path = tmp_path / "pid"
    zray.init(address="local", num_cpus=1)
    ref = zray.remote(lambda: (_start(path), signal.pause())).remote()
    wait_until(path.exists)
    started = int(path.read_text())
    if end == "kill":
        os.kill(zray.state.ask("status")["pid"], signal.SIGKILL)
    else:
        zray.shutdown()
    wait_until(lambda: not psutil.pid_exists(started))
    with pytest.raises(errors.ZrayError):
        zray.get(ref, timeout=10)
    zray.shutdown()


@pytest.mark.parametrize("notices", [True, False])
def test_a_program_can_call_init_again_after_its_node_has_died(
    no_leaks: Snapshot, notices: bool
) -> None:
    before: Snapshot | None = None
    for life in range(4):
        context = zray.init(address="local", num_cpus=1)
        assert zray.get(double.remote(life), timeout=20) == 2 * life
        now = Snapshot.take()
        if before is not None:
            assert len(now.threads) == len(before.threads)
            assert not now.descriptors - before.descriptors
        before = now
        late = wait_for.remote("/nowhere")
        waiter = threading.Thread(target=_await_end, args=(late,))
        waiter.start()
        os.kill(zray.state.ask("status")["pid"], signal.SIGKILL)
        if notices:
            with pytest.raises(errors.NodeDiedError, match="its process ended"):
                zray.get(late)
            assert not zray.is_initialized()
        # shutdown() has not been called.
        again = zray.init(address="local", num_cpus=1)
        assert again.node_id != context.node_id
        waiter.join(10)
        assert not waiter.is_alive()
        assert not os.path.exists(context.address)
        zray.shutdown()


def _await_end(ref: Any) -> None:
    with pytest.raises(errors.ZrayError):
        zray.get(ref, timeout=20)
