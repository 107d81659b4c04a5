"""The state API: list, get and summarize the cluster's entities, and explain why one waits.

The functions have Ray's names and query all nodes. zray/protocol/state_schema.py defines the
columns of each table. If a node does not reply, a query raises instead of returning partial
results, unless the caller asks for those.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from zray import errors
from zray.alias import import_hooks
from zray.keyed_actors import KeyedActors
from zray.protocol.events import newest_events
from zray.protocol.limits import QUERY_REPLY_S, QUERY_ROWS_MAX
from zray.protocol.state_schema import OPERATORS, STATE_TABLES
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.state import ask
from zray.util.explanations import Why
from zray.util.state_rows import NewEvents as NewEvents
from zray.util.state_rows import StateMissingError as StateMissingError
from zray.util.state_rows import StateRow as StateRow
from zray.util.state_rows import StateRows as StateRows

type Filter = tuple[str, str, Any]
"""(column, "=" or "!=", value)."""


def rows(
    of: str,
    *,
    address: str | None = None,
    filters: Sequence[Filter] | None = None,
    limit: int = 100,
    detail: bool = False,
    raise_on_missing_output: bool = True,
    largest: bool = False,
) -> StateRows:
    """Return the rows of a table from all nodes. list_tasks() and its siblings call this.

    Args:
        of: the table: "tasks", "actors", "objects", "nodes", "jobs", "workers", "placement_groups",
            "functions", "errors" or "events".
        address: the directory of a node to query, which needs no zray.init(). The default is this
            process's node.
        filters: (column, "=" or "!=", value) conditions that must all hold. Strings and column
            names are case-insensitive.
        limit: the maximum number of rows, up to 100,000.
        detail: whether to include the detail columns.
        raise_on_missing_output: if false, return partial results, whose ``missing`` attribute lists
            the sources that did not reply.
        largest: for objects, return the largest ones in descending order of size.

    Raises:
        OptionError: the table, a column, an operator or the limit is invalid.
        StateMissingError: a node or one of its processes did not reply within 2 s.
    """
    conditions = _validate_query(of, filters or [], limit)
    arguments = {"of": of, "filters": conditions, "limit": limit, "detail": detail}
    if largest:
        arguments["largest"] = True
    reply = ask("state", address=address, **arguments)
    result = StateRows(
        map(StateRow, reply["rows"]), reply["missing"], is_truncated=reply["is_truncated"]
    )
    if result.missing and raise_on_missing_output:
        raise _missing_error(result, result.missing)
    return result


def _validate_query(of: str, filters: Sequence[Filter], limit: int) -> list[list[Any]]:
    if of not in STATE_TABLES:
        raise errors.OptionError(
            f"there are no {of!r}: ask for {', '.join(STATE_TABLES)}", option="of"
        )
    if type(limit) is not int or not 0 <= limit <= QUERY_ROWS_MAX:
        raise errors.OptionError(
            f"limit={limit!r}: it must be from 0 to {QUERY_ROWS_MAX}", option="limit"
        )
    columns, conditions = STATE_TABLES[of].all_columns, []
    for condition in filters:
        if len(fields := list(condition)) != 3 or fields[1] not in OPERATORS:
            raise errors.OptionError(
                f"a filter is (column, '=' or '!=', value), not {condition!r}", option="filters"
            )
        column = str(fields[0]).lower()
        if column not in columns:
            known = ", ".join(columns)
            raise errors.OptionError(
                f"{of} have no column {fields[0]!r}; they have {known}", option="filters"
            )
        conditions.append([column, *fields[1:]])
    return conditions


def _missing_error(partial_result: Any, missing: dict[str, str]) -> StateMissingError:
    sources = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
    return StateMissingError(
        f"the result is incomplete: {sources}. Pass raise_on_missing_output=False for partial"
        " results",
        found=partial_result,
        missing=missing,
    )


def _check_timeout(timeout: float | None) -> None:
    """Accept any timeout that is at least the fixed time that nodes have to reply."""
    if timeout is not None and timeout < QUERY_REPLY_S:
        raise errors.OptionError(
            f"timeout={timeout!r}: it must be at least {QUERY_REPLY_S:g} s, the time that"
            " nodes have to answer",
            option="timeout",
        )


# -- list, get, summarize --------------------------------------------------------------------------


class ListRows(Protocol):
    """The signature of list_tasks() and its siblings."""

    def __call__(
        self,
        address: str | None = None,
        *,
        filters: Sequence[Filter] | None = None,
        limit: int = 100,
        timeout: float | None = None,
        detail: bool = False,
        raise_on_missing_output: bool = True,
    ) -> StateRows:
        """Return the rows of one table. See rows()."""
        ...


class GetRow(Protocol):
    """The signature of get_task() and its siblings."""

    def __call__(
        self, id: str, address: str | None = None, timeout: float | None = None
    ) -> StateRow | None:
        """Return the detailed row with this hexadecimal id, or None."""
        ...


class Summarize(Protocol):
    """The signature of summarize_tasks() and its siblings."""

    def __call__(
        self,
        address: str | None = None,
        *,
        timeout: float | None = None,
        raise_on_missing_output: bool = True,
    ) -> dict[str, Any]:
        """Return the number of rows in each group. See summary()."""
        ...


def _lister(of: str, name: str = "") -> ListRows:
    def list_rows(
        address: str | None = None,
        *,
        filters: Sequence[Filter] | None = None,
        limit: int = 100,
        timeout: float | None = None,
        detail: bool = False,
        raise_on_missing_output: bool = True,
    ) -> StateRows:
        _check_timeout(timeout)
        return rows(
            of,
            address=address,
            filters=filters,
            limit=limit,
            detail=detail,
            raise_on_missing_output=raise_on_missing_output,
        )

    list_rows.__name__ = list_rows.__qualname__ = name or f"list_{of}"
    list_rows.__doc__ = f"Return the {of} of all nodes. See rows() for the arguments and errors."
    return list_rows


def _getter(of: str) -> GetRow:
    def get_row(
        id: str, address: str | None = None, timeout: float | None = None
    ) -> StateRow | None:
        _check_timeout(timeout)
        key = STATE_TABLES[of].key
        matches = rows(of, address=address, filters=[(key, "=", id)], limit=1, detail=True)
        return matches[0] if matches else None

    get_row.__name__ = get_row.__qualname__ = f"get_{of.removesuffix('s')}"
    get_row.__doc__ = f"Return the detailed row of {of} with this hexadecimal id, or None."
    return get_row


def summary(
    of: str, *, address: str | None = None, raise_on_missing_output: bool = True
) -> dict[str, Any]:
    """Count the rows of a table by group. The arguments and errors are those of rows().

    Returns:
        A dict of the form ``{"total": n, "summary": [{column: value, ..., "count": n}, ...],
        "missing": {...}}``. A group of waiting or running tasks also has ``oldest``, the id of the
        task that has been in that state longest, and ``since_ms``, the time at which it entered it.
    """
    _validate_query(of, [], 0)
    reply = ask("summary", address=address, of=of)
    groups = [
        {**dict(zip(reply["by"], values, strict=True)), "count": count, **_oldest(*oldest)}
        for (values, count), oldest in zip(reply["counts"], reply["oldest"], strict=True)
    ]
    result = {
        "total": sum(group["count"] for group in groups),
        "summary": groups,
        "missing": reply["missing"],
    }
    if reply["missing"] and raise_on_missing_output:
        raise _missing_error(result, reply["missing"])
    return result


def _oldest(since_ms: int | None, task_id: str) -> dict[str, Any]:
    return {} if since_ms is None else {"since_ms": since_ms, "oldest": task_id}


def _summarizer(of: str) -> Summarize:
    def summarize(
        address: str | None = None,
        *,
        timeout: float | None = None,
        raise_on_missing_output: bool = True,
    ) -> dict[str, Any]:
        _check_timeout(timeout)
        return summary(of, address=address, raise_on_missing_output=raise_on_missing_output)

    summarize.__name__ = summarize.__qualname__ = f"summarize_{of}"
    summarize.__doc__ = f"Return the number of {of} in each group. See summary()."
    return summarize


list_tasks, get_task, summarize_tasks = _lister("tasks"), _getter("tasks"), _summarizer("tasks")
list_actors, get_actor = _lister("actors"), _getter("actors")
summarize_actors = _summarizer("actors")
list_objects, summarize_objects = _lister("objects"), _summarizer("objects")
list_nodes, get_node = _lister("nodes"), _getter("nodes")
list_jobs, get_job = _lister("jobs"), _getter("jobs")
list_workers, get_worker = _lister("workers"), _getter("workers")
list_placement_groups, get_placement_group = (
    _lister("placement_groups"),
    _getter("placement_groups"),
)
list_cluster_events = _lister("events", "list_cluster_events")
summarize_events = _summarizer("events")


list_functions, summarize_functions = _lister("functions"), _summarizer("functions")
list_errors, summarize_errors = _lister("errors"), _summarizer("errors")


def largest_objects(limit: int = 20, address: str | None = None) -> StateRows:
    """Return the largest objects in descending order of size, with one row per copy.

    The arguments and errors are those of rows().
    """
    return rows("objects", address=address, limit=limit, largest=True)


def events_since(
    marks: dict[str, int] | None = None, *, address: str | None = None, limit: int = 1000
) -> NewEvents:
    """Return the events since an earlier call. This is cheap if there are few new events.

    The events of actor calls and of tasks on leased workers arrive up to half a second late.

    Args:
        marks: the ``marks`` attribute of the previous result. None returns the newest events.
        address: as for rows().
        limit: the maximum number of events per node. The newest are returned.

    Raises:
        OptionError: the limit is invalid.
    """
    _validate_query("events", [], limit)
    known = marks or {}
    reply = ask("events_since", address=address, marks=known, limit=limit)
    result = NewEvents((), reply["missing"], is_truncated=False)
    result.marks, result.left_out = dict(known), {}
    for node, node_events in reply["nodes"].items():
        events, left_out = newest_events(node_events, known.get(node), limit)
        result.extend(StateRow({**row, "node_id": node}) for row in events)
        result.marks[node] = node_events["next"]
        if left_out and node in known:
            result.left_out[node] = left_out
    result.is_truncated = bool(result.left_out)
    return result


def get_objects(id: str, address: str | None = None) -> StateRows:
    """Return the rows of one object, one for each node that has it."""
    return rows("objects", address=address, filters=[("object_id", "=", id)], detail=True)


RayStateApiException = errors.ZrayError
"""The base class of this module's errors, under Ray's name."""
DataSourceUnavailable = StateMissingError
import_hooks.as_package(__name__, "api", "exception")

_NOT_HERE = {
    "StateApiClient": "the functions of zray.util.state take an address",
    "common": "list_tasks() and the like take filters, limit and detail; their rows are dicts",
    "get_log": "`zray-node logs` shows what processes have printed",
    "list_logs": "`zray-node logs` shows what processes have printed",
    "list_runtime_envs": "list_actors() and list_tasks() say what runs",
    "state_cli": "`zray-node list` and `zray-node status` print what runs",
}


def __getattr__(name: str) -> Any:
    """Explain why a name from Ray is missing."""
    reason = _NOT_HERE.get(name)
    raise AttributeError(f"zray.util.state has no {name}" + (f": {reason}" if reason else ""))


# -- why -------------------------------------------------------------------------------------------


def why(what: ObjectRef[Any] | str | Any, address: str | None = None) -> Why:
    """Explain what a ref, task, call or actor is waiting for. Print the result to read it.

    Args:
        what: an ObjectRef, an ObjectRefGenerator, an actor handle, KeyedActors, or a string. A
            string can be an id, a unique prefix of one, PROCESS:NUMBER in hex, or the name of a
            live actor or of KeyedActors.
        address: as for rows().

    Raises:
        UserError: the id matches nothing or is ambiguous.
    """
    if isinstance(what, ObjectRefGenerator):
        entity_id = what._completion.hex()
    elif isinstance(what, ObjectRef):
        entity_id = what.hex()
    elif isinstance(what, str):
        entity_id = what
    elif isinstance(what, KeyedActors):
        entity_id = what._name
    else:
        entity_id = getattr(what, "_actor_id", b"").hex()
        if not entity_id:
            raise errors.UserError(f"why() takes a ref, an actor or an id, not {what!r}")
    return Why(ask("why", address=address, id=entity_id)["steps"])
