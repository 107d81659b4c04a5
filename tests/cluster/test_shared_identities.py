"""Tests that stored items and the outcomes of steps keep the identity of all that is no value."""

from collections import namedtuple
from dataclasses import dataclass

import pytest

import zray
from tests.cluster.durable_methods import World, create, get

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@dataclass(frozen=True, eq=False)
class Player:
    name: str = "ann"


@dataclass(frozen=True)
class Price:
    cents: int = 1


class Offer(Price):
    pass


class Label(str):
    pass


class Count(int):
    pass


class Route(namedtuple("Route", "start end")):
    pass


MAKERS = {
    "frozen without ==": Player,
    "subclass of a frozen class": Offer,
    "str": Label,
    "int": Count,
    "tuple": lambda: Route(1, 2),
    "lambda": lambda: lambda: None,
}
each_maker = pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)


@each_maker
def test_an_item_stays_the_object_that_an_attribute_has(make):
    def join(self):
        self.current = make()
        self.players = zray.StoredList([self.current, [make()]])
        self.players.append(self.players[1][0])

    def is_shared(self):
        return self.players[0] is self.current, self.players[1][0] is self.players[2]

    get((key := create("key")).run.remote(join))
    assert [get(key.run.remote(is_shared)) for _ in range(2)] == [(True, True)] * 2


@each_maker
def test_a_repeat_gets_the_object_that_its_step_has_chosen(make, tmp_path):
    def choose(self, world):
        chosen = zray.step(lambda: self.players[0])
        world.crash()
        return chosen is self.players[0]

    actor = create("state")
    get(actor.run.remote(lambda self: setattr(self, "players", [make()])))
    assert get(actor.run.remote(choose, World(tmp_path)))
