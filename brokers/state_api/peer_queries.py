"""Sends state queries to other nodes, and answers theirs.

The same handlers serve local and remote queries (local_handlers.py). A reply is sent one page at a
time, on request, so that megabytes of rows never delay a control message on the link. The
timestamps in each page give the clock skew between two nodes, as in NTP (RFC 5905, section 8).
"""

import itertools
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from zray import errors
from zray.protocol import knobs
from zray.protocol.ids import NodeId
from zray.protocol.limits import (
    QUERIES_MAX,
    QUERY_PAGE_BYTES,
    QUERY_REPLY_S,
    QUERY_ROWS_MAX,
    QUERY_TIMEOUT_S,
)
from zray.protocol.packing import packb
from zray.protocol.peer_messages import Query, QueryNext, QueryRows
from zray.protocol.roles import Role

from ..journals.disk_jobs import DiskJobs
from ..processes.requests import timeout_error
from .incremental import Steps, TimeSlicer, ends_step
from .scatter_gather import GatherResult, ScatterGather

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node


_BUFFERED_ROWS_MAX = knobs.raises(4 * QUERY_ROWS_MAX)
"""The rows of replies that a node keeps for other nodes to fetch. Beyond it, a query reports this
node as missing."""

_NOT_FOR_GATEWAYS = frozenset(("log", "actor_activity", "find", "backup", "demand", "packages"))
"""The queries that a gateway may not make. Logs may contain anything, and a gateway is only meant
to call actors."""
GCS = b"gcs"
"""The id of the shared tables among the sources of a query."""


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
    """The outgoing and incoming queries of one node."""

    def __init__(self, node: Node) -> None:
        self._node, self._loop = node, node.loop
        self._scatter_gather = ScatterGather(node.loop, QUERIES_MAX)
        self._cursors = itertools.count(1)
        self._buffered: dict[tuple[NodeId, int], deque[list[Any]]] = {}
        """The pages that other nodes have not fetched yet, by (node, cursor)."""
        self.disk_jobs = DiskJobs(node.loop)
        self.slicer = TimeSlicer(node.loop)
        """The replies that are being computed or merged."""
        self.clocks: dict[NodeId, ClockOffset] = {}
        """The clock offsets of other nodes, measured from their replies."""

    def join(self, cluster: Cluster) -> None:
        cluster.members.on_request(Query, self._on_query)
        cluster.members.on_request(QueryNext, self._on_query_next)

    # -- outgoing queries ------------------------------------------------------------------------

    async def query(
        self,
        nodes: Iterable[NodeId],
        name: str,
        arguments: dict[str, Any],
        *,
        rows_max: int = QUERY_ROWS_MAX,
        per_node: Mapping[NodeId, dict[str, Any]] | None = None,
        read_gcs: Callable[[], Awaitable[list[Any]]] | None = None,
        reply_s: float | None = None,
    ) -> GatherResult:
        """Send a query to some nodes, which may include this one, and gather their rows.

        Args:
            rows_max: the limit on the rows of all sources together.
            per_node: additional arguments for individual nodes.
            read_gcs: returns the rows of the additional source GCS.
            reply_s: the time that another node has for a reply, if not QUERY_REPLY_S.

        Raises:
            ClusterError: too many queries are in progress.
        """

        async def read(source: bytes, result: GatherResult) -> None:
            own_arguments = {**arguments, **(per_node or {}).get(source, {})}
            if read_gcs is not None and source == GCS:
                rows = read_gcs()
            elif source == self._node.node_id:
                rows = self._read_locally(name, own_arguments)
            else:
                await self._read_pages(
                    source, name, own_arguments, result, reply_s or QUERY_REPLY_S
                )
                return
            late = timeout_error(QUERY_REPLY_S)
            result.add_page(source, await self._loop.wait_for(rows, QUERY_REPLY_S, late))

        sources = nodes if read_gcs is None else [*nodes, GCS]
        result = await self._scatter_gather.run(sources, read, rows_max=rows_max)
        if result.is_truncated and rows_max >= QUERY_ROWS_MAX:
            knobs.reached("QUERY_ROWS_MAX")
        return result

    async def _read_pages(
        self,
        peer: NodeId,
        name: str,
        arguments: dict[str, Any],
        result: GatherResult,
        reply_s: float,
    ) -> None:
        cluster, deadline = self._node.cluster, self._loop.now + QUERY_TIMEOUT_S
        if cluster is None or peer not in cluster.members:
            raise errors.ClusterError("it is alive, and there is no link to it")
        request: Query | QueryNext = Query(what=name, arguments=arguments)
        while self._loop.now < deadline:
            requested_at = time.time()
            page = await cluster.members.request(peer, request, QueryRows, reply_s)
            self._measure_clock(peer, requested_at, page.received_at, page.sent_at)
            if page.error is not None:
                raise errors.ClusterError(page.error)
            if not result.add_page(peer, page.rows, has_more=bool(page.cursor)):
                return
            request = QueryNext(cursor=page.cursor)
        raise timeout_error(QUERY_TIMEOUT_S)

    def _measure_clock(
        self, peer: NodeId, requested_at: float, received_at: float, sent_at: float
    ) -> None:
        now = time.time()
        ahead_s = ((received_at - requested_at) + (sent_at - now)) / 2
        error_s = max(0.0, (now - requested_at) - (sent_at - received_at)) / 2
        self.clocks[peer] = ClockOffset(ahead_s, error_s)

    def node_lost(self, node: NodeId) -> None:
        self.clocks.pop(node, None)

    # -- incoming queries ------------------------------------------------------------------------

    async def _read_locally(self, name: str, arguments: dict[str, Any]) -> list[Any]:
        # Imported lazily, because every import at startup delays the node's readiness.
        from .local_handlers import LOCAL_HANDLERS

        if name not in LOCAL_HANDLERS:
            raise errors.RemoteProtocolError(f"it does not know the query {name!r}")
        return await LOCAL_HANDLERS[name](self._node, arguments)

    async def _on_query(self, peer: NodeId, query: Query) -> QueryRows:
        cluster, received_at = self._node.cluster, time.time()
        assert cluster is not None
        if query.what in _NOT_FOR_GATEWAYS and cluster.members[peer].role is Role.GATEWAY:
            raise errors.RemoteProtocolError(f"a gateway asks for {query.what!r}")
        try:
            rows = await self._read_locally(query.what, query.arguments)
            pages = await self.slicer.run(_pages(rows))
        except errors.ZrayError as error:
            return _failure(str(error), received_at)
        if len(pages) > 1 and self._is_buffer_full:
            reason = "too many of its replies are waiting to be fetched: ask again in a moment"
            return _failure(reason, received_at)
        return self._next_page(peer, deque(pages), received_at)

    async def _on_query_next(self, peer: NodeId, message: QueryNext) -> QueryRows:
        pages = self._buffered.pop((peer, message.cursor), None)
        if pages is None:
            return _failure("its reply expired before it was fetched", time.time())
        return self._next_page(peer, pages, time.time())

    @property
    def _is_buffer_full(self) -> bool:
        rows = sum(len(page) for pages in self._buffered.values() for page in pages)
        if len(self._buffered) >= QUERIES_MAX:
            knobs.reached("QUERIES_MAX")
        elif rows > _BUFFERED_ROWS_MAX:
            knobs.reached("_BUFFERED_ROWS_MAX")
        else:
            return False
        return True

    def _next_page(self, peer: NodeId, pages: deque[list[Any]], received_at: float) -> QueryRows:
        """Return the first page, and keep the others for a while under a new cursor."""
        rows, cursor = pages.popleft(), 0
        if pages:
            cursor = next(self._cursors)
            self._buffered[peer, cursor] = pages
            self._loop.spawn(self._expire(peer, cursor))
        return QueryRows(rows=rows, cursor=cursor, received_at=received_at, sent_at=time.time())

    async def _expire(self, peer: NodeId, cursor: int) -> None:
        await self._loop.sleep(2 * QUERY_REPLY_S)
        self._buffered.pop((peer, cursor), None)


def _failure(reason: str, received_at: float) -> QueryRows:
    return QueryRows(rows=[], error=reason, received_at=received_at, sent_at=time.time())


def _pages(rows: list[Any]) -> Steps[list[list[Any]]]:
    """Split rows into pages of QUERY_PAGE_BYTES. There is always at least one page."""
    pages: list[list[Any]] = [[]]
    size = 0
    for at, row in enumerate(rows):
        if ends_step(at, times=2):
            yield
        row_bytes = len(packb(row))
        if size + row_bytes > QUERY_PAGE_BYTES and pages[-1]:
            pages.append([])
            size = 0
        pages[-1].append(row)
        size += row_bytes
    return pages
