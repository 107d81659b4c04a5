"""Figures of your own: Counter, Gauge and Histogram, as Ray has them.

What    Tasks, actors and drivers change them; the node adds them up, and `/metrics` of
        `zray-node dashboard` gives them to Prometheus as zray_NAME.
Never   waits for the node: a change arrives there half a second later.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from zray import _global_state
from zray.protocol.limits import METRIC_BUCKETS_MAX, METRIC_TAGS_MAX, METRIC_TEXT_MAX

_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")


class Metric:
    """What the three have in common. It may be made before zray.init(), and goes to tasks.

    Args:
        name: letters, digits and underscores.
        description: for people.
        tag_keys: the names of its tags; each change gives all of them a value, of which 500
            characters count.

    Raises:
        ValueError: the name, or that of a tag, is none that Prometheus takes.
        TypeError: tag_keys is no tuple of strings.
    """

    def __init__(
        self, name: str, description: str = "", tag_keys: tuple[str, ...] | None = None
    ) -> None:
        keys: Any = tag_keys or ()
        if not isinstance(keys, tuple) or not all(isinstance(key, str) for key in keys):
            raise TypeError(f"tag_keys is a tuple of strings, not {tag_keys!r}")
        for each in (name, *keys):
            if not _NAME.fullmatch(str(each)) or len(each) > METRIC_TEXT_MAX:
                raise ValueError(f"{each!r} is no name of a metric or tag: letters, digits and _")
        if len(keys) > METRIC_TAGS_MAX:
            raise ValueError(f"{name} has {len(keys)} tags: {METRIC_TAGS_MAX} are the most")
        self._name = name
        self._description = str(description or "")
        self._tag_keys = keys
        self._default_tags: dict[str, str] = {}

    def set_default_tags(self, default_tags: Mapping[str, str]) -> Metric:
        """Give tags values for all changes that do not say otherwise; returns the metric.

        Raises ValueError for a tag that it does not have, TypeError for a value that is no string.
        """
        self._default_tags = self._checked(default_tags)
        return self

    @property
    def info(self) -> dict[str, Any]:
        """Its name, description, tag_keys and default_tags."""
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
                raise TypeError(f"the tag {key!r} of {self._name} is a string, not {value!r}")
        return dict(tags)

    def _tags(self, tags: Mapping[str, str] | None) -> dict[str, str]:
        """Return all tags in the order of their keys."""
        given = {**self._default_tags, **self._checked(tags or {})}
        missing = [key for key in self._tag_keys if key not in given]
        if missing:
            raise ValueError(f"{self._name} needs a value for its tags {', '.join(missing)}")
        return {key: given[key] for key in self._tag_keys}


class Counter(Metric):
    """A sum that only grows, over all processes: zray_NAME_total."""

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Add to it.

        Raises ValueError where the value is not above 0, or a tag is missing.
        """
        if not value > 0:
            raise ValueError(f"a counter grows: inc({value!r}) is refused")
        all_tags = self._tags(tags)
        _global_state.runtime().metrics.count(self._name, self._description, all_tags, float(value))


class Gauge(Metric):
    """A value that goes up and down. Of several processes the last one counts: give them tags."""

    def set(self, value: float | None, tags: Mapping[str, str] | None = None) -> None:
        """Set it; None changes nothing.

        Raises ValueError where a tag is missing.
        """
        if value is not None:
            all_tags = self._tags(tags)
            _global_state.runtime().metrics.set(
                self._name, self._description, all_tags, float(value)
            )


class Histogram(Metric):
    """How many values lie below each of some boundaries, over all processes.

    Args:
        name: as for all metrics.
        description: the same.
        boundaries: above 0, and rising.
        tag_keys: as for all metrics.

    Raises ValueError where boundaries are missing, not above 0 or do not rise.
    """

    def __init__(
        self,
        name: str,
        description: str = "",
        boundaries: Sequence[float] | None = None,
        tag_keys: tuple[str, ...] | None = None,
    ) -> None:
        super().__init__(name, description, tag_keys)
        given = [float(each) for each in boundaries or ()]
        if not given or not all(each > 0 for each in given) or given != sorted(set(given)):
            raise ValueError(f"boundaries are numbers above 0 that rise, not {boundaries!r}")
        if len(given) > METRIC_BUCKETS_MAX:
            raise ValueError(f"{name} has {len(given)} boundaries: {METRIC_BUCKETS_MAX} at most")
        self.boundaries = given

    def observe(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Add a value.

        Raises ValueError where a tag is missing.
        """
        all_tags, runtime = self._tags(tags), _global_state.runtime()
        runtime.metrics.observe(
            self._name, self._description, all_tags, float(value), boundaries=self.boundaries
        )
