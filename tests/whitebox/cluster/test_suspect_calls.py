"""Tests that a shard's search for a poison call holds no call without a reason."""

import asyncio
import gc
import os
import signal

import pytest

import zray
from tests import knobs
from tests.printed import printed
from tests.waiting import wait_until
from zray.actors.keyed.suspects import Suspects

pytestmark = pytest.mark.slow


class Waiter:
    def __init__(self, _key):
        self.pokes = 0

    async def poke(self):
        self.pokes += 1  # The commit lists the unfinished calls.
        return os.getpid()

    async def is_searching(self):
        return any(each.is_watching for each in gc.get_objects() if type(each) is Suspects)

    async def wait(self, folder):
        (folder / str(os.getpid())).touch()
        while not (folder / "go").exists():
            await asyncio.sleep(0.01)


@pytest.fixture
def keys():
    with knobs.shrunk({"actors.keyed.suspects._TRIAL_LIFETIMES": 1e6}), zray.init(num_cpus=1):
        yield zray.KeyedActors(Waiter, name="waiters", shards=1)


def kill_while_calls_wait(keys, folder):
    pid = zray.get(keys["other"].poke.remote())
    wait_until((folder / str(pid)).exists)
    zray.get(keys["other"].poke.remote())
    os.kill(pid, signal.SIGKILL)


def test_calls_that_queue_behind_each_other_finish_after_repeated_kills(keys, tmp_path):
    calls = [keys["hot"].wait.remote(tmp_path) for _ in range(30)]
    for _ in range(4):
        kill_while_calls_wait(keys, tmp_path)
    (tmp_path / "go").touch()
    assert zray.get(calls, timeout=30) == [None] * 30


def test_calls_do_not_wait_for_cancelled_ones_after_repeated_kills(keys, tmp_path):
    for folder in (tmp_path / name for name in "abcdef"):
        folder.mkdir()
        call, *others = [keys[each].wait.remote(folder) for each in range(30)]
        pid = zray.get(keys["other"].poke.remote())
        wait_until((folder / str(pid)).exists)
        zray.get(keys["other"].poke.remote())
        os.kill(pid, signal.SIGSTOP)
        for each in others:
            zray.cancel(each)  # The shard never learns of it, and the call is not sent again.
        (folder / "go").touch()
        os.kill(pid, signal.SIGKILL)
        zray.get(call, timeout=30)


def test_a_kill_is_forgotten_once_the_interrupted_calls_have_finished(keys, tmp_path):
    calls = [keys[each].wait.remote(tmp_path) for each in range(4)]
    kill_while_calls_wait(keys, tmp_path)
    assert zray.get(keys["other"].is_searching.remote())
    (tmp_path / "go").touch()
    zray.get(calls)
    wait_until(lambda: not zray.get(keys["other"].is_searching.remote()))


def test_a_shard_says_why_it_holds_calls(keys, tmp_path):
    calls = [keys[each].wait.remote(tmp_path) for each in range(8)]
    with printed() as output:
        for _ in range(3):
            kill_while_calls_wait(keys, tmp_path)
        wait_until(lambda: "runs half of them alone" in output())
    (tmp_path / "go").touch()
    assert zray.get(calls, timeout=30) == [None] * 8
