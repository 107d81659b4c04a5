"""The parameters of a state query: its table, filters, limit and columns.

A filter is [column, operator, value], and a row must match all filters. As in Ray, values are
compared by their text, without regard to case.
"""

from collections.abc import Mapping
from typing import Any

from zray.errors import OptionError, RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.limits import QUERY_ROWS_MAX
from zray.protocol.state_schema import OPERATORS, STATE_TABLES, StateTable

_FILTERS_MAX = knobs.raises(32)
"""The filters of one query of the state API. More raise OptionError."""
_VALUE_TYPES = (str, int, float, bool)


class StateQuery:
    """A query for the rows of one table.

    Args:
        detail: whether to include the detail columns.
        largest: for objects, whether to return the largest ones.
    """

    __slots__ = ("at_once", "detail", "filters", "is_count", "largest", "limit", "search", "table")

    def __init__(
        self,
        table: StateTable,
        filters: list[tuple[str, str, Any]],
        limit: int,
        *,
        detail: bool,
        largest: bool = False,
    ) -> None:
        self.table = table
        self.filters = filters
        self.limit = limit
        self.detail = detail
        self.largest = largest
        self.at_once = False
        """Do not wait for the events that workers have buffered in the last half second."""
        self.is_count = False
        """Whether only the number of rows is needed."""
        self.search = ""
        """A text in lower case that one of a row's default columns must contain."""

    def matches(self, row: Mapping[str, Any], *, without: str = "") -> bool:
        """Return whether a row matches the filters, ignoring those on column ``without``."""
        if self.search and not any(
            self.search in str(row.get(column, "")).lower() for column in self.table.columns
        ):
            return False
        return all(
            _same(row.get(column), value) == (operator == "=")
            for column, operator, value in self.filters
            if column != without
        )

    def may_match(self, column: str, value: Any) -> bool:
        """Return whether a row with this value in this column could match."""
        return all(
            _same(value, each) == (operator == "=")
            for name, operator, each in self.filters
            if name == column
        )

    def has_filter(self, column: str) -> bool:
        return any(name == column for name, _operator, _value in self.filters)

    def value_of(self, column: str) -> Any:
        """Return the value that a filter requires in this column, or None if there is none."""
        for name, operator, value in self.filters:
            if name == column and operator == "=":
                return value
        return None

    def project(self, row: Mapping[str, Any]) -> dict[str, Any]:
        """Return the requested columns of a row."""
        columns = self.table.all_columns if self.detail else self.table.columns
        return {name: row[name] for name in columns if name in row}

    def fields(self) -> dict[str, Any]:
        """Return the query as the arguments of a message, which parse_query() reads."""
        return {
            "of": self.table.name,
            "filters": [list(each) for each in self.filters],
            "limit": self.limit,
            "detail": self.detail,
            "largest": self.largest,
            "at_once": self.at_once,
            "search": self.search,
        }


def parse_query(arguments: Mapping[str, Any]) -> StateQuery:
    """Validate the arguments of a message and return their query.

    Raises:
        RemoteProtocolError: the arguments are malformed.
    """
    name = arguments.get("of")
    table = STATE_TABLES.get(name) if isinstance(name, str) else None
    if table is None:
        raise RemoteProtocolError(
            f"there is no table {name!r}: ask for one of {', '.join(STATE_TABLES)}"
        )
    limit = arguments.get("limit", 100)
    if type(limit) is not int or not 0 <= limit <= QUERY_ROWS_MAX:
        raise RemoteProtocolError(f"limit {limit!r} must be from 0 to {QUERY_ROWS_MAX}")
    raw_filters = arguments.get("filters", [])
    if type(raw_filters) is not list:
        raise RemoteProtocolError("filters must be a list")
    if len(raw_filters) > _FILTERS_MAX:
        knobs.reached("_FILTERS_MAX")
        raise OptionError(f"a query has at most {_FILTERS_MAX} filters", option="filters")
    filters = [_parse_filter(table, each) for each in raw_filters]
    largest = arguments.get("largest") is True
    query = StateQuery(
        table, filters, limit, detail=arguments.get("detail") is True, largest=largest
    )
    query.at_once = arguments.get("at_once") is True
    query.search = str(arguments.get("search", "")).lower()
    return query


def _parse_filter(table: StateTable, raw_filter: Any) -> tuple[str, str, Any]:
    if type(raw_filter) is not list or len(raw_filter) != 3:
        raise RemoteProtocolError(f"a filter is [column, operator, value], not {raw_filter!r}")
    column, operator, value = raw_filter
    if type(column) is not str or column not in table.all_columns:
        raise RemoteProtocolError(
            f"{table.name} have no column {column!r}; they have {', '.join(table.all_columns)}"
        )
    if operator not in OPERATORS or not isinstance(value, _VALUE_TYPES):
        raise RemoteProtocolError(
            f"a filter needs one of the operators {OPERATORS} and a single value"
        )
    return column, operator, value


def _same(actual: Any, value: Any) -> bool:
    if actual == value:
        return True
    return str(actual).lower() == str(value).lower()
