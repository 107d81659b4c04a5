"""Tests that the keys of a shard take turns."""

import os
import time
from pathlib import Path

import pytest

import zray
from tests.waiting import wait_until
from zray.state import ask


def get(refs):
    return zray.get(refs, timeout=60)


class Tenant:
    turns = 0
    """The turns of the whole shard."""

    def __init__(self, key):
        self.done = 0

    def hold(self, folder):
        Path(folder, "entered").touch()
        while not Path(folder, "gate").exists():
            time.sleep(0.005)

    def work(self, seconds=0.0):
        time.sleep(seconds)
        type(self).turns += 1
        self.done += 1
        return type(self).turns

    def count(self):
        return self.done

    def crash_once(self, folder):
        if not (mark := Path(folder, "crashed")).exists():
            mark.touch()
            os._exit(1)

    def release(self):
        return "old"

    def join(self):
        zray.topic("news").subscribe(zray.get_runtime_context().current_actor.on_news)

    def on_news(self, key, value):
        pass

    def quit(self):
        zray.actor.exit_actor()


class NewTenant(Tenant):
    def release(self):
        return "new"


@pytest.fixture
def tenants(node):
    made = zray.KeyedActors(Tenant, name="tenants", shards=1)
    yield made
    made.close()


def hold(tenants, folder):
    """Block the shard, so that the following calls arrive together."""
    held = tenants["holder"].hold.remote(str(folder))
    wait_until((folder / "entered").exists)
    return held


def release(folder, refs):
    zray.wait(refs, timeout=0)  # It sends the calls.
    (folder / "gate").touch()


@pytest.mark.parametrize("hot_keys", [1, 10])
def test_a_quiet_key_does_not_wait_for_the_backlog_of_hot_ones(tenants, tmp_path, hot_keys):
    hold(tenants, tmp_path)
    backlog = [tenants[number % hot_keys].work.remote(0.002) for number in range(500)]
    quiet = tenants["quiet"].work.remote()
    release(tmp_path, [quiet])
    assert get(quiet) < 100
    turns = get(backlog)[::hot_keys]
    assert turns == sorted(turns)


def test_a_crash_repeats_no_call_of_a_backlog_and_loses_none(tenants, tmp_path):
    hold(tenants, tmp_path)
    backlog = [tenants["hot"].work.remote(0.001) for _ in range(600)]
    quiet = [tenants["quiet"].work.remote(0.001) for _ in range(30)]
    crash = tenants["quiet"].crash_once.remote(str(tmp_path))
    release(tmp_path, [crash])
    get([*backlog, *quiet, crash])
    assert get([tenants[key].count.remote() for key in ("hot", "quiet")]) == [600, 30]


def test_an_upgrade_does_not_overtake_a_backlog(tenants):
    for _ in range(100):  # The questions that precede the upgrade pass between these calls.
        tenants["hot"].work.remote(0.02)
    backlog = [tenants["hot"].release.remote() for _ in range(200)]
    zray.upgrade(tenants, NewTenant)
    assert get(backlog) == ["old"] * 200
    assert get(tenants["hot"].release.remote()) == "new"


def test_calls_without_a_turn_stay_behind_the_earlier_calls_of_their_keys(tenants):
    def backlog(key):
        return [tenants[key].work.remote(0.002) for _ in range(50)]

    backlog("a")
    tenants["a"].join.remote()
    assert zray.topic("news").unsubscribe(tenants["a"].on_news)
    backlog("a")
    tenants.delete("a")
    zray.topic("news").subscribe(tenants["a"].on_news)
    get(backlog("a"))
    assert zray.topic("news").unsubscribe(tenants["a"].on_news)
    backlog("a")
    tenants.delete("a")
    assert "a" not in tenants.keys()  # noqa: SIM118


def test_a_watch_sees_only_the_ends_that_were_asked_for_after_it(tenants, tmp_path):
    key = tenants["a"]
    hold(tenants, tmp_path)
    key.work.remote(), key.quit.remote()
    between = zray.watch(key)
    key.quit.remote()
    after = zray.watch(key)
    release(tmp_path, [done := key.work.remote()])
    get([done, between])
    assert not zray.wait([after], timeout=0)[0]
    key.quit.remote()
    get(after)


def test_a_subscription_and_a_lookup_pass_the_backlog_of_another_key(tenants):
    get(tenants["quiet"].join.remote())
    backlog = [tenants["hot"].work.remote(0.02) for _ in range(5000)]
    assert zray.topic("news").unsubscribe(tenants["quiet"].on_news)
    assert get(zray.get_actor("tenants")["quiet"].work.remote()) < len(backlog)
    zray.kill(tenants["hot"])


def test_a_key_whose_only_call_has_expired_leaves_memory(tenants, tmp_path):
    held = hold(tenants, tmp_path)
    expired = [tenants[key].work.options(timeout=0.05).remote() for key in range(50)]
    zray.wait(expired, num_returns=len(expired), timeout=60)
    release(tmp_path, [held])
    get(tenants["holder"].count.remote())
    wait_until(lambda: [row["active_keys"] for row in ask("shards")["rows"]] == [1])
