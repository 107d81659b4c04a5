"""Tests that the zygote pauses real workers when their lease expires and resumes them later."""

import mmap
import os
import signal
import time
from collections.abc import Iterator

import pytest

from tests.waiting import wait_until
from zray.actors.process.lease_fencing import LeaseFencing
from zray.store.lease_table import LeaseTable

FOREVER = float("inf")
STEP_S = 0.001


class Child:
    """A child process that increments a counter in shared memory."""

    def __init__(self) -> None:
        self.shared = mmap.mmap(-1, 8)
        self.count = memoryview(self.shared).cast("Q")
        self.pid = os.fork()
        if self.pid == 0:
            while True:
                self.count[0] += 1
                time.sleep(STEP_S)

    def state(self) -> str:
        with open(f"/proc/{self.pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0]

    def close(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self.count.release()
        self.shared.close()


@pytest.fixture
def child() -> Iterator[Child]:
    made = Child()
    yield made
    made.close()


@pytest.fixture
def tables() -> Iterator[tuple[LeaseTable, LeaseTable]]:
    """Return a node's lease table and the zygote's read-only view of it."""
    ours = LeaseTable.create()
    theirs = LeaseTable(os.dup(ours.read_only_fd), writable=False)
    yield ours, theirs
    ours.close()
    theirs.close()


def test_a_child_is_paused_while_its_lease_is_expired(
    child: Child, tables: tuple[LeaseTable, LeaseTable]
) -> None:
    ours, theirs = tables
    guards = LeaseFencing(theirs)
    assert guards.enforce(0.0) is None
    ours.set_expiry(3, 10.0)
    guards.add(child.pid, 3)
    assert guards.enforce(9.75) == 0.25
    assert child.state() in "SR"
    assert guards.enforce(10.0) is not None
    wait_until(lambda: child.state() == "T")
    seen = child.count[0]
    ours.set_expiry(3, FOREVER)
    assert child.count[0] == seen
    guards.enforce(11.0)
    wait_until(lambda: child.count[0] > seen)


def test_a_child_without_a_granted_lease_is_paused(
    child: Child, tables: tuple[LeaseTable, LeaseTable]
) -> None:
    guards = LeaseFencing(tables[1])
    guards.add(child.pid, 7)
    guards.enforce(time.monotonic())
    wait_until(lambda: child.state() == "T")


def test_an_unbounded_lease_is_still_polled_in_case_it_is_shortened(
    child: Child, tables: tuple[LeaseTable, LeaseTable]
) -> None:
    """A node that has just joined runs actors before it knows its own lease."""
    ours, theirs = tables
    guards = LeaseFencing(theirs)
    ours.set_expiry(0, FOREVER)
    ours.set_expiry(1, FOREVER)
    guards.add(child.pid, 1)
    again_s = guards.enforce(0.0)
    assert again_s is not None
    assert again_s < 1.0
    guards.add(child.pid, 0)
    assert guards.enforce(0.0) is None, "no lease can expire"


def test_a_child_stopped_by_another_process_is_not_resumed(
    child: Child, tables: tuple[LeaseTable, LeaseTable]
) -> None:
    ours, theirs = tables
    ours.set_expiry(1, FOREVER)
    guards = LeaseFencing(theirs)
    guards.add(child.pid, 1)
    os.kill(child.pid, signal.SIGSTOP)
    wait_until(lambda: child.state() == "T")
    guards.enforce(1.0)
    assert child.state() == "T"
    os.kill(child.pid, signal.SIGCONT)


def test_a_child_that_was_reaped_is_not_signalled_again(
    child: Child, tables: tuple[LeaseTable, LeaseTable]
) -> None:
    ours, theirs = tables
    ours.set_expiry(1, 5.0)
    guards = LeaseFencing(theirs)
    guards.add(child.pid, 1)
    guards.forget(child.pid)
    assert guards.enforce(6.0) is None
    assert child.state() in "SR"


def test_the_reader_of_the_table_cannot_write_to_it(tables: tuple[LeaseTable, LeaseTable]) -> None:
    ours, theirs = tables
    ours.set_expiry(0, 1.5)
    assert theirs.expiry(0) == 1.5
    with pytest.raises(TypeError):
        theirs.set_expiry(0, 2.0)
    with pytest.raises(PermissionError):
        mmap.mmap(ours.read_only_fd, 4096, mmap.MAP_SHARED, mmap.PROT_WRITE)
