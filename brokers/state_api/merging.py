"""Rows of several nodes that tell of the same thing, made into one.

What    added_up() sums what is to be summed, by the columns that the class names; the rest is that
        of the latest row.
Never   asks a node.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zray.protocol.state_schema import StateClass

Row = dict[str, Any]


def added_up(of: StateClass, rows: Iterable[Row]) -> list[Row]:
    """Return a row for each thing, in the order of the class: the most, or the newest, first."""
    found: dict[tuple[Any, ...], Row] = {}
    for row in rows:
        alike = tuple(row[name] for name in of.alike_by)
        known = found.get(alike)
        found[alike] = row if known is None else _together(of, known, row)
    order = "last_time_ms" if "last_time_ms" in of.columns else of.added[0]
    return sorted(found.values(), key=lambda row: row[order], reverse=True)


def _together(of: StateClass, one: Row, other: Row) -> Row:
    latest = other if other.get("last_time_ms", 0) > one.get("last_time_ms", 0) else one
    made = {**latest, **{name: one[name] + other[name] for name in of.added}}
    if "first_time_ms" in made:
        made["first_time_ms"] = min(one["first_time_ms"], other["first_time_ms"])
    return made
