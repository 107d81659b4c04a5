"""A key's subscriptions are rows of its shard, which decide about every delivery."""

import asyncio
import os
from functools import partial

import pytest

import zray
from tests.tiers import sweep
from tests.waiting import wait_until
from zray import errors
from zray.client import global_state
from zray.client.kv_table import Table
from zray.protocol.messages import TOPICS_NAMESPACE
from zray.topics.subscriptions import Row
from zray.util import kv


def get(refs):
    return zray.get(refs, timeout=60)


def me():
    return zray.get_runtime_context().current_actor


def own_shard():
    return global_state.runtime().libraries["own shard"]


def entries():
    return Table(global_state.runtime(), TOPICS_NAMESPACE).keys(b"")


class Listener:
    def __init__(self, key):
        self.key, self.heard = key, []

    def __zray_start__(self):
        if self.key == "hook":
            zray.topic("news").subscribe(me().hear)

    def hear(self, key, value):
        self.heard.append((key, value))

    @zray.method(batch_size=8)
    def hear_many(self, keys, values):
        self.heard.append([*zip(keys, values, strict=True)])
        return values

    @zray.method(retry_exceptions=True, max_task_retries=1)
    def hear_once(self, name, failure):
        has_removed = zray.topic(name).unsubscribe(me().hear_once)
        if not kv.get(name):
            kv.put(name, b"failed")
            if failure == "crash":
                os._exit(1)
            raise ValueError(failure)
        self.heard.append((failure, has_removed))

    def read(self):
        return self.heard

    def run(self, function, *args):
        return function(*args)

    async def run_async(self, function, *args):
        return await function(*args)

    async def hold(self, gate):
        while not kv.get(gate):
            await asyncio.sleep(0.005)


@zray.remote
class Manager:
    def run(self, function, *args):
        return function(*args)


class Doubler(Listener):
    def hear(self, key, value):
        self.heard.append((key, 2 * value))


@pytest.fixture
def keys(node, request):
    made = zray.KeyedActors(Listener, name=request.node.name, shards=1)
    yield made
    made.close()


@pytest.fixture
def news(node, request):
    return zray.topic(request.node.name)


def publish(topic, key, value):
    topic.publish(key, value)
    assert topic.flush(60)


def hold(key, topic):
    """Keep the later calls of a key in its mailbox, and return the function that lets them run."""
    key.hold.remote(topic.name)
    return partial(kv.put, topic.name, b"open")


@pytest.mark.parametrize("method", ["hear", "hear_many"])
def test_a_message_in_flight_does_not_create_a_deleted_key(keys, news, method):
    news.subscribe(getattr(keys[0], method))
    release = hold(keys[0], news)
    deleted = keys[0]._system_method("__zray_delete__").remote()
    news.publish("a", 1)
    release()
    assert get(deleted)
    assert news.flush(60)
    assert (keys.keys(), news.subscriber_count(), news.dropped) == ([], 0, 0)


@pytest.mark.any_driver
def test_a_message_in_flight_needs_a_subscription_that_still_matches(keys, news):
    other = zray.topic(news.name + " too")
    for prefix in ("a", "ab", "b", "cd", "c"):
        news.subscribe(keys[0].hear, prefix)
    other.subscribe(keys[0].hear)
    release = hold(keys[0], news)
    for key in ("ab", "b", "cd", "c"):
        news.publish(key, 1)
    other.publish("b", 2)
    assert all(news.unsubscribe(keys[0].hear, prefix) for prefix in ("ab", "b", "c"))
    assert not news.unsubscribe(keys[0].hear, "b")
    release()
    assert get(keys[0].read.remote()) == [("ab", 1), ("cd", 1), ("b", 2)]


def test_a_batch_mixes_subscriptions_and_leaves_out_those_that_have_ended(keys, news):
    for prefix in "abc":
        news.subscribe(keys[0].hear_many, prefix)
    release = hold(keys[0], news)
    for value, key in enumerate("abcba"):
        news.publish(key, value)
    news.unsubscribe(keys[0].hear_many, "b")
    release()
    assert get(keys[0].read.remote()) == [[("a", 0), ("c", 2), ("a", 4)]]


def test_a_hook_that_runs_again_writes_nothing(keys):
    get(keys["hook"].read.remote())
    before = entries()

    def refuse_writes():
        own_shard()._index = None

    get(keys[0].run.remote(refuse_writes))
    zray.kill(keys["hook"])
    publish(zray.topic("news"), "a", 1)
    assert get(keys["hook"].read.remote()) == [("a", 1)]
    assert {*entries()} <= {*before}


def test_new_options_replace_the_old_ones(keys, news):
    news.subscribe(keys[0].hear)
    news.subscribe(keys[0].hear, conflate=True)
    release = hold(keys[0], news)
    for value in range(5):
        news.publish("a", value)
    release()
    assert news.flush(60)
    assert get(keys[0].read.remote()) == [("a", 0), ("a", 4)]
    assert news.unsubscribe(keys[0].hear)
    assert news.subscriber_count() == 0


def test_tasks_and_threads_of_a_key_subscribe_keys_of_any_shard(keys, news):
    others = zray.KeyedActors(Listener, name="others", shards=1)

    async def subscribe(key):
        news.subscribe(key.hear)

    async def subscribe_all():
        await asyncio.gather(subscribe(others[0]), subscribe(others[1]))
        await subscribe(others[2])
        await asyncio.to_thread(news.subscribe, keys[1].hear)

    get(keys[0].run_async.remote(subscribe_all))
    assert news.subscriber_count() == 4
    others.close()
    assert not news.unsubscribe(others[0].hear)


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_a_restart_of_the_actor_that_has_subscribed_a_key_undoes_no_unsubscribe(
    keys, news, recovery
):
    manager = Manager.options(recovery=recovery).remote()
    get([manager.run.remote(news.subscribe, keys[key].hear) for key in (0, 1)])
    assert news.unsubscribe(keys[0].hear)
    zray.kill(manager, no_restart=False)
    assert get(manager.run.remote(news.subscriber_count)) == 1
    assert get(manager.run.remote(news.unsubscribe, keys[1].hear))


def test_a_crash_before_the_commit_leaves_the_index_equal_to_the_rows(keys, news):
    news.subscribe(keys[0].hear)

    def change_and_crash():
        if not kv.get(news.name):
            own_shard().unsubscribe(news.name, news.namespace, keys[0]._key, "hear", None)
            row = Row(b"", 1, keys[1].hear._reduce()[1], is_journaled=True)
            own_shard().subscribe(news.name, news.namespace, row)
            kv.put(news.name, b"crashed")
            os._exit(1)

    get(keys[2].run.remote(change_and_crash))
    assert news.subscriber_count() == 1
    publish(news, "a", 1)
    assert get([keys[key].read.remote() for key in (0, 1)]) == [[("a", 1)], []]


@pytest.mark.parametrize("failure", ["crash", "exception"])
def test_a_method_that_has_unsubscribed_its_key_runs_again_after_a_failure(keys, news, failure):
    news.subscribe(keys[0].hear_once)
    publish(news, news.name, failure)
    assert get(keys[0].read.remote()) == [(failure, failure == "crash")]


def test_the_shard_repairs_the_index_after_a_failure_of_the_gcs(keys, news):
    def fail_once(name, is_applied):
        index = own_shard()._index

        def fail(*args):
            delattr(index, name)
            if is_applied:
                getattr(index, name)(*args)
            raise errors.GcsUnavailableError("the test has stopped it")

        setattr(index, name, fail)

    news.subscribe(keys[0].hear)
    get(keys[0].run.remote(fail_once, "delete", False))
    assert keys.delete(0)
    wait_until(lambda: news.subscriber_count() == 0)
    get(keys[0].run.remote(fail_once, "put", True))
    with pytest.raises(errors.GcsUnavailableError):
        news.subscribe(keys[1].hear)
    wait_until(lambda: news.subscriber_count() == 0)


def test_an_upgrade_keeps_the_subscriptions_of_idle_keys(keys, news):
    news.subscribe(keys[0].hear)
    zray.upgrade(keys, Doubler)
    publish(news, "a", 1)
    assert get(keys[0].read.remote()) == [("a", 2)]


ROWS_OF_FORMAT_2 = {
    "706b005e5b6bf983114a937bf55e7136e1049008b4c75fd1ade375": (
        "9702a766697874757265c40161cdc350c297a4686561720100a0a96b65792076616c7565c0c0c43393a46865"
        "6172a083a36b6579c40100a9696620657869737473c3ac737562736372697074696f6e92a766697874757265"
        "c40161"
    ),
    "706b016c151c2c5e144b58e22ae2e2d35a55dd32a735c38d1c0085": (
        "9702c40c5b574ff960d480a1e1664cf7c400cdc350c397a4686561720100a0a96b65792076616c7565c0c0c4"
        "3893a468656172a083a36b6579c40101a9696620657869737473c3ac737562736372697074696f6e92c40c5b"
        "574ff960d480a1e1664cf7c400"
    ),
}
"""Key 0 hears "a" of "fixture" in its job, and key 1 all of "fixture" in "stored", conflated."""


@pytest.mark.mandatory
def test_rows_of_format_2_are_registered(keys):
    def write_rows():
        for row, value in ROWS_OF_FORMAT_2.items():
            own_shard()._store.put(bytes.fromhex(row), bytes.fromhex(value))

    get(keys[2].run.remote(write_rows))
    zray.kill(keys, no_restart=False)
    get(keys[2].read.remote())
    for key in "ab":
        publish(zray.topic("fixture"), key, 1)
    publish(zray.topic("fixture", namespace="stored"), "c", 2)
    assert get([keys[key].read.remote() for key in (0, 1)]) == [[("a", 1)], [("c", 2)]]


PROGRAM = """
import sys, zray
from zray.client import global_state
from zray.client.kv_table import Table
from zray.protocol.packing import unpackb
from zray.topics.subscriptions import Row

class Listener:
    def __init__(self, key):
        self.key, self.heard = key, []
        if key in ("init", "left", "deleted"):
            zray.topic("news").subscribe(zray.get_runtime_context().current_actor.hear)

    def __zray_start__(self):
        if self.key == "hook":
            zray.topic("news").subscribe(zray.get_runtime_context().current_actor.hear)

    def hear(self, key, value):
        self.heard.append(f"{key}{value}")

    def read(self):
        return self.heard

run, long_key = int(sys.argv[1]), "k" * 500
zray.init(namespace=sys.argv[2] or None)
keys = zray.KeyedActors(Listener, name="keys", shards=2, durable="data")
news, shared = zray.topic("news"), zray.topic("news", namespace="shared")
if run == 1:
    zray.get([keys[key].read.remote() for key in ("init", "hook", "left", "deleted")])
    news.subscribe(keys[long_key].hear, "b")
    news.subscribe(keys["conflated"].hear, "a", conflate=True, backlog=1)
    shared.subscribe(keys["shared"].hear)
    assert news.unsubscribe(keys["left"].hear) and keys.delete("deleted")
else:
    for topic, key in ((news, "a"), (news, "b"), (shared, "c")):
        topic.publish(key, run)
        assert topic.flush(20) and not topic.dropped
    both = [f"{key}{each}" for each in range(2, run + 1) for key in "ab"]
    expected = {
        **{"init": both, "hook": both, "left": [], long_key: both[1::2], "conflated": both[::2]},
        "shared": [f"c{each}" for each in range(2, run + 1)],
    }
    heard = {key: zray.get(keys[key].read.remote()) for key in keys.keys()}
    assert heard == expected, heard
table = Table(global_state.runtime(), "zray-topics")
rows = [Row(*unpackb(table.get(key))) for key in table.keys(b"")]
assert len(rows) == 5, len(rows)
assert [row.backlog for row in rows if row.conflates] == [1]
"""


@pytest.mark.parametrize("namespace", sweep(["", "named"], in_ci=1))
@pytest.mark.parametrize("address", sweep(["local", "persistent"], in_ci=1))
def test_idle_keys_get_the_first_message_of_a_later_run(place, address, namespace):
    if address == "persistent":
        place.start()
    env = {"ZRAY_ADDRESS": "local"} if address == "local" else {}
    for run in "123":
        place.drive(PROGRAM, run, namespace, env=env)


def test_a_shard_without_its_state_removes_the_entries_of_that_state(node, tmp_path):
    create = partial(zray.KeyedActors, Listener, name="keys", shards=1, durable=tmp_path / "data")
    before = {*entries()}
    zray.topic("news").subscribe((keys := create())[0].hear)
    keys.close()
    with pytest.raises(errors.ActorDiedError):
        zray.topic("news").unsubscribe(keys[0].hear)
    create().close(delete_state=True)
    keys = create()
    assert {*entries()} <= before
    keys.close(delete_state=True)
