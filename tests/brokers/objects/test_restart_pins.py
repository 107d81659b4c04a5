"""Tests that a crashed actor's references stay pinned until the actor has restarted."""

import pytest

from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.restart_pins import RestartPins
from zray.brokers.objects.types import Locate
from zray.protocol import messages
from zray.protocol.ids import node_of, object_id
from zray.protocol.rows import ActorStatus
from zray.protocol.specs import CodeChange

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


def test_the_references_of_a_dead_incarnation_are_available_to_the_next_one(
    objects: ObjectDirectory,
) -> None:
    estates, put = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, put, VALUE, [], first=True)
    estates.worker_died(LIFE, [ACTOR])
    objects.add_refs(NEXT_LIFE, [put])
    estates.release(ACTOR)
    objects.check()
    assert objects.entries[put].outcome == VALUE
    assert list(objects.entries[put].holders) == [NEXT_LIFE]


def test_unclaimed_references_are_released_when_the_actor_has_restarted(
    objects: ObjectDirectory,
) -> None:
    estates, put = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, put, VALUE, [], first=True)
    estates.worker_died(LIFE, [ACTOR])
    assert put in objects.entries
    estates.release(ACTOR)
    assert not objects.entries


def test_an_object_is_dropped_if_the_dead_worker_only_waited_for_it(
    objects: ObjectDirectory,
) -> None:
    pending = object_id(OTHER, 2)
    objects.share(OTHER, pending, None, [], first=True)
    objects.add_refs(LIFE, [pending])
    objects.locate(LIFE, [pending])
    for process in (LIFE, OTHER):
        objects.release(process, [(pending, 1)], [])
    RestartPins(objects).worker_died(LIFE, [ACTOR])
    objects.check()
    assert not objects.entries


def test_references_are_released_if_the_actor_has_no_owner_node(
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


def test_the_references_of_a_shared_worker_stay_until_its_last_actor_has_restarted(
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


def test_pending_objects_of_a_dead_incarnation_fail_immediately(objects: ObjectDirectory) -> None:
    estates, awaited = RestartPins(objects), object_id(LIFE, 1)
    objects.share(LIFE, awaited, None, [], first=True)
    objects.add_refs(OTHER, [awaited])
    objects.locate(OTHER, [awaited])
    objects.locate(LIFE, [awaited])
    estates.worker_died(LIFE, [ACTOR])
    assert objects.commands == [Locate(OTHER, awaited, DIED)]
    estates.release(ACTOR)
    objects.check()


def hand_over(objects: ObjectDirectory, pins: RestartPins, incarnation: int) -> bytes:
    state = object_id(LIFE, 1 + incarnation)
    objects.share(LIFE, state, VALUE, [], first=True)
    pins.pin_handover(messages.ReloadActor(ACTOR, incarnation, CodeChange(), {}, [state], False))
    objects.release(LIFE, [(state, 1)], [])
    return state


def test_a_handover_outlasts_the_late_start_message_of_its_own_incarnation(
    objects: ObjectDirectory,
) -> None:
    pins = RestartPins(objects)
    hand_over(objects, pins, 0)
    state = hand_over(objects, pins, 1)
    pins.on_actors_started(messages.ActorStarted([(ACTOR, 1, None)]))
    assert [*objects.entries] == [state]
    pins.on_actors_started(messages.ActorStarted([(ACTOR, 2, None)]))
    assert not objects.entries


def test_a_handover_ends_when_the_owner_node_places_the_actor_elsewhere() -> None:
    objects = ObjectDirectory(node_of(LIFE))
    objects.process_joined(LIFE)
    pins = RestartPins(objects)
    state = hand_over(objects, pins, 0)
    for worker in (None, NEXT_LIFE):
        pins.on_states([ActorStatus(ACTOR, "RESTARTING", worker, None, 1, b"")])
    assert [*objects.entries] == [state]
    pins.on_states([ActorStatus(ACTOR, "STARTING", b"elsewhr1", None, 1, b"")])
    assert not objects.entries
