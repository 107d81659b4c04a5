"""What the last life of an actor had held, until the next one has it.

What    Holds stay, what was still to be made is lost at once.
Never   starts a process.
"""

from __future__ import annotations

import pytest

from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.restart_pins import RestartPins
from zray.brokers.objects.types import Locate
from zray.protocol.ids import object_id

LIFE, NEXT_LIFE, OTHER = b"nodelife", b"nodenext", b"nodeothr"
ACTOR = object_id(OTHER, 1)
VALUE, DIED = b"\x80value", b"\x02died"


@pytest.fixture
def objects() -> ObjectDirectory:
    directory = ObjectDirectory()
    directory.owner_died_outcome = DIED
    for process in (LIFE, NEXT_LIFE, OTHER):
        directory.process_joined(process)
    return directory


def test_what_a_life_had_held_is_there_for_the_next_one(objects: ObjectDirectory) -> None:
    estates, put = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, put, VALUE, [], first=True)
    estates.worker_died(LIFE, [ACTOR])
    objects.add_refs(NEXT_LIFE, [put])
    estates.release(ACTOR)
    objects.check()
    assert objects.entries[put].outcome == VALUE
    assert list(objects.entries[put].holders) == [NEXT_LIFE]


def test_what_the_next_life_does_not_hold_goes_when_it_has_started(
    objects: ObjectDirectory,
) -> None:
    estates, put = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, put, VALUE, [], first=True)
    estates.worker_died(LIFE, [ACTOR])
    assert put in objects.entries
    estates.release(ACTOR)
    assert not objects.entries


def test_what_was_held_goes_where_nobody_has_the_books_of_its_actor(
    objects: ObjectDirectory,
) -> None:
    estates, put = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, put, VALUE, [], first=True)
    estates.worker_died(LIFE, [ACTOR])
    estates.release_ownerless(lambda _actor: None)
    estates.release_ownerless(lambda _actor: OTHER)
    assert put in objects.entries
    estates.release_ownerless(lambda _actor: b"")
    assert not objects.entries


def test_what_a_shared_worker_had_held_is_there_for_the_last_of_its_actors(
    objects: ObjectDirectory,
) -> None:
    estates, put, second = RestartPins(objects), object_id(LIFE, 1), object_id(OTHER, 2)
    objects.share(LIFE, put, VALUE, [], first=True)
    estates.worker_died(LIFE, [ACTOR, second])
    estates.release(ACTOR)
    estates.release(ACTOR)
    assert put in objects.entries
    estates.release(second)
    assert not objects.entries


def test_who_waits_for_what_a_life_was_to_make_is_told_at_once(objects: ObjectDirectory) -> None:
    estates, awaited = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, awaited, None, [], first=True)
    objects.add_refs(OTHER, [awaited])
    objects.locate(OTHER, [awaited])
    objects.locate(LIFE, [awaited])
    estates.worker_died(LIFE, [ACTOR])
    assert objects.commands == [Locate(OTHER, awaited, DIED)]
    estates.release(ACTOR)
    objects.check()
