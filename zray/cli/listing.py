"""`zray-node list`, which prints rows of the state API as a table or as JSON."""

import json
import sys
import textwrap
from typing import Any

from msgspec import Struct

from zray import errors
from zray.cli.status import format_size, format_time
from zray.protocol import knobs
from zray.protocol.sizes import truncated
from zray.protocol.state_schema import STATE_TABLES
from zray.protocol.units import MEMORY, STORE
from zray.util import state

_TEXT_MAX = knobs.counts(100)
"""The length of a cell without --detail. A longer one ends with an ellipsis."""
_TEXT_WIDTH = 32
"""An optional column is left out if it would fold a text into fewer cells than this."""
_FOLDED_COLUMNS = (
    *("name", "class_name", "ray_namespace", "node_ip", "node_name", "state_message", "labels"),
    *("resources_total", "resources_available", "entrypoint", "runs", "problem", "function"),
    *("type", "message", "fields"),
)
"""The columns whose texts have any length."""


class _Layout(Struct, frozen=True):
    """The text form of one table of the state API.

    Args:
        columns: the columns that the table always shows, unless they are empty.
        optional: the columns that it adds while they fit, the most useful first.
        running: the filter for the rows that come first.
    """

    columns: tuple[str, ...]
    optional: tuple[str, ...] = ()
    running: state.Filter | None = None


_LAYOUTS = {
    "tasks": _Layout(
        ("task_id", "name", "state", "count", "since_ms"),
        ("worker_pid", "node_id"),
        ("state", "=", "RUNNING"),
    ),
    "actors": _Layout(
        ("actor_id", "class_name", "state", "name"),
        ("pid", "node_id", "ray_namespace"),
        ("state", "=", "ALIVE"),
    ),
    "objects": _Layout(("object_id", "size_bytes", "state", "node_id"), ("owner_id",)),
    "nodes": _Layout(
        ("node_id", "state", "state_message", "node_ip", "node_name", "resources_total"),
        ("queued_tasks", "is_head_node", "labels"),
        ("state", "!=", "DEAD"),
    ),
    "jobs": _Layout(
        ("job_id", "status", "exit_code", "entrypoint", "start_time", "end_time"),
        ("driver_pid", "node_id"),
        ("status", "=", "RUNNING"),
    ),
    "workers": _Layout(
        ("worker_id", "pid", "state", "runs", "cpu_s", "memory_bytes"),
        ("outstanding_tasks", "job_id", "node_id"),
        ("state", "!=", "IDLE"),
    ),
    "placement_groups": _Layout(
        ("placement_group_id", "name", "state", "problem"), ("strategy", "creator_job_id")
    ),
    "functions": _Layout(("name", "type", "ran", "failed", "busy_s")),
    "errors": _Layout(
        ("kind", "function", "type", "message", "count", "last_time_ms"), ("worker_pid", "node_id")
    ),
    "events": _Layout(("time", "kind", "fields")),
}
_ENDED = ("FINISHED", "FAILED", "DEAD")


class ListRequest(Struct, frozen=True):
    """The arguments of the command."""

    table: str
    where: list[str]
    limit: int
    detail: bool
    largest: bool


def show(directory: str, request: ListRequest, *, as_json: bool) -> int:
    rows = _query(directory, request)
    if as_json:
        metadata = {"missing": rows.missing, "is_truncated": rows.is_truncated}
        print(json.dumps({"rows": rows, **metadata}))
        return 0
    shown = _running_first(directory, request, rows)
    if not shown:
        print("there are none")
    elif request.detail:
        _print_records(shown)
    else:
        _print_table(shown, _LAYOUTS[request.table])
    if rows.is_truncated:
        print(f"… there are more: see --limit and --where ({len(shown)} are shown)")
    for source, reason in rows.missing.items():
        print(f"the rows of {source} are missing: {reason}", file=sys.stderr)
    return 0


def _query(directory: str, request: ListRequest, *filters: state.Filter) -> state.StateRows:
    return state.rows(
        request.table,
        address=directory,
        filters=[*map(_filter, request.where), *filters],
        limit=request.limit,
        detail=request.detail,
        raise_on_missing_output=False,
        largest=request.largest,
    )


def _running_first(
    directory: str, request: ListRequest, rows: state.StateRows
) -> list[state.StateRow]:
    """Return the running rows, the oldest first, then the waiting ones, then the ended ones."""
    running = _LAYOUTS[request.table].running
    if running is None:
        return rows
    column, operator, value = running
    key = STATE_TABLES[request.table].key
    by_id = {row[key]: row for row in rows}
    if rows.is_truncated:  # The nodes apply the limit, and may have left out running work.
        more = _query(directory, request, running)
        by_id |= {row[key]: row for row in more}
        rows.missing.update(more.missing)

    def rank(row: state.StateRow) -> tuple[int, float]:
        if (row[column] == value) == (operator == "="):
            return 0, row.get("since_ms") or float("inf")
        return 1 + (row[column] in _ENDED), 0

    return sorted(by_id.values(), key=rank)[: request.limit]


def _filter(text: str) -> state.Filter:
    operator = "!=" if "!=" in text else "="
    column, separator, value = text.partition(operator)
    if not separator:
        raise errors.OptionError(
            f"{text!r} is not a filter: use COLUMN=VALUE or COLUMN!=VALUE", option="where"
        )
    return column, operator, value


def _print_table(rows: list[state.StateRow], layout: _Layout) -> None:
    from zray.cli import tables

    filled = {
        name: tables.Column(
            name,
            cells,
            is_whole=name not in _FOLDED_COLUMNS,
            is_number=any(type(row[name]) in (int, float) for row in rows) and not _is_time(name),
        )
        for name in rows[0]
        if any(cells := [_cell(name, row[name]) for row in rows])
    }
    if all(row.get("count") == 1 for row in rows):
        del filled["count"]  # The names need its room.
    columns = [filled.pop(name) for name in layout.columns if name in filled]
    for name in filter(filled.__contains__, layout.optional):
        if tables.width_of([*columns, filled[name]], _TEXT_WIDTH) <= tables.available_width():
            columns.append(filled.pop(name))
    tables.print_table(columns)
    notes = [f"the columns {', '.join(filled)}"] * bool(filled)
    if any(cell.endswith("…") for column in columns for cell in column.cells):
        notes.append("the whole texts")
    if notes:
        print(textwrap.fill(f"--detail also shows {' and '.join(notes)}", tables.available_width()))


def _print_records(rows: list[state.StateRow]) -> None:
    """Print a line for each value, because no table could hold all columns."""
    from zray.cli import tables

    for row in rows:
        tables.print_record({name: _text(name, value) for name, value in row.items()})
        print()


def _cell(name: str, value: Any) -> str:
    if name == "resources_total":  # A count of bytes would be folded in the middle.
        sizes = {key: format_size(value[key]) for key in (MEMORY, STORE) if key in value}
        value = value | sizes
    return truncated(_text(name, value), _TEXT_MAX, lambda: knobs.reached("_TEXT_MAX"))


def _is_time(name: str) -> bool:
    return name.endswith("_ms") or name in ("start_time", "end_time", "time")


def _text(name: str, value: Any) -> str:
    if value is None or value in ([], {}):
        return ""
    if _is_time(name) and isinstance(value, int | float):
        return format_time(value if name == "time" else value / 1000) if value else ""
    if isinstance(value, float):
        return f"{value:.6g}" if abs(value) < 1e6 else f"{value:.3f}".removesuffix(".000")
    if isinstance(value, dict):
        return " ".join(f"{key}={_text(str(key), each)}" for key, each in value.items())
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
