"""Tests zray.StoredList and zray.StoredDict as attributes of keys."""

import asyncio
import collections
import dataclasses
import functools
import io
import logging
import os
import random
import threading
import zoneinfo
from xml.etree.ElementTree import QName

import numpy as np
import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import SerializationError, UpgradeError, UserError


def get(refs):
    return zray.get(refs, timeout=60)


@dataclasses.dataclass
class User:
    count: int = 0


@dataclasses.dataclass(frozen=True)
class Plan:
    name: str


class Counted:
    """Counts the loads of its instances in a process."""

    loads = 0

    def __init__(self, value):
        self.value = value

    def __setstate__(self, state):
        Counted.loads += 1
        vars(self).update(state)


class Chat:
    MISSING = object()

    def __init__(self, name):
        self.log, self.users = zray.StoredList(), zray.StoredDict()

    async def run(self, function, *args):
        result = function(self, *args)
        return await result if asyncio.iscoroutine(result) else result


class Key:
    """Runs functions as methods of one key."""

    def __init__(self, chats):
        self.chats = chats

    def __call__(self, function, *args, key="a"):
        return get(self.chats[key].run.remote(function, *args))

    def do(self, statements):
        names = {"zray": zray, "np": np, "User": User, "threading": threading}
        self(lambda this: exec(statements, {**names, "self": this}))

    def reload(self):
        zray.kill(self.chats, no_restart=False)


@pytest.fixture
def key(node):
    chats = zray.KeyedActors(Chat, name="chats", shards=1)
    yield Key(chats)
    chats.close()


def test_a_change_inside_an_item_is_saved_and_others_get_plain_copies(key):
    key.do("self.users['ann'] = {'count': 0}; self.log += [User(), np.zeros(3)]")
    for _ in range(3):
        key.do("self.users['ann']['count'] += 1; self.log[0].count += 2; self.log[1][0] += 1")
        key.reload()
    users, log = key(lambda self: (self.users, self.log))
    assert (type(users), type(log)) == (dict, list)
    assert (users, log[0], log[1][0]) == ({"ann": {"count": 3}}, User(6), 3)


def test_a_call_loads_only_the_items_that_it_uses(key):
    key(lambda self: self.log.extend(map(Counted, range(3000))))
    key(lambda self: self.users.update((each, Counted(each)) for each in range(3000)))

    def use(self):
        before = Counted.loads
        self.log.append(Counted("new"))
        self.log.insert(0, Counted("old"))
        del self.log[:5], self.users[7]
        self.users["new"] = Counted("new")
        values = [each.value for each in (*self.log[-3:], self.users[9], self.users.popitem()[1])]
        return values, [*self.users][6:8], Counted.loads - before

    assert key(use) == ([2998, 2999, "new", 9, "new"], [6, 8], 3)


def test_an_undone_call_changes_no_item(key):
    key.do("self.log.append([1]); self.users['ann'] = User()")
    for breaks in ("self.lock = threading.Lock()", "self.log.append(threading.Lock())"):
        with pytest.raises(SerializationError, match="keeps its earlier state"):
            key.do(f"self.log[0].append(2); self.users.clear(); {breaks}")
    assert key(lambda self: (self.log, self.users)) == ([[1]], {"ann": User()})


@pytest.mark.parametrize(
    ("share", "change"),
    [
        ("self.log.append(u := User()); self.last = u", "self.last.count += 1"),
        ("self.log.append(u := User()); self.users[1] = [u]", "self.users[1][0].count += 1"),
        ("self.log += [User()] * 2", "self.log[1].count += 1"),
        (
            "self.log.append(User()); self.users[1] = {'in': self.log}",
            "self.users[1]['in'][0].count += 1",
        ),
        (
            "self.log.append(User()); self.log[0].owner = self",
            "self.log[0].owner.log[0].count += 1",
        ),
    ],
)
def test_shared_objects_stay_shared(key, share, change):
    key.do(share)
    for _ in range(2):
        key.do(change)
        key.reload()
    key.do("self.last = None; self.users.clear(); vars(self.log[0]).pop('owner', None)")
    key.reload()
    assert key(lambda self: self.log[0].count) == 2


@pytest.mark.parametrize(
    "make",
    [
        *(random.Random, np.random.RandomState, io.BytesIO, collections.deque, ValueError, object),
        # These two hash by value, and can change all the same.
        lambda: collections.UserString("text"),
        lambda: QName("name"),
    ],
)
def test_shared_objects_of_libraries_stay_shared(key, make):
    def share(self):
        self.first, second = make(), make()
        self.log += [self.first, [second], [second]]

    def are_shared(self):
        return self.log[0] is self.first, self.log[1][0] is self.log[2][0]

    key(share)
    assert key(are_shared) == (True, True)
    key.reload()
    assert key(are_shared) == (True, True)


_ARRAY, _TENSOR = "np.zeros(4)", "__import__('torch').zeros(4)"


@pytest.mark.parametrize("make", [_ARRAY, pytest.param(_TENSOR, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("share", "other"),
    [
        ("self.flat = x; self.log.append(x[1:3])", "self.flat"),
        ("self.flat = x[:2]; self.log.append(x[1:])", "self.flat"),
        ("self.log += [x[1:], {'in': x[:2]}]", "self.log[1]['in']"),
        ("self.log.append(x[1:]); self.users[1] = x", "self.users[1]"),
    ],
)
def test_arrays_that_share_memory_go_on_sharing_it(key, make, share, other):
    if make == _TENSOR:
        pytest.importorskip("torch")
    key.do(f"x = {make}; {share}")
    for _ in range(2):
        key.do(f"{other}[1] += 1")
        key.reload()
    assert key(lambda self: float(self.log[0][0])) == 2


@pytest.mark.slow
def test_a_detached_tensor_goes_on_sharing_the_memory_of_a_model(key):
    pytest.importorskip("torch")
    key.do("import torch; self.net = torch.nn.Linear(2, 1); self.log += [self.net.bias.detach()]")
    key.do("self.net.bias.data.fill_(7)")
    key.reload()
    key.do("self.net.bias.data += 1")
    assert key(lambda self: self.log[0].item()) == 8


@functools.cache
def first_item(chat):
    return chat.log[0]


def test_an_item_that_is_held_outside_the_state_keeps_its_changes(key):
    def count(self):
        first_item(self)["user"].count += 1

    key.do("self.log.append({'user': User()})")
    for _ in range(3):
        key(count)
    key.reload()
    assert key(lambda self: self.log) == [{"user": User(3)}]


class Flusher(Chat):
    def __ray_shutdown__(self):
        self.log.clear()


def test_the_changes_of_a_shutdown_hook_delete_no_items(node):
    def leave(self):
        self.log.append("last")
        zray.actor.exit_actor()

    key = Key(zray.KeyedActors(Flusher, name="flushers", shards=1))
    key.do("self.log.append('first')")
    with pytest.raises(zray.errors.ActorDiedError):
        key(leave)
    # A large write deletes all rows that are due.
    key(lambda self: self.log.extend(range(5000)), key="b")
    assert key(lambda self: self.log) == ["first", "last"]
    key.chats.close()


@pytest.mark.parametrize("item", ["[]", "{'a': 1}", "([],)", "[[]]", "{'a': {}}"])
def test_a_flat_item_and_a_nested_one_stay_shared(key, item):
    inner = {"([],)": "[0]", "[[]]": "[0]", "{'a': {}}": "['a']"}.get(item, "")
    key.do(f"self.log.append({item}); self.last = self.log[0]{inner}")
    key.reload()
    key.do(f"assert self.last is self.log[0]{inner}")


def test_a_collection_may_be_an_item(key):
    key.do("self.users['ann'] = zray.StoredList([1])")
    key.reload()
    key.do("self.users['ann'].append(2); self.users['old'], self.log = self.log, None")
    key.reload()
    assert key(lambda self: self.users) == {"ann": [1, 2], "old": []}


def test_the_references_and_timers_of_items_work(key):
    def keep(self):
        run = zray.get_runtime_context().current_actor.run
        self.users["array"] = zray.put(np.ones(100_000))
        for name, after_s in (("cancelled", 2), ("fired", 2.1)):
            self.users[name] = run.options(after=after_s).remote(append, name)

    key(keep)
    key.reload()
    key.do("zray.cancel(self.users.pop('cancelled'))")
    assert wait_until(lambda: key(lambda self: self.log)) == ["fired"]
    assert key(lambda self: zray.get(self.users["array"]).sum()) == 100_000


def append(self, item):
    self.log.append(item)


def test_only_many_shared_mutable_items_cause_a_warning(key):
    def share_frozen(self):
        self.plan = Plan("x")
        singletons = logging.getLogger("chat"), zoneinfo.ZoneInfo("UTC"), self.MISSING
        self.log += [[self.plan, np.dtype("f4"), User, *singletons] for _ in range(200)]

    def share_disjoint_or_constant(self):
        self.log += [*np.zeros((200, 3))]
        (constant := np.zeros(300)).flags.writeable = False
        self.log += [constant[at : at + 4] for at in range(200)]

    warning = "items of a stored collection of Chat are pickled after each call"
    with printed() as output:
        key(share_frozen)
        key(share_disjoint_or_constant)
        key.do("import sys; print('first part done', file=sys.stderr)")
        wait_until(lambda: "first part done" in output())
        assert warning not in output()
        key.do("self.log += [User()] * 200")
        wait_until(lambda: warning in output())


def test_a_task_may_go_on_changing_an_item(key):
    async def begin(self):
        tokens, event = [], asyncio.Event()
        self.log.append({"tokens": tokens})

        async def fill():
            await event.wait()
            tokens.append("late")

        Chat.waiting = event, asyncio.create_task(fill())

    async def finish(self):
        Chat.waiting[0].set()
        await Chat.waiting[1]

    key(begin)
    key(finish)
    key.reload()
    assert key(lambda self: self.log) == [{"tokens": ["late"]}]


def test_threads_read_items_while_the_shard_commits(key):
    key.do("self.log += [str(each) * 100 for each in range(3000)]")
    total = key.chats["a"].run.remote(
        lambda self: asyncio.to_thread(lambda: [sum(map(len, self.log)) for _ in range(10)])
    )
    while not zray.wait([total], timeout=0)[0]:
        key(lambda self: self.log.append(os.urandom(300_000)), key="b")
    assert get(total) == [sum(len(str(each)) * 100 for each in range(3000))] * 10


def test_a_collection_serves_only_its_key_and_only_while_it_is_in_the_state(key):
    key(lambda self: self.log.append(1) or setattr(Chat, "leaked", self.log))
    with pytest.raises(SerializationError, match=r"belongs to Chat\('a'\)"):
        key(lambda self: setattr(self, "log", Chat.leaked), key="b")
    key.do("self.log = zray.StoredList()")
    with pytest.raises(UserError, match="has left the key's state"):
        key(lambda self: Chat.leaked[0])


def test_a_start_hook_may_create_a_collection_in_place_of_none(node):
    class Late(Chat):
        def __init__(self, name):
            self.log = None

        def __zray_start__(self):
            self.log = self.log or zray.StoredList()

    key = Key(zray.KeyedActors(Late, name="late", shards=1))
    key(append, 1)
    key.reload()
    assert key(lambda self: self.log) == [1]
    key.chats.close()


def test_a_new_key_finds_nothing_of_a_deleted_one(key):
    key.do("self.users['ann'] = 1")
    key.chats.delete("a")
    assert key(lambda self: ("ann" in self.users, self.users)) == (False, {})


def test_a_timer_and_a_step_get_copies(key):
    def schedule(self):
        self.log.append("early")
        zray.get_runtime_context().current_actor.run.options(after=0.1).remote(append, self.log)
        copy = zray.step(lambda: self.log)
        self.log.append("late")
        return copy

    assert key(schedule) == ["early"]
    wait_until(lambda: key(lambda self: self.log) == ["early", "late", ["early"]])
    assert key(lambda self: type(self.log[2])) is list


def crash_once(path):
    if not path.exists():
        path.touch()
        os._exit(1)


def test_a_repeat_gets_the_collections_that_its_step_has_created(key, tmp_path):
    def load(self, path):
        self.log, self.users = zray.step(lambda: (zray.StoredList([1]), zray.StoredDict(a=2)))
        zray.step(crash_once, path)

    key(load, tmp_path / "crashed")
    assert key(lambda self: (type(self.log), type(self.users))) == (
        zray.StoredList,
        zray.StoredDict,
    )
    assert key(lambda self: (self.log, self.users)) == ([1], {"a": 2})


def test_a_repeat_gets_the_item_that_its_step_has_returned(key, tmp_path):
    def count(self, path):
        user = zray.step(lambda: self.users["ann"])
        zray.step(crash_once, path)
        user.count += 1

    key.do("self.users['ann'] = User()")
    key(count, tmp_path / "crashed")
    assert key(lambda self: self.users["ann"]) == User(1)


@pytest.mark.parametrize(
    "change",
    [lambda self: self.log.append(1), lambda self: self.users["ann"].append(1), None],
)
def test_a_step_that_changes_a_collection_is_never_skipped(key, tmp_path, change):
    def method(self, path):
        zray.step(change or (lambda self: len(self.users["ann"])), self)
        zray.step(crash_once, path)

    key.do("self.users['ann'] = []")
    if change is None:
        key(method, tmp_path / "crashed")
    else:
        with pytest.raises(zray.errors.CallRecoveryError, match="changed self"):
            key(method, tmp_path / "crashed")


def test_an_upgrade_tries_to_load_some_items(node):
    def version(loads):
        class Diary:
            class Entry:
                def __init__(self):
                    self.text = ""

                def __setstate__(self, state):
                    assert loads, "no such entry any more"

            def __init__(self, key):
                self.entries = zray.StoredDict(first=self.Entry())

            def count(self):
                return len([*self.entries.values()])

        return Diary

    diaries = zray.KeyedActors(version(loads=True), name="diaries", shards=1)
    get(diaries[0].count.remote())
    with pytest.raises(UpgradeError, match="no such entry any more"):
        zray.upgrade(diaries, version(loads=False))
    assert get(diaries[0].count.remote()) == 1
    diaries.close()
