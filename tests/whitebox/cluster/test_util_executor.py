"""The tests of tests/cluster/test_util_executor.py that need zray's internals."""

import pytest

from tests.cluster.test_util_executor import executor, wait_for
from zray.util.executor import _Window

__all__ = ["executor"]  # Fixtures.

pytestmark = pytest.mark.usefixtures("node")


def test_a_result_that_is_reported_twice_is_taken_once(executor, tmp_path):
    first = executor.submit(wait_for, tmp_path / "go")
    (key,) = executor._in_flight
    executor._arrived.extend([key, key])
    (tmp_path / "go").touch()
    assert first.result(20) == tmp_path / "go"
    assert executor.submit(abs, -1).result(20) == 1


def test_the_submission_window_grows_for_fast_calls_and_shrinks_for_slow_ones():
    ahead = _Window(2)
    now, counts = 100.0, []
    for took_s in (1.0, 0.001, 0.001, 0.01, 0.05, 1.0, 1.0, 1.0, 1.0):
        now += took_s
        ahead.on_finished(ahead.count, now)
        counts.append(ahead.count)
    assert counts == [4, 16, 64, 256, 256, 64, 16, 4, 4]
