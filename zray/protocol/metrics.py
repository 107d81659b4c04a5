"""The wire format of user-defined metrics.

A row is [kind, name, description, tags, boundaries, values]. The values are the increment for a
counter, the current value for a gauge, and the count of each bucket followed by the sum for a
histogram.
"""

from collections.abc import Sequence
from typing import Annotated, Any

from msgspec import Meta

from .codec import Row
from .limits import METRIC_BUCKETS_MAX, METRIC_ROWS_MAX, METRIC_TAGS_MAX, METRIC_TEXT_MAX
from .validators import COUNT_MAX, is_text

COUNTER, GAUGE, HISTOGRAM = 0, 1, 2


_Text = Annotated[str, Meta(max_length=METRIC_TEXT_MAX)]


class Metric(Row):
    """One series of a counter (kind 0), a gauge (1) or a histogram (2).

    The values are the increment for a counter, the current value for a gauge, and the count of each
    bucket followed by the sum for a histogram.
    """

    kind: Annotated[int, Meta(ge=COUNTER, le=HISTOGRAM)]
    name: _Text
    description: _Text
    tags: Annotated[Sequence[tuple[_Text, _Text]], Meta(max_length=METRIC_TAGS_MAX)]
    boundaries: Annotated[Sequence[int | float], Meta(max_length=METRIC_BUCKETS_MAX)]
    values: list[float]

    def __post_init__(self) -> None:
        if len(self.values) != (len(self.boundaries) + 2 if self.kind == HISTOGRAM else 1):
            raise ValueError(f"metric {self.name!r} has the wrong number of values")


def is_metrics(rows: Any) -> bool:
    """Check the rows of a METRICS message."""
    return type(rows) is list and len(rows) <= METRIC_ROWS_MAX and all(map(_is_row, rows))


def _is_row(row: Any) -> bool:
    if type(row) is not list or len(row) != 6:
        return False
    kind, name, text, tags, boundaries, values = row
    return (
        kind in (COUNTER, GAUGE, HISTOGRAM)
        and _is_short(name)
        and _is_short(text)
        and type(tags) is list
        and len(tags) <= METRIC_TAGS_MAX
        and all(type(tag) is list and len(tag) == 2 and all(map(_is_short, tag)) for tag in tags)
        and _are_numbers(boundaries)
        and _are_numbers(values)
        and len(boundaries) <= METRIC_BUCKETS_MAX
        and len(values) == (len(boundaries) + 2 if kind == HISTOGRAM else 1)
    )


def _is_short(value: Any) -> bool:
    return is_text(value) and len(value) <= METRIC_TEXT_MAX


def _are_numbers(values: Any) -> bool:
    return type(values) is list and all(
        type(each) in (int, float) and (type(each) is float or abs(each) < COUNT_MAX)
        for each in values
    )
