"""Tests that journaled actors in one shared worker recover independently.

test_recovery.py covers single actors, and tests/chaos/callers.py --shared covers random kills.
"""

import gc
import os
import random
import signal
import socket
import time
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.errors import OptionError, ReplayError

pytestmark = [pytest.mark.node(num_cpus=1), pytest.mark.slow]  # One CPU means one shared worker.


@zray.remote(recovery="replay", isolation="shared")
class Log:
    """Each call appends a row and returns its index."""

    def __init__(self, path=None):
        self.rows = []
        if path is not None and not os.path.exists(path):
            Path(path).touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def add(self, row=None):
        self.rows.append(row)
        return len(self.rows) - 1

    def draw(self):
        chance = (random.random(), random.gauss(0, 1), np.random.randn(), os.urandom(4))
        self.rows.append((*chance, time.monotonic_ns()))
        return self.rows[-1]

    def draw_around(self, other):
        """Draw before and after a wait, during which other actors draw."""
        self.draw()
        zray.get(other.draw.remote())
        return self.draw()

    def add_slowly(self, began, goes_on):
        Path(began).touch()
        wait_until(lambda: os.path.exists(goes_on))
        return self.add("slowly")

    def wait_for(self, other):
        return zray.get(other.fall.remote())

    def fall(self):
        os.kill(os.getpid(), signal.SIGKILL)

    def leave(self):
        zray.actor.exit_actor()

    def all(self):
        return self.rows

    def pid(self):
        return os.getpid()


def kill_worker(log):
    os.kill(zray.get(log.pid.remote(), timeout=20), signal.SIGKILL)


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_all_actors_of_a_worker_recover_their_state(node, recovery):
    logs = [Log.options(recovery=recovery).remote() for _ in range(12)]
    assert len(set(zray.get([log.pid.remote() for log in logs], timeout=20))) == 1
    for _life in range(2):
        for _turn in range(5):
            zray.get([log.draw.remote() for log in logs], timeout=20)
        zray.get([log.draw.remote() for log in logs for _ in range(9)], timeout=20)
        said = zray.get([log.all.remote() for log in logs], timeout=20)
        kill_worker(logs[0])
        assert zray.get([log.all.remote() for log in logs], timeout=20) == said
    drawn = [row for rows in said for row in rows]
    assert len({first for first, *_others in drawn}) == len(drawn) == 12 * 2 * 14


@pytest.mark.quick
def test_interleaved_actors_have_separate_random_state(node):
    logs = [Log.remote() for _ in range(4)]
    pairs = [(logs[0], logs[2]), (logs[1], logs[3])] * 5
    refs = [log.draw_around.remote(other) for log, other in pairs]
    refs += [log.draw.remote() for log in logs]
    zray.get(refs, timeout=20)
    said = zray.get([log.all.remote() for log in logs], timeout=20)
    kill_worker(logs[0])
    assert zray.get([log.all.remote() for log in logs], timeout=20) == said


def test_the_next_incarnation_sees_a_call_that_the_killed_one_finished(node, tmp_path):
    log, other = Log.remote(), Log.remote()
    began, goes_on = tmp_path / "began", tmp_path / "goes on"
    assert zray.get([log.add.remote(), other.add.remote()], timeout=20) == [0, 0]
    slow = log.add_slowly.remote(str(began), str(goes_on))
    later = log.add.remote("later")
    wait_until(began.exists)
    zray.kill(log, no_restart=False)
    goes_on.touch()
    assert zray.get([slow, later], timeout=20) == [1, 2]
    assert zray.get(log.all.remote(), timeout=20) == [None, "slowly", "later"]
    assert zray.get(other.add.remote(), timeout=20) == 1


def test_a_fatal_call_is_blamed_only_on_its_own_actor(node):
    falls, waits, stays = (Log.remote() for _ in range(3))
    assert zray.get(stays.add.remote(), timeout=20) == 0
    with pytest.raises(ReplayError, match=r"Log.fall, has killed 3 incarnations"):
        zray.get(waits.wait_for.remote(falls), timeout=30)
    assert zray.get([waits.add.remote(), stays.add.remote()], timeout=20) == [0, 1]


def test_actors_not_yet_constructed_when_their_worker_died_are_created_by_the_next_one(
    node, tmp_path
):
    kills = Log.remote(str(tmp_path / "died"))
    logs = [Log.remote() for _ in range(20)]
    assert zray.get([log.add.remote() for log in [kills, *logs]], timeout=20) == [0] * 21


def test_options_incompatible_with_a_shared_worker_are_rejected():
    with pytest.raises(OptionError, match="max_concurrency"):
        Log.options(max_concurrency=2)


@zray.remote(isolation="shared")
class Server:
    def __zray_start__(self):
        self.socket = socket.create_server(("127.0.0.1", 0))

    def port(self):
        return self.socket.getsockname()[1]

    def wait_for(self, began, goes_on):
        Path(began).touch()
        wait_until(lambda: os.path.exists(goes_on))


def is_free(port):
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_a_killed_actor_is_freed_without_the_garbage_collector(node, tmp_path, recovery, is_busy):
    server, neighbor = (Server.options(recovery=recovery).remote() for _ in range(2))
    port = zray.get(server.port.remote())
    zray.get(neighbor.__ray_call__.remote(lambda _self: gc.disable()))
    if is_busy:
        server.wait_for.remote(tmp_path / "began", tmp_path / "goes on")
        wait_until((tmp_path / "began").exists)
    zray.kill(server)
    (tmp_path / "goes on").touch()
    wait_until(lambda: is_free(port))
    zray.get(neighbor.__ray_call__.remote(lambda _self: gc.enable()))
