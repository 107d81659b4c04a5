"""Tests the order of a successor's steps when it takes over several dead nodes at once."""

from unittest.mock import Mock, call

from zray.brokers.cluster import Cluster


def test_a_successor_serves_queries_only_after_it_has_the_actors_of_all_dead_nodes() -> None:
    """finish_takeover() announces all dead nodes, so a query could miss the second one's actors."""
    cluster = Mock()
    Cluster._take_over(cluster, [b"first", b"second"])
    assert cluster.actor_failover.mock_calls == [
        call.take_over(b"first"),
        call.take_over(b"second"),
        call.finish_takeover(),
    ]
