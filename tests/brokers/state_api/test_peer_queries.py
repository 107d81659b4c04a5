"""Questions between two nodes: who answers, in how many pages, and who is named as silent.

What    Queries made from what its constructor names, and links that are lists.
Never   starts a process.
"""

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
    """The other node, and what was said to it."""

    def __init__(self, other: bytes) -> None:
        super().__init__({other: None})
        self.sent: list[tuple[int, list[Any]]] = []

    def send(self, node: bytes, kind: int, *fields: Any) -> None:
        assert node in self
        self.sent.append((kind, unpackb(packb(fields))))


class Side:
    """One node: it answers "name" with its own, "large" with five rows of half a page each."""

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
    """Let everything arrive that is under way; returns how many messages that were."""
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


def test_this_node_and_the_other_answer_by_the_same_rule(sides: tuple[Side, Side]) -> None:
    one, other = sides
    one.ask("name", A, B)
    assert settle(one, other) == 2, "a question and its answer"
    (gathered,) = one.gathered
    assert gathered.rows == {A: [[A, "nodes"]], B: [[B, "nodes"]]}
    assert not gathered.missing
    assert not one.queries
    assert one.queries.clocks.keys() == {B}


def test_what_is_asked_of_one_node_alone_reaches_no_other(sides: tuple[Side, Side]) -> None:
    one, other = sides
    own = {A: {"of": "this one"}}
    one.queries.query(
        (A, B), "name", {"of": "all"}, one.gathered.append, rows_max=100, per_node=own
    )
    settle(one, other)
    assert one.gathered[0].rows == {A: [[A, "this one"]], B: [[B, "all"]]}


def test_an_answer_of_several_pages_comes_whole_and_is_kept_no_longer(
    sides: tuple[Side, Side],
) -> None:
    one, other = sides
    one.ask("large", B)
    assert settle(one, other) == 2 * len(LARGE), "two rows do not fit into a page"
    assert one.gathered[0].rows == {B: LARGE}
    assert not other.queries


def test_who_refuses_and_who_does_not_know_the_question_is_named(sides: tuple[Side, Side]) -> None:
    one, other = sides
    one.ask("refused", A, B)
    one.ask("unheard", B)
    settle(one, other)
    refused, unheard = one.gathered
    assert refused.missing == {A: "not today", B: "not today"}
    assert "does not know the query 'unheard'" in unheard.missing[B]


def test_nobody_waits_for_a_node_that_is_gone_or_silent(sides: tuple[Side, Side]) -> None:
    one, _other = sides
    one.ask("name", B)
    one.queries.node_lost(B, "its connection ended")
    one.queries.tick(0.0)
    assert one.gathered[0].missing == {B: "it is gone: its connection ended"}
    one.ask("name", A, B)
    one.queries.tick(QUERY_REPLY_S)
    assert one.gathered[1].rows == {A: [[A, "nodes"]]}
    assert "has not answered" in one.gathered[1].missing[B]


def test_a_node_that_is_alone_answers_itself(sides: tuple[Side, Side]) -> None:
    one, _other = sides
    one.queries.members = None
    one.ask("name", A)
    one.queries.tick(0.0)
    assert one.gathered[0].rows == {A: [[A, "nodes"]]}
