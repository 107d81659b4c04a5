"""The tests of tests/cluster/test_recovery_shared.py that need zray's internals."""

import os
from pathlib import Path

import pytest

import zray
from tests.cluster.test_recovery_shared import Log, kill_worker
from tests.waiting import wait_until
from tests.whitebox.cluster import test_crash_points as crash_points
from zray.client import global_state
from zray.errors import ActorDiedError

pytestmark = pytest.mark.node(num_cpus=1)  # With one CPU, all shared actors use one worker.


def test_the_exit_of_a_shared_actor_does_not_affect_the_others(node):
    killed, leaves, stays = (Log.remote() for _ in range(3))
    pid = zray.get([stays.pid.remote(), killed.add.remote(), leaves.add.remote()], timeout=20)[0]
    zray.kill(killed)
    with pytest.raises(ActorDiedError, match="exit_actor"):
        zray.get(leaves.leave.remote(), timeout=20)
    assert zray.get([stays.add.remote(), stays.pid.remote()], timeout=20) == [0, pid]
    journals = Path(global_state.runtime().connection.directory)
    wait_until(lambda: len(list(journals.glob("*.journal"))) == 1)
    wait_until(lambda: zray.get(stays.__ray_call__.remote(count_open), timeout=20) == 1)


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(("recovery", "step"), crash_points.STEPS)
@pytest.mark.slow
def test_a_crash_at_any_step_loses_no_call_of_two_actors_in_one_worker(
    node, tmp_path, step, when, recovery
):
    log_class = crash_points.Log.options(recovery=recovery, isolation="shared")
    crash_points.die_and_compare(log_class, tmp_path, step, when)


def count_open(_log):
    """Return the number of journals that the actor's worker has open."""
    links = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
    files = [os.readlink(link) for link in links if os.path.islink(link)]
    return len({name for name in files if ".journal" in name})


def open_few(_log, count):
    """Limit the worker's open journals, and return the previous limit."""
    import gc

    from zray.actors.recovery.context_switch import ContextSwitcher

    floor = next(each for each in gc.get_objects() if type(each) is ContextSwitcher)
    floor._open_max, former = count, floor._open_max
    return former


def test_a_worker_limits_the_number_of_open_journals(node):
    logs, looks = [Log.remote() for _ in range(20)], Log.options(recovery="state").remote()
    assert zray.get(looks.__ray_call__.remote(open_few, 5), timeout=20) > 100
    for turn in range(3):
        assert zray.get([log.add.remote() for log in logs], timeout=20) == [turn] * 20
    assert zray.get(looks.__ray_call__.remote(count_open), timeout=20) == 5
    kill_worker(logs[3])
    assert zray.get([log.add.remote() for log in logs], timeout=20) == [3] * 20
