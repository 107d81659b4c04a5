"""The allocator of the node's shared memory segment. It never touches or moves the memory.

Extents are whole pages of the system's page size, because readers discard their copy-on-write pages
one extent at a time. Each exact size has a LIFO free list, which prefers a block that the same
process had before: that block is still in the process's page tables. The lists are emptied into a
coalescing allocator when it cannot serve a request. Untouched memory is used last, because a first
touch costs ten times as much as a reuse.
"""

from msgspec import Struct

from zray.protocol import knobs

_SEARCH_DEPTH = knobs.tunes(64, tiny=1)
"""The number of free-list entries that are searched for a block of the same process. The search
takes microseconds, and the first touch of another process's pages takes 100. With 8 workers, a
depth of 16 would miss twice as often."""


class Extent(Struct, frozen=True):
    """A range of the segment.

    Attributes:
        offset: the start, in bytes.
        nbytes: the length, which is a multiple of the page size.
        fresh: whether the extent may have pages that are not committed yet.
    """

    offset: int
    nbytes: int
    fresh: bool


class Allocator:
    """The allocator of one segment. Its private offsets and sizes are in pages."""

    def __init__(self, capacity_bytes: int, page_bytes: int) -> None:
        if capacity_bytes <= 0 or capacity_bytes % page_bytes:
            raise ValueError(f"the capacity must be whole pages of {page_bytes} bytes")
        self.capacity_bytes = capacity_bytes
        self._page_bytes = page_bytes
        self.used_bytes = 0
        self._capacity = capacity_bytes // page_bytes
        self._used: dict[int, int] = {}
        self._quick: dict[int, list[int]] = {}
        self._last_user: dict[int, bytes] = {}
        """The process that last got the extent at each start page, while it is used or in a quick
        list."""
        self._blocks = _FreeBlocks()
        # Pages from _frontier on were never allocated. Pages below _committed have memory.
        self._frontier = 0
        self._committed = 0

    @property
    def free_bytes(self) -> int:
        """Return the number of free bytes, however fragmented they are."""
        return self.capacity_bytes - self.used_bytes

    def allocate(
        self, nbytes: int, *, may_grow: bool = True, process: bytes = b""
    ) -> Extent | None:
        """Allocate at least `nbytes`. Return None if no free block is large enough.

        Args:
            may_grow: whether the extent may include memory that has never been touched.
            process: the process that will write to the extent, or b"" if that is unknown.
        """
        if nbytes <= 0:
            raise ValueError(f"cannot allocate {nbytes} bytes")
        pages = -(-nbytes // self._page_bytes)
        quick = self._quick.get(pages)
        if quick:
            return self._mark_used(self._take_quick(quick, process), pages, process)
        start = self._blocks.take(pages)
        if start is None and self._quick:
            self._empty_quick_lists()
            start = self._blocks.take(pages)
        if start is None:
            start = self._take_frontier(pages, may_grow)
        return None if start is None else self._mark_used(start, pages, process)

    def free(self, offset: int) -> int:
        """Free an extent and return its length in bytes.

        Raises:
            ValueError: no extent is allocated at `offset`, for example after a double free.
        """
        start, within = divmod(offset, self._page_bytes)
        pages = 0 if within else self._used.pop(start, 0)
        if not pages:
            raise ValueError(f"no extent is handed out at {offset}: it was freed before")
        self.used_bytes -= pages * self._page_bytes
        self._quick.setdefault(pages, []).append(start)
        return pages * self._page_bytes

    def prefaulted(self, nbytes: int) -> None:
        """Record that the first `nbytes` are committed, so that extents there are not fresh."""
        self._committed = max(self._committed, min(nbytes // self._page_bytes, self._capacity))

    def check(self) -> None:
        """Assert that each page below the frontier is in exactly one used, quick or free block."""
        self._blocks.check()
        blocks = [(start, pages, "used") for start, pages in self._used.items()]
        for pages, starts in self._quick.items():
            blocks += [(start, pages, "quick") for start in starts]
        blocks += [(start, pages, "free") for start, pages in self._blocks.items()]
        end, before = 0, ""
        for start, pages, kind in sorted(blocks):
            assert start == end, f"pages {end} to {start} are lost or in two blocks"
            assert pages > 0, f"an empty block at {start}"
            assert (kind, before) != ("free", "free"), (
                f"adjacent free blocks at {start} were not coalesced"
            )
            end, before = start + pages, kind
        assert end == self._frontier <= self._capacity
        assert len(self._last_user) == len(blocks) - len(self._blocks.items())
        assert self.used_bytes == sum(self._used.values()) * self._page_bytes
        assert 0 <= self._committed <= self._capacity

    # -- internals -------------------------------------------------------------------------------

    def _take_quick(self, quick: list[int], process: bytes) -> int:
        last_user = self._last_user
        if last_user[quick[-1]] != process:
            for at in range(len(quick) - 2, max(-1, len(quick) - _SEARCH_DEPTH - 1), -1):
                if last_user[quick[at]] == process:
                    return quick.pop(at)
        return quick.pop()

    def _mark_used(self, start: int, pages: int, process: bytes) -> Extent:
        self._used[start] = pages
        self._last_user[start] = process
        nbytes = pages * self._page_bytes
        self.used_bytes += nbytes
        fresh = start + pages > self._committed
        if fresh:
            self._committed = start + pages
        return Extent(start * self._page_bytes, nbytes, fresh)

    def _take_frontier(self, pages: int, may_grow: bool) -> int | None:
        """Allocate from unused memory, starting with the free block that adjoins the frontier."""
        tail = self._blocks.ending_at(self._frontier)
        start = self._frontier - tail
        if start + pages > (self._capacity if may_grow else self._committed):
            return None
        if tail:
            self._blocks.remove(start, tail)
        self._frontier = start + pages
        return start

    def _empty_quick_lists(self) -> None:
        """Coalesce the blocks in the quick lists. The amortized cost is one step for each free."""
        for pages, starts in self._quick.items():
            for start in starts:
                del self._last_user[start]
                self._blocks.add(start, pages)
        self._quick.clear()


class _FreeBlocks:
    """Coalesced free blocks in segregated bins, with four bins for each power of two."""

    def __init__(self) -> None:
        self._pages_at: dict[int, int] = {}
        self._start_before: dict[int, int] = {}
        self._bins: dict[int, dict[int, int]] = {}
        self._nonempty_bins = 0  # Bit b is set if bin b has a block.

    def items(self) -> list[tuple[int, int]]:
        """Return (start, pages) of every block."""
        return list(self._pages_at.items())

    def ending_at(self, end: int) -> int:
        """Return the size in pages of the block that ends at `end`, or 0 if there is none."""
        start = self._start_before.get(end)
        return 0 if start is None else end - start

    def add(self, start: int, pages: int) -> None:
        """Add a block and merge it with its free neighbours."""
        after = self._pages_at.get(start + pages)
        if after is not None:
            self.remove(start + pages, after)
            pages += after
        before = self._start_before.get(start)
        if before is not None:
            self.remove(before, start - before)
            pages += start - before
            start = before
        self._pages_at[start] = pages
        self._start_before[start + pages] = start
        index = _bin_of(pages)
        self._bins.setdefault(index, {})[start] = pages
        self._nonempty_bins |= 1 << index

    def remove(self, start: int, pages: int) -> None:
        del self._pages_at[start]
        del self._start_before[start + pages]
        index = _bin_of(pages)
        blocks = self._bins[index]
        del blocks[start]
        if not blocks:
            self._nonempty_bins &= ~(1 << index)

    def take(self, pages: int) -> int | None:
        """Cut `pages` from a block that fits well, and return the start; None if none fits."""
        block = self._find(pages)
        if block is None:
            return None
        start, size = block
        self.remove(start, size)
        if size > pages:
            self.add(start + pages, size - pages)
        return start

    def _find(self, pages: int) -> tuple[int, int] | None:
        index = _bin_of(pages)
        for start, size in reversed(self._bins.get(index, {}).items()):
            if size >= pages:  # Blocks of one bin differ by a quarter at most.
                return start, size
        larger = self._nonempty_bins >> (index + 1)
        if not larger:
            return None
        index += (larger & -larger).bit_length()
        return next(reversed(self._bins[index].items()))

    def check(self) -> None:
        """Assert that the three indexes of the blocks agree."""
        seen = 0
        for index, blocks in self._bins.items():
            assert bool(blocks) == bool(self._nonempty_bins >> index & 1), (
                f"bin {index} disagrees with its bit"
            )
            for start, pages in blocks.items():
                assert _bin_of(pages) == index, f"a block of {pages} pages in bin {index}"
                assert self._pages_at[start] == pages, f"the block at {start} has two sizes"
                assert self._start_before[start + pages] == start, (
                    f"the block at {start} is not indexed by its end"
                )
                seen += 1
        assert seen == len(self._pages_at) == len(self._start_before)


def _bin_of(pages: int) -> int:
    """Return the bin for a size. The two bits after the highest select one of four bins."""
    magnitude = pages.bit_length() - 1
    quarter = (pages >> magnitude - 2) & 3 if magnitude >= 2 else (pages << 2 - magnitude) & 3
    return magnitude << 2 | quarter
