"""Tests the allocator: reuse of warm memory, coalescing and rejection of misuse.

tests/property/test_allocator_machine.py covers random sequences.
"""

import random

import pytest

from zray.brokers.objects.allocator import Allocator, Extent
from zray.store.memfd import PAGE_BYTES

MIB = 1 << 20


def place(extent: Extent | None) -> int:
    assert extent is not None
    return extent.offset


def test_a_process_gets_back_its_own_recently_freed_extent() -> None:
    allocator = Allocator(MIB, PAGE_BYTES)
    mine = place(allocator.allocate(8192, process=b"me"))
    theirs = [place(allocator.allocate(8192, process=b"them")) for _ in range(3)]
    for offset in (mine, *theirs):
        allocator.free(offset)
    allocator.check()
    assert place(allocator.allocate(8192, process=b"me")) == mine
    assert place(allocator.allocate(8192, process=b"me")) == theirs[-1], "the warm extent is reused"
    assert place(allocator.allocate(MIB - 32768, process=b"me"))
    allocator.check()


def test_sizes_are_rounded_up_to_pages() -> None:
    allocator = Allocator(16 * PAGE_BYTES, PAGE_BYTES)
    assert allocator.allocate(1) == Extent(0, PAGE_BYTES, fresh=True)
    assert allocator.allocate(PAGE_BYTES + 1) == Extent(PAGE_BYTES, 2 * PAGE_BYTES, fresh=True)
    assert (allocator.used_bytes, allocator.free_bytes) == (3 * PAGE_BYTES, 13 * PAGE_BYTES)
    allocator.check()


def test_the_most_recently_freed_extent_is_reused_first() -> None:
    allocator = Allocator(MIB, PAGE_BYTES)
    first, second = place(allocator.allocate(8192)), place(allocator.allocate(8192))
    allocator.free(second)
    allocator.free(first)
    assert allocator.allocate(8192) == Extent(first, 8192, fresh=False)
    assert allocator.allocate(8192) == Extent(second, 8192, fresh=False)
    assert allocator.allocate(8192) == Extent(16384, 8192, fresh=True)


def test_used_memory_of_another_size_is_preferred_to_fresh_memory() -> None:
    allocator = Allocator(MIB, PAGE_BYTES)
    offsets = [place(allocator.allocate(PAGE_BYTES)) for _ in range(8)]
    for offset in offsets:
        allocator.free(offset)
    assert allocator.allocate(5 * PAGE_BYTES) == Extent(0, 5 * PAGE_BYTES, fresh=False)
    assert allocator.allocate(3 * PAGE_BYTES) == Extent(5 * PAGE_BYTES, 3 * PAGE_BYTES, fresh=False)
    allocator.check()


def test_a_free_piece_at_the_frontier_is_joined_with_fresh_memory() -> None:
    allocator = Allocator(10 * PAGE_BYTES, PAGE_BYTES)
    allocator.free(place(allocator.allocate(6 * PAGE_BYTES)))
    assert allocator.allocate(10 * PAGE_BYTES) == Extent(0, 10 * PAGE_BYTES, fresh=True)
    assert allocator.allocate(1) is None
    allocator.check()


def test_freed_extents_coalesce_into_one() -> None:
    allocator = Allocator(100 * PAGE_BYTES, PAGE_BYTES)
    offsets = [place(allocator.allocate(PAGE_BYTES * (1 + n % 3))) for n in range(50)]
    random.Random(1).shuffle(offsets)
    for offset in offsets:
        allocator.free(offset)
    assert allocator.allocate(100 * PAGE_BYTES) is not None


def test_an_allocation_needs_a_contiguous_free_range() -> None:
    allocator = Allocator(10 * PAGE_BYTES, PAGE_BYTES)
    offsets = [place(allocator.allocate(PAGE_BYTES)) for _ in range(10)]
    assert allocator.allocate(1) is None
    for index in (1, 2, 3, 5, 6):
        allocator.free(offsets[index])
    assert allocator.allocate(4 * PAGE_BYTES) is None
    assert place(allocator.allocate(3 * PAGE_BYTES)) == offsets[1]


@pytest.mark.parametrize("offset", [0, 1, PAGE_BYTES, 2 * PAGE_BYTES, -PAGE_BYTES])
def test_an_unallocated_offset_cannot_be_freed(offset: int) -> None:
    allocator = Allocator(MIB, PAGE_BYTES)
    taken = place(allocator.allocate(3 * PAGE_BYTES))
    allocator.free(taken)
    with pytest.raises(ValueError, match="freed before"):
        allocator.free(offset)
    allocator.check()


def test_prefaulted_memory_is_not_fresh() -> None:
    allocator = Allocator(MIB, PAGE_BYTES)
    allocator.prefaulted(4 * PAGE_BYTES)
    assert allocator.allocate(3 * PAGE_BYTES) == Extent(0, 3 * PAGE_BYTES, fresh=False)
    assert allocator.allocate(2 * PAGE_BYTES) == Extent(3 * PAGE_BYTES, 2 * PAGE_BYTES, fresh=True)
    allocator.prefaulted(PAGE_BYTES)
    allocator.check()


@pytest.mark.parametrize("capacity_bytes", [0, -PAGE_BYTES, 5000])
def test_a_capacity_must_be_whole_pages(capacity_bytes: int) -> None:
    with pytest.raises(ValueError, match="whole pages"):
        Allocator(capacity_bytes, PAGE_BYTES)


def test_an_allocation_of_zero_bytes_is_rejected() -> None:
    with pytest.raises(ValueError, match="0 bytes"):
        Allocator(MIB, PAGE_BYTES).allocate(0)


def test_random_lifetimes_fill_over_seventy_percent_before_one_fails() -> None:
    allocator = Allocator(1 << 30, PAGE_BYTES)
    draw = random.Random(2)
    live: list[Extent] = []
    target = 0.5
    for step in range(100_000):
        nbytes = min(int(draw.lognormvariate(13, 1.5)) + PAGE_BYTES, 16 << 20)
        while allocator.used_bytes + nbytes > target * (1 << 30):
            index = draw.randrange(len(live))
            live[index], live[-1] = live[-1], live[index]
            allocator.free(live.pop().offset)
        extent = allocator.allocate(nbytes)
        if extent is None:
            break
        live.append(extent)
        if step % 500 == 0:
            target += 0.02
    assert allocator.used_bytes > 0.7 * (1 << 30)
    allocator.check()


def test_an_allocation_that_may_not_grow_the_store_uses_only_warm_memory() -> None:
    allocator = Allocator(8 * PAGE_BYTES, PAGE_BYTES)
    assert allocator.allocate(PAGE_BYTES, may_grow=False) is None
    first = allocator.allocate(3 * PAGE_BYTES)
    assert first is not None
    assert allocator.allocate(PAGE_BYTES, may_grow=False) is None
    allocator.free(first.offset)
    again = allocator.allocate(2 * PAGE_BYTES, may_grow=False)
    assert again == Extent(0, 2 * PAGE_BYTES, fresh=False)
    allocator.prefaulted(5 * PAGE_BYTES)
    more = allocator.allocate(3 * PAGE_BYTES, may_grow=False)
    assert more == Extent(2 * PAGE_BYTES, 3 * PAGE_BYTES, fresh=False)
    assert allocator.allocate(PAGE_BYTES, may_grow=False) is None
    allocator.check()
