"""Application metrics with Ray's API: Counter, Gauge and Histogram.

Tasks, actors and drivers update them without blocking, and the updates reach the node within half a
second. The node aggregates them, and `zray-node dashboard` serves them to Prometheus at `/metrics`
as zray_NAME.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from zray.client import global_state
from zray.errors import OptionError
from zray.protocol import knobs
from zray.protocol.limits import METRIC_BUCKETS_MAX, METRIC_TAGS_MAX, METRIC_TEXT_MAX

_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")


class Metric:
    """The base class of metrics. A metric can be created before zray.init() and passed to tasks.

    Args:
        name: the metric's name, made of letters, digits and underscores.
        description: the help text.
        tag_keys: the names of the tags. Every update must give each tag a value, which is truncated
            to 500 characters.

    Raises:
        ValueError: the name of the metric or of a tag is not valid for Prometheus.
        TypeError: tag_keys is not a tuple of strings.
    """

    def __init__(
        self, name: str, description: str = "", tag_keys: tuple[str, ...] | None = None
    ) -> None:
        keys: Any = tag_keys or ()
        if not isinstance(keys, tuple) or not all(isinstance(key, str) for key in keys):
            raise TypeError(f"tag_keys must be a tuple of strings, not {tag_keys!r}")
        for label in (name, *keys):
            if not _NAME.fullmatch(str(label)) or len(label) > METRIC_TEXT_MAX:
                raise OptionError(
                    f"{label!r} is not a valid metric or tag name: use letters, digits and _"
                )
        if len(keys) > METRIC_TAGS_MAX:
            knobs.reached("METRIC_TAGS_MAX")
            raise OptionError(f"{name} has {len(keys)} tags: the limit is {METRIC_TAGS_MAX}")
        self._name = name
        self._description = str(description or "")
        self._tag_keys = keys
        self._default_tags: dict[str, str] = {}

    def set_default_tags(self, default_tags: Mapping[str, str]) -> Metric:
        """Set the tag values that updates use by default, and return the metric.

        Raises:
            ValueError: a tag is not in ``tag_keys``.
            TypeError: a value is not a string.
        """
        self._default_tags = self._checked(default_tags)
        return self

    @property
    def info(self) -> dict[str, Any]:
        """The metric's name, description, tag_keys and default_tags."""
        return {
            "name": self._name,
            "description": self._description,
            "tag_keys": self._tag_keys,
            "default_tags": dict(self._default_tags),
        }

    def _checked(self, tags: Mapping[str, str]) -> dict[str, str]:
        for key, value in tags.items():
            if key not in self._tag_keys:
                known = ", ".join(self._tag_keys) or "none"
                raise ValueError(f"{self._name} has no tag {key!r}; it has {known}")
            if not isinstance(value, str):
                raise TypeError(f"the tag {key!r} of {self._name} must be a string, not {value!r}")
        return dict(tags)

    def _tags(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        """Return the values of all tags, in the order of tag_keys."""
        merged = {**self._default_tags, **self._checked(tags or {})}
        missing = [key for key in self._tag_keys if key not in merged]
        if missing:
            raise ValueError(f"{self._name} needs a value for its tags {', '.join(missing)}")
        return {key: merged[key] for key in self._tag_keys}


class Counter(Metric):
    """A sum over all processes that only increases. It is exported as zray_NAME_total."""

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Add a value. Raise ValueError if it is not positive or a tag is missing."""
        if not value > 0:
            raise ValueError(f"a counter can only grow: inc({value!r}) needs a value above 0")
        all_tags = self._tags(tags)
        global_state.runtime().metrics.count(self._name, self._description, all_tags, float(value))


class Gauge(Metric):
    """A value that can go up and down. The last write wins, so tag it per process if needed."""

    def set(self, value: float | None, tags: Mapping[str, str] | None = None) -> None:
        """Set the gauge, unless the value is None. Raise ValueError if a tag is missing."""
        if value is not None:
            all_tags = self._tags(tags)
            global_state.runtime().metrics.set(
                self._name, self._description, all_tags, float(value)
            )


class Histogram(Metric):
    """A distribution of values over all processes, counted in buckets.

    Args:
        boundaries: the upper bounds of the buckets. The other arguments are those of Metric.

    Raises:
        ValueError: the boundaries are missing, not positive or not strictly increasing.
    """

    def __init__(
        self,
        name: str,
        description: str = "",
        boundaries: Sequence[float] | None = None,
        tag_keys: tuple[str, ...] | None = None,
    ) -> None:
        super().__init__(name, description, tag_keys)
        bounds = [float(bound) for bound in boundaries or ()]
        if not bounds or not all(bound > 0 for bound in bounds) or bounds != sorted(set(bounds)):
            raise ValueError(f"boundaries must be increasing numbers above 0, not {boundaries!r}")
        if len(bounds) > METRIC_BUCKETS_MAX:
            knobs.reached("METRIC_BUCKETS_MAX")
            raise OptionError(f"{name} has {len(bounds)} boundaries: {METRIC_BUCKETS_MAX} at most")
        self.boundaries = bounds

    def observe(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Record a value. Raise ValueError if a tag is missing."""
        all_tags, runtime = self._tags(tags), global_state.runtime()
        runtime.metrics.observe(
            self._name, self._description, all_tags, float(value), boundaries=self.boundaries
        )
