"""Benchmark results: tables over a growing size, and the growth of the unit cost."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Self

Cell = float | int | str | None
Row = dict[str, Cell]

GROWTH_MAX = 1.5
"""A curve is flat if the unit cost grows by at most this factor at ten times the size."""
NOISE_BYTES = 64
"""Smaller amounts of memory per unit are noise, because a process allocates in large blocks."""


@dataclass(frozen=True, slots=True)
class Growth:
    """The change in the cost of one unit of work between two sizes."""

    column: str
    group: str
    usual: float
    """The largest size that is at most a tenth of ``largest``."""
    largest: float
    factor: float
    """The unit cost at ``largest``, divided by the unit cost at ``usual``."""
    reason: str = ""
    """The known cause of the growth, if any."""

    @property
    def is_flat(self) -> bool:
        """Return whether cost grew no faster than the work."""
        return self.factor <= GROWTH_MAX

    def __str__(self) -> str:
        where = f"{self.group}, " if self.group else ""
        sizes = f"from {self.usual:,.0f} to {self.largest:,.0f}"
        reason = f": {self.reason}" if self.reason and not self.is_flat else ""
        return f"{where}{self.column} ×{self.factor:.2f} {sizes}{reason}"


@dataclass(slots=True)
class Curve:
    """One table of results.

    Args:
        name: unique within its benchmark.
        title: the table's heading.
        size: the column that grows, or "" if there is none.
        group: the column that distinguishes several lines over the same sizes, or "".
        per_unit: the columns that hold a unit cost, whose growth is checked.
        plotted: the columns to plot; those that begin with "raw" are dashed.
        unit: the label of the y axis.
        is_log: whether the x axis is logarithmic.
        note: one or two sentences on how to read the table.
        reasons: known causes of growth, by column or by "group, column".
    """

    name: str
    title: str
    size: str = ""
    group: str = ""
    per_unit: tuple[str, ...] = ()
    plotted: tuple[str, ...] = ()
    unit: str = ""
    is_log: bool = True
    note: str = ""
    reasons: dict[str, str] = field(default_factory=dict)
    rows: list[Row] = field(default_factory=list)

    def add(self, *parts: Mapping[str, Cell]) -> None:
        """Append a row that is given as one or more mappings from column to cell."""
        self.rows.append({name: cell for part in parts for name, cell in part.items()})

    @property
    def columns(self) -> list[str]:
        """Return the names of all columns, in order of first appearance."""
        return list(dict.fromkeys(name for row in self.rows for name in row))

    def lines(self) -> Iterator[tuple[str, list[Row]]]:
        """Yield (group, rows sorted by size). A table without groups has one line, named ""."""
        names = dict.fromkeys(str(row[self.group]) if self.group else "" for row in self.rows)
        for name in names:
            rows = [row for row in self.rows if not self.group or str(row[self.group]) == name]
            yield name, sorted(rows, key=lambda row: number(row[self.size]) if self.size else 0.0)

    def growth(self) -> list[Growth]:
        """Return the growth of each per-unit column that has at least two sizes."""
        growths = []
        for column in self.per_unit:
            for group, rows in self.lines():
                costs = [
                    (number(row[self.size]), number(row[column]))
                    for row in rows
                    if row.get(column) is not None
                ]
                if len(costs) < 2:
                    continue
                largest, last = costs[-1]
                # If no size is as small as a tenth, use the smallest.
                smaller = [cost for cost in costs if cost[0] <= largest / 10] or costs[:1]
                usual, before = smaller[-1]
                if "B" in column.split():
                    before, last = max(before, NOISE_BYTES), max(last, NOISE_BYTES)
                factor = last / before if before > 0 else float("inf") if last > 0 else 1.0
                reason = self.reasons.get(f"{group}, {column}", self.reasons.get(column, ""))
                growths.append(Growth(column, group, usual, largest, factor, reason))
        return growths

    def to_json(self) -> dict[str, Any]:
        """Return the table and its growth as JSON types."""
        growth = [asdict(each) | {"is_flat": each.is_flat} for each in self.growth()]
        return asdict(self) | {"growth": growth}

    @classmethod
    def from_json(cls, plain: dict[str, Any]) -> Self:
        """Invert to_json()."""
        fields = {name: value for name, value in plain.items() if name != "growth"}
        fields["per_unit"], fields["plotted"] = tuple(fields["per_unit"]), tuple(fields["plotted"])
        return cls(**fields)


@dataclass
class Result:
    """The result of one benchmark.

    Args:
        name: the benchmark's module.
        title: its heading.
        about: what is measured, and against which baseline.
        curves: the measurements.
        seconds: the duration of the run.
        failure: the reason why there are no curves, or "".
        missed: the rows that exceed their alarm threshold and fail the run, or "".
    """

    name: str
    title: str
    about: str
    curves: list[Curve]
    seconds: float
    failure: str = ""
    missed: str = ""


def number(cell: Cell) -> float:
    """Return a cell as a number. Raise TypeError if it is text or empty."""
    if isinstance(cell, int | float):
        return float(cell)
    raise TypeError(f"{cell!r} is not a number")


def shown(cell: Cell) -> str:
    """Format a cell with three significant digits and thousands separators."""
    if cell is None:
        return "–"
    if isinstance(cell, str):
        return cell
    if cell == 0 or abs(cell) >= 100 or (isinstance(cell, int) and abs(cell) < 1_000_000):
        return f"{cell:,.0f}"
    return (
        f"{cell:.1f}" if abs(cell) >= 10 else f"{cell:.2f}" if abs(cell) >= 0.1 else f"{cell:.2g}"
    )
