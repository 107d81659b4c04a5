"""Tests recovery from killed or stopped workers, nodes and zygotes.

Each test injects one fault; tests/chaos combines them at random. Most time limits are generous, to
tolerate a loaded machine.
"""

import contextlib
import os
import signal
import time

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.observing import node_pid, worker_pids
from tests.cluster.programs import pid
from tests.waiting import wait_until
from zray.errors import ActorDiedError, NodeDiedError, WorkerCrashedError
from zray.state import ask

pytestmark = [pytest.mark.node(object_store_memory=128 << 20), pytest.mark.usefixtures("own_nodes")]
ROUNDS = 7
WORK_S = 0.01
FOREVER_S = 60.0


@zray.remote(max_retries=3)
def die_once(path, result):
    """Write the time to ``path`` and kill this worker on the first attempt; return on the retry."""
    if not os.path.exists(path):
        with open(path, "w") as file:
            file.write(repr(time.time()))
        os.kill(os.getpid(), signal.SIGKILL)
    return result


@zray.remote
def wait_for(path):
    if os.path.isdir(os.path.dirname(path)):
        open(f"{path}.begun", "w").close()
    while not os.path.exists(path):
        time.sleep(WORK_S)
    return os.getpid()


@pytest.mark.parametrize("how", ["queued", "leased"])
def test_the_task_of_a_killed_worker_is_retried(own_node, tmp_path, how):
    """`scripts/bench/run recovery` measures the delay."""
    zray.get([pid.remote() for _ in range(20)], timeout=20)
    for number in range(ROUNDS):
        wait_until(lambda: ask("status")["scheduler"]["workers"].get("idle", 0) == 2)
        if how == "leased":
            for _ in range(10):
                zray.get(pid.remote(), timeout=20)
        path = tmp_path / f"died{number}"
        assert zray.get(die_once.remote(str(path), 5), timeout=20) == 5
        assert path.exists()


def test_a_task_that_always_kills_its_worker_raises_worker_crashed_error(own_node):
    @zray.remote(max_retries=1)
    def kill_me():
        os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(WorkerCrashedError, match="SIGKILL"):
        zray.get(kill_me.remote(), timeout=20)
    assert zray.get(pid.remote(), timeout=20) > 0


def test_tasks_queued_after_the_killed_one_run_once_on_another_worker(own_node, tmp_path):
    @zray.remote(max_retries=0)
    def note(i):
        if i == 13:
            os.kill(os.getpid(), signal.SIGKILL)
        with open(tmp_path / str(i), "a") as file:
            file.write("x")
        return i

    refs = [note.remote(i) for i in range(40)]
    for i, ref in enumerate(refs):
        if i == 13:
            with pytest.raises(WorkerCrashedError):
                zray.get(ref, timeout=20)
            continue
        try:
            assert zray.get(ref, timeout=20) == i
        # The task had finished, but its result was lost with the worker.
        except WorkerCrashedError:
            assert (tmp_path / str(i)).read_text() == "x"
    assert all((tmp_path / str(i)).read_text() == "x" for i in range(40) if i != 13)


def test_a_nested_task_whose_worker_is_killed_is_retried(own_node, tmp_path):
    @zray.remote
    def parent(path):
        return zray.get([die_once.remote(path, i) for i in range(3)])

    assert zray.get(parent.remote(str(tmp_path / "once")), timeout=30) == [0, 1, 2]


def test_repeatedly_killing_all_workers_loses_no_task(own_node):
    @zray.remote(max_retries=-1)
    def slow(i):
        time.sleep(WORK_S)
        return i

    refs = [slow.remote(i) for i in range(100)]
    for _ in range(5):
        for worker in worker_pids():
            try:
                os.kill(worker, signal.SIGKILL)
            except ProcessLookupError:
                continue
        wait_until(
            lambda: ask("status")["scheduler"]["workers"].get("running", 0) > 0 or not ask("tasks")
        )
    assert zray.get(refs, timeout=40) == list(range(100))


@pytest.mark.quick
def test_calls_of_an_actor_without_restarts_fail_when_its_worker_dies(own_node):
    @zray.remote
    class Actor:
        def pid(self):
            return os.getpid()

        def wait(self):
            time.sleep(FOREVER_S)

    actor = Actor.remote()
    worker = zray.get(actor.pid.remote(), timeout=20)
    waiting = [actor.wait.remote() for _ in range(3)]
    os.kill(worker, signal.SIGKILL)
    for ref in waiting:
        with pytest.raises(ActorDiedError):
            zray.get(ref, timeout=20)
    with pytest.raises(ActorDiedError):
        zray.get(actor.pid.remote(), timeout=20)


def test_a_stopped_worker_does_not_block_the_others(own_node, tmp_path):
    path = tmp_path / "go"
    held = wait_for.remote(str(path))
    wait_until(lambda: os.path.exists(f"{path}.begun"))
    (row,) = (row for row in ask("workers") if row["outstanding_tasks"])
    os.kill(row["pid"], signal.SIGSTOP)
    try:
        # Tasks already sent to the stopped worker finish when it resumes.
        refs = [pid.remote() for _ in range(500)]
        assert len(zray.wait(refs, num_returns=400, timeout=20)[0]) == 400
        ref = zray.put(np.zeros(5_000_000))
        assert zray.get(ref).sum() == 0
    finally:
        os.kill(row["pid"], signal.SIGCONT)
    path.touch()
    assert zray.get(held, timeout=20) == row["pid"]
    assert len(zray.get(refs, timeout=20)) == 500


def test_a_stopped_idle_worker_does_not_block_tasks_for_long(own_node):
    zray.get([pid.remote() for _ in range(50)], timeout=20)
    stopped = worker_pids()[0]
    os.kill(stopped, signal.SIGSTOP)
    try:
        refs = [pid.remote() for _ in range(200)]
        ready, _late = zray.wait(refs, num_returns=100, timeout=20)
        assert len(ready) == 100
    finally:
        os.kill(stopped, signal.SIGCONT)
    assert len(zray.get(refs, timeout=20)) == 200


def test_a_killed_node_is_detected_immediately_and_its_workers_exit():
    zray.init(num_cpus=2)
    try:
        zray.get(pid.remote(), timeout=20)
        workers = worker_pids()
        node = psutil.Process(node_pid())
        waiting = wait_for.remote("/nowhere/ever")
        node.kill()
        with pytest.raises(NodeDiedError):
            zray.get(waiting, timeout=20)
        with pytest.raises(NodeDiedError):
            zray.get(pid.remote(), timeout=20)
        with pytest.raises(NodeDiedError):
            zray.get(zray.put(np.zeros(10_000_000)), timeout=20)
        wait_until(lambda: not any(psutil.pid_exists(worker) for worker in workers))
    finally:
        zray.shutdown()


def test_a_killed_zygote_stops_the_node():
    zray.init(num_cpus=2)
    try:
        zray.get(pid.remote(), timeout=20)
        workers = worker_pids()
        (zygote,) = psutil.Process(node_pid()).children()
        waiting = wait_for.remote("/nowhere/ever")
        zygote.kill()
        with pytest.raises(NodeDiedError):
            zray.get(waiting, timeout=20)
        wait_until(lambda: not any(psutil.pid_exists(worker) for worker in workers))
    finally:
        zray.shutdown()


def living_children(process):
    """Return the child processes, or an empty list if one dies while psutil inspects it."""
    try:
        return process.children()
    except psutil.NoSuchProcess:
        assert process.is_running()
        return []


def test_workers_killed_before_their_hello_are_replaced_at_once(own_node):
    zygote = living_children(psutil.Process(node_pid()))[0]
    for _ in range(5):
        for worker in living_children(zygote):
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
        wait_until(lambda: living_children(zygote), interval_s=0.0005)
        # These were just forked and have not sent HELLO yet.
        for worker in living_children(zygote):
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
    # A node that missed their deaths would wait for them for 30 s.
    assert len(zray.get([pid.remote() for _ in range(50)], timeout=20)) == 50
    wait_until(lambda: ask("status")["scheduler"]["workers"].get("starting", 0) == 0, 20)


def test_objects_of_a_dead_worker_survive_while_others_refer_to_them(own_node):
    @zray.remote
    def owner():
        return [zray.put(np.full(1_000_000, 8, "u1")), os.getpid()]

    ref, worker = zray.get(owner.remote(), timeout=20)
    os.kill(worker, signal.SIGKILL)
    wait_until(lambda: worker not in worker_pids())
    assert (zray.get(ref, timeout=20) == 8).all()
