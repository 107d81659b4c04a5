"""Tests the store's memory management: pins, eviction and fallback allocation on disk.

test_spill.py and tests/sim cover spilling itself.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.waiting import wait_until
from zray.brokers.objects.allocator import Extent
from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.spill import SpillStore
from zray.brokers.objects.spill_thread import SpillThread
from zray.brokers.objects.store import Store
from zray.brokers.objects.types import FreeExtent, Restore
from zray.errors import ObjectStoreFullError
from zray.protocol.ids import node_id, object_id, process_id
from zray.protocol.limits import STORE_FULL_WAIT_S
from zray.protocol.outcome import ON_DISK
from zray.store.client_locks import lock_as_client
from zray.store.segment import Segment

OWN, OTHER = node_id(b"ours"), node_id(b"them")
READER = process_id(OWN, b"read")
MB = 1 << 20


class Memory:
    """A 4 MB store with a real object directory."""

    def __init__(self, folder: Path) -> None:
        self.directory = ObjectDirectory(OWN)
        self.directory.process_joined(READER)
        self.directory.node_joined(OTHER)
        self.asked: list[dict[bytes, list[bytes]]] = []
        self.store = Store(
            Segment.create(4 * MB, str(folder / "extents")),
            SpillStore(str(folder)),
            SpillThread(),
            directory=self.directory,
            request_reclaim=lambda: None,
            unpin=self.asked.append,
            wake=lambda: None,
        )

    def allocate(self) -> list[Extent | None]:
        """Request 1 MB and return a list that receives the extent."""
        got: list[Extent | None] = []
        self.store.allocate(OWN, MB, 0.0, lambda extent, _error: got.append(extent))
        return got

    def copy(self, number: int) -> bytes:
        """Pull a remote object for a process that then maps it."""
        identity = object_id(process_id(OTHER, b"made"), number)
        directory = self.directory
        directory.add_refs(READER, [identity])
        directory.locate(READER, [identity])
        directory.on_locate_reply(identity, None, MB, [OTHER])
        (extent,) = self.allocate()
        assert extent is not None
        self.store.registered(extent.offset)
        directory.pulled(identity, extent.offset, MB)
        return identity

    def perform(self) -> None:
        """Run the object directory's commands to free extents."""
        commands, self.directory.commands = self.directory.commands, []
        for command in commands:
            if isinstance(command, FreeExtent):
                self.store.free_extent(command.offset)
        self.store.serve_waiting(0.0)


@pytest.fixture
def memory(tmp_path: Path) -> Iterator[Memory]:
    made = Memory(tmp_path)
    yield made
    made.directory.check()
    made.store.close()


def test_a_pinned_extent_outlives_its_object(memory: Memory) -> None:
    identity = memory.copy(1)
    offset = memory.directory.entries[identity].offset
    memory.store.pin(offset)
    memory.store.pin(offset)
    memory.directory.release(READER, [(identity, 1)], [])
    memory.perform()
    used = memory.store.allocator.used_bytes
    assert used == MB
    memory.store.unpin(offset)
    assert memory.store.allocator.used_bytes == used, "the object is pinned twice"
    memory.store.unpin(offset)
    assert not memory.store.allocator.used_bytes


def test_secondary_copies_are_evicted_without_spilling(memory: Memory) -> None:
    copies = [memory.copy(number) for number in range(4)]
    got = memory.allocate()
    assert memory.asked == [{READER: copies}], "all copies are mapped"
    memory.directory.unpinned(READER, copies)
    memory.store.serve_waiting(1.0)
    memory.perform()
    assert got
    assert not memory.store.spilling
    assert [each for each in copies if memory.directory.entries[each].offset < 0] == copies[:1]


def test_a_pinned_copy_is_not_evicted(memory: Memory) -> None:
    copies = [memory.copy(number) for number in range(4)]
    memory.directory.unpinned(READER, copies)
    memory.store.pin(memory.directory.entries[copies[0]].offset)
    got = memory.allocate()
    memory.perform()
    assert got
    assert [each for each in copies if memory.directory.entries[each].offset < 0] == [copies[1]]
    memory.store.unpin(memory.directory.entries[copies[0]].offset)


def test_the_store_evicts_instead_of_growing_at_the_memory_limit(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    copies = [memory.copy(number) for number in range(2)]
    memory.directory.unpinned(READER, copies)
    monkeypatch.setattr(
        memory.store.segment.available_memory, "shortage", lambda *_, **__: "group x is full"
    )
    memory.store.allocator.prefaulted(0)
    got = memory.allocate()
    memory.perform()
    assert got
    assert [each for each in copies if memory.directory.entries[each].offset < 0] == copies[:1]
    assert memory.store.allocator.used_bytes == 2 * MB


def test_a_store_that_cannot_grow_or_evict_names_the_limit_in_its_error(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        memory.store.segment.available_memory, "shortage", lambda *_, **__: "group x is full"
    )
    memory.store.spill.capacity_bytes = MB // 2
    errors: list[Exception | None] = []
    memory.store.allocate(OWN, MB, 0.0, lambda _extent, error: errors.append(error))
    memory.store.serve_waiting(STORE_FULL_WAIT_S + 1)
    (error,) = errors
    assert isinstance(error, ObjectStoreFullError)
    assert "can't grow: group x is full" in str(error)


def test_an_allocation_falls_back_to_disk_if_objects_in_use_fill_the_store(memory: Memory) -> None:
    """A fallback extent uses no memory, so the store never spills it."""
    for number in range(4):
        memory.copy(number)
    got = [*memory.allocate(), *memory.allocate()]
    assert not got, "the extents may still be returned"
    waiting: list[Extent | None] = []
    memory.store.allocate(OWN, 8 * MB, 0.0, lambda extent, _error: waiting.append(extent))
    memory.store.serve_waiting(STORE_FULL_WAIT_S + 1)
    (large,) = waiting
    assert large is not None
    assert large.offset >= ON_DISK
    segment = memory.store.segment
    segment.commit(large.offset, large.nbytes)
    segment.writable(large.offset, 5)[:] = b"large"
    view = segment.readers.view(large.offset, large.nbytes)
    view[:5] = b"other"
    assert segment.readable(large.offset, 5) == b"large"
    memory.store.freed(OWN, [large.offset])
    assert memory.store.spill.used_bytes == 2 * MB
    assert bytes(view[:5]) == b"other"


def test_the_store_does_not_wait_for_memory_held_by_tasks_that_also_wait_for_memory(
    memory: Memory,
) -> None:
    copies = [memory.copy(number) for number in range(4)]
    directory = memory.directory
    assert not memory.store.is_waiting_for_space(READER), "the request was satisfied"
    spilled = object_id(process_id(OWN, b"made"), 1)
    directory.add_refs(READER, [spilled])
    directory.entry(spilled).file = "on disk"
    directory.entry(spilled).known, directory.entry(spilled).outcome = True, b"\2"
    directory.locate(READER, [spilled])
    (*_others, restore) = directory.commands
    assert isinstance(restore, Restore)
    assert not memory.store.is_waiting_for_space(READER), "no request has waited for space yet"
    got = memory.allocate()
    assert memory.store.is_waiting_for_space(READER)
    memory.store.serve_waiting(0.01)
    assert not got, "clients may still release memory"
    memory.store.serve_waiting(0.1)
    (extent,) = got
    assert extent is not None
    assert extent.offset >= ON_DISK
    directory.release(READER, [(copies[0], 1)], [])
    memory.perform()
    assert memory.allocate()[0] is not None, "memory has free space again"


def test_a_process_that_restores_its_own_object_counts_as_waiting_for_memory(
    memory: Memory,
) -> None:
    directory = memory.directory
    (extent,) = memory.allocate()
    assert extent is not None
    made = object_id(READER, 1)
    directory.register(READER, made, extent.offset, MB, [], READER)
    directory.unpinned(READER, [made])
    assert directory.spilled(made, "on disk")
    assert not directory.is_waiting_for_transfers(READER)
    directory.locate(READER, [made])
    assert directory.is_waiting_for_transfers(READER)
    assert directory.restored(made, extent.offset)
    assert not directory.is_waiting_for_transfers(READER)


def test_freed_disk_space_is_reused_after_the_disk_was_full(memory: Memory) -> None:
    for number in range(4):
        memory.copy(number)
    memory.store.spill.capacity_bytes = MB
    got = memory.allocate()
    memory.store.serve_waiting(0.3)
    (first,) = got
    assert first is not None
    assert first.offset >= ON_DISK
    got = memory.allocate()
    memory.store.serve_waiting(0.3)
    assert not got, "the store is full"
    memory.store.freed(OWN, [first.offset])
    memory.store.serve_waiting(0.4)
    assert got[0] is not None


def test_spare_extents_are_committed(memory: Memory) -> None:
    """A client writes to a spare extent without committing it, so missing memory would raise a
    signal.
    """
    for _ in range(2):
        (extent,) = memory.allocate()
        assert extent is not None
        for offset in [
            *memory.store.lease_spares(OWN, MB),
            *([] if extent.fresh else [extent.offset]),
        ]:
            assert not memory.store.segment.holes(offset, MB)


def test_preallocation_is_limited_to_half_of_the_store(memory: Memory) -> None:
    """The store marks fresh extents, because they are not committed yet."""
    store = memory.store
    warm, fresh = store.lease_ahead(OWN, MB)
    assert len(warm) + len(fresh) == 2
    assert not any(store.segment.holes(offset, MB) for offset in warm)
    assert store.lease_ahead(OWN, MB) == ([], [])
    store.freed(OWN, [*warm, *fresh])
    assert store.allocator.used_bytes == 0


def test_a_fresh_extent_that_is_returned_unused_stays_fresh(memory: Memory) -> None:
    store = memory.store
    _warm, fresh = store.lease_ahead(OWN, MB)
    assert fresh
    store.freed(OWN, fresh)
    warm_again, fresh_again = store.lease_ahead(READER, MB)
    assert set(fresh) <= set(fresh_again)
    assert not any(store.segment.holes(offset, MB) for offset in warm_again)


def test_nothing_is_preallocated_while_an_allocation_is_waiting(memory: Memory) -> None:
    taken = [memory.allocate() for _ in range(5)]
    assert taken[-1] == []
    assert memory.store.lease_ahead(READER, 4096) == ([], [])


def test_an_allocation_falls_back_to_disk_immediately_if_all_holders_are_waiting(
    memory: Memory,
) -> None:
    copies = [memory.copy(number) for number in range(4)]
    got: list[Extent | None] = []
    memory.store.allocate(READER, MB, 0.0, lambda extent, _error: got.append(extent))
    memory.store.serve_waiting(0.001)
    assert not got, "the client may still hold an unused array"
    memory.store.unpinned(READER, [])
    memory.perform()
    (extent,) = got
    assert extent is not None
    assert extent.offset >= ON_DISK
    assert all(memory.directory.entries[each].offset >= 0 for each in copies)


def test_sustained_fallback_allocation_spills_some_old_objects(memory: Memory) -> None:
    """The store picks the oldest unused objects and first asks processes to unpin them."""
    store, directory = memory.store, memory.directory
    made = [object_id(READER, number + 1) for number in range(4)]
    for identity in made:
        (extent,) = memory.allocate()
        assert extent is not None
        directory.register(READER, identity, extent.offset, MB, [], READER)
        store.registered(extent.offset)
    directory.unpinned(READER, [made[1]])
    passed: list[Extent | None] = []
    for number in range(17):
        store.allocate(OWN, MB, number * 0.2, lambda extent, _error: passed.append(extent))
    assert all(extent is not None and extent.offset >= ON_DISK for extent in passed)
    assert len(passed) == 17, "no request waits for the spill"
    assert memory.asked == [{READER: [made[0]]}]
    assert not store.spilling
    for number in range(17, 33):
        store.allocate(OWN, MB, number * 0.2, lambda extent, _error: passed.append(extent))
    assert list(store.spilling) == [made[1]], "the first object is still in use"
    wait_until(lambda: (store.apply_completed(), not store.spilling)[1])
    memory.perform()
    assert [directory.entries[each].file is None for each in made] == [True, False, True, True]
    assert memory.allocate()[0].offset < ON_DISK, "memory has free space again"


def connect(memory: Memory) -> Segment:
    """Attach to the store as a client does."""
    segment = memory.store.segment
    writable, read_only = map(os.dup, segment.fds())
    lock_as_client(read_only, READER)
    return Segment.attach(writable, read_only, segment.capacity_bytes, segment.disk.path)


def lease(memory: Memory, nbytes: int = MB) -> int:
    memory.store.allocate(READER, nbytes, 0.0, lambda _extent, _error: None)
    offset = list(memory.store.leased)[-1]
    memory.store.segment.commit(offset, nbytes)
    return offset


def disconnect(memory: Memory) -> None:
    memory.store.retain_mapped(READER)
    memory.directory.process_died(READER)
    memory.store.process_died(READER)
    memory.perform()


def used_bytes(memory: Memory) -> int:
    return memory.store.statistics()["used_bytes"]


def test_a_disconnected_client_keeps_its_extents_until_it_closes_and_drops_its_views(
    memory: Memory,
) -> None:
    client = connect(memory)
    lease(memory)
    view = client.readers.view(memory.directory.entries[memory.copy(1)].offset, MB)
    disconnect(memory)
    assert used_bytes(memory) == 2 * MB
    client.close()
    assert used_bytes(memory) == MB
    del view
    assert used_bytes(memory) == 0
    assert not memory.store.pins


def test_a_view_of_an_extent_on_disk_keeps_it_after_the_client_has_closed(memory: Memory) -> None:
    client = connect(memory)
    view = client.readers.view(lease(memory, 8 * MB), 8 * MB)
    client.close()
    disconnect(memory)
    assert memory.store.statistics()["spill_bytes"] == 8 * MB
    del view
    assert memory.store.statistics()["spill_bytes"] == 0


def test_a_write_in_progress_at_close_does_not_reach_the_store(memory: Memory) -> None:
    client = connect(memory)
    offset = lease(memory)
    target = client.writable(offset, MB)
    client.close()
    disconnect(memory)
    target[:4] = b"late"
    assert used_bytes(memory) == 0
    assert memory.store.segment.read_copy(offset, 4) == bytes(4)


@pytest.mark.reaches("brokers.objects.store._HOLDERS_SHOWN", 1)
def test_the_error_of_a_full_store_counts_the_holders_that_it_leaves_out(memory: Memory) -> None:
    leases = {at: (bytes([at]), at, False) for at in (1, 3, 2)}
    with patch.object(memory.store, "leased", leases):
        assert "process 03: 3 bytes; and 2 more" in str(memory.store._full_error(MB))
