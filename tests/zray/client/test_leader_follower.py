"""Tests which follower threads are woken while a leader thread reads."""

import threading
from typing import Any

import pytest

from tests.waiting import wait_until
from zray.client.leader_follower import Followers


class Waiter:
    """A thread that waits as a follower."""

    def __init__(self, turns: Followers, key: Any, over: bool = False) -> None:
        self.woken = False
        self._turns, self._key, self._over = turns, key, over
        self.thread = threading.Thread(target=self._wait, daemon=True)
        before = len(turns.waiting)
        self.thread.start()
        wait_until(lambda: over or len(turns.waiting) == before + 1)

    def _wait(self) -> None:
        self._turns.wait(self._key, 20.0, lambda: self._over)
        self.woken = True


@pytest.fixture
def turns() -> Followers:
    return Followers()


def test_a_result_wakes_its_own_waiters_and_wildcard_waiters(turns: Followers) -> None:
    one, two, any_ = Waiter(turns, 1), Waiter(turns, 2), Waiter(turns, None)
    turns.notify({1: b"here"})
    wait_until(lambda: one.woken and any_.woken)
    assert not two.woken
    assert len(turns.waiting) == 1
    turns.wake_all()
    wait_until(lambda: two.woken)


def test_the_longest_waiting_follower_reads_next(turns: Followers) -> None:
    first, second = Waiter(turns, 1), Waiter(turns, 2)
    turns.promote_next()
    wait_until(lambda: first.woken)
    assert not second.woken
    turns.promote_next()
    wait_until(lambda: second.woken)
    turns.promote_next()  # No follower is left, so this does nothing.
    assert not len(turns.waiting)


def test_a_satisfied_wait_returns_immediately(turns: Followers) -> None:
    waiter = Waiter(turns, 1, over=True)
    wait_until(lambda: waiter.woken)
    assert not len(turns.waiting)


def test_a_wait_times_out(turns: Followers) -> None:
    turns.wait(1, 0.01, lambda: False)
    assert not len(turns.waiting)
