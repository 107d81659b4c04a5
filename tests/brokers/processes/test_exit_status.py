"""Tests reading a driver's exit status from the kernel, whether or not it has been reaped."""

import select
import subprocess
import time
from collections.abc import Iterator

import pytest

from tests.kernel import EXPOSES_EXIT_STATUS
from zray.brokers.processes.exit_status import DriverExits
from zray.brokers.processes.loop import Loop
from zray.net.wakeup_fd import WakeupFd

DRIVER = b"driver.."


@pytest.fixture
def loop() -> Iterator[Loop]:
    wake = WakeupFd()
    made = Loop(select.epoll(), wake, time.monotonic())
    yield made
    made.close()
    wake.close()


def ends(loop: Loop, status: int, *, is_reaped: bool) -> list[int | None]:
    """Return the reported exit codes for a process that exits with the given status."""
    exits, told = DriverExits(loop), list[int | None]()
    with subprocess.Popen(
        ["sh", "-c", f"read line; exit {status}"], stdin=subprocess.PIPE
    ) as child:
        exits.watch(DRIVER, child.pid)
        exits.when_exited(DRIVER, told.append)
        assert not loop.poll(0)
        assert child.stdin is not None
        child.stdin.close()
        if is_reaped:
            child.wait()
        loop.run_callbacks(loop.poll(10))
    return told


@pytest.mark.parametrize("is_reaped", [True, False])
@pytest.mark.parametrize("status", [0, 3])
def test_the_exit_code_of_a_driver_is_reported(loop: Loop, status: int, is_reaped: bool) -> None:
    is_known = EXPOSES_EXIT_STATUS or not is_reaped
    assert ends(loop, status, is_reaped=is_reaped) == [status if is_known else None]


def test_a_driver_that_outlives_its_node_has_no_exit_code(loop: Loop) -> None:
    exits, told = DriverExits(loop), list[int | None]()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        exits.watch(DRIVER, child.pid)
        exits.when_exited(DRIVER, told.append)
        exits.close()
        child.kill()
    assert told == [None]


def test_a_driver_that_could_not_be_watched_has_no_exit_code(loop: Loop) -> None:
    exits, told = DriverExits(loop), list[int | None]()
    exits.when_exited(DRIVER, told.append)
    assert told == [None]
