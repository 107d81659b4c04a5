"""Tests the cost of zray.wait() by counting readiness checks and I/O calls."""

import threading

import pytest

import zray
from tests.cluster.programs import double, echo, wait_for
from tests.waiting import wait_until
from zray.client.object_waiter import ObjectWaiter
from zray.client.receiver import Receiver
from zray.client.sender import Sender

pytestmark = pytest.mark.usefixtures("node")
COUNT = 500
OTHERS = 100


@pytest.fixture
def arrived():
    refs = [double.remote(i) for i in range(COUNT)]
    zray.wait(refs, num_returns=COUNT, timeout=20)
    return refs


class Counted:
    """Counts the calls of a method by this thread."""

    def __init__(self, monkeypatch, owner, name):
        self.calls = 0
        self.thread = threading.get_ident()
        method = getattr(owner, name)

        def counting(*args, **kwargs):
            if threading.get_ident() == self.thread:
                self.calls += 1
            return method(*args, **kwargs)

        monkeypatch.setattr(owner, name, counting)


def test_wait_does_no_io_when_a_ref_is_already_ready(arrived, monkeypatch):
    """Regression: each wait did I/O and checked all n refs."""
    waits = Counted(monkeypatch, Receiver, "wait_until")
    flushes = Counted(monkeypatch, Sender, "flush")
    looks = Counted(monkeypatch, ObjectWaiter, "is_ready")
    order, rest = [], list(arrived)
    while rest:
        (ready,), rest = zray.wait(rest)
        order.append(ready)
    assert order == arrived
    assert (waits.calls, flushes.calls) == (0, 0)
    assert looks.calls <= 2 * COUNT


def test_wait_does_not_recheck_all_refs_for_every_message(arrived, monkeypatch, tmp_path):
    late = wait_for.remote(str(tmp_path / "go"))
    looks = Counted(monkeypatch, ObjectWaiter, "is_ready")
    reads = Counted(monkeypatch, Receiver, "_read_one")
    got = []

    def others() -> None:
        # Each result is an unrelated message that the waiting thread reads.
        wait_until(lambda: reads.calls > 0)
        got.extend(zray.get(echo.remote(i), timeout=20) for i in range(OTHERS))
        (tmp_path / "go").touch()

    thread = threading.Thread(target=others)
    thread.start()
    ready, rest = zray.wait([*arrived, late], num_returns=COUNT + 1, timeout=30)
    thread.join()
    assert got == list(range(OTHERS))
    assert (ready, rest) == ([*arrived, late], [])
    assert reads.calls > OTHERS / 10, "the messages were read during the wait"
    assert looks.calls < 5 * COUNT


def test_wait_with_timeout_zero_returns_the_ready_refs_without_blocking(
    arrived, tmp_path, monkeypatch
):
    late = wait_for.remote(str(tmp_path / "go"))
    reads = Counted(monkeypatch, Receiver, "_read_one")
    ready, rest = zray.wait([late, *arrived], num_returns=COUNT + 1, timeout=0)
    assert (ready, rest) == (arrived, [late])
    assert reads.calls == 0, "nothing blocked"
    (tmp_path / "go").touch()
    assert zray.get(late, timeout=20)


def test_a_get_of_one_ref_applies_its_timeout_once(monkeypatch, tmp_path):
    late = wait_for.remote(str(tmp_path / "go"))
    timeouts_s, wait = [], Receiver.wait_until

    def recording(receiver, condition, timeout_s, **options):
        if threading.current_thread() is threading.main_thread():
            timeouts_s.append(timeout_s)
        return wait(receiver, condition, timeout_s, **options)

    monkeypatch.setattr(Receiver, "wait_until", recording)
    with pytest.raises(TimeoutError):
        zray.get(late, timeout=0.1)
    assert 0.05 < sum(timeouts_s) <= 0.1
    (tmp_path / "go").touch()
    zray.get(late)
