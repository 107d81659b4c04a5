"""`zray-node list`, which prints rows of the state API as a table or as JSON."""

from __future__ import annotations

import json
import sys
import time
from typing import Any

from msgspec import Struct

from zray import errors
from zray.protocol import knobs
from zray.protocol.sizes import truncated
from zray.util import state

_TEXT_MAX = knobs.counts(100)
"""The length of a cell. A longer one ends with an ellipsis."""
_WIDTH_MAX = knobs.tunes(1000)
"""The width at which a table folds its cells."""


class ListRequest(Struct, frozen=True):
    """The arguments of the command."""

    table: str
    where: list[str]
    limit: int
    detail: bool
    largest: bool


def show(directory: str, request: ListRequest, *, as_json: bool) -> int:
    rows = state.rows(
        request.table,
        address=directory,
        filters=[_filter(each) for each in request.where],
        limit=request.limit,
        detail=request.detail,
        raise_on_missing_output=False,
        largest=request.largest,
    )
    if as_json:
        metadata = {"missing": rows.missing, "is_truncated": rows.is_truncated}
        print(json.dumps({"rows": rows, **metadata}))
        return 0
    _print(rows)
    if rows.is_truncated:
        print(f"… there are more: see --limit and --where ({len(rows)} are shown)")
    for source, reason in rows.missing.items():
        print(f"the rows of {source} are missing: {reason}", file=sys.stderr)
    return 0


def _filter(text: str) -> state.Filter:
    operator = "!=" if "!=" in text else "="
    column, separator, value = text.partition(operator)
    if not separator:
        raise errors.OptionError(
            f"{text!r} is not a filter: use COLUMN=VALUE or COLUMN!=VALUE", option="where"
        )
    return column, operator, value


def _print(rows: state.StateRows) -> None:
    if not rows:
        print("there are none")
        return
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD)
    for name in rows[0]:
        is_number = isinstance(rows[0][name], int | float) and not name.endswith("_ms")
        table.add_column(name, overflow="fold", justify="right" if is_number else "left")
    for row in rows:
        # Text keeps rich from interpreting user data as markup.
        table.add_row(*(Text(_cell(name, value)) for name, value in row.items()))
    # Allow lines wider than the terminal, because wrapped columns would be unreadable.
    Console(highlight=False, width=_WIDTH_MAX).print(table)


def _cell(name: str, value: Any) -> str:
    if value is None:
        return ""
    if name.endswith("_ms") and isinstance(value, int) and value:
        return time.strftime("%H:%M:%S", time.localtime(value / 1000))
    if isinstance(value, float):
        return f"{value:.6g}"
    text = value if isinstance(value, str) else json.dumps(value)
    return (
        text
        if name == "traceback"
        else truncated(text, _TEXT_MAX, lambda: knobs.reached("_TEXT_MAX"))
    )
