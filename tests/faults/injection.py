"""Injects system call failures into child processes through an LD_PRELOAD library.

fail() selects the calls that fail from now on, and heal() ends the failures. A shared page controls
the library (calls.c), so this works on running processes and on C code such as LMDB and libzmq. The
test's own process is not affected::

    def test_a_full_disk(faults):
        with zray.init(num_cpus=1):  # or a process with faults.env
            faults.fail("write", "room", error=errno.ENOSPC, under=folder)
            ...  # assertions while the disk is full
            faults.heal()
"""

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
"""The kinds of calls.

"room" is ftruncate and fallocate; "name" is rename, unlink and mkdir; "socket" is every call other
than open and accept that creates a descriptor; "send" and "receive" are socket I/O; "watch" creates
or changes an epoll; "wait" is epoll_wait and poll. "map" covers only files, because without
anonymous memory Python cannot even report that a thread failed to start.

Calls within the C library are not intercepted. libzmq aborts if accept() runs out of descriptors,
so a node keeps some in reserve (zray/net/fds.py).
"""

ALWAYS = 1 << 60
_PAGE = struct.Struct("=4i4q256s64s")
_COUNTS = struct.Struct("=2q")
_COUNTS_AT = struct.calcsize("=4i2q")


class Faults:
    """The fault injector of one test.

    Args:
        folder: the directory for the shared page and the library.
        every: whether steps() yields every number instead of a sample.
    """

    def __init__(self, folder: Path, *, every: bool = False) -> None:
        self._every = every
        library, page = _built(folder), folder / "faults.page"
        page.write_bytes(bytes(mmap.PAGESIZE))
        with page.open("r+b") as file:
            self._page = mmap.mmap(file.fileno(), mmap.PAGESIZE)
        self.env = {"LD_PRELOAD": str(library), "FAULTS_PAGE": str(page)}
        """The environment for the processes whose calls should fail. Their children inherit it."""

    def steps(self, count: int) -> Iterator[int]:
        """Yield the numbers of calls to let through before one fails: 0, 1, 2, 3, 5, 8, ...

        With --every-fault, yield every number below `count`.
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
        """Make the matching calls fail from now on, in place of any earlier selection.

        Args:
            calls: the kinds of calls; see CALLS.
            error: the errno, or 0 to let the calls succeed after `delay_s`.
            under: a path prefix to match. Without it, writes to sockets and pipes fail too.
            program: a substring of the command line to match: "brokers node", "brokers gcs", or
                "actors zygote" (which includes the workers).
            pid: the only process to match.
            skip: the number of matching calls that succeed first.
            count: the number of calls that fail.
            delay_s: the delay added to each affected call.
        """
        self.heal()
        kinds = sum(CALLS[call] for call in calls)
        fields = (error, pid, round(delay_s * 1000), skip, count, 0, 0)
        text = (os.fsencode(under), program.encode())
        packed = _PAGE.pack(0, *fields, *text)
        self._page[4 : len(packed)] = packed[4:]
        self._page[:4] = kinds.to_bytes(4, "little")  # Written last, because it enables the fault.

    def heal(self) -> None:
        """Let every call succeed again. The counts remain until the next fail()."""
        self._page[:4] = bytes(4)

    @contextmanager
    def failing(self, *calls: str, **how: object) -> Iterator[None]:
        """Make calls fail within a block. The arguments are those of fail()."""
        self.fail(*calls, **how)  # type: ignore[arg-type]
        try:
            yield
        finally:
            self.heal()

    @property
    def seen(self) -> int:
        """The number of matching calls since the last fail(), including the failed ones."""
        return int(_COUNTS.unpack_from(self._page, _COUNTS_AT)[0])

    @property
    def failed(self) -> int:
        """The number of calls that have failed since the last fail()."""
        return int(_COUNTS.unpack_from(self._page, _COUNTS_AT)[1])


def _built(folder: Path) -> Path:
    """Build the preload library once per directory, or skip the test if that is impossible."""
    compiler = shutil.which("cc")
    if compiler is None or os.uname().sysname != "Linux":
        pytest.skip("fault injection preloads a library, which needs Linux and cc")
    library = folder / "calls.so"
    if not library.exists():
        source = Path(__file__).with_name("calls.c")
        command = [compiler, "-shared", "-fPIC", "-O1", "-Wall", "-o", str(library), str(source)]
        subprocess.run([*command, "-ldl"], check=True)
    return library
