"""The result types of the state API, and its error for incomplete results."""

from collections.abc import Iterable
from typing import Any, ClassVar

from zray import errors

_MODULE = "zray.util.state"
"""The public module of these classes, which tracebacks and help() show."""


class StateMissingError(errors.ClusterError):
    """A node, a process or the GCS did not reply in time, so the result is incomplete.

    Who acts: the operator. What to do: check the sources in ``missing``. Repeat the query, or use
    the partial result in ``found``, which raise_on_missing_output=False returns without an error.
    """

    __module__ = _MODULE
    retryable: ClassVar[bool] = True

    def __init__(
        self, message: str = "", *, found: Any = None, missing: dict[str, str] | None = None
    ) -> None:
        """Store the partial result, and the reason for each source that is missing."""
        super().__init__(message)
        self.found = found
        self.missing = missing or {}


class StateRow(dict[str, Any]):
    """A row of a table. Its columns are available as keys and as attributes."""

    __module__ = _MODULE

    def __missing__(self, name: str) -> Any:
        raise KeyError(f"this row has no column {name!r}; it has {', '.join(self)}")

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError as error:
            raise AttributeError(*error.args) from None


class StateRows(list[StateRow]):
    """A list of rows, with information about the rows that it lacks.

    Attributes:
        missing: the reason for each node, process or GCS that did not reply in time.
        is_truncated: whether there are more rows than ``limit``.
    """

    __module__ = _MODULE

    def __init__(
        self, rows: Iterable[StateRow], missing: dict[str, str], *, is_truncated: bool
    ) -> None:
        super().__init__(rows)
        self.missing = missing
        self.is_truncated = is_truncated


class NewEvents(StateRows):
    """The result of events_since(). Each node's events are ordered oldest first.

    Attributes:
        marks: the cursor to pass to the next call.
        left_out: the number of older events of each node that ``limit`` has cut off.
    """

    __module__ = _MODULE
    marks: dict[str, int]
    left_out: dict[str, int]
