"""Tests remote calls of special methods, which must leave the handle's own behavior alone."""

import copy

import numpy as np
import pytest

import zray as ray

pytestmark = pytest.mark.slow


class Buffer:
    def __init__(self, _key=None):
        self.items = {}

    def __len__(self):
        return len(self.items)

    def __setitem__(self, key, value):
        self.items[key] = value

    def __iter__(self):
        yield from self.items

    def __bool__(self):
        return False

    def __eq__(self, other):
        return other == "anything"

    def __hash__(self):
        return 7

    def __repr__(self):
        return "the buffer"

    def __getstate__(self):
        return vars(self)

    def __deepcopy__(self, memo):
        return Buffer()

    def __array__(self, *args, **kwargs):
        return np.zeros(3)


class AsyncBuffer(Buffer):
    async def __contains__(self, key):
        return key in self.items


@pytest.mark.quick
@pytest.mark.parametrize(
    ("cls", "options"),
    [
        (AsyncBuffer, {"isolation": "shared"}),
        (Buffer, {"recovery": "replay", "max_restarts": 1, "max_task_retries": 1}),
    ],
)
def test_special_methods_are_remote_and_operators_stay_local(cls, options):
    created = ray.remote(cls).options(name=cls.__name__, **options).remote()
    buffer = ray.get_actor(cls.__name__)
    ray.get(buffer.__setitem__.remote("a", 1))
    if "recovery" in options:
        ray.kill(buffer, no_restart=False)
    else:
        assert ray.get(buffer.__contains__.remote("a")) is True
    calls = [buffer.__len__, buffer.__bool__, buffer.__repr__, buffer.__hash__, buffer.__getstate__]
    values = ray.get([each.remote() for each in calls], timeout=30)
    assert values == [1, False, "the buffer", 7, {"items": {"a": 1}}]
    assert ray.get(buffer.__eq__.options(name="equal").remote("anything")) is True
    assert ray.get(list(buffer.__iter__.remote())) == ["a"]

    assert buffer
    assert buffer != "anything"
    assert {buffer, created, copy.deepcopy(buffer), ray.get(ray.put(buffer))} == {buffer}
    assert buffer.__repr__() == str(buffer) != "the buffer"
    assert np.array([buffer]).shape == (1,)
    with pytest.raises(TypeError):
        len(buffer)
    with pytest.raises(AttributeError, match="no method '__str__'"):
        buffer.__str__.remote()


def test_groups_and_keyed_actors_offer_special_methods():
    group = ray.ActorGroup(Buffer, 2, isolation="shared")
    ray.get(group.__setitem__.remote("a", 1))
    assert sorted(ray.get(group.all.__len__.remote())) == [0, 1]
    assert ray.get(group.all.__repr__.remote()) == ["the buffer"] * 2
    assert len(group) == 2

    keyed = ray.KeyedActors(Buffer, name="buffers", shards=1)
    keyed["x"].__setitem__.remote("a", 1)
    assert ray.get([keyed["x"].__len__.remote(), keyed["x"].__hash__.remote()]) == [1, 7]
    assert copy.deepcopy(keyed["x"]) == keyed["x"]
    keyed.close()
