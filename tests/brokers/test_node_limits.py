"""Tests the limits of the node's I/O layer, each with its collaborators mocked."""

from collections import Counter, deque
from unittest.mock import MagicMock, Mock

import pytest

from zray.brokers.cluster import Cluster
from zray.brokers.draining import Draining
from zray.brokers.handlers import commands, process_death
from zray.brokers.node import Node
from zray.brokers.processes.registry import Processes
from zray.errors import ClusterError, RemoteProtocolError
from zray.protocol.limits import REPLY_BACKLOG_BYTES_MAX
from zray.protocol.roles import Role

OWN, OTHER = b"ours" + bytes(4), b"othr" + bytes(4)


@pytest.mark.reaches("brokers.cluster._ENDED_JOBS_MAX", 1)
def test_ended_jobs_are_remembered_until_every_living_node_has_a_link():
    cluster = MagicMock(_ended_jobs=deque())
    cluster.node.node_id = OWN
    cluster.membership.living = dict.fromkeys((OWN, OTHER), Mock(role=Role.NODE))
    for job in "abc":
        Cluster.job_ended(cluster, job)
    assert [*cluster._ended_jobs] == [*"abc"]
    cluster.members.__contains__.return_value = True
    Cluster.job_ended(cluster, "d")
    assert [*cluster._ended_jobs] == ["d"]


@pytest.mark.reaches("brokers.cluster._LOST_NODES_MAX", 1)
def test_status_keeps_the_latest_loss_and_the_count_of_all():
    cluster = MagicMock(lost_nodes=deque(maxlen=1))
    cluster.members.losses = Counter()
    cluster.members.__contains__.return_value = True
    cluster.members.pop.return_value = Mock(role=Role.NODE, streams=[])
    for reason in ("first", "second"):
        Cluster.node_lost(cluster, OTHER, reason)
    assert ([each.reason for each in cluster.lost_nodes], cluster.members.losses[OTHER]) == (
        ["second"],
        2,
    )


@pytest.mark.reaches("brokers.cluster._BATCH_BYTES", 1)
def test_peer_messages_beyond_a_batch_wait_for_the_next_iteration():
    cluster, handled = Mock(_has_handshakes=True), []
    cluster.inbox.departed = []
    cluster.inbox.receive.side_effect = [(OTHER, b"one", []), (OTHER, b"two", []), None]
    cluster.dispatcher.handle = lambda *call: handled.append(call[1])
    for expected in (([b"one"], True), ([b"one", b"two"], True)):
        Cluster._take_messages(cluster)
        assert (handled, cluster.has_more) == expected


@pytest.mark.reaches("brokers.draining._STOPPED_MAX", 1)
def test_only_the_latest_requested_stops_are_remembered():
    draining = Draining(MagicMock())
    for peer in (OWN, OTHER):
        draining.on_stopping(Mock(peer=peer), Mock())
    assert [*draining.stopped] == [OTHER]


@pytest.mark.reaches("brokers.node._BATCH_MESSAGES", 2)
def test_local_messages_beyond_a_batch_wait_for_the_next_iteration():
    node = Mock()
    node.inbox.receive.side_effect = ["a", "b", "c", None]
    assert [Node._drain_inbox(node) for _ in range(2)] == [(["a", "b"], True), (["c"], False)]


@pytest.mark.reaches("REPLY_BACKLOG_BYTES_MAX")
def test_a_process_that_reads_no_replies_is_disconnected():
    node, process = Mock(filter_forwards=lambda _process, calls: calls), Mock()
    process.rpc_stream.outbound_bytes = REPLY_BACKLOG_BYTES_MAX + 1
    process.rpc_stream.drain_buffers.return_value = [b"first", b"second"], True
    Node._read_rpc_stream(node, process)
    node.handle_rpc.assert_called_once_with(process, b"first")
    assert isinstance(node.refuse.call_args.args[1], RemoteProtocolError)
    node.process_died.assert_called_once()


@pytest.mark.reaches("brokers.handlers.commands._EVENTS_MAX", 2)
def test_all_tasks_of_a_large_failure_are_failed_and_counted():
    node = Mock()
    commands._tasks_failed(node, OTHER, 1, [0, 1, 2], "f", ClusterError("lost"))
    assert node.local_tables.task_failed.call_count == 2
    assert node.local_tables.function_stats.add.call_args.kwargs["failed"] == 3
    assert node.sender.send.call_args.args[1].items == [0, 1, 2]


@pytest.mark.reaches("WORKER_STARTS_FAILED_MAX", 2)
def test_a_node_stops_if_its_workers_keep_dying_while_they_start(monkeypatch):
    monkeypatch.setattr(process_death, "announce_death", Mock())
    node = MagicMock(directory="/nonexistent", processes=Processes())
    node.scheduler.workers, node.workers.forget.return_value = {}, None
    node.scheduler.failed_starts = 2
    process_death.process_died(node, b"driver", "it has closed its session")
    node.scheduler.workers[b"worker"] = Mock(state="STARTING", oom_reason="")
    node.workers.forget.return_value = Mock(fork_error="", exec_error="it crashed", killed=False)
    for failures in (1, 2):
        assert not node.loop.stop.called
        node.scheduler.failed_starts = failures
        node.processes.forked(b"worker", 0.0)
        process_death.process_died(node, b"worker", "it crashed")
    assert "2 workers in a row" in node.loop.stop.call_args.args[0]
