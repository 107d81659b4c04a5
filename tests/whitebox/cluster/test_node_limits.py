"""Tests the metric that counts how often a node has reached its limits."""

import pytest

import zray
from zray.dashboard.metrics import MonotonicCounters, scrape
from zray.state import ask


@pytest.mark.reaches("brokers.actor_manager.recent_names._NAMES_MAX", 1)
def test_the_metrics_count_how_often_the_node_has_reached_a_limit(own_node):
    @zray.remote(num_cpus=0)
    class Named:
        def ping(self):
            return "pong"

    actors = [Named.options(name=name).remote() for name in "abc"]
    assert zray.get([each.ping.remote() for each in actors], timeout=30) == ["pong"] * 3
    text, _media_type = scrape(ask("status")["directory"], MonotonicCounters(), 30.0)
    labels = 'Limit="_NAMES_MAX",Module="zray.brokers.actor_manager.recent_names"'
    assert f"zray_limit_reached_total{{{labels}}} 2.0" in text.decode().splitlines()
