"""Tests the object directory on one node: references, locations, deaths and spilling.

tests/property/test_directory_machine.py covers random event orders.
"""

import itertools
from collections.abc import Iterator

import pytest

from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.types import (
    Command,
    DeleteSpilled,
    FreeExtent,
    Locate,
    NotifyOrphaned,
    Restore,
    Unreferenced,
)
from zray.protocol import outcome
from zray.protocol.ids import object_id

OWNER, FRIEND, WORKER = b"an-owner", b"a-friend", b"a-worker"
X, Y = object_id(OWNER, 1), object_id(OWNER, 2)
PLAIN, LOST, DEAD = b"\x80plain", b"\x02lost", b"\x02dead"


class Objects:
    """An object directory with three processes and helpers to read its commands."""

    def __init__(self) -> None:
        self.directory = ObjectDirectory()
        self.directory.lost_outcome = LOST
        self.directory.owner_died_outcome = DEAD
        for process in (OWNER, FRIEND, WORKER):
            self.directory.process_joined(process)

    def share(
        self, identity: bytes, found: bytes | None = PLAIN, contained: list[bytes] | None = None
    ) -> None:
        self.directory.share(OWNER, identity, found, contained or [], first=True)

    def register(self, identity: bytes, offset: int, contained: list[bytes] | None = None) -> None:
        self.directory.register(WORKER, identity, offset, 100, contained or [], OWNER)

    def release(self, process: bytes, *identities: bytes) -> None:
        self.directory.release(process, [(identity, 1) for identity in identities], [])

    def give_up(self, *identities: bytes) -> None:
        self.directory.release(OWNER, [], list(identities))

    def commands(self) -> list[Command]:
        commands, self.directory.commands = self.directory.commands, []
        return commands


@pytest.fixture
def objects() -> Iterator[Objects]:
    made = Objects()
    yield made
    made.directory.check()


def test_an_object_lives_as_long_as_any_process_references_it(objects: Objects) -> None:
    objects.share(X)
    objects.directory.add_refs(FRIEND, [X])
    objects.release(OWNER, X)
    assert X in objects.directory.entries
    objects.release(FRIEND, X)
    assert not objects.directory.entries


def test_a_waiter_is_notified_when_the_result_is_published(objects: Objects) -> None:
    objects.share(X, None)
    objects.directory.add_refs(FRIEND, [X])
    objects.directory.locate(FRIEND, [X])
    assert objects.commands() == []
    objects.directory.share(OWNER, X, PLAIN, [], first=False)
    assert objects.commands() == [Locate(FRIEND, X, PLAIN)]


def test_publishing_after_an_early_release_adds_no_reference(objects: Objects) -> None:
    """Regression (simulation seed 11): the result was kept until the owner exited."""
    objects.share(X, None)
    objects.directory.add_refs(FRIEND, [X])
    objects.release(OWNER, X)
    objects.directory.share(OWNER, X, PLAIN, [], first=False)
    objects.release(FRIEND, X)
    assert not objects.directory.entries
    objects.directory.share(OWNER, X, PLAIN, [], first=False)
    assert not objects.directory.entries, "no process can read the object any more"


def test_a_result_is_kept_until_its_owner_releases_it(objects: Objects) -> None:
    objects.register(X, 4096)
    assert objects.directory.entries[X].pinned == {OWNER}
    objects.give_up(X)
    assert objects.commands() == [FreeExtent(4096)]


def test_one_release_frees_both_extents_of_a_result_that_was_produced_twice(
    objects: Objects,
) -> None:
    """A crash may lose the report of either execution, so both extents stay until the release."""
    objects.register(X, 4096)
    objects.register(X, 8192)
    assert objects.commands() == []
    objects.give_up(X)
    assert objects.commands() == [FreeExtent(4096), FreeExtent(8192)]
    objects.give_up(X)
    assert objects.commands() == []


def test_a_result_in_flight_keeps_its_nested_references_alive(objects: Objects) -> None:
    objects.directory.share(WORKER, Y, PLAIN, [], first=True)
    objects.directory.register_inline_result(WORKER, X, [Y])
    objects.release(WORKER, Y)
    assert Y in objects.directory.entries
    objects.give_up(X)
    assert not objects.directory.entries


def test_a_chain_of_nested_objects_is_freed_at_once(objects: Objects) -> None:
    chain = [object_id(OWNER, number) for number in range(1, 6)]
    objects.share(chain[0])
    for inner, outer in itertools.pairwise(chain):
        objects.share(outer, PLAIN, [inner])
        objects.release(OWNER, inner)
    assert len(objects.directory.entries) == 5
    objects.release(OWNER, chain[-1])
    assert not objects.directory.entries


def test_a_new_reference_does_not_revive_a_freed_object(objects: Objects) -> None:
    """Regression (simulation seed 159): a second execution waited forever for a freed object."""
    objects.directory.add_refs(FRIEND, [X])
    assert not objects.directory.knows([X])
    objects.directory.locate(FRIEND, [X])
    assert objects.commands() == [Locate(FRIEND, X, LOST)]
    assert objects.directory.add_refs_and_locate(WORKER, [X]) == [(X, None)]


def test_an_unpublished_object_of_a_dead_owner_is_lost(objects: Objects) -> None:
    objects.share(X, None)
    objects.directory.add_refs(FRIEND, [X])
    objects.directory.locate(FRIEND, [X])
    objects.directory.process_died(OWNER)
    assert objects.commands() == [Locate(FRIEND, X, DEAD)]


def test_a_dead_process_holds_no_references(objects: Objects) -> None:
    objects.register(X, 4096)
    objects.directory.process_died(OWNER)
    assert objects.commands() == [FreeExtent(4096)]
    objects.register(Y, 8192)
    assert objects.commands() == [FreeExtent(8192)], "the object's owner is dead"


def test_an_actor_without_handles_is_reported(objects: Objects) -> None:
    objects.directory.actor_created(OWNER, X)
    objects.directory.add_refs(FRIEND, [X])
    objects.release(OWNER, X)
    assert objects.commands() == []
    objects.directory.process_died(FRIEND)
    assert objects.commands() == [Unreferenced(X)]


def test_an_actor_whose_creator_is_already_dead_is_not_kept(objects: Objects) -> None:
    objects.directory.process_died(OWNER)
    objects.directory.actor_created(OWNER, X)
    assert objects.commands() == [Unreferenced(X)]
    assert X not in objects.directory.entries


def test_a_mapped_object_is_not_spilled(objects: Objects) -> None:
    objects.register(X, 4096)
    assert not objects.directory.spilled(X, "file")
    objects.directory.unpinned(OWNER, [X])
    assert objects.directory.spilled(X, "file")
    assert objects.commands() == [FreeExtent(4096)]


def test_a_spilled_object_is_restored_on_request(objects: Objects) -> None:
    objects.register(X, 4096)
    objects.directory.unpinned(OWNER, [X])
    objects.directory.spilled(X, "file")
    objects.commands()
    objects.directory.locate(OWNER, [X])
    assert objects.commands() == [Restore(X)]
    assert objects.directory.restored(X, 8192)
    assert objects.commands() == [
        DeleteSpilled(X, "file"),
        Locate(OWNER, X, outcome.stored(8192, 100)),
    ]
    assert not objects.directory.spilled(X, "file"), "a reader already has the object's location"


def test_a_spill_or_restore_of_a_freed_object_is_rejected(objects: Objects) -> None:
    objects.register(X, 4096)
    objects.give_up(X)
    assert not objects.directory.spilled(X, "file")
    assert not objects.directory.restored(X, 8192)


def test_an_owner_is_notified_of_the_orphaned_results_of_a_dead_worker(objects: Objects) -> None:
    """Regression (simulation seed 11386): this worker's report was lost after the first one
    arrived.
    """
    objects.register(X, 4096)
    objects.register(Y, 8192)
    objects.give_up(X)
    objects.register(X, 12288)
    objects.directory.share(WORKER, object_id(WORKER, 1), PLAIN, [], first=True)
    objects.commands()
    objects.directory.process_died(WORKER)
    assert objects.commands() == [NotifyOrphaned(OWNER, [Y, X])]
    objects.directory.process_died(FRIEND)
    assert objects.commands() == []


def test_a_result_that_another_worker_has_reproduced_is_orphaned_only_when_that_one_dies(
    objects: Objects,
) -> None:
    objects.register(X, 4096)
    objects.directory.register(FRIEND, X, 8192, 100, [], OWNER)
    objects.directory.process_died(WORKER)
    assert objects.commands() == []
    objects.directory.process_died(FRIEND)
    assert objects.commands() == [NotifyOrphaned(OWNER, [X])]


def test_released_results_are_not_reported_as_orphaned(objects: Objects) -> None:
    objects.register(X, 4096)
    objects.directory.add_refs(FRIEND, [X])
    objects.give_up(X)
    objects.directory.process_died(WORKER)
    assert objects.commands() == []


def test_a_result_that_is_stored_after_its_callers_death_replaces_the_error():
    """A journaled actor answers the repeat of that call with this object."""
    objects = Objects()
    directory = objects.directory
    objects.share(X, None)
    directory.add_refs(FRIEND, [X])
    directory.process_died(OWNER)
    assert directory.entries[X].outcome == DEAD
    directory.register(WORKER, X, 4096, 100, [], OWNER)
    assert directory.entries[X].outcome == outcome.stored(4096, 100)
    directory.check()
