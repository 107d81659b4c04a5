"""Questions over links: asked of nodes, answered here for other nodes, a page at a time.

What    ask() puts a question to some nodes, this one among them, and gives what has come when all
        have answered or their time is over. A question of another node is answered by the same
        rule as one of ours; what does not fit into a page waits until it is asked for.
Never   waits, or knows what is asked: brokers/state_api/local_handlers.py does.
Spec    RFC 5905 (NTP), section 8, for the difference between two clocks.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zray import errors
from zray._records import define, frozen
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.limits import (
    QUERIES_MAX,
    QUERY_ANSWER_S,
    QUERY_PAGE_BYTES,
    QUERY_ROWS_MAX,
    QUERY_TIMEOUT_S,
)
from zray.protocol.packing import packb

from ..peers.members import Members
from ..processes.loop import Loop
from .incremental import SLICE_S, Slices, Steps
from .scatter_gather import Gathered, Gatherings, NextPage

_PACKED_TOGETHER = 100
_KEPT_ROWS_MAX = 4 * QUERY_ROWS_MAX
"""Rows that are kept for others to fetch: a hostile one may ask and never fetch."""

Done = Callable[[list[Any], Exception | None], None]
"""Called once with the rows of an answer, or with why there are none."""
Answer = Callable[[dict[str, Any], Done], None]
"""Answers one kind of question about this node."""


@define
class _Kept:
    """Pages of an answer that another node has not asked for yet."""

    pages: deque[list[Any]]
    until: float


@frozen
class Clock:
    """How another node's clock differs from ours.

    Args:
        ahead_s: its clock less ours, in seconds.
        error_s: by how much that may be wrong: half of what the messages took.
    """

    ahead_s: float
    error_s: float

    @property
    def is_off(self) -> bool:
        """Whether it differs for certain."""
        return abs(self.ahead_s) > self.error_s


class Queries:
    """The questions of one node, and those of others to it.

    Args:
        process: the id of this node.
        loop: of this node.
        answer_to: returns what answers a question about this node, by its name.
    """

    members: Members | None = None
    """The other nodes; None where this one is alone."""

    def __init__(
        self, process: NodeId, loop: Loop, answer_to: Callable[[str], Answer | None]
    ) -> None:
        self._process = process
        self._loop = loop
        self._answer_to = answer_to
        self._gatherings = Gatherings(
            answer_s=QUERY_ANSWER_S, timeout_s=QUERY_TIMEOUT_S, open_max=QUERIES_MAX
        )
        self._done: dict[int, Callable[[Gathered], None]] = {}
        self._sent_at: dict[tuple[int, NodeId], float] = {}
        self._kept: dict[tuple[NodeId, int], _Kept] = {}
        self.slices = Slices()
        """Answers that are being worked out, of this node or merged of all."""
        self.clocks: dict[NodeId, Clock] = {}
        """Of other nodes, as the answers to questions have shown."""

    def __bool__(self) -> bool:
        return bool(self._gatherings or self._kept or self.slices)

    # -- asking ----------------------------------------------------------------------------------

    def ask(
        self,
        nodes: Iterable[NodeId],
        what: str,
        arguments: dict[str, Any],
        done: Callable[[Gathered], None],
        *,
        rows_max: int,
        own: Mapping[NodeId, dict[str, Any]] | None = None,
    ) -> int:
        """Put a question to some nodes; returns its number.

        Args:
            nodes: this one may be among them. Others that are no nodes answer by took().
            what: its name.
            arguments: plain types.
            done: called once, after this call has returned.
            rows_max: rows of all nodes together.
            own: further arguments for one node alone.

        Raises:
            ClusterError: too many questions are open.
        """
        members, wanted = self.members, list(dict.fromkeys(nodes))
        number = self._gatherings.begin(wanted, rows_max=rows_max, now=self._loop.now)
        self._done[number] = done
        for each in wanted:
            its = arguments if own is None else {**arguments, **own.get(each, {})}
            if each == self._process:
                self._ask_here(number, what, its)
            elif members is not None and each in members:
                self._sent_at[number, each] = time.time()
                members.send(each, peer_messages.QUERY, number, what, its)
        return number

    def _ask_here(self, number: int, what: str, arguments: dict[str, Any]) -> None:
        def took(rows: list[Any], error: Exception | None) -> None:
            self.took(number, self._process, rows, error)

        self.answer(what, arguments, took)

    def took(
        self, number: int, source: NodeId, rows: list[Any], error: Exception | None = None
    ) -> None:
        """A source that is asked by other means has answered, or can't."""
        if error is None:
            self._gatherings.took(number, source, rows, more=False, now=self._loop.now)
        else:
            self._gatherings.failed(number, source, str(error))

    def page_came(
        self,
        peer: NodeId,
        number: int,
        rows: list[Any],
        more: bool,
        error: str | None,
        received_at: float,
        sent_at: float,
    ) -> None:
        """QUERY_ROWS: a page of another node."""
        asked_at = self._sent_at.pop((number, peer), None)
        if asked_at is not None:
            self._look_at_clock(peer, asked_at, received_at, sent_at)
        if error is not None:
            self._gatherings.failed(number, peer, error)
        else:
            self._gatherings.took(number, peer, rows, more=more, now=self._loop.now)

    def _look_at_clock(
        self, peer: NodeId, asked_at: float, received_at: float, sent_at: float
    ) -> None:
        now = time.time()
        ahead_s = ((received_at - asked_at) + (sent_at - now)) / 2
        error_s = max(0.0, (now - asked_at) - (sent_at - received_at)) / 2
        self.clocks[peer] = Clock(ahead_s, error_s)

    def node_lost(self, node: NodeId, reason: str) -> None:
        """Another node is gone: nobody waits for it, and it asks for nothing more."""
        self._gatherings.source_lost(node, f"it is gone: {reason}")
        self.clocks.pop(node, None)
        for peer, request in list(self._kept):
            if peer == node:
                del self._kept[peer, request]

    def settle(self, now: float) -> None:
        """Give the answers that need wait no longer; forget pages that nobody asks for."""
        self._gatherings.tick(now)
        self._obey()
        until = time.perf_counter() + SLICE_S
        while self.slices.go_on(until):
            self._obey()
        for key, kept in list(self._kept.items()):
            if now > kept.until:
                del self._kept[key]

    def _obey(self) -> None:
        # What is answered may ask the next question, and have it answered here, at once.
        while self._gatherings.commands:
            commands, self._gatherings.commands = self._gatherings.commands, []
            for command in commands:
                if isinstance(command, NextPage):
                    self._ask_for_more(command)
                else:
                    self._give(command)

    def _give(self, gathered: Gathered) -> None:
        number = gathered.number
        self._sent_at = {key: at for key, at in self._sent_at.items() if key[0] != number}
        self._done.pop(number)(gathered)

    def _ask_for_more(self, command: NextPage) -> None:
        if self.members is not None:
            self._sent_at[command.number, command.source] = time.time()
            self.members.send(command.source, peer_messages.QUERY_NEXT, command.number)

    # -- answering -------------------------------------------------------------------------------

    def work_out(self, rows: Steps[list[Any]], done: Done) -> None:
        """Answer with rows that take a while, or with why a disk can't be read."""
        self.slices.begin(rows, lambda found, error: done(found or [], error))

    def answer(self, what: str, arguments: dict[str, Any], done: Done) -> None:
        """Answer a question about this node, of whoever asks."""
        rule = self._answer_to(what)
        if rule is None:
            done([], errors.RemoteProtocolError(f"it does not know the question {what!r}"))
            return
        try:
            rule(arguments, done)
        except errors.ZrayError as error:
            done([], error)

    def asked(self, peer: NodeId, request: int, what: str, arguments: dict[str, Any]) -> None:
        """QUERY: another node asks."""
        received_at = time.time()

        def answered(rows: list[Any], error: Exception | None) -> None:
            if error is not None:
                self._send_page(peer, request, [], False, str(error), received_at)
                return
            self.slices.begin(_pages(rows), paged)

        def paged(found: list[list[Any]], _error: Exception | None) -> None:
            pages = deque(found)
            first = pages.popleft()
            if pages and (len(self._kept) >= QUERIES_MAX or self._kept_len > _KEPT_ROWS_MAX):
                said = "too many answers wait to be fetched from it: ask again in a moment"
                self._send_page(peer, request, [], False, said, received_at)
                return
            if pages:
                self._keep(peer, request, pages)
            self._send_page(peer, request, first, bool(pages), None, received_at)

        self.answer(what, arguments, answered)

    def more_wanted(self, peer: NodeId, request: int) -> None:
        """QUERY_NEXT: another node is ready for the next page."""
        received_at = time.time()
        kept = self._kept.pop((peer, request), None)
        if kept is None:
            said = "it keeps an answer for a few seconds, and those are over"
            self._send_page(peer, request, [], False, said, received_at)
            return
        page = kept.pages.popleft()
        if kept.pages:
            self._keep(peer, request, kept.pages)
        self._send_page(peer, request, page, bool(kept.pages), None, received_at)

    @property
    def _kept_len(self) -> int:
        return sum(len(page) for kept in self._kept.values() for page in kept.pages)

    def _keep(self, peer: NodeId, request: int, pages: deque[list[Any]]) -> None:
        self._kept[peer, request] = _Kept(pages, self._loop.now + 2 * QUERY_ANSWER_S)

    def _send_page(
        self,
        peer: NodeId,
        request: int,
        rows: list[Any],
        more: bool,
        error: str | None,
        received_at: float,
    ) -> None:
        if self.members is not None and peer in self.members:
            at = (received_at, time.time())
            self.members.send(peer, peer_messages.QUERY_ROWS, request, rows, more, error, *at)


def _pages(rows: list[Any]) -> Steps[list[list[Any]]]:
    """Divide rows into pages of QUERY_PAGE_BYTES; at least one, if an empty one."""
    pages: list[list[Any]] = [[]]
    size = 0
    for at, row in enumerate(rows):
        if at % _PACKED_TOGETHER == _PACKED_TOGETHER - 1:
            yield
        row_bytes = len(packb(row))
        if size + row_bytes > QUERY_PAGE_BYTES and pages[-1]:
            pages.append([])
            size = 0
        pages[-1].append(row)
        size += row_bytes
    return pages
