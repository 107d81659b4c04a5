"""Tests that the status and the metrics count the calls that overloaded actors shed."""

import re

import pytest

from tests.cluster.test_overload import Plain, actor, overload
from tests.waiting import wait_until
from zray.cli.status import status
from zray.dashboard.metrics import MonotonicCounters, scrape
from zray.state import ask

pytestmark = pytest.mark.usefixtures("node")


def test_the_status_and_the_metrics_count_shed_calls(capsys):
    overload(actor(Plain)(), "work", 1)
    wait_until(lambda: ask("status")["calls_shed"])
    directory = ask("status")["directory"]
    status(directory, as_json=False)
    assert re.search(r"calls shed: [1-9]", capsys.readouterr().out)
    text, _media_type = scrape(directory, MonotonicCounters(), 60.0)
    assert re.search(rb"^zray_calls_shed_total [1-9]", text, re.M)
