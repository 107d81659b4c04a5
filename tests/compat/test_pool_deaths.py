"""Tests that a dead actor is removed from an ActorPool and fails only one call."""

import pytest

import zray
from zray.exceptions import ActorDiedError
from zray.util import ActorPool

pytestmark = pytest.mark.slow


@zray.remote
class Echo:
    def echo(self, value):
        return value


def echo(actor, value):
    return actor.echo.remote(value)


def actors(living, dead):
    made = [Echo.remote() for _ in range(dead + living)]
    zray.get([echo(actor, 0) for actor in made], timeout=30)
    for actor in made[:dead]:
        zray.kill(actor)
        with pytest.raises(ActorDiedError):
            zray.get(echo(actor, 0), timeout=30)
    return made


def outcomes(pool, take):
    taken = []
    while pool.has_next():
        try:
            taken.append(take(pool, timeout=30))
        except ActorDiedError:
            taken.append(None)
    return taken


@pytest.mark.parametrize("take", [ActorPool.get_next, ActorPool.get_next_unordered])
@pytest.mark.parametrize(("living", "failures"), [(2, 1), (0, 10)])
def test_each_call_has_a_result_or_an_error(take, living, failures):
    pool = ActorPool(actors(living, dead=1))
    for value in range(10):
        pool.submit(echo, value)
    taken = outcomes(pool, take)
    assert (len(taken), taken.count(None)) == (10, failures)
    pool.submit(echo, 10)
    pool.push(Echo.remote())
    assert outcomes(pool, take) == [10]


@pytest.mark.parametrize("map_", [ActorPool.map, ActorPool.map_unordered])
@pytest.mark.parametrize("living", [2, 0])
def test_a_map_fails_once_and_the_next_one_works(map_, living):
    pool = ActorPool(actors(living, dead=1))
    with pytest.raises(ActorDiedError):
        list(map_(pool, echo, range(10)))
    pool.push(Echo.remote())
    assert sorted(map_(pool, echo, range(10))) == list(range(10))


def test_the_death_of_an_actor_outside_the_pool_removes_no_member():
    dead, living = actors(living=1, dead=1)
    pool = ActorPool([living])
    pool.submit(echo, echo(dead, 0))
    with pytest.raises(ActorDiedError):
        pool.get_next(timeout=30)
    assert pool.has_free()
