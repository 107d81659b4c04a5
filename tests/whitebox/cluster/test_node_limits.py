"""Tests limits of a real node, and the metric that counts them."""

import pytest

import zray
from zray.dashboard.metrics import MonotonicCounters, scrape
from zray.errors import NodeDiedError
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


@pytest.mark.reaches("brokers.handlers.commands._FORKS_MAX", 8)
def test_a_node_that_has_used_up_its_worker_ids_stops(own_node):
    @zray.remote(max_calls=1)
    def once():
        pass

    def call_for_ever():
        while True:
            zray.get(once.remote(), timeout=60)

    with pytest.raises(NodeDiedError):
        call_for_ever()
