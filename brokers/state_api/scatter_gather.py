"""Scatter-gather: collects the replies of many nodes or processes to one query.

A query is complete when every source has replied, failed or timed out. The result names each
missing source with the reason, and never has more rows than the query allowed.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from zray.errors import ClusterError, ZrayError
from zray.protocol.state_schema import StateTable

from ..processes.futures import gather
from ..processes.loop import Loop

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


class GatherResult:
    """The result of a query, with a limit on the rows of all sources together."""

    def __init__(self, rows_max: int) -> None:
        self.rows: dict[bytes, list[Any]] = {}
        """The rows of each source, in the order received."""
        self.missing: dict[bytes, str] = {}
        """The sources whose reply is absent or incomplete, with the reasons."""
        self.is_truncated = False
        self._rows_left = rows_max

    def add_page(self, source: bytes, rows: list[Any], *, has_more: bool = False) -> bool:
        """Add a source's rows, and return whether its next page is wanted."""
        accepted = rows[: self._rows_left]
        self._rows_left -= len(accepted)
        self.rows.setdefault(source, []).extend(accepted)
        if len(accepted) < len(rows) or (has_more and not self._rows_left):
            self.is_truncated = True
        return has_more and self._rows_left > 0


class ScatterGather:
    """Runs at most `open_max` queries at a time."""

    def __init__(self, loop: Loop, open_max: int) -> None:
        self._loop = loop
        self._open, self._open_max = 0, open_max

    async def run(
        self,
        sources: Iterable[bytes],
        read: Callable[[bytes, GatherResult], Awaitable[None]],
        *,
        rows_max: int,
    ) -> GatherResult:
        """Read all sources concurrently. A source whose `read` raises counts as missing.

        Raises:
            ClusterError: too many queries are in progress.
        """
        if self._open >= self._open_max:
            raise ClusterError(
                f"{self._open} queries about the cluster are in progress at this node:"
                " ask again in a moment"
            )
        result = GatherResult(rows_max)

        async def read_source(source: bytes) -> None:
            try:
                await read(source, result)
            except ZrayError as error:
                result.missing[source] = str(error)

        self._open += 1
        try:
            await gather(*map(read_source, sources))
        finally:
            self._open -= 1
        # The last source may have ended by dying, and the node is then still cleaning up after it.
        await self._loop.sleep(0)
        return result
