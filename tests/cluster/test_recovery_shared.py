"""Actors with journals that share a worker: each comes back as it was, and leaves others alone.

What    What lies between the actors of one worker. What each does for itself is test_recovery.py's.
Never   kills at random: tests/chaos/callers.py does, with --shared.
"""

import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.cluster import test_crash_points as crash_points
from tests.waiting import wait_until
from zray import _global_state
from zray.errors import ActorDiedError, OptionError, ReplayError

pytestmark = pytest.mark.node(num_cpus=1)  # So many workers would share the actors.


@zray.remote(recovery="replay", isolation="shared")
class Log:
    """Each reply says where the row lies that the call has added."""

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
        """Draw before and behind a wait, in which others draw."""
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
def test_all_actors_of_a_worker_come_back_as_they_were(node, recovery):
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


def test_who_draws_while_another_one_waits_draws_its_own_numbers(node):
    logs = [Log.remote() for _ in range(4)]
    pairs = [(logs[0], logs[2]), (logs[1], logs[3])] * 5
    refs = [log.draw_around.remote(other) for log, other in pairs]
    refs += [log.draw.remote() for log in logs]
    zray.get(refs, timeout=20)
    said = zray.get([log.all.remote() for log in logs], timeout=20)
    kill_worker(logs[0])
    assert zray.get([log.all.remote() for log in logs], timeout=20) == said


def test_the_end_of_one_is_nothing_to_the_others(node):
    killed, leaves, stays = (Log.remote() for _ in range(3))
    pid = zray.get([stays.pid.remote(), killed.add.remote(), leaves.add.remote()], timeout=20)[0]
    zray.kill(killed)
    with pytest.raises(ActorDiedError, match="exit_actor"):
        zray.get(leaves.leave.remote(), timeout=20)
    assert zray.get([stays.add.remote(), stays.pid.remote()], timeout=20) == [0, pid]
    journals = Path(_global_state.runtime().directory)
    wait_until(lambda: len(list(journals.glob("*.journal"))) == 1)
    wait_until(lambda: zray.get(stays.__ray_call__.remote(count_open), timeout=20) == 1)


def test_a_killed_life_that_goes_on_is_known_to_the_next_one(node, tmp_path):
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


def test_a_call_that_kills_is_the_fault_of_its_actor_alone(node):
    falls, waits, stays = (Log.remote() for _ in range(3))
    assert zray.get(stays.add.remote(), timeout=20) == 0
    with pytest.raises(ReplayError, match=r"Log.fall, has killed 3 lives"):
        zray.get(waits.wait_for.remote(falls), timeout=30)
    assert zray.get([waits.add.remote(), stays.add.remote()], timeout=20) == [0, 1]


def test_who_was_not_made_when_its_worker_died_is_made_by_the_next(node, tmp_path):
    kills = Log.remote(str(tmp_path / "died"))
    logs = [Log.remote() for _ in range(20)]
    assert zray.get([log.add.remote() for log in [kills, *logs]], timeout=20) == [0] * 21


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(("recovery", "step"), crash_points.STEPS)
def test_no_step_loses_a_call_of_two_that_die_together(node, tmp_path, step, when, recovery):
    log_class = crash_points.Log.options(recovery=recovery, isolation="shared")
    crash_points.die_and_compare(log_class, tmp_path, step, when)


def count_open(_log):
    """Return how many journals its worker has open."""
    links = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
    files = [os.readlink(link) for link in links if os.path.islink(link)]
    return len({name for name in files if ".journal" in name})


def open_few(_log, count):
    """Have its worker keep so few journals open."""
    import gc

    from zray.actors.replay.context_switch import Floor

    floor = next(each for each in gc.get_objects() if type(each) is Floor)
    floor._open_max, former = count, floor._open_max
    return former


def test_thousands_of_journals_need_not_be_open_at_a_time(node):
    logs, looks = [Log.remote() for _ in range(20)], Log.options(recovery="state").remote()
    assert zray.get(looks.__ray_call__.remote(open_few, 5), timeout=20) > 100
    for turn in range(3):
        assert zray.get([log.add.remote() for log in logs], timeout=20) == [turn] * 20
    assert zray.get(looks.__ray_call__.remote(count_open), timeout=20) == 5
    kill_worker(logs[3])
    assert zray.get([log.add.remote() for log in logs], timeout=20) == [3] * 20


def test_what_cannot_share_a_worker_is_refused_with_the_reason():
    with pytest.raises(OptionError, match="max_concurrency"):
        Log.options(max_concurrency=2)
