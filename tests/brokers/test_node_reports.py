"""A node tells the test suite of each broken invariant, so that CI does not retry the test."""

from types import SimpleNamespace

import pytest

from tests.node_reports import VARIABLE, BrokenInvariantError, NodeReports
from zray.brokers.node_process import _observed_by_tests


def fail():
    raise AssertionError("an object has two owners")


@pytest.fixture
def reports(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path / "nodes"))
    return NodeReports(tmp_path / "nodes")


def test_the_check_at_the_exit_is_reported(reports):
    with _observed_by_tests(SimpleNamespace(check=fail)):
        reports.check()
    with pytest.raises(BrokenInvariantError, match="two owners"):
        reports.check()


def test_an_assertion_that_ends_the_node_is_reported(reports):
    with pytest.raises(AssertionError), _observed_by_tests(SimpleNamespace()):
        fail()
    with pytest.raises(BrokenInvariantError, match="two owners"):
        reports.check()
