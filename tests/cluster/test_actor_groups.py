"""Tests zray.ActorGroup on one node."""

import collections
import os
import signal
import time

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.errors import ActorDiedError, ActorNotFoundError, NameTakenError, OptionError
from zray.util import kv, state


def get(refs):
    return zray.get(refs, timeout=60)


@zray.remote(num_cpus=0)
class Member:
    def __init__(self, base=0, *, fails_if=""):
        if fails_if and os.path.exists(fails_if):
            raise ConnectionError("the database is down")
        self.total = base

    def add(self, number):
        self.total += number
        return self.total

    def pid(self):
        return os.getpid()

    def wait_for(self, path):
        wait_until(lambda: os.path.exists(path), 60)
        return os.getpid()

    def overwrite(self, counted, array, *, ref):
        seen = float(array.sum())
        array[:] = 0
        return seen, ref

    def pair(self):
        return 1, 2


@zray.remote(num_cpus=0)
class User:
    def __init__(self, group):
        self.group, self.sizes = group, []

    def look(self, keys=()):
        return len(self.group), [self.group.by(key) for key in keys]

    def send(self, crash_unless=None):
        self.sizes.append(len(self.group.all.add.remote(1)))
        for _ in range(4):
            get(self.group.any.add.remote(25))
        if crash_unless is not None and not crash_unless.exists():
            crash_unless.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.sizes

    def pid(self):
        return os.getpid()


class Counted:
    pickles = 0

    def __reduce__(self):
        Counted.pickles += 1
        return bytes, (b"x" * 200_000,)


def coordinator_pid(name):
    rows = state.list_actors(filters=[("name", "=", name), ("state", "=", "ALIVE")])
    return rows[0]["pid"] if rows else None


def test_all_calls_every_member_and_serializes_the_arguments_once(node):
    group = zray.ActorGroup(Member, size=3, args=(10,), isolation="shared")
    assert get(group.all.add.remote(1)) == [11, 11, 11]
    assert len(group) == 3
    assert list(group) == group[:] == [group[0], group[1], group[-1]]
    pending = group[0].add.remote(1)
    Counted.pickles = 0
    refs = group.all.overwrite.remote(Counted(), np.ones(1 << 17), ref=pending)
    assert get(refs) == [(1 << 17, 12)] * 3
    assert Counted.pickles == 1
    assert [get(refs) for refs in group.all.pair.options(num_returns=2).remote()] == [[1, 2]] * 3
    with pytest.raises(IndexError):
        group[3]
    with pytest.raises(TypeError):
        group.all.add.remote(np.ones(1000), 2)
    with pytest.raises(AttributeError, match="no method 'ad'"):
        group.any.ad.remote(1)


def test_any_uses_all_members_and_avoids_a_busy_one(node, tmp_path):
    group = zray.ActorGroup(Member, size=3)
    pids = get(group.all.pid.remote())
    wait_until(lambda: {get(group.any.pid.remote()) for _ in range(3)} == set(pids))
    blocked = group[1].wait_for.remote(tmp_path / "go")
    assert {get(group.pid.remote()) for _ in range(12)} == {pids[0], pids[2]}
    (tmp_path / "go").touch()
    get(blocked)


def test_copies_agree_on_keys_and_a_resize_moves_few_of_them(node):
    group = zray.ActorGroup(Member, size=3, isolation="shared")
    user, keys = User.remote(group), [*range(100), *(f"user-{n}" for n in range(100))]
    before = [group.by(key) for key in keys]
    assert get(user.look.remote(keys)) == (3, before)
    assert min(collections.Counter(before).values()) > 40
    group.resize(4)
    after = [group.by(key) for key in keys]
    assert {new for old, new in zip(before, after, strict=True) if new != old} == {group[3]}
    wait_until(lambda: get(user.look.remote(keys)) == (4, after))


def test_a_shrink_loses_no_call_and_an_idle_copy_keeps_no_member_alive(node, tmp_path):
    group = zray.ActorGroup(Member, size=2)
    user = User.remote(group)
    get(user.look.remote())
    ended = zray.watch(group[1])
    refs = [group[1].wait_for.remote(tmp_path / "go"), *(group[1].add.remote(1) for _ in range(9))]
    group.resize(1)
    (tmp_path / "go").touch()
    assert get(refs)[1:] == [*range(1, 10)]
    assert get(ended).reason == "unreferenced"


def test_a_dead_member_is_replaced_in_every_copy(node):
    group = zray.ActorGroup(Member, size=2, args=(5,))
    user, key = User.remote(group), next(n for n in range(99) if group.by(n) == group[0])
    for _ in range(2):
        (old,) = get(user.look.remote([key]))[1]
        ended = zray.watch(old)
        os.kill(get(old.pid.remote()), signal.SIGKILL)
        get(ended)
        assert get(group.by(key).add.remote(1)) == 6
        wait_until(lambda: get(user.look.remote([key])) == (2, [group[0]]))


def test_a_failing_init_is_raised_by_calls_and_retried_with_backoff(node, tmp_path):
    (tmp_path / "down").touch()
    group = zray.ActorGroup(Member, size=1, kwargs={"fails_if": str(tmp_path / "down")})
    started_at, members = time.monotonic(), set()
    while len(members) < 4:
        members.add(member := group[0])
        with pytest.raises(ActorDiedError, match="the database is down"):
            get(member.pid.remote())
    assert time.monotonic() - started_at > 0.2
    (tmp_path / "down").unlink()
    wait_until(lambda: group.any.pid.remote().exception() is None, 60)


def test_the_members_and_the_size_survive_the_death_of_the_coordinator(node):
    group = zray.ActorGroup(Member, size=1, name="survivor")
    group.resize(2)
    assert get(group.all.add.remote(7)) == [7, 7]
    group.resize(2)  # This process drops its view, so only the coordinator holds the members.
    get(zray.watch(Member.remote()))  # The node has handled the released references.
    os.kill(pid := coordinator_pid("survivor"), signal.SIGKILL)
    wait_until(lambda: coordinator_pid("survivor") not in (None, pid), 30)
    assert get(group.all.add.remote(1)) == [8, 8]
    zray.kill(group[1])
    assert get(group.all.add.remote(1)) == [9, 1]


@pytest.mark.parametrize("how", ["drop", "kill"])
def test_a_group_leaves_nothing_behind(node, how):
    group = zray.ActorGroup(Member, size=1, name=how)
    group.resize(2)
    assert zray.get_actor(how) == group == zray.ActorGroup(Member, 5, name=how, get_if_exists=True)
    with pytest.raises(NameTakenError):
        zray.ActorGroup(Member, size=1, name=how)
    pids, ends = (
        [*get(group.all.pid.remote()), coordinator_pid(how)],
        [*map(zray.watch, [group, *group])],
    )
    if how == "kill":
        zray.kill(group)
        with pytest.raises(ActorDiedError):
            group.any.pid.remote()
    else:
        last = group.all.add.remote(1)
        del group
        assert get(last) == [1, 1]
    get(ends)
    wait_until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in pids), 30)
    with pytest.raises(ActorNotFoundError):
        zray.get_actor(how)
    wait_until(lambda: not kv.keys(namespace="zray-groups"))


def test_a_replayed_actor_calls_the_same_members_exactly_once(node, tmp_path):
    group = zray.ActorGroup(Member, size=2, recovery="replay")
    user = User.options(recovery="replay").remote(group)
    get([user.send.remote() for _ in range(3)])
    group.resize(3)
    os.kill(pid := get(user.pid.remote()), signal.SIGKILL)
    assert get(user.send.remote(tmp_path / "crashed")) == [2, 2, 2, 3]
    assert get(user.pid.remote()) != pid
    assert sum(get(group.all.add.remote(0))) == 9 + 400


@pytest.mark.slow
def test_a_durable_group_resumes_and_its_state_can_be_deleted(node, tmp_path):
    def total(delete_state):
        options = {"recovery": "replay", "durable": tmp_path / "state"}
        group = zray.ActorGroup(Member, size=2, name="durable", **options)
        zray.kill(group[0])
        totals = get(group.all.add.remote(1))
        zray.kill(group, delete_state=delete_state)
        return totals

    assert [total(False), total(True), total(True)] == [[1, 1], [2, 2], [1, 1]]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"size": 0}, OptionError),
        ({"size": 1.5}, TypeError),
        ({"size": 1, "args": "config"}, TypeError),
        ({"size": 1, "args": (1, 2)}, TypeError),
        ({"size": 1, "num_cpus": 999}, zray.errors.UnschedulableError),
        ({"size": 1, "recovery": "state", "durable": "x"}, OptionError),
        ({"size": 1, "recovery": "state", "durable": "/dev/null/x", "name": "x"}, ActorDiedError),
    ],
)
def test_bad_arguments_are_raised_by_the_constructor(node, arguments, error):
    with pytest.raises(error):
        zray.ActorGroup(Member, **arguments)


@pytest.mark.slow
def test_a_retried_task_repeats_its_choice_of_journaled_members(node, tmp_path):
    @zray.remote(recovery="state", num_cpus=0)
    class Ledger:
        def __init__(self):
            self.rows = []

        def add(self, row):
            self.rows.append(row)

        def read(self):
            return self.rows

    @zray.remote
    def record(ledgers, job):
        get([ledgers.add.remote((job, part)) for part in range(2)])
        if not (crashed := tmp_path / str(job)).exists():
            crashed.touch()
            os._exit(1)

    ledgers = zray.ActorGroup(Ledger, size=3)
    for job in range(5):
        get(record.remote(ledgers, job))
    rows = [row for each in get(ledgers.all.read.remote()) for row in each]
    assert sorted(rows) == [(job, part) for job in range(5) for part in range(2)]
