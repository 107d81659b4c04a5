"""Prints the tables of `status` and `list` in at most 100 columns.

Users copy ids and addresses into their next command, so those stay on one line. Other cells are
folded, which loses nothing.
"""

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table as RichTable
from rich.text import Text

WIDTH = 100
_GAP = 2
_FOLDED_WIDTH = 8
"""A column is not folded into fewer cells than this."""


@dataclass
class Column:
    """A column of a table.

    Args:
        is_whole: whether each cell must stay on one line.
    """

    header: str
    cells: Sequence[str]
    is_whole: bool = False
    is_number: bool = False

    def width(self, folded_at: int) -> int:
        """Return the width on a terminal, where an East Asian character takes two cells."""
        lines = (line for cell in (self.header, *self.cells) for line in cell.split("\n"))
        longest = max(map(cell_len, lines))
        return longest if self.is_whole else min(longest, folded_at)


def terminal_width() -> int:
    """Return the width of the terminal, or WIDTH in a pipe."""
    return shutil.get_terminal_size((WIDTH, 0)).columns


def available_width() -> int:
    """Return the width for a table, which is less than WIDTH only in a narrow terminal."""
    return min(WIDTH, terminal_width())


def width_of(columns: Sequence[Column], folded_at: int) -> int:
    """Return the width of a table whose cells are folded at a given width."""
    return sum(column.width(folded_at) + _GAP for column in columns)


def print_table(columns: Sequence[Column], *, title: str = "", caption: str = "") -> None:
    """Print a table. The cells are plain text, and never markup."""
    # A DNS name can be so long that even an address must be folded.
    for column in sorted(columns, key=lambda each: -each.width(0)):
        if width_of(columns, _FOLDED_WIDTH) > WIDTH:
            column.is_whole = False
    folded_at = WIDTH
    while folded_at > _FOLDED_WIDTH and width_of(columns, folded_at) > available_width():
        folded_at -= 1
    table = RichTable(box=box.SIMPLE_HEAD, padding=(0, 0, 0, _GAP - 1), show_edge=False)
    for column in columns:
        table.add_column(
            Text(column.header),
            width=column.width(folded_at),
            overflow="fold",
            justify="right" if column.is_number else "left",
        )
    for cells in zip(*(column.cells for column in columns), strict=True):
        table.add_row(*map(Text, cells))
    console = Console(highlight=False, markup=False, width=WIDTH)
    if title:
        console.print(title, style="bold")
    console.print(table)
    if caption:
        console.print(f" {caption}", style="dim")


def print_record(values: Mapping[str, str]) -> None:
    """Print each value after its name."""
    grid = RichTable.grid(padding=(0, _GAP))
    grid.add_column(style="bold", no_wrap=True)
    grid.add_column(overflow="fold")
    for name, value in values.items():
        grid.add_row(Text(name), Text(value))
    Console(width=available_width()).print(grid)
