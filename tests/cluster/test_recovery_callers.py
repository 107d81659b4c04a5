"""Tests that journaled actors deduplicate the calls of retried tasks and restarted actors.

tests/chaos/callers.py covers random kills.
"""

import os
import signal
from pathlib import Path

import pytest

import zray
from tests.waiting import wait_until

pytestmark = [pytest.mark.node(num_cpus=3), pytest.mark.slow]
LARGE_BYTES = 300_000


def die_once(path):
    """Kill this worker on the first call only."""
    if not os.path.exists(path):
        Path(path).touch()
        os.kill(os.getpid(), signal.SIGKILL)


@zray.remote(recovery="replay")
class Log:
    """Each call adds a row."""

    def __init__(self):
        self.rows = []

    def add(self, row):
        self.rows.append(row)
        return len(self.rows) - 1

    def add_large(self, row):
        return bytes(LARGE_BYTES) + str(self.add(row)).encode()

    def add_and_refer(self, row):
        return [zray.put(self.add(row))]

    def add_and_fail(self, row):
        raise ValueError(f"row {self.add(row)}")

    @zray.method(num_returns=2)
    def add_twice(self, row):
        return self.add(row), self.add(row)

    def add_each(self, rows):
        for row in rows:
            yield self.add(row)

    def wait(self, path):
        wait_until(lambda: os.path.exists(path))

    def all(self):
        return self.rows

    def pid(self):
        return os.getpid()


def add_all_ways(log):
    """Make each kind of call and return the results."""
    found = [zray.get(log.add.remote("a"))]
    found.append(int(zray.get(log.add_large.remote("large"))[LARGE_BYTES:]))
    found.append(zray.get(zray.get(log.add_and_refer.remote("refers"))[0]))
    with pytest.raises(ValueError, match="row 3"):
        zray.get(log.add_and_fail.remote("fails"))
    return found + zray.get(log.add_twice.remote("twice"))


ROWS = ["a", "large", "refers", "fails", "twice", "twice", "last"]


@zray.remote
def add_and_die(log, path, dies):
    found = add_all_ways(log)
    if dies == "log" and not os.path.exists(path):
        os.kill(zray.get(log.pid.remote()), signal.SIGKILL)
    die_once(path)
    return [*found, zray.get(log.add.remote("last"))]


@pytest.mark.parametrize("recovery", ["replay", "state"])
@pytest.mark.parametrize("dies", ["task", "log"])
def test_a_retried_task_does_not_repeat_its_actor_calls(node, tmp_path, recovery, dies):
    log = Log.options(recovery=recovery).remote()
    found = add_and_die.remote(log, str(tmp_path / "died"), dies)
    assert zray.get(found, timeout=30) == [0, 1, 2, 4, 5, 6]
    assert zray.get(log.all.remote(), timeout=20) == ROWS


@zray.remote
def add_many_and_die(log, path, count):
    # Call this first: its result is final, so the journal holds all the state after it.
    pid = zray.get(log.pid.remote())
    found = zray.get([log.add.remote(each) for each in range(count)])
    if not os.path.exists(path):
        os.kill(pid, signal.SIGKILL)
        zray.get(log.add.remote("in the next life"))
    die_once(path)
    return found


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_many_calls_are_still_deduplicated_after_a_restart(node, tmp_path, recovery):
    log = Log.options(recovery=recovery).remote()
    found = add_many_and_die.remote(log, str(tmp_path / "died"), 500)
    assert zray.get(found, timeout=30) == list(range(500))
    assert zray.get(log.all.remote(), timeout=20) == [*range(500), "in the next life"]


@zray.remote
def add_behind(log, died, again):
    """Die while these calls are queued at the log actor and have not started."""
    refs = [log.add_large.remote("large"), log.add_and_refer.remote("refers")]
    if os.path.exists(died):
        Path(again).touch()
    else:
        zray.wait(refs, timeout=0.05)  # Gives the calls time to be sent.
        die_once(died)
    large, refers = zray.get(refs)
    return int(large[LARGE_BYTES:]), zray.get(refers[0])


def test_results_for_a_dead_caller_are_kept_for_its_retry(node, tmp_path):
    log, go, again = Log.remote(), tmp_path / "go", tmp_path / "again"
    log.wait.remote(str(go))
    found = add_behind.remote(log, str(tmp_path / "died"), str(again))
    wait_until(again.exists)
    go.touch()
    assert zray.get(found, timeout=30) == (0, 1)
    assert zray.get(log.all.remote(), timeout=20) == ["large", "refers"]


@zray.remote(recovery="replay")
class Relay:
    """Calls a log actor in the same way as add_and_die()."""

    def add(self, log, path):
        found = add_all_ways(log)
        die_once(path)
        return [*found, zray.get(log.add.remote("last"))]


def test_a_restarted_actor_does_not_repeat_its_calls(node, tmp_path):
    log = Log.remote()
    found = Relay.remote().add.remote(log, str(tmp_path / "died"))
    assert zray.get(found, timeout=30) == [0, 1, 2, 4, 5, 6]
    assert zray.get(log.all.remote(), timeout=20) == ROWS


def test_a_generator_method_is_deduplicated(node, tmp_path):
    @zray.remote
    def follow(log, path):
        found = [zray.get(each) for each in log.add_each.remote(["a", "b"])]
        die_once(path)
        return found

    log = Log.remote()
    assert zray.get(follow.remote(log, str(tmp_path / "died")), timeout=30) == [0, 1]
    assert zray.get(log.all.remote(), timeout=20) == ["a", "b"]


@zray.remote
def add_up(*numbers, path=""):
    """Wait for the file, if one is given, and return the sum."""
    if path:
        wait_until(lambda: os.path.exists(path))
    return sum(numbers)


def test_the_refs_and_handles_of_an_actor_survive_its_worker(node, tmp_path):
    @zray.remote
    class Counter:
        def __init__(self):
            self.count = 0

        def add(self):
            self.count += 1
            return self.count

    @zray.remote(recovery="replay")
    class Keeper:
        def begin(self, log, path):
            first = add_up.remote(1, path=path)
            self.counter = Counter.remote()
            zray.get(self.counter.add.remote())
            self.awaited = [first, add_up.remote(first, 2), log.add.remote("once")]
            self.made = [zray.put(bytes(LARGE_BYTES)), zray.put(5), add_up.remote(6)]
            zray.get(self.made[-1])
            return os.getpid()

        def count(self):
            return zray.get(self.counter.add.remote())

        def finish(self):
            return zray.get(self.awaited), zray.get(self.made[1:]), len(zray.get(self.made[0]))

        def awaits(self):
            return self.awaited

    log, keeper, path = Log.remote(), Keeper.remote(), tmp_path / "go"
    os.kill(zray.get(keeper.begin.remote(log, str(path)), timeout=20), signal.SIGKILL)
    assert zray.get(keeper.count.remote(), timeout=20) == 2
    path.touch()
    assert zray.get(keeper.finish.remote(), timeout=20) == ([1, 3, 0], [5, 6], LARGE_BYTES)
    assert zray.get(zray.get(keeper.awaits.remote(), timeout=20), timeout=20) == [1, 3, 0]
    assert zray.get(log.all.remote(), timeout=20) == ["once"]
