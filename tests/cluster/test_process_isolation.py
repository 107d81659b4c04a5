"""Tests that the process state of a task or driver cannot break the node or other tasks."""

import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

import zray
from tests.cluster.nodes import Place
from tests.cluster.programs import double, pid
from tests.waiting import wait_until
from zray import errors

pytestmark = [pytest.mark.node(num_cpus=1), pytest.mark.slow]


@zray.remote
def surroundings() -> tuple[Any, ...]:
    mask = os.umask(0o022)
    os.umask(mask)
    return (
        os.getcwd(),
        mask,
        signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        resource.getrlimit(resource.RLIMIT_NOFILE),
        [os.fstat(each).st_ino for each in (1, 2)],
        sys.stdout is None,
    )


def _call(function: Callable[..., Any], *args: Any) -> Any:
    return zray.get(zray.remote(max_retries=0)(function).remote(*args), timeout=20)


# -- tasks ------------------------------------------------------------------------------------


def test_process_state_is_restored_between_tasks(node):
    def change_all():
        os.chdir("/")
        os.umask(0o077)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2, signal.SIGTERM})
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        os.close(1)
        sys.stdout = sys.stderr = None
        return os.getpid()

    before = zray.get(surroundings.remote())
    first = _call(change_all)
    assert zray.get(pid.remote()) == first
    assert zray.get(surroundings.remote())[:4] == before[:4]
    assert zray.get(surroundings.remote())[5] is False
    assert _call(lambda: threading.Event().wait(0.4)) is False, (
        "the alarm belonged to the other task"
    )


def test_tasks_of_one_batch_do_not_see_each_others_process_state(node):
    @zray.remote
    def move(_number):
        here = os.getcwd()
        os.chdir("/")
        return here

    refs = [move.remote(number) for number in range(200)]
    assert len(set(zray.get(refs))) == 1
    assert len(set(zray.get(move.map(range(200))))) == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGXCPU, signal.SIGRTMIN + 6])
def test_a_signal_to_the_process_group_of_a_task_kills_only_its_worker(node, number):
    def end():
        os.killpg(0, number)
        signal.pause()

    zygote = zray.get(zray.remote(os.getppid).remote())
    with pytest.raises(errors.WorkerCrashedError, match=f"SIG|{int(number)}"):
        _call(end)
    assert zray.get(double.remote(2)) == 4
    assert zray.get(zray.remote(os.getppid).remote()) == zygote


def test_a_forked_child_exits_when_it_returns_from_the_task(node):
    def fork(way):
        child = os.fork()
        if child:
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if way == "raises":
            raise ValueError("in the copy")
        if way == "exits":
            sys.exit(3)
        return "from the copy"

    assert [_call(fork, way) for way in ("returns", "raises", "exits")] == [0, 1, 3]
    mapped = zray.remote(fork).map(["returns"] * 3)
    assert zray.get(mapped) == [0, 0, 0]


def test_a_task_that_closes_every_descriptor_crashes_only_its_worker(node):
    with pytest.raises(errors.WorkerCrashedError):
        # The worker might not use its sockets until it has sent the value, so the task blocks.
        _call(lambda: (os.closerange(3, 1000), signal.pause()))
    assert zray.get(double.remote(2)) == 4


def test_a_crash_error_includes_the_last_line_of_the_worker(node):
    def exit_with_words():
        os.write(2, b"no such device\n")
        os._exit(3)

    with pytest.raises(
        errors.WorkerCrashedError, match='status 3, and its last line was "no such dev'
    ):
        _call(exit_with_words)


def test_a_task_may_call_setsid(node):
    def begin():
        os.setsid()
        return os.getsid(0) == os.getpid()

    assert _call(begin)
    assert _call(os.getpid)


# -- subprocesses of tasks -----------------------------------------------------------------------


def _start(path: Path, **options: Any) -> int:
    """Start a process that writes its pid to a file, without waiting for it."""
    program = f"echo $$ > {path}.new; mv {path}.new {path}; exec sleep 1000"
    return subprocess.Popen(["sh", "-c", program], **options).pid


@pytest.mark.parametrize("kind", ["plain", "own session", "orphan", "orphan in a session"])
def test_subprocesses_of_a_task_exit_with_its_worker(node, tmp_path, kind):
    path = tmp_path / "pid"

    def start():
        if kind == "orphan":
            subprocess.run(["sh", "-c", f"sleep 1000 & echo $! > {path}"], check=True)
        elif kind == "orphan in a session":
            program = f"setsid sleep 1000 > /dev/null 2>&1 & echo $! > {path}"
            subprocess.run(["sh", "-c", program], check=True)
        else:
            _start(path, start_new_session=kind == "own session", stdout=subprocess.DEVNULL)
        return os.getpid()

    worker = _call(start)
    started = int(wait_until(lambda: path.exists() and path.read_text().strip()))
    assert psutil.pid_exists(started), "the child lives as long as its worker"
    os.kill(worker, signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(started))
    assert zray.get(double.remote(2)) == 4


def test_child_processes_do_not_inherit_the_store_descriptor(node):
    def look():
        zray.get(zray.put(bytes(1 << 20)))  # Maps the store.
        open_here = "ls -l /proc/self/fd"
        started = subprocess.run(
            open_here, shell=True, close_fds=False, capture_output=True, text=True, check=True
        ).stdout
        read, write = os.pipe()
        if os.fork() == 0:
            os.dup2(write, 1)
            os.write(1, "\n".join(map(_target, os.listdir("/proc/self/fd"))).encode())
            os._exit(0)
        os.close(write)
        os.wait()
        return started, os.read(read, 1 << 16).decode()

    def _target(descriptor):
        try:
            return os.readlink(f"/proc/self/fd/{descriptor}")
        except OSError:
            return ""

    for told in (*_call(look), *look()):
        assert "pipe" in told
        assert "zray-store" not in told


# -- programs ----------------------------------------------------------------------------------

SURROUNDINGS = {
    "many files": "held = [open(os.devnull) for _ in range(1100)]",
    "a default timeout": "socket.setdefaulttimeout(0.05)",
    "closed streams": "[os.close(each) for each in range(3)]",
    "no streams": "sys.stdin = sys.stdout = sys.stderr = None",
    "no arguments": "del sys.argv",
    "children ignored": "signal.signal(signal.SIGCHLD, signal.SIG_IGN)",
    "signals blocked": "signal.pthread_sigmask(signal.SIG_BLOCK, range(1, 65))",
    "little address space": "resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30))",
    "no current folder": "os.mkdir('gone'); os.chdir('gone'); os.rmdir('../gone')",
    "an odd folder": "os.mkdir(b'na\\xffme'); os.chdir(b'na\\xffme')",
}
PROGRAM = """
import os, resource, signal, socket, sys, time
soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (min(4096, hard), hard))
found = open("found", "w")
{surroundings}
import zray

zray.init(num_cpus=1)

@zray.remote(max_retries=0)
def sleep(time_s):
    time.sleep(time_s)
    return os.getpid()

zray.get(sleep.remote(0.2))
slow = sleep.remote(100)
zray.cancel(slow)
try:
    zray.get(slow, timeout=20)
except zray.exceptions.TaskCancelledError:
    found.write("right")
zray.shutdown()
"""


@pytest.mark.parametrize("name", SURROUNDINGS)
def test_init_works_in_unusual_process_states(place: Place, name: str) -> None:
    if name == "many files" and resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 2048:
        pytest.skip("the open file limit is too low")
    child = place.launch(PROGRAM.format(surroundings=SURROUNDINGS[name]), embedded=True)
    _out, err = child.communicate(timeout=60)
    assert child.returncode == 0, err
    assert (place.folder / "found").read_text() == "right"


def test_modules_in_the_current_directory_do_not_shadow_imports_of_the_node(place: Place) -> None:
    data = place.folder / "data"
    data.mkdir()
    for name in ("json", "selectors", "queue", "numpy", "zmq", "msgpack", "errors", "protocol"):
        (data / f"{name}.py").write_text("raise SystemExit('taken for another')")
    program = place.program(
        "import zray; zray.init(); print(zray.get(zray.remote(lambda: 0).remote()))"
    )
    done = subprocess.run(
        [sys.executable, str(program)],
        cwd=data,
        env=place.env | {"ZRAY_ADDRESS": "local"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == "0\n", done.stderr
