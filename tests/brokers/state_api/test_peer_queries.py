"""Tests state queries between two nodes: paging, errors and timeouts."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from zray.brokers.state_api.peer_queries import Done, PeerQueries, QueryHandler
from zray.brokers.state_api.scatter_gather import GatherResult
from zray.errors import ClusterError
from zray.protocol import peer_messages
from zray.protocol.limits import QUERY_PAGE_BYTES, QUERY_REPLY_S
from zray.protocol.packing import packb, unpackb

A, B = b"node-a--", b"node-b--"
LARGE = [b"x" * (QUERY_PAGE_BYTES // 2 + 1) + bytes([number]) for number in range(5)]


class Members(dict[bytes, None]):
    """A fake peer that records the messages sent to it."""

    def __init__(self, other: bytes) -> None:
        super().__init__({other: None})
        self.sent: list[tuple[int, list[Any]]] = []

    def send(self, node: bytes, kind: int, *fields: Any) -> None:
        assert node in self
        self.sent.append((kind, unpackb(packb(fields))))


class Side:
    """A node that answers "name" with its id and "large" with five half-page rows."""

    def __init__(self, process: bytes, other: bytes) -> None:
        self.process = process
        self.loop = SimpleNamespace(now=0.0)
        self.members = Members(other)
        loop: Any = self.loop
        members: Any = self.members
        self.queries = PeerQueries(process, loop, self._answer_to)
        self.queries.members = members
        self.gathered: list[GatherResult] = []

    def _answer_to(self, question: str) -> QueryHandler | None:
        def refuse(_arguments: dict[str, Any], _done: Done) -> None:
            raise ClusterError("not today")

        answers: dict[str, QueryHandler] = {
            "name": lambda arguments, done: done([[self.process, arguments["of"]]], None),
            "large": lambda _arguments, done: done([*LARGE], None),
            "refused": refuse,
        }
        return answers.get(question)

    def ask(self, what: str, *nodes: bytes) -> None:
        arguments = {"of": "nodes"}
        self.queries.query(nodes, what, arguments, self.gathered.append, rows_max=100)


@pytest.fixture
def sides() -> tuple[Side, Side]:
    return Side(A, B), Side(B, A)


def settle(*sides: Side) -> int:
    """Deliver all messages in flight and return their number."""
    count = 0
    while True:
        for side in sides:
            side.queries.tick(side.loop.now)
        if not any(side.members.sent for side in sides):
            return count
        for side, other in zip(sides, reversed(sides), strict=True):
            sent, side.members.sent = side.members.sent, []
            rules: dict[int, Callable[..., None]] = {
                peer_messages.QUERY: other.queries.on_query,
                peer_messages.QUERY_ROWS: other.queries.on_query_rows,
                peer_messages.QUERY_NEXT: other.queries.on_query_next,
            }
            for kind, fields in sent:
                rules[kind](side.process, *fields)
            count += len(sent)


def test_local_and_remote_queries_use_the_same_handler(sides: tuple[Side, Side]) -> None:
    one, other = sides
    one.ask("name", A, B)
    assert settle(one, other) == 2, "one request and one reply"
    (gathered,) = one.gathered
    assert gathered.rows == {A: [[A, "nodes"]], B: [[B, "nodes"]]}
    assert not gathered.missing
    assert not one.queries
    assert one.queries.clocks.keys() == {B}


def test_per_node_arguments_reach_only_that_node(sides: tuple[Side, Side]) -> None:
    one, other = sides
    own = {A: {"of": "this one"}}
    one.queries.query(
        (A, B), "name", {"of": "all"}, one.gathered.append, rows_max=100, per_node=own
    )
    settle(one, other)
    assert one.gathered[0].rows == {A: [[A, "this one"]], B: [[B, "all"]]}


def test_a_multi_page_reply_arrives_complete_and_is_then_discarded(
    sides: tuple[Side, Side],
) -> None:
    one, other = sides
    one.ask("large", B)
    assert settle(one, other) == 2 * len(LARGE), "two rows do not fit into a page"
    assert one.gathered[0].rows == {B: LARGE}
    assert not other.queries


def test_rejected_and_unknown_queries_are_reported_per_node(sides: tuple[Side, Side]) -> None:
    one, other = sides
    one.ask("refused", A, B)
    one.ask("unheard", B)
    settle(one, other)
    refused, unheard = one.gathered
    assert refused.missing == {A: "not today", B: "not today"}
    assert "does not know the query 'unheard'" in unheard.missing[B]


def test_a_query_reports_a_dead_or_silent_node_as_missing(sides: tuple[Side, Side]) -> None:
    one, _other = sides
    one.ask("name", B)
    one.queries.node_lost(B, "its connection ended")
    one.queries.tick(0.0)
    assert one.gathered[0].missing == {B: "it is gone: its connection ended"}
    one.ask("name", A, B)
    one.queries.tick(QUERY_REPLY_S)
    assert one.gathered[1].rows == {A: [[A, "nodes"]]}
    assert "has not answered" in one.gathered[1].missing[B]


def test_a_standalone_node_answers_its_own_query(sides: tuple[Side, Side]) -> None:
    one, _other = sides
    one.queries.members = None
    one.ask("name", A)
    one.queries.tick(0.0)
    assert one.gathered[0].rows == {A: [[A, "nodes"]]}
