"""A simulated node's memory and disk under the real store and allocator.

What    Extents are entries of a dict, spill files of another; the spill thread is an event.
Never   decides what is freed, spilled or brought back: the store does.
"""

from __future__ import annotations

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
    """Part of a node's memory, as the bulk thread reads and writes it."""

    memory: dict[int, bytes]
    offset: int
    nbytes: int

    def toreadonly(self) -> View:
        return self


class SimRoom:
    """A machine with memory for everything."""

    def shortage(self, _nbytes: int, *, reserves: int) -> str:
        """Return why there is none: never."""
        del reserves
        return ""

    def headrooms(self) -> tuple[()]:
        """Return what each limit leaves: there is none."""
        return ()


class SimDisk:
    """Extents on disk, as entries of the same memory."""

    path = ""

    def __init__(self, memory: dict[int, bytes]) -> None:
        self.memory = memory

    def free(self, offset: int, _nbytes: int) -> None:
        self.memory.pop(offset, None)


class SimClientLocks:
    """Simulated processes map nothing after their end."""

    def maps_store(self, _process: bytes) -> bool:
        return False


class SimSegment:
    """Extents as entries of the node's memory."""

    def __init__(self, node: SimNode, capacity_bytes: int) -> None:
        self.memory = node.memory
        self.capacity_bytes = capacity_bytes
        self.client_locks = SimClientLocks()
        self.available_memory = SimRoom()
        self.disk = SimDisk(node.memory)

    def fds(self) -> tuple[int, int]:
        return (0, 0)

    def readable(self, offset: int, _nbytes: int) -> int:
        return offset

    def writable(self, offset: int, nbytes: int) -> View:
        return View(self.memory, offset, nbytes)

    def read_copy(self, offset: int, _nbytes: int) -> bytes:
        return self.memory[offset]

    def fill(self, offset: int, _nbytes: int, value: bytes) -> bool:
        self.memory[offset] = value
        return True

    def map_all(self) -> None:
        return None

    def commit(self, _offset: int, _nbytes: int) -> None:
        return None

    def prefault(self, _nbytes: int, _on_progress: Callable[[int], None]) -> None:
        return None

    def holes(self, _offset: int, _nbytes: int) -> list[tuple[int, int]]:
        """Return no part without memory: there is none here."""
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

    def write(self, _identity: bytes, offset: int) -> int:
        self.count += 1
        # Freed meanwhile: what is read then is thrown away.
        self.files[self.count] = self.memory.get(offset, b"")
        return self.count

    def reserve(self, _nbytes: int) -> None:
        """There is disk for everything."""

    def read_into(self, file: int, view: View) -> None:
        if file not in self.files:
            raise errors.ObjectLostError("the spill file is gone")
        self.memory[view.offset] = self.files[file]

    def delete(self, file: int) -> None:
        self.files.pop(file, None)


class SimAllocator(Allocator):
    """The real allocator; what it frees is gone from memory."""

    def __init__(self, memory: dict[int, bytes], capacity_bytes: int) -> None:
        super().__init__(capacity_bytes, page_bytes=4096)
        self.memory = memory

    def free(self, offset: int) -> int:
        self.memory.pop(offset, None)
        return super().free(offset)


class SimSpillThread:
    """Its jobs are events of the world."""

    def __init__(self, world: World) -> None:
        self.world = world

    def run(self, job: Callable[[], None]) -> None:
        self.world.after(self.world.rng.uniform(0.0001, 0.003), "disk", job)
