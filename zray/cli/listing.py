"""What `zray-node list` shows: rows of the state API.

What    Asks a node for rows of its whole cluster, and prints them as a table or as JSON.
Never   leaves out silently what a node did not say.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

from zray import errors
from zray._records import frozen
from zray.util import state

_TEXT_MAX = 100
_WIDTH_MAX = 1000


@frozen
class Asked:
    """What is to be listed: the arguments of the command."""

    of: str
    where: list[str]
    limit: int
    detail: bool
    largest: bool


def show(directory: str, asked: Asked, *, as_json: bool) -> int:
    """Print the rows; returns the exit code."""
    found = state.rows(
        asked.of,
        address=directory,
        filters=[_filter(each) for each in asked.where],
        limit=asked.limit,
        detail=asked.detail,
        raise_on_missing_output=False,
        largest=asked.largest,
    )
    if as_json:
        about = {"missing": found.missing, "is_truncated": found.is_truncated}
        print(json.dumps({"rows": found, **about}))
        return 0
    _print(found)
    if found.is_truncated:
        print(f"… there are more: see --limit and --where ({len(found)} are shown)")
    for who, reason in found.missing.items():
        print(f"not among them is what {who} has: {reason}", file=sys.stderr)
    return 0


def _filter(text: str) -> state.Filter:
    operator = "!=" if "!=" in text else "="
    column, found, value = text.partition(operator)
    if not found:
        raise errors.OptionError(
            f"{text!r} is no filter: COLUMN=VALUE, or COLUMN!=VALUE", option="where"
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
        # As text: what users wrote is no markup.
        table.add_row(*(Text(_cell(name, value)) for name, value in row.items()))
    # Lines longer than the terminal: folded into its width no column could be read.
    Console(highlight=False, width=_WIDTH_MAX).print(table)


def _cell(name: str, value: Any) -> str:
    if value is None:
        return ""
    if name.endswith("_ms") and isinstance(value, int) and value:
        return time.strftime("%H:%M:%S", time.localtime(value / 1000))
    if isinstance(value, float):
        return f"{value:.6g}"
    text = value if isinstance(value, str) else json.dumps(value)
    return text if name == "traceback" else text[:_TEXT_MAX]
