"""Tests the requests for code that no node has."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from tests.brokers.virtual_loop import VirtualLoop
from zray.brokers.gcs_client.function_table import RemoteFunctions
from zray.brokers.processes.loop import SWEEP_S
from zray.brokers.processes.registry import Processes
from zray.errors import ClusterError
from zray.protocol.peer_messages import CodeRequest

OWN, OWNER = b"ours" + bytes(4), b"ownr" + bytes(4)
JOB, FUNCTION = (OWNER[:4] + b"driv").hex(), bytes(16)


@pytest.fixture
def cluster():
    made = MagicMock()
    made.node.node_id, made.node.loop = OWN, VirtualLoop()
    made.node.processes, made.node.job_of = Processes(), lambda _process: JOB
    made.node.local_tables.code_of.return_value = None
    made.members.__contains__.return_value = True
    made.gcs_tables.get_function = AsyncMock(return_value=(None, None))
    return made


def table_of(cluster):
    node = cluster.node
    local = MagicMock(node_id=node.node_id, loop=node.loop, members=cluster.members)
    parts = node.processes, node.sender, node.local_tables, cluster.gcs_tables
    table = RemoteFunctions(local, *parts, print, ended_jobs=(), job_of=node.job_of)
    node.loop.call_every(SWEEP_S, table.tick)
    return table


@pytest.mark.reaches("brokers.gcs_client.function_table._TRIES_MAX", 2)
def test_a_worker_gets_an_error_after_the_last_attempt(cluster):
    cluster.node.processes.waiting_for_function[FUNCTION] = ["worker"]
    table_of(cluster).fetch(FUNCTION, JOB)
    for _ in range(20):
        cluster.node.loop.advance(0.5)
    assert cluster.gcs_tables.get_function.await_count == 2
    ((worker, _code, error),) = (call.args for call in cluster.node.sender.reply.call_args_list)
    assert (worker, type(error)) == ("worker", ClusterError)


@pytest.mark.reaches("brokers.gcs_client.function_table._REQUEST_EXPIRY_S")
def test_only_the_node_that_has_repeated_its_request_gets_late_code(cluster):
    table, request = table_of(cluster), CodeRequest(FUNCTION, JOB)
    for peer in (b"gone", b"waits"):
        table.handle_code_request(peer, request)
    for _ in range(10):
        cluster.node.loop.advance(1.0)
        table.handle_code_request(b"waits", request)
    table.on_code_available(FUNCTION, b"code")
    assert [call.args[0] for call in cluster.members.send.call_args_list] == [b"waits"]
