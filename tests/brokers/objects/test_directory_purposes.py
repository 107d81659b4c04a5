"""Tests how the purpose of a location request decides whether and how urgently to pull."""

import pytest

from zray.brokers.objects import types
from zray.brokers.objects.directory import ObjectDirectory
from zray.protocol import outcome
from zray.protocol.ids import node_id, object_id, process_id
from zray.protocol.purposes import Purpose

HOME, OTHER, THIRD = b"aaaa\0\0\0\0", b"bbbb\0\0\0\0", b"cccc\0\0\0\0"
ALICE, BOB = b"bbbb0001", b"bbbb0002"
OWNER = b"aaaa0001"
OBJECT = OWNER + bytes(8)
MB = 1 << 20


@pytest.fixture
def there() -> ObjectDirectory:
    """Return an object directory in which two processes reference a remote object."""
    directory = ObjectDirectory(OTHER)
    for process in (ALICE, BOB):
        directory.process_joined(process)
        directory.add_refs(process, [OBJECT])
    directory.node_joined(HOME)
    directory.node_joined(THIRD)
    _taken(directory)
    return directory


@pytest.fixture
def home() -> ObjectDirectory:
    """Return the object directory of the owner node, which stores the object."""
    directory = ObjectDirectory(HOME)
    directory.process_joined(OWNER)
    for node in (OTHER, THIRD):
        directory.node_joined(node)
        directory.add_refs(node, [OBJECT])
    directory.register(OWNER, OBJECT, 4096, MB, [], OWNER)
    _taken(directory)
    return directory


def _taken(directory: ObjectDirectory) -> list[types.Command]:
    directory.check()
    commands, directory.commands = directory.commands, []
    return commands


def test_a_location_only_request_pulls_nothing(there: ObjectDirectory) -> None:
    there.locate(ALICE, [OBJECT], Purpose.PLACE)
    assert _taken(there) == [types.LocateRemote(OBJECT, Purpose.PLACE)]
    there.on_locate_reply(OBJECT, None, MB, [HOME])
    assert _taken(there) == [types.Locate(ALICE, OBJECT, outcome.REMOTE_OUTCOME)]


def test_a_later_request_for_the_value_starts_a_pull(there: ObjectDirectory) -> None:
    there.locate(ALICE, [OBJECT], Purpose.PLACE)
    there.on_locate_reply(OBJECT, None, MB, [HOME])
    _taken(there)
    there.locate(ALICE, [OBJECT], Purpose.ARGUMENT)
    assert _taken(there) == [types.Pull(OBJECT, MB, (HOME,), Purpose.ARGUMENT)]


def test_the_owner_node_is_asked_again_for_a_more_urgent_purpose(there: ObjectDirectory) -> None:
    there.locate(ALICE, [OBJECT], Purpose.PLACE)
    there.locate(BOB, [OBJECT], Purpose.GET)
    there.locate(ALICE, [OBJECT], Purpose.ARGUMENT)
    assert _taken(there) == [
        types.LocateRemote(OBJECT, Purpose.PLACE),
        types.LocateRemote(OBJECT, Purpose.GET),
    ]
    there.on_locate_reply(OBJECT, None, MB, [HOME])
    pulls = [each for each in _taken(there) if isinstance(each, types.Pull)]
    assert min(each.purpose for each in pulls) == Purpose.GET


def test_a_pull_gains_priority_when_a_process_waits_for_it(there: ObjectDirectory) -> None:
    there.locate(ALICE, [OBJECT], Purpose.PREFETCH)
    there.on_locate_reply(OBJECT, None, MB, [HOME])
    _taken(there)
    there.locate(BOB, [OBJECT], Purpose.ARGUMENT)
    assert _taken(there) == [types.Pull(OBJECT, MB, (HOME,), Purpose.ARGUMENT)]
    there.locate(ALICE, [OBJECT], Purpose.PREFETCH)
    assert _taken(there) == [], "the pull already has a higher priority"


def test_a_location_only_requester_is_not_listed_as_a_source(home: ObjectDirectory) -> None:
    home.locate(OTHER, [OBJECT], Purpose.PLACE)
    home.locate(THIRD, [OBJECT], Purpose.GET)
    home.locate(OTHER, [OBJECT], Purpose.GET)
    sources = [each.sources for each in _taken(home) if isinstance(each, types.LocateReply)]
    assert sources == [(HOME,), (HOME,), (HOME, THIRD)]


def test_an_object_is_reported_lost_when_its_last_pending_pull_fails() -> None:
    """Its only source died while another node was pulling it."""
    home, source, puller = node_id(b"home"), node_id(b"srce"), node_id(b"pull")
    driver = process_id(home, b"driv")
    result = object_id(driver, 1)
    directory = ObjectDirectory(home)
    directory.all_copies_lost_outcome = b"\x02copies"
    directory.process_joined(driver)
    for node in (source, puller):
        directory.node_joined(node)
    directory.on_stored_at(source, result, 4096, driver)
    directory.add_refs(puller, [result])
    directory.locate(puller, [result], Purpose.GET)
    directory.node_lost(source)
    directory.on_copy_dropped(puller, [result])
    directory.commands.clear()
    directory.locate(driver, [result], Purpose.GET)
    assert directory.commands == [types.Locate(driver, result, b"\x02copies")]
    directory.check()
