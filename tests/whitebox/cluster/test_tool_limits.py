"""Tests the limits of the executor, the timeline and the dashboard, on a real node."""

import numpy as np
import pytest

import zray
from tests.cluster.test_util_executor import executor
from tests.waiting import wait_until
from zray.client import global_state
from zray.dashboard.poller import Poller

__all__ = ["executor"]  # Fixtures.

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.reaches("util.executor._NAMES_MAX", 1)
@pytest.mark.reaches("util.executor._COLLECT_MAX", 1)
def test_an_executor_runs_all_calls_beyond_its_names_and_its_step(executor):
    futures = [executor.submit(each, -n) for n in range(200) for each in (abs, int)]
    assert [each.result(30) for each in futures] == [m for n in range(200) for m in (n, -n)]


@pytest.mark.reaches("util.timeline._EVENTS_MAX", 1)
def test_a_cut_timeline_says_so():
    for name in "abc":
        zray.get(zray.remote(lambda: 1).options(name=name).remote())
    assert [each["cat"] for each in zray.timeline() if each.get("s") == "g"] == ["missing"]


@pytest.mark.reaches("dashboard.poller.ROWS_MAX", 1)
@pytest.mark.reaches("dashboard.poller.ERRORS_MAX", 1)
@pytest.mark.reaches("dashboard.poller.OBJECTS_MAX", 1)
@pytest.mark.reaches("dashboard.poller.EVENTS_MAX", 1)
def test_the_dashboard_knows_which_tables_are_cut():
    @zray.remote(num_cpus=0)
    class Idle:
        def ping(self):
            return 1

    actors = [Idle.remote() for _ in range(2)]
    zray.get([each.ping.remote() for each in actors])
    objects = [zray.remote(lambda: np.zeros(1_000_000)).remote() for _ in range(2)]
    zray.wait(objects, num_returns=2)
    poller = Poller(global_state.runtime().connection.directory, 30.0)

    tables = "actors", "errors", "objects"

    def cut_results():
        for name in "ab":
            with pytest.raises(ZeroDivisionError):
                zray.get(zray.remote(lambda: 1 / 0).options(name=name).remote())
        results = poller.poll()
        is_cut = all(results[table]["is_truncated"] for table in tables)
        return is_cut and results["events"]["left_out"] and results

    try:
        results = wait_until(cut_results, 30, interval_s=0.1)
    finally:
        poller.close()
    assert [len(results[table]["rows"]) for table in tables] == [1, 1, 1]
