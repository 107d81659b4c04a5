"""Tests how the GCS process bounds its log, and how long it retries a commit."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zray.brokers.gcs.server import GcsServer
from zray.errors import GcsUnavailableError


@pytest.mark.reaches("brokers.gcs.server._LOG_LINES_MAX", 2)
def test_a_flood_of_warnings_is_sampled_with_its_count(caplog):
    server = SimpleNamespace(_log_lines=0)
    for _ in range(9):
        GcsServer._log(server, "bad")
    sampled = [f"bad (warning {count}; most are not logged)" for count in (4, 8)]
    assert caplog.messages == ["bad", "bad", *sampled]


@pytest.mark.reaches("brokers.gcs.server._FAILING_S_MAX")
def test_the_process_ends_if_its_commits_keep_failing():
    server = Mock(_failing_since=None)
    server._store.is_stuck = server.raft_node.leader.state_machine.is_stale = False
    for now in (0.0, 4.0):
        GcsServer._check_commit_failures(server, now)
    with pytest.raises(GcsUnavailableError, match="make room on the disk"):
        GcsServer._check_commit_failures(server, 6.0)


@pytest.mark.reaches("brokers.gcs.server._BATCH_MESSAGES", 2)
def test_the_next_iteration_reads_the_rest_of_a_burst():
    server = Mock()
    server._peers.poll_disconnects.return_value = []
    server._peers.receive.side_effect = ["a", "b", "c", None]
    for handled in ("ab", "abc"):
        GcsServer._receive_all(server, 0.0)
        assert "".join(each.args[0] for each in server._handle_event.call_args_list) == handled
