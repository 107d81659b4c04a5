"""The wire format of user-defined metrics."""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from .codec import Row
from .limits import METRIC_BUCKETS_MAX, METRIC_TAGS_MAX, METRIC_TEXT_MAX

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
