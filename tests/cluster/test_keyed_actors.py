"""Tests zray.KeyedActors."""

import random
import threading

import numpy as np
import pytest

import zray
from zray.errors import DeadlockError, DurabilityError, OptionError, SerializationError


def get(refs):
    return zray.get(refs, timeout=60)


class Cart:
    def __init__(self, key):
        self.key, self.items = key, []

    def __zray_start__(self):
        self.lock = threading.Lock()

    def add(self, item, *, times=1):
        with self.lock:
            self.items += [item] * times
        return len(self.items)

    def read(self):
        return self.key, self.items

    def stream(self):
        while self.items:
            yield self.items.pop(0)

    def fail(self):
        self.items.append("half")
        raise ValueError("out of stock")

    def keep(self, refs):
        self.items = refs

    def fetch(self):
        return zray.get(self.items)

    def ask(self, other):
        return zray.get(other.read.remote())

    def break_state(self):
        self.items.append(threading.Lock())


@pytest.fixture
def carts(node):
    made = zray.KeyedActors(Cart, name="carts", shards=2)
    yield made
    made.close()


def test_an_instance_is_created_on_first_use_and_can_be_deleted(carts):
    keys = ["user-17", b"user-17", 17, ("eu", 17), "x" * 2000, "", "../.."]
    assert get([carts[key].add.remote("tea", times=2) for key in keys]) == [2] * len(keys)
    assert get([carts[key].read.remote() for key in keys]) == [(key, ["tea"] * 2) for key in keys]
    assert get(carts[np.int64(17)].add.remote(zray.put("milk"))) == 3
    assert set(carts.keys()) == set(keys)
    assert [carts.delete(17), carts.delete(17)] == [True, False]
    assert set(carts.keys()) == set(keys) - {17}
    assert get(carts[17].read.remote()) == (17, [])


def test_handles_work_in_tasks_and_by_name(carts):
    add = zray.remote(lambda carts, cart: get([carts["a"].add.remote(1), cart.add.remote(2)]))
    assert get(add.remote(carts, carts["a"])) == [1, 2]
    again = zray.KeyedActors(Cart, name="carts", shards=2)
    assert again["a"] == carts["a"] != carts["b"]
    assert get(list(again["a"].stream.remote())) == [1, 2]
    assert get(carts["a"].read.remote()) == ("a", [])


@pytest.mark.slow
def test_instances_that_leave_memory_agree_with_a_dict_through_crashes(carts):
    chance, expected = random.Random(0), {}
    for round_number in range(4):
        keys = [chance.randrange(6000) for _ in range(5000)] + ["y" * 500]
        refs = [carts[key].add.remote(bytes(12_000)) for key in keys]
        zray.kill(zray.get_actor(f"carts/{round_number % 2}"), no_restart=False)
        for key, count in zip(keys, get(refs), strict=True):
            expected[key] = expected.get(key, 0) + 1
            assert count == expected[key]
        for key in keys[:20]:
            assert carts.delete(key) == (expected.pop(key, None) is not None)
    assert set(carts.keys()) == set(expected)


def test_errors_leave_the_shard_running(carts):
    with pytest.raises(ValueError, match="out of stock"):
        get(carts["a"].fail.remote())
    text = r"Cart\('a'\) keeps its earlier state.*at fault: self.items\[1\]\. .*__zray_transient__"
    with pytest.raises(SerializationError, match=text):
        get(carts["a"].break_state.remote())
    with pytest.raises(DeadlockError):
        get(carts["a"].ask.remote(carts["a"]))
    assert get(carts["a"].read.remote()) == ("a", ["half"])


@pytest.mark.slow
def test_references_in_an_instance_stay_alive(carts):
    get(carts["a"].keep.remote([zray.put(np.ones(100_000))]))
    get([carts[key].add.remote(0) for key in range(24_000)])
    for index in range(2):
        zray.kill(zray.get_actor(f"carts/{index}"), no_restart=False)
    assert get(carts["a"].fetch.remote())[0].sum() == 100_000


def test_mistakes_are_reported_at_once(carts):
    with pytest.raises(TypeError, match="is not a key"):
        carts[1.5]
    with pytest.raises(AttributeError, match="no method 'ad'"):
        carts["a"].ad
    with pytest.raises(TypeError, match="item"):
        carts["a"].add.remote()
    with pytest.raises(TypeError, match="not iterable"):
        list(carts)
    with pytest.raises(OptionError, match="has 2 shards"):
        zray.KeyedActors(Cart, name="carts", shards=3)
    with pytest.raises(OptionError, match="1 or more"):
        zray.KeyedActors(Cart, name="other", shards=0)
    with pytest.raises(OptionError, match="one copy"):
        zray.KeyedActors(Cart, name="other", durable="data", survives="node")


def test_a_missing_database_is_an_error_and_deletion_is_explicit(node, tmp_path):
    carts = zray.KeyedActors(Cart, name="carts", shards=1, durable=tmp_path)
    get([carts[key].add.remote("x" * 300_000) for key in range(4)])
    assert get(carts[0].ask.remote(carts[1]))[0] == 1
    carts.close()
    (database,) = tmp_path.glob("*.keys")
    database.rename(tmp_path / "moved")
    with pytest.raises(DurabilityError, match="is missing"):
        zray.KeyedActors(Cart, name="carts", shards=1, durable=tmp_path)
    (tmp_path / "moved").rename(database)
    carts = zray.KeyedActors(Cart, name="carts", shards=1, durable=tmp_path)
    assert sorted(carts.keys()) == [0, 1, 2, 3]
    carts.close(delete_state=True)
    assert not [*tmp_path.glob("*.keys"), *tmp_path.glob("*.journal")]
