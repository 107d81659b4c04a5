"""Faults of the outside: calls to the kernel that fail, in processes that a test starts.

What    Faults makes the environment for such processes; fail() says which of their calls fail from
        now on, heal() that none does. It reaches what Python code calls and what C code does, LMDB
        and libzmq among them, at any moment of a process that runs already::

            def test_a_full_disk(faults):
                with zray.init(num_cpus=1):  # or a process with faults.env
                    faults.fail("write", "room", error=errno.ENOSPC, under=folder)
                    ...  # what must hold while the disk is full
                    faults.heal()

Never   fails a call of the test's own process.
"""

from __future__ import annotations

import mmap
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

CALLS = {
    "open": 1,
    "write": 2,
    "sync": 4,
    "map": 8,
    "room": 16,
    "name": 32,
    "socket": 64,
    "fork": 128,
    "read": 256,
    "accept": 512,
    "connect": 1024,
    "send": 2048,
    "receive": 4096,
    "watch": 8192,
    "wait": 16384,
    "thread": 32768,
}
"""Kinds of calls. room: ftruncate, fallocate; name: rename, unlink, mkdir; socket: all that makes
descriptors but open and accept; send and receive: of sockets; watch: what an epoll is made and told
by; wait: epoll_wait and poll; map: of files, for without memory of its own Python can't even tell
that a thread has not started. (libzmq ends its process where accept() finds none left, so a node
keeps some in reserve: zray/net/fds.py.) A call that the C library makes for itself is none.
"""

ALWAYS = 1 << 60
_PAGE = struct.Struct("=4i4q256s64s")
_COUNTS = struct.Struct("=2q")
_COUNTS_AT = struct.calcsize("=4i2q")


class Faults:
    """Which calls fail; one for a test.

    Args:
        folder: for the shared page and the library.
        every: whether steps() leaves none out.
    """

    def __init__(self, folder: Path, *, every: bool = False) -> None:
        self._every = every
        library, page = _built(folder), folder / "faults.page"
        page.write_bytes(bytes(mmap.PAGESIZE))
        with page.open("r+b") as file:
            self._page = mmap.mmap(file.fileno(), mmap.PAGESIZE)
        self.env = {"LD_PRELOAD": str(library), "FAULTS_PAGE": str(page)}
        """For the processes whose calls are to fail, and all that they start."""

    def steps(self, count: int) -> Iterator[int]:
        """Yield how many calls are to succeed before one fails: 0, 1, 2, 3, 5, 8, and so on.

        With --every-fault it is each number below count.
        """
        step, last = 0, 1
        while step < count:
            yield step
            step, last = step + (1 if self._every else last), step or 1

    def fail(
        self,
        *calls: str,
        error: int = 0,
        under: str | Path = "",
        program: str = "",
        pid: int = 0,
        skip: int = 0,
        count: int = ALWAYS,
        delay_s: float = 0.0,
    ) -> None:
        """Let calls fail from now on, and no others.

        Args:
            calls: their kinds, see CALLS.
            error: an errno; 0: they succeed, after `delay_s`.
            under: only what is about files whose paths begin so. Without it writes to sockets and
                pipes fail as well.
            program: only in processes whose command line has this: "brokers node", "brokers gcs",
                "actors zygote" (and the workers, which are forked from it).
            pid: only in this process.
            skip: so many succeed before the first that fails.
            count: so many fail.
            delay_s: each takes so much longer.
        """
        self.heal()
        kinds = sum(CALLS[call] for call in calls)
        fields = (error, pid, round(delay_s * 1000), skip, count, 0, 0)
        text = (os.fsencode(under), program.encode())
        packed = _PAGE.pack(0, *fields, *text)
        self._page[4 : len(packed)] = packed[4:]
        self._page[:4] = kinds.to_bytes(4, "little")  # Last: from here on it is true.

    def heal(self) -> None:
        """Let every call succeed again; the counts stay until the next fail()."""
        self._page[:4] = bytes(4)

    @contextmanager
    def failing(self, *calls: str, **how: object) -> Iterator[None]:
        """Let calls fail in a block; the arguments are those of fail()."""
        self.fail(*calls, **how)  # type: ignore[arg-type]
        try:
            yield
        finally:
            self.heal()

    @property
    def seen(self) -> int:
        """How many calls fitted since the last fail(), the failed ones among them."""
        return int(_COUNTS.unpack_from(self._page, _COUNTS_AT)[0])

    @property
    def failed(self) -> int:
        """How many of them have failed."""
        return int(_COUNTS.unpack_from(self._page, _COUNTS_AT)[1])


def _built(folder: Path) -> Path:
    """Return the library to preload, built once a folder; skips the test where that can't be."""
    compiler = shutil.which("cc")
    if compiler is None or os.uname().sysname != "Linux":
        pytest.skip("faults are injected by a preloaded library: that needs Linux and cc")
    library = folder / "calls.so"
    if not library.exists():
        source = Path(__file__).with_name("calls.c")
        command = [compiler, "-shared", "-fPIC", "-O1", "-Wall", "-o", str(library), str(source)]
        subprocess.run([*command, "-ldl"], check=True)
    return library
