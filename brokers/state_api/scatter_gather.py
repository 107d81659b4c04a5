"""Scatter-gather: collects the paged replies of many nodes or processes to one query.

A query is complete when every source has replied, failed or timed out. The result names each
missing source with the reason, and never has more rows than the query allowed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from zray.errors import ClusterError
from zray.protocol.state_schema import StateTable

Row = dict[str, Any]


def merge_rows(table: StateTable, rows: Iterable[Row]) -> list[Row]:
    """Merge the rows that agree in the table's merge_by columns; largest or newest first.

    The summed columns are added up, and the others come from the latest row.
    """
    merged: dict[tuple[Any, ...], Row] = {}
    for row in rows:
        key = tuple(row[name] for name in table.merge_by)
        known = merged.get(key)
        merged[key] = row if known is None else _merge_two(table, known, row)
    order = "last_time_ms" if "last_time_ms" in table.columns else table.summed[0]
    return sorted(merged.values(), key=lambda row: row[order], reverse=True)


def _merge_two(table: StateTable, first: Row, second: Row) -> Row:
    latest = second if second.get("last_time_ms", 0) > first.get("last_time_ms", 0) else first
    merged = {**latest, **{name: first[name] + second[name] for name in table.summed}}
    if "first_time_ms" in merged:
        merged["first_time_ms"] = min(first["first_time_ms"], second["first_time_ms"])
    return merged


@dataclass(frozen=True, slots=True)
class NextPage:
    """Ask a source for its next page."""

    number: int
    source: bytes


@dataclass(slots=True)
class GatherResult:
    """The result of a query.

    Args:
        number: the number of the query.
        rows: the rows of each source, in the order received.
        missing: the sources whose reply is absent or incomplete, with the reasons.
        is_truncated: whether there were more rows than the limit.
    """

    number: int
    rows: dict[bytes, list[Any]] = field(default_factory=dict)
    missing: dict[bytes, str] = field(default_factory=dict)
    is_truncated: bool = False


Command = NextPage | GatherResult


class _Query:
    """A query in progress."""

    __slots__ = ("awaited", "result", "rows_left", "until")

    def __init__(self, number: int, rows_max: int, until: float) -> None:
        self.result = GatherResult(number)
        self.rows_left = rows_max
        self.until = until
        self.awaited: dict[bytes, float] = {}
        """The deadline of each source that still owes a page."""


class ScatterGather:
    """The queries that one node has in progress.

    Args:
        reply_s: the timeout for one page from one source.
        timeout_s: the timeout for a whole query.
        open_max: the maximum number of concurrent queries.
    """

    def __init__(self, *, reply_s: float, timeout_s: float, open_max: int) -> None:
        self.reply_s = reply_s
        self.timeout_s = timeout_s
        self.open_max = open_max
        self.commands: list[Command] = []
        self._open: dict[int, _Query] = {}
        self._last = 0

    def __bool__(self) -> bool:
        return bool(self._open or self.commands)

    def start(
        self, sources: Iterable[bytes], *, rows_max: int, now: float, reply_s: float | None = None
    ) -> int:
        """Start a query that the caller is about to send to these sources; return its number.

        Args:
            rows_max: the limit on the rows of all sources together.
            reply_s: the timeout for the first page, if it differs from the default.

        Raises:
            ClusterError: too many queries are in progress.
        """
        if len(self._open) >= self.open_max:
            raise ClusterError(
                f"{len(self._open)} queries about the cluster are in progress at this node:"
                " ask again in a moment"
            )
        self._last += 1
        query = _Query(self._last, rows_max, now + self.timeout_s)
        first_s = self.reply_s if reply_s is None else reply_s
        until = min(now + first_s, query.until)
        query.awaited = dict.fromkeys(sources, until)
        self._open[self._last] = query
        self._complete_if_done(query)
        return self._last

    def add_page(
        self, number: int, source: bytes, rows: list[Any], *, more: bool, now: float
    ) -> None:
        """Add a page from a source. A late or unexpected page is ignored."""
        query = self._open.get(number)
        if query is None or source not in query.awaited:
            return
        result = query.result
        accepted = rows[: query.rows_left]
        query.rows_left -= len(accepted)
        result.rows.setdefault(source, []).extend(accepted)
        if len(accepted) < len(rows) or (more and not query.rows_left):
            result.is_truncated = True
        if more and query.rows_left:
            query.awaited[source] = min(now + self.reply_s, query.until)
            self.commands.append(NextPage(number, source))
        else:
            del query.awaited[source]
            self._complete_if_done(query)

    def failed(self, number: int, source: bytes, reason: str) -> None:
        """Record that a source cannot answer a query."""
        query = self._open.get(number)
        if query is not None and query.awaited.pop(source, None) is not None:
            query.result.missing[source] = reason
            self._complete_if_done(query)

    def source_lost(self, source: bytes, reason: str) -> None:
        """Fail a lost source in all queries."""
        for number in list(self._open):
            self.failed(number, source, reason)

    def tick(self, now: float) -> None:
        """Fail the sources that have timed out."""
        for number, query in list(self._open.items()):
            for source, until in list(query.awaited.items()):
                if now >= until:
                    waited = min(self.reply_s, self.timeout_s)
                    self.failed(number, source, f"it has not answered within {waited:g} s")

    def _complete_if_done(self, query: _Query) -> None:
        if not query.awaited:
            del self._open[query.result.number]
            self.commands.append(query.result)

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert len(self._open) <= self.open_max
        for number, query in self._open.items():
            assert query.result.number == number
            assert query.awaited, "an open query waits for no source"
            assert query.rows_left >= 0
            assert not query.awaited.keys() & query.result.missing.keys()
            assert all(until <= query.until for until in query.awaited.values())
