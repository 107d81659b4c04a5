"""Tests the threads that call providers."""

import threading

import pytest

from zray.autoscaler.launcher import Launcher


@pytest.mark.reaches("autoscaler.launcher._THREADS", 1)
def test_a_call_waits_for_a_free_thread():
    launcher, goes_on = Launcher(None), threading.Event()
    with launcher._threads:
        launcher._submit(lambda: goes_on.wait(30) and [])
        second = launcher._submit(list)
        assert not second.done()
        goes_on.set()
        assert second.result(30) == []
