"""Whatever takes an actor handle acts on one key, and leaves the rest of its shard alone."""

import asyncio
import gc
import pickle

import pytest

import zray
from tests.waiting import wait_until
from zray import errors
from zray.util import ActorPool

pytestmark = pytest.mark.slow


def get(refs):
    return zray.get(refs, timeout=30)


class Box:
    def __init__(self, key):
        self.key, self.rows = key, []

    def __zray_start__(self):
        if self.key == "listener":
            zray.topic("news").subscribe(self.me().add)

    def me(self):
        return zray.get_runtime_context().current_actor

    def add(self, *row):
        self.rows.append(row)
        return len(self.rows)

    def read(self):
        return self.rows

    def run(self, function, *args):
        return function(self, *args)

    def follow(self, other):
        self.watch = zray.watch(other)
        zray.watch(other, notify=self.me().add)
        zray.get(other.read.remote())


@pytest.fixture(scope="module")
def boxes():
    with zray.init("local", num_cpus=2):
        yield zray.KeyedActors(Box, name="boxes", shards=1)


@pytest.mark.quick
def test_a_handle_names_its_key_everywhere(boxes):
    box = boxes["a", 1]
    for copy in (
        get(box.me.remote()),
        pickle.loads(pickle.dumps(box)),
        zray.get_actor("boxes")["a", 1],
    ):
        assert copy == box != boxes["a", 2]
        assert repr(copy).startswith("Actor(Box(('a', 1)), ")
        assert isinstance(copy, zray.actor.ActorHandle)
    assert get(box.add.options(name="x").options(timeout=60).bind(0).execute()) == 1
    pool = ActorPool([box, boxes["a", 2]])
    assert sorted(pool.map(lambda each, row: each.add.remote(row), "xy")) == [1, 2]
    with pytest.raises(errors.OptionError, match="pass the KeyedActors"):
        zray.upgrade(box, Box)


@pytest.mark.quick
def test_a_kill_ends_one_key(boxes):
    box, other = boxes["killed"], zray.watch(boxes["spared"])
    watch = zray.watch(box)
    get(box.add.remote())
    zray.kill(box, no_restart=False)
    assert not watch.done()
    with pytest.raises(errors.ActorDiedError):
        get(box.run.remote(lambda self: (self.add(), zray.kill(self.me()))))
    assert (get(watch).reason, get(box.read.remote())) == ("killed", [()])
    watch = zray.watch(box)
    get(box.run.remote(lambda self: zray.kill(self.me(), delete_state=True)))
    assert (get(watch).message, get(box.read.remote())) == ("it was deleted", [])
    zray.cancel(other)
    with pytest.raises(errors.TaskCancelledError):
        get(other)


def test_the_watches_of_journaled_actors_survive_crashes(boxes):
    single = zray.remote(Box).options(recovery="replay").remote("")
    watchers, watch = (single, boxes["watcher"]), zray.watch(boxes["watched"])
    get([each.follow.remote(boxes["watched"]) for each in watchers])
    zray.kill(single, no_restart=False)
    zray.kill(boxes, no_restart=False)
    for each in watchers:  # Its new watches have arrived after this call.
        assert (
            get(each.run.remote(lambda self: self.rows + get(boxes["watched"].read.remote()))) == []
        )
    boxes.delete("watched")
    end = get(watch)
    for each in watchers:
        assert get(each.run.remote(lambda self: get(self.watch))) == end
    wait_until(lambda: get([each.read.remote() for each in watchers]) == [[(end,)]] * 2)


def test_a_subscription_lasts_until_its_key_is_deleted(boxes):
    topic, keys = zray.topic("news"), [boxes["listener"], boxes["new"]]
    get(keys[0].read.remote())
    topic.subscribe(keys[1].add)
    zray.kill(keys[1])
    assert topic.subscriber_count() == 2
    assert get(boxes["editor"].run.remote(lambda _self: topic.publish("a", 1) or topic.flush()))
    assert get([each.read.remote() for each in keys]) == [[("a", 1)]] * 2
    for key in ("listener", "new"):
        topic.publish("b", 2)
        boxes.delete(key)
        topic.publish("c", 3)
    topic.flush()
    assert topic.subscriber_count() == 0
    assert not {"listener", "new"} & {*boxes.keys()}


def test_options_apply_to_each_key_or_are_reported(boxes, caplog):
    cls = zray.remote(max_pending_calls=1, num_cpus=64)(Box)
    limited = zray.KeyedActors(cls, name="limited", shards=1, isolation="shared")
    assert "does not apply num_cpus" in caplog.text
    assert "process of its own" in caplog.text
    with pytest.raises(zray.exceptions.OptionError, match="does not apply lifetime"):
        zray.KeyedActors(zray.remote(lifetime="detached")(Box), name="lasting", shards=1)
    gate, watch = zray.watch(boxes["gate"]), zray.watch(limited[0])
    zray.watch(limited[1])
    refs = [limited[key].add.remote(gate) for key in range(3)]
    with pytest.raises(errors.PendingCallsLimitError):
        limited[0].add.remote()
    assert limited.keys() == []
    zray.kill(boxes["gate"])
    assert get(refs) == [1, 1, 1]
    assert get(limited[0].add.remote()) == 2
    del limited
    gc.collect()  # The traceback of the refused call has a handle.
    assert get(watch).reason == "unreferenced"
    for options in ({"max_concurrency": 2}, {"concurrency_groups": {"a": 1}}, {"durable": "other"}):
        with pytest.raises(errors.OptionError) as raised:
            zray.KeyedActors(Box, name="boxes", shards=1, **options)
        assert raised.value.option in options


def test_only_an_upgrade_changes_the_code_of_running_shards(boxes, caplog, tmp_path):
    class Async(Box):
        async def count(self):
            return await asyncio.sleep(0, len(self.rows))

    class Broken:
        def __setstate__(self, state):
            raise ValueError("no migration")

    old = zray.KeyedActors(Box, name="upgraded", shards=2, durable=tmp_path / "a")
    get([old[key].add.remote() for key in range(8)])
    watch = zray.watch(old[0])
    with pytest.raises(errors.OptionError, match="already running"):
        zray.KeyedActors(Box, name="upgraded", shards=2, durable=tmp_path / "b")
    new = zray.KeyedActors(Async, name="upgraded", shards=2, durable=tmp_path / "a")
    assert "which is the class Box" in caplog.text
    with pytest.raises(errors.UpgradeError, match="no migration"):
        zray.upgrade(new, Broken)
    zray.upgrade(new, Async)
    assert get([new[key].count.remote() for key in range(8)]) == [1] * 8
    assert get(old[0].add.remote()) == 2
    assert not watch.done()
    zray.kill(new)
    assert [each.reason for each in get([watch, zray.watch(old[1])])] == ["killed"] * 2
    zray.kill(old[0])
