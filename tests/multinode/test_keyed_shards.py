"""Tests that the shards of KeyedActors keep their databases while nodes come and go."""

import json
import shutil
from pathlib import Path

import pytest

import zray
from tests.multinode.test_revival import join, kill
from tests.multinode.test_voters import start
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

KEYS, SHARDS, TIMERS = 450, 3, 40
REPLICATED = {"durable": True, "survives": "node"}


def open_accounts(**options):
    class Account:
        def __init__(self, key):
            self.total, self.history = 0, bytes(30_000)  # A transfer takes several bursts.
            if key < TIMERS:
                zray.get_runtime_context().current_actor.add.options(after=3600).remote()

        def add(self):
            self.total += 1
            return self.total, zray.get_runtime_context().get_node_id()

    return zray.KeyedActors(Account, name="accounts", shards=SHARDS, **options)


def add_to_all(accounts, expected):
    """Return the nodes that have run the calls."""
    replies = zray.get([accounts[key].add.remote() for key in range(KEYS)], timeout=60)
    assert {total for total, _node in replies} == {expected}
    return {node for _total, node in replies}


def command(place, node, *words):
    done = place.run(*words, "--json", "--dir", node["directory"])
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


@pytest.mark.long
def test_shards_survive_a_lost_disk_a_full_stop_and_a_restore(place):
    head = start(place, "head", "--head")
    one, two = join(place, "one", head), join(place, "two", head)
    backup = str(place.folder / "backup")
    with zray.init(one["directory"]):  # This node owns the shards, and has their replicas.
        assert len(add_to_all(open_accounts(**REPLICATED), 1)) == 3
    kill(place, one)
    shutil.rmtree(one["directory"])
    with zray.init(head["directory"]):
        add_to_all(open_accounts(**REPLICATED), 2)
    shards = command(place, head, "status")["shards"]
    assert [row["name"] for row in shards] == ["accounts/0", "accounts/1", "accounts/2"]
    totals = [sum(row[name] for row in shards) for name in ("keys", "active_keys", "timers")]
    assert totals == [KEYS, KEYS, TIMERS]
    assert command(place, head, "gcs", "backup", backup)["omitted"] == []

    kill(place, head, two)
    stored = json.loads(place.run("state", two["directory"], "--verify", "--json").stdout)
    assert stored["is_verified"]
    assert sum(row["key_timers"] for row in stored["actors"]) == TIMERS
    head = start(place, "head", "--head")
    two = join(place, "two", head)
    with zray.init(head["directory"]):
        accounts = open_accounts(**REPLICATED)
        add_to_all(accounts, 3)

    kill(place, head, two)
    head = start(place, "new", "--head", "--restore", backup)
    four = join(place, "four", head)
    with zray.init(head["directory"]):
        accounts = open_accounts(**REPLICATED)
        add_to_all(accounts, 3)
        accounts.close(delete_state=True)
    folders = [Path(each["directory"]) for each in (head, four)]
    wait_until(lambda: not [path for each in folders for path in each.glob("*.journal*")], 30)


@pytest.mark.parametrize(
    "options", [REPLICATED, pytest.param({"survives": "node"}, marks=pytest.mark.long)], ids=str
)
def test_the_shards_of_a_remote_driver_move_during_calls(cluster, options):
    head, *_others = (cluster.add_node() for _ in range(4))
    with zray.init(f"zray://{head.address}", keys=cluster.keys):
        accounts = open_accounts(**options)
        used = add_to_all(accounts, 1)
        assert len(used) == SHARDS
        for total, remove in ((3, cluster.remove_node), (5, cluster.kill_node)):
            node = next(each for each in cluster.nodes[1:] if each.node_id in used)
            pending = [accounts[key].add.remote() for key in range(KEYS)]
            remove(node)
            used = add_to_all(accounts, total)
            assert {each for each, _node in zray.get(pending)} == {total - 1}


def test_the_shards_of_a_standalone_node_come_back_after_a_kill(place):
    for total in (1, 2):
        node = start(place, "alone")
        with zray.init(node["directory"]):
            add_to_all(open_accounts(durable=True), total)
        kill(place, node)


def open_listeners():
    class Listener:
        def __init__(self, _key):
            self.heard = []

        def hear(self, _key, value):
            self.heard.append(value)

        def read(self):
            return self.heard

    return zray.KeyedActors(Listener, name="listeners", shards=2, **REPLICATED)


@pytest.mark.long
def test_subscriptions_survive_a_full_stop_and_a_restore(place):
    def publish(value):
        listeners, news = open_listeners(), zray.topic("news")
        news.publish("", value)
        assert news.flush(60)
        assert news.subscriber_count() == 5
        return zray.get([listeners[key].read.remote() for key in range(6)], timeout=60)

    nodes, backup = [head := start(place, "head", "--head")], str(place.folder / "backup")
    nodes.append(join(place, "one", head))
    with zray.init(head["directory"], namespace="stored"):
        listeners = open_listeners()
        for key in range(6):
            zray.topic("news").subscribe(listeners[key].hear)
        zray.topic("news").unsubscribe(listeners[5].hear)
        assert place.run("gcs", "backup", backup, "--dir", head["directory"]).returncode == 0
    for name, options in (("", ()), ("new", ("--restore", backup))):
        for node in nodes:
            kill(place, node)
        nodes = [head := start(place, name + "head", "--head", *options)]
        nodes.append(join(place, name + "one", head))
        with zray.init(head["directory"], namespace="stored"):
            assert publish(1) == [[1]] * 5 + [[]]
