"""Tests that a cached handle of a key behaves as a new one does."""

import copy
import pickle

import pytest

import zray
from zray import keyed_actors

pytestmark = pytest.mark.slow


class Named:
    def __init__(self, key):
        self.key = key

    def name(self):
        return self.key

    def count_cached(self, keys):
        keys[self.key]
        return len(keys._handles)


class Renamed(Named):
    def name(self, suffix=""):
        return self.key + suffix


@pytest.fixture
def keys(node, tmp_path):
    made = zray.KeyedActors(Named, name="named", shards=2, durable=tmp_path / "keys")
    yield made
    made.close(delete_state=True)


def test_each_handle_reaches_its_key_and_the_cache_is_bounded(keys, monkeypatch):
    monkeypatch.setattr(keyed_actors, "_CACHED_HANDLES_MAX", 3)
    pickled = pickle.dumps(keys)
    for key in [1, 1, "1", 1, b"1", (1,), (1,), 2, 1]:
        handles = keys[key], pickle.loads(pickle.dumps(keys[key]))
        assert zray.get([each.name.remote() for each in handles], timeout=60) == [key, key]
        assert len(keys._handles) <= 3
    assert keys[1].name is keys[1].name
    assert pickle.dumps(keys) == pickled
    assert zray.get(keys[1].count_cached.remote(keys), timeout=60) == 0


def test_a_mock_stays_on_its_own_handle(keys):
    mocked, other = keys["a"], keys["a"]
    mocked.name = "mock"
    assert mocked.name == "mock"
    assert zray.get([other.name.remote(), keys["a"].name.remote()], timeout=60) == ["a", "a"]


def test_a_handle_that_is_taken_after_an_upgrade_has_the_new_methods(keys):
    both = keys, copy.copy(keys)
    for each in both:
        pickle.dumps((each["a"].name, each["a"]))
    zray.upgrade(keys, Renamed)
    for each in both:
        for handle in (each["a"], pickle.loads(pickle.dumps(each["a"]))):
            assert zray.get(handle.name.remote("!"), timeout=60) == "a!"
