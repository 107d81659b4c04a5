"""Sends state queries to other nodes, and answers theirs.

The same handlers serve local and remote queries (local_handlers.py). A reply is sent one page at a
time, on request, so that megabytes of rows never delay a control message on the link. The
timestamps in each page give the clock skew between two nodes, as in NTP (RFC 5905, section 8).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from msgspec import Struct

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.limits import (
    QUERIES_MAX,
    QUERY_PAGE_BYTES,
    QUERY_REPLY_S,
    QUERY_ROWS_MAX,
    QUERY_TIMEOUT_S,
)
from zray.protocol.packing import packb

from ..peers.members import Members
from ..processes.loop import Loop
from .incremental import SLICE_S, Steps, TimeSlicer
from .scatter_gather import GatherResult, NextPage, ScatterGather

_PACK_STEP_ROWS = 100
_BUFFERED_ROWS_MAX = 4 * QUERY_ROWS_MAX
"""The limit on buffered reply rows, because a hostile node may query and never fetch."""

Done = Callable[[list[Any], Exception | None], None]
"""A callback that is called once, with the rows of a reply or with an error."""
QueryHandler = Callable[[dict[str, Any], Done], None]
"""The handler for one kind of query about this node."""


class _BufferedReply(Struct):
    """The pages of a reply that another node has not fetched yet."""

    pages: deque[list[Any]]
    until: float


class ClockOffset(Struct, frozen=True):
    """The offset of another node's clock.

    Args:
        ahead_s: its clock minus this node's, in seconds.
        error_s: the uncertainty, which is half of the round-trip time.
    """

    ahead_s: float
    error_s: float

    @property
    def is_significant(self) -> bool:
        """Return whether the offset exceeds its uncertainty."""
        return abs(self.ahead_s) > self.error_s


class PeerQueries:
    """The outgoing and incoming queries of one node.

    Args:
        process: the id of this node.
        handler_for: returns the local handler of a query, given its name.
    """

    members: Members | None = None
    """The other nodes, or None if this node is not in a cluster."""

    def __init__(
        self, process: NodeId, loop: Loop, handler_for: Callable[[str], QueryHandler | None]
    ) -> None:
        self._process = process
        self._loop = loop
        self._handler_for = handler_for
        self._scatter_gather = ScatterGather(
            reply_s=QUERY_REPLY_S, timeout_s=QUERY_TIMEOUT_S, open_max=QUERIES_MAX
        )
        self._done: dict[int, Callable[[GatherResult], None]] = {}
        self._sent_at: dict[tuple[int, NodeId], float] = {}
        self._buffered: dict[tuple[NodeId, int], _BufferedReply] = {}
        self.slicer = TimeSlicer()
        """The replies that are being computed or merged."""
        self.clocks: dict[NodeId, ClockOffset] = {}
        """The clock offsets of other nodes, measured from their replies."""

    def __bool__(self) -> bool:
        return bool(self._scatter_gather or self._buffered or self.slicer)

    # -- outgoing queries ------------------------------------------------------------------------

    def query(
        self,
        nodes: Iterable[NodeId],
        name: str,
        arguments: dict[str, Any],
        done: Callable[[GatherResult], None],
        *,
        rows_max: int,
        per_node: Mapping[NodeId, dict[str, Any]] | None = None,
    ) -> int:
        """Send a query to some nodes, and return its number.

        Args:
            nodes: the sources, which may include this node. The caller supplies the reply of a
                source that is not a node through add_reply().
            done: called once, after this method has returned.
            rows_max: the limit on the rows of all sources together.
            per_node: additional arguments for individual nodes.

        Raises:
            ClusterError: too many queries are in progress.
        """
        members, sources = self.members, list(dict.fromkeys(nodes))
        number = self._scatter_gather.start(sources, rows_max=rows_max, now=self._loop.now)
        self._done[number] = done
        for each in sources:
            node_arguments = (
                arguments if per_node is None else {**arguments, **per_node.get(each, {})}
            )
            if each == self._process:
                self._query_locally(number, name, node_arguments)
            elif members is not None and each in members:
                self._sent_at[number, each] = time.time()
                members.send(each, peer_messages.QUERY, number, name, node_arguments)
        return number

    def _query_locally(self, number: int, name: str, arguments: dict[str, Any]) -> None:
        def on_reply(rows: list[Any], error: Exception | None) -> None:
            self.add_reply(number, self._process, rows, error)

        self.handle_locally(name, arguments, on_reply)

    def add_reply(
        self, number: int, source: NodeId, rows: list[Any], error: Exception | None = None
    ) -> None:
        """Record the reply or the failure of a source that was queried by other means."""
        if error is None:
            self._scatter_gather.add_page(number, source, rows, more=False, now=self._loop.now)
        else:
            self._scatter_gather.failed(number, source, str(error))

    def on_query_rows(
        self,
        peer: NodeId,
        number: int,
        rows: list[Any],
        more: bool,
        error: str | None,
        received_at: float,
        sent_at: float,
    ) -> None:
        """Handle QUERY_ROWS."""
        requested_at = self._sent_at.pop((number, peer), None)
        if requested_at is not None:
            self._measure_clock(peer, requested_at, received_at, sent_at)
        if error is not None:
            self._scatter_gather.failed(number, peer, error)
        else:
            self._scatter_gather.add_page(number, peer, rows, more=more, now=self._loop.now)

    def _measure_clock(
        self, peer: NodeId, requested_at: float, received_at: float, sent_at: float
    ) -> None:
        now = time.time()
        ahead_s = ((received_at - requested_at) + (sent_at - now)) / 2
        error_s = max(0.0, (now - requested_at) - (sent_at - received_at)) / 2
        self.clocks[peer] = ClockOffset(ahead_s, error_s)

    def node_lost(self, node: NodeId, reason: str) -> None:
        """Stop waiting for a lost node, and drop the pages that were buffered for it."""
        self._scatter_gather.source_lost(node, f"it is gone: {reason}")
        self.clocks.pop(node, None)
        for peer, request in list(self._buffered):
            if peer == node:
                del self._buffered[peer, request]

    def tick(self, now: float) -> None:
        """Complete the finished queries, run a time slice, and drop expired pages."""
        self._scatter_gather.tick(now)
        self._perform_commands()
        until = time.perf_counter() + SLICE_S
        while self.slicer.run_until(until):
            self._perform_commands()
        for key, buffered in list(self._buffered.items()):
            if now > buffered.until:
                del self._buffered[key]

    def _perform_commands(self) -> None:
        # A callback may start another query, which this node may answer at once.
        while self._scatter_gather.commands:
            commands, self._scatter_gather.commands = self._scatter_gather.commands, []
            for command in commands:
                if isinstance(command, NextPage):
                    self._request_next_page(command)
                else:
                    self._complete(command)

    def _complete(self, result: GatherResult) -> None:
        number = result.number
        self._sent_at = {key: at for key, at in self._sent_at.items() if key[0] != number}
        self._done.pop(number)(result)

    def _request_next_page(self, command: NextPage) -> None:
        if self.members is not None:
            self._sent_at[command.number, command.source] = time.time()
            self.members.send(command.source, peer_messages.QUERY_NEXT, command.number)

    # -- incoming queries ------------------------------------------------------------------------

    def compute(self, rows: Steps[list[Any]], done: Done) -> None:
        """Compute a reply incrementally, and pass its rows or its error to ``done``."""
        self.slicer.start(rows, lambda result, error: done(result or [], error))

    def handle_locally(self, name: str, arguments: dict[str, Any], done: Done) -> None:
        """Run the local handler of a query."""
        handler = self._handler_for(name)
        if handler is None:
            done([], errors.RemoteProtocolError(f"it does not know the query {name!r}"))
            return
        try:
            handler(arguments, done)
        except errors.ZrayError as error:
            done([], error)

    def on_query(self, peer: NodeId, request: int, name: str, arguments: dict[str, Any]) -> None:
        """Handle QUERY from another node."""
        received_at = time.time()

        def on_reply(rows: list[Any], error: Exception | None) -> None:
            if error is not None:
                self._send_page(peer, request, [], False, str(error), received_at)
                return
            self.slicer.start(_pages(rows), on_paged)

        def on_paged(all_pages: list[list[Any]], _error: Exception | None) -> None:
            pages = deque(all_pages)
            first = pages.popleft()
            if pages and (
                len(self._buffered) >= QUERIES_MAX or self._buffered_rows > _BUFFERED_ROWS_MAX
            ):
                reason = "too many of its replies are waiting to be fetched: ask again in a moment"
                self._send_page(peer, request, [], False, reason, received_at)
                return
            if pages:
                self._buffer(peer, request, pages)
            self._send_page(peer, request, first, bool(pages), None, received_at)

        self.handle_locally(name, arguments, on_reply)

    def on_query_next(self, peer: NodeId, request: int) -> None:
        """Handle QUERY_NEXT."""
        received_at = time.time()
        buffered = self._buffered.pop((peer, request), None)
        if buffered is None:
            reason = "its reply expired before it was fetched"
            self._send_page(peer, request, [], False, reason, received_at)
            return
        page = buffered.pages.popleft()
        if buffered.pages:
            self._buffer(peer, request, buffered.pages)
        self._send_page(peer, request, page, bool(buffered.pages), None, received_at)

    @property
    def _buffered_rows(self) -> int:
        return sum(len(page) for buffered in self._buffered.values() for page in buffered.pages)

    def _buffer(self, peer: NodeId, request: int, pages: deque[list[Any]]) -> None:
        self._buffered[peer, request] = _BufferedReply(pages, self._loop.now + 2 * QUERY_REPLY_S)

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
    """Split rows into pages of QUERY_PAGE_BYTES. There is always at least one page."""
    pages: list[list[Any]] = [[]]
    size = 0
    for at, row in enumerate(rows):
        if at % _PACK_STEP_ROWS == _PACK_STEP_ROWS - 1:
            yield
        row_bytes = len(packb(row))
        if size + row_bytes > QUERY_PAGE_BYTES and pages[-1]:
            pages.append([])
            size = 0
        pages[-1].append(row)
        size += row_bytes
    return pages
