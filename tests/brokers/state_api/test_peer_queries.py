"""Tests state queries between two nodes: paging, limits, errors and timeouts."""

from collections import deque
from unittest.mock import AsyncMock, Mock

import pytest

from tests.brokers.virtual_loop import VirtualLoop, outcome
from tests.knobs import shrunk
from zray.brokers.peers.members import Members
from zray.brokers.state_api.local_handlers import LOCAL_HANDLERS
from zray.brokers.state_api.peer_queries import PeerQueries
from zray.errors import ClusterError
from zray.protocol.limits import QUERIES_MAX, QUERY_PAGE_BYTES, QUERY_REPLY_S, QUERY_TIMEOUT_S

A, B = b"aaaa" + bytes(4), b"bbbb" + bytes(4)
LARGE = [b"x" * (QUERY_PAGE_BYTES // 2 + 1) + bytes([number]) for number in range(20)]


class World:
    """Two nodes that answer "name" with their ids, and "large" with one row for each page."""

    def __init__(self):
        self.loop, self.sent = VirtualLoop(), deque()
        self.nodes = {A: self.node(A, B), B: self.node(B, A)}

    def node(self, own, other):
        node = Mock(node_id=own, loop=self.loop)
        members = node.cluster.members = Members(self.loop, Mock(), Mock(), Mock(), Mock())
        members[other] = Mock()
        members.send = lambda *message: self.sent.append((own, *message))
        node.queries = PeerQueries(node)
        node.queries.join(node.cluster)
        return node

    def ask(self, what, *nodes, **options):
        return outcome(self.nodes[A].queries.query(nodes, what, {"of": "all"}, **options))

    def settle(self, latency_s=0.0):
        """Deliver all messages, and return their number."""
        count = 0
        while self.sent:
            self.loop.advance(latency_s)
            sender, receiver, message = self.sent.popleft()
            self.nodes[receiver].cluster.members.handlers[type(message)](sender, message)
            count += 1
        self.loop.advance()
        return count


@pytest.fixture
def world(monkeypatch):
    async def name(node, arguments):
        return [[node.node_id, arguments["of"]]]

    monkeypatch.setitem(LOCAL_HANDLERS, "name", name)
    monkeypatch.setitem(LOCAL_HANDLERS, "large", AsyncMock(return_value=LARGE))
    monkeypatch.setitem(LOCAL_HANDLERS, "refused", AsyncMock(side_effect=ClusterError("not today")))
    return World()


def test_local_and_remote_queries_use_the_same_handler_with_their_own_arguments(world):
    results = world.ask("name", A, B, per_node={A: {"of": "this one"}})
    assert world.settle() == 2, "one request and one reply"
    assert results[0].rows == {A: [[A, "this one"]], B: [[B, "all"]]}
    assert not results[0].missing
    assert world.nodes[A].queries.clocks.keys() == {B}


def test_each_page_is_requested_separately_with_its_own_timeout(world):
    results = world.ask("large", B)
    assert world.settle(QUERY_REPLY_S / 4) == 2 * len(LARGE)
    assert results[0].rows == {B: LARGE}
    assert not world.nodes[B].queries._buffered


def test_the_overall_deadline_ends_slow_paging(world):
    results = world.ask("large", B)
    world.settle(QUERY_REPLY_S * 0.45)
    assert results[0].rows[B]
    assert f"{QUERY_TIMEOUT_S:g} s" in results[0].missing[B]


def test_pages_beyond_the_limit_are_not_requested_and_expire(world):
    results = world.ask("large", B, rows_max=2)
    assert world.settle() == 4
    assert (results[0].rows, results[0].is_truncated) == ({B: LARGE[:2]}, True)
    world.loop.advance(2 * QUERY_REPLY_S)
    assert not world.nodes[B].queries._buffered


def test_rejected_and_unknown_queries_are_reported_per_node(world):
    refused, unheard = world.ask("refused", A, B), world.ask("unheard", B)
    world.settle()
    assert refused[0].missing == {A: "not today", B: "not today"}
    assert "does not know the query 'unheard'" in unheard[0].missing[B]


def test_a_query_reports_a_dead_or_silent_node_as_missing(world):
    lost = world.ask("name", B)
    world.nodes[A].cluster.members.requests.peer_lost(B, "it is gone")
    assert not lost, "the node must finish its cleanup first"
    silent = world.ask("name", A, B)
    world.loop.advance(QUERY_REPLY_S)
    assert lost[0].missing == {B: "it is gone"}
    assert silent[0].rows == {A: [[A, "all"]]}
    assert "has not answered" in silent[0].missing[B]


def test_the_number_of_open_queries_is_bounded(world):
    assert not any(world.ask("name", B) for _ in range(QUERIES_MAX))
    assert f"{QUERIES_MAX} queries" in str(world.ask("name", B)[0])
    world.settle()
    assert not world.ask("name", B)


@pytest.mark.reaches("QUERIES_MAX", 1)
@pytest.mark.reaches("brokers.state_api.peer_queries._BUFFERED_ROWS_MAX", 5)
def test_a_node_with_too_many_unfetched_replies_is_reported_as_missing(world):
    def ask_twice():
        results = []
        for _ in range(2):
            asked = world.ask("large", B, rows_max=1)
            world.settle()
            results += asked
        assert [B in each.missing for each in results] == [False, True]
        assert "ask again" in results[1].missing[B]
        world.loop.advance(QUERY_TIMEOUT_S)

    ask_twice()
    with shrunk({"QUERIES_MAX": 100}):
        ask_twice()


@pytest.mark.reaches("QUERY_ROWS_MAX", 3)
def test_a_reply_with_too_many_rows_is_marked_as_truncated(world):
    results = world.ask("large", B, rows_max=3)
    world.settle()
    assert (results[0].rows[B], results[0].is_truncated) == (LARGE[:3], True)
