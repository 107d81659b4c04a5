"""Simulated shared memory and spill files for the real object store and allocator.

Extents and spill files are dict entries, and the spill thread's jobs are events. Freeing an extent
removes its entry, which exposes any use after free.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zray import errors
from zray.brokers.objects.allocator import Allocator

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World


@dataclass(frozen=True, slots=True)
class View:
    """A range of a node's memory, which the transfer thread reads or writes."""

    memory: dict[int, bytes]
    offset: int
    nbytes: int

    def __bytes__(self) -> bytes:
        assert self.offset in self.memory, "a chunk was sent from a freed extent"
        return self.memory[self.offset]

    def __setitem__(self, _all: slice, data: bytes) -> None:
        self.memory[self.offset] = data


class SimAvailableMemory:
    """A machine that never runs out of memory."""

    def shortage(self, _nbytes: int, *, reserves: int = 1) -> str:
        """Report no memory pressure."""
        del reserves
        return ""

    def headrooms(self) -> tuple[()]:
        """Report no memory limits."""
        return ()


class SimDisk:
    """The fallback extents on disk, kept in the same dict as those in memory."""

    path = ""

    def __init__(self, memory: dict[int, bytes]) -> None:
        self.memory = memory

    def free(self, offset: int, _nbytes: int) -> None:
        self.memory.pop(offset, None)


class SimClientLocks:
    """Reports that no dead process still maps the store."""

    def maps_store(self, _process: bytes) -> bool:
        return False


class SimSegment:
    """The shared memory segment, with one dict entry per extent."""

    def __init__(self, node: SimNode, capacity_bytes: int) -> None:
        self.memory = node.memory
        self.capacity_bytes = capacity_bytes
        self.client_locks = SimClientLocks()
        self.available_memory = SimAvailableMemory()
        self.disk = SimDisk(node.memory)

    def fds(self) -> tuple[int, int]:
        return (0, 0)

    def readable(self, offset: int, nbytes: int) -> View:
        return View(self.memory, offset, nbytes)

    def writable(self, offset: int, nbytes: int) -> View:
        return View(self.memory, offset, nbytes)

    def read_copy(self, offset: int, _nbytes: int) -> bytes:
        return self.memory[offset]

    def fill(self, offset: int, _nbytes: int, value: bytes) -> bool:
        self.memory[offset] = bytes(value)
        return True

    def map_all(self) -> None:
        return None

    def commit(self, _offset: int, _nbytes: int) -> None:
        return None

    def prefault(self, _nbytes: int, _on_progress: Callable[[int], None]) -> None:
        return None

    def holes(self, _offset: int, _nbytes: int) -> list[tuple[int, int]]:
        """Report no unbacked ranges."""
        return []


class SimSpill:
    """Spill files in a dict."""

    def __init__(self, memory: dict[int, bytes]) -> None:
        self.memory = memory
        self.files: dict[int, bytes] = {}
        self.count = 0

    @property
    def used_bytes(self) -> int:
        return sum(map(len, self.files.values()))

    def write(self, _identity: bytes, view: View) -> int:
        offset = view.offset
        self.count += 1
        # The extent may have been freed since; the store then discards this file.
        self.files[self.count] = self.memory.get(offset, b"")
        return self.count

    def reserve(self, _nbytes: int) -> None:
        """Do nothing, because the spill disk is never full."""

    def read_into(self, file: int, view: View) -> None:
        if file not in self.files:
            raise errors.ObjectLostError("the spill file is gone")
        self.memory[view.offset] = self.files[file]

    def delete(self, file: int) -> None:
        self.files.pop(file, None)


class SimAllocator(Allocator):
    """The real allocator, which also erases each extent that it frees."""

    def __init__(self, memory: dict[int, bytes], capacity_bytes: int) -> None:
        super().__init__(capacity_bytes, page_bytes=4096)
        self.memory = memory

    def free(self, offset: int) -> int:
        self.memory.pop(offset, None)
        return super().free(offset)


class SimSpillThread:
    """Runs spill jobs as events after a random delay."""

    def __init__(self, world: World) -> None:
        self.world = world

    def run(self, job: Callable[[], None]) -> None:
        self.world.after(self.world.rng.uniform(0.0001, 0.003), "disk", job)

    def close(self) -> None:
        return
