"""Tests that no reply is released while the catalog may list a copy that lacks it."""

import random
from collections import deque
from functools import partial
from typing import Any

import pytest

from zray.brokers.journals.in_sync_sets import InSyncSets
from zray.protocol.journal_records import Holder

ACTOR = bytes(16)
A, B, C = (Holder(name, b"boot", name) for name in "abc")


class World:
    """An owner node and a catalog that applies its writes in order."""

    def __init__(self, committed: dict[str, Any]) -> None:
        self.stored = dict(committed)
        self.writes: deque[dict[str, Any]] = deque()
        self.released: list[int] = []
        self.sets = InSyncSets(lambda _actor, changes: self.writes.append(changes))
        self.sets.track(ACTOR, committed)

    def reply(self, number: int, *holders: Holder) -> None:
        self.sets.require(ACTOR, set(holders), partial(self.released.append, number))

    def commit(self, *, is_applied: bool = True, is_confirmed: bool = True) -> None:
        changes = self.writes.popleft()
        if is_applied:
            self.stored.update(changes)
        self.sets.on_written(ACTOR, changes, is_committed=is_applied and is_confirmed)


def test_a_reply_on_the_recorded_copies_needs_no_write() -> None:
    world = World({"holders": (A, B)})
    world.reply(1, B, A)
    assert (world.released, len(world.writes)) == ([1], 0)


def test_replies_wait_until_a_missing_copy_has_left_the_set() -> None:
    world = World({"holders": (A, B)})
    world.reply(1, A)
    world.reply(2, A)
    assert not world.released
    world.commit()
    assert (world.released, world.stored["holders"]) == ([1, 2], (A,))


def test_a_reply_waits_for_a_write_in_flight_that_adds_a_copy_without_it() -> None:
    world = World({"holders": (A,)})
    world.reply(1, A, B)
    world.reply(2, A)
    world.commit()
    assert not world.released
    world.commit()
    assert world.released == [2]


def test_a_successor_releases_nothing_before_its_first_write() -> None:
    world = World({})
    world.reply(1, A, B)
    world.commit(is_confirmed=False)
    assert not world.released
    world.sets.tick()
    world.commit()
    assert world.released == [1]


def test_a_changed_spec_is_written_without_delaying_replies() -> None:
    world = World({"holders": (A,), "class_id": b"old"})
    world.sets.set_fields(ACTOR, class_id=b"new")
    world.reply(1, A)
    assert world.released == [1]
    assert world.sets.forget(ACTOR) == {"class_id": b"new"}


@pytest.mark.parametrize("seed", range(50))
def test_every_recorded_holder_has_every_released_reply(seed: int) -> None:
    rng, world = random.Random(seed), World({"holders": (A,)})
    has = dict.fromkeys((A, B, C), 0)
    for number in range(1, 300):
        if world.writes and rng.random() < 0.5:
            world.commit(is_applied=rng.random() < 0.8, is_confirmed=rng.random() < 0.8)
            world.sets.tick()
        else:
            holders = rng.choice([(A,), (A, B), (A, B), (A, C)])
            has.update(dict.fromkeys(holders, number))
            world.reply(number, *holders)
        latest = max(world.released, default=0)
        assert all(has[holder] >= latest for holder in world.stored["holders"])
    assert world.released
