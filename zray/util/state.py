"""The state API: list, get and summarize what the cluster has, and why something waits.

What    list_tasks(), get_actor(), summarize_objects() and so on, as Ray has them, over all nodes;
        why() says what a ref, task or actor waits for. zray/protocol/state_schema.py has the
        columns of each class.
Never   leaves out silently what a node did not say: that is an error, unless it was asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol, TypeAlias

from zray import _import_hooks, errors
from zray.protocol.events import newest
from zray.protocol.limits import QUERY_ANSWER_S, QUERY_ROWS_MAX
from zray.protocol.state_schema import CLASSES, OPERATORS
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.state import ask
from zray.util.explanations import Why
from zray.util.state_rows import NewEvents as NewEvents
from zray.util.state_rows import StateMissingError as StateMissingError
from zray.util.state_rows import StateRow as StateRow
from zray.util.state_rows import StateRows as StateRows

Filter: TypeAlias = tuple[str, str, Any]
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
    """Return rows of a class, of all nodes: what list_tasks() and the like call.

    Args:
        of: "tasks", "actors", "objects", "nodes", "jobs", "workers", "placement_groups",
            "functions", "errors" or "events".
        address: a node's directory, for whoever is no driver; None: this program's cluster.
        filters: all of them have to hold. Text is compared without regard to case, names of
            columns too.
        limit: rows at most, 100 000 or fewer.
        detail: with the columns of detail.
        raise_on_missing_output: raise where somebody said nothing; else see ``missing``.
        largest: of objects the largest, the largest first.

    Raises:
        OptionError: a class, column, operator or limit that there is not.
        StateMissingError: a node, or a process of one, did not answer within 2 s.
    """
    given = _checked(of, filters or [], limit)
    arguments = {"of": of, "filters": given, "limit": limit, "detail": detail}
    if largest:
        arguments["largest"] = True
    found = ask("state", address=address, **arguments)
    made = StateRows(
        map(StateRow, found["rows"]), found["missing"], is_truncated=found["is_truncated"]
    )
    if made.missing and raise_on_missing_output:
        raise _missing(made, made.missing)
    return made


def _checked(of: str, filters: Sequence[Filter], limit: int) -> list[list[Any]]:
    if of not in CLASSES:
        raise errors.OptionError(f"there are no {of!r}: ask for {', '.join(CLASSES)}", option="of")
    if type(limit) is not int or not 0 <= limit <= QUERY_ROWS_MAX:
        raise errors.OptionError(
            f"limit={limit!r}: it is from 0 to {QUERY_ROWS_MAX}", option="limit"
        )
    columns, given = CLASSES[of].all_columns, []
    for each in filters:
        if len(fields := list(each)) != 3 or fields[1] not in OPERATORS:
            raise errors.OptionError(
                f"a filter is (column, '=' or '!=', value), not {each!r}", option="filters"
            )
        column = str(fields[0]).lower()
        if column not in columns:
            known = ", ".join(columns)
            raise errors.OptionError(
                f"{of} have no column {fields[0]!r}; they have {known}", option="filters"
            )
        given.append([column, *fields[1:]])
    return given


def _missing(found: Any, missing: dict[str, str]) -> StateMissingError:
    who = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
    return StateMissingError(
        f"the answer is not whole: {who}. Pass raise_on_missing_output=False for what is there",
        found=found,
        missing=missing,
    )


def _check_timeout(timeout: float | None) -> None:
    """Each node has the same time to answer: who gives it more is content with that."""
    if timeout is not None and timeout < QUERY_ANSWER_S:
        raise errors.OptionError(
            f"timeout={timeout!r}: nodes have {QUERY_ANSWER_S:g} s to answer, and it is no less",
            option="timeout",
        )


# -- list, get, summarize --------------------------------------------------------------------------


class ListRows(Protocol):
    """list_tasks() and the like."""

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
        """Return rows of one class; see rows()."""
        ...


class GetRow(Protocol):
    """get_task() and the like."""

    def __call__(
        self, id: str, address: str | None = None, timeout: float | None = None
    ) -> StateRow | None:
        """Return the row of this id, in hex, with its detail; None where there is none."""
        ...


class Summarize(Protocol):
    """summarize_tasks() and the like."""

    def __call__(
        self,
        address: str | None = None,
        *,
        timeout: float | None = None,
        raise_on_missing_output: bool = True,
    ) -> dict[str, Any]:
        """Return how many there are of each kind; see summary()."""
        ...


def _lister(of: str) -> ListRows:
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

    list_rows.__name__ = list_rows.__qualname__ = f"list_{of}"
    list_rows.__doc__ = f"Return {of} of all nodes; for the arguments and errors see rows()."
    return list_rows


def _getter(of: str) -> GetRow:
    def get_row(
        id: str, address: str | None = None, timeout: float | None = None
    ) -> StateRow | None:
        _check_timeout(timeout)
        key = CLASSES[of].key
        found = rows(of, address=address, filters=[(key, "=", id)], limit=1, detail=True)
        return found[0] if found else None

    get_row.__name__ = get_row.__qualname__ = f"get_{of.removesuffix('s')}"
    get_row.__doc__ = f"Return one of the {of} by its id in hex, with its detail, or None."
    return get_row


def summary(
    of: str, *, address: str | None = None, raise_on_missing_output: bool = True
) -> dict[str, Any]:
    """Return how many there are: {"total": n, "summary": [{column: value, …, "count": n}, …]}.

    Groups of tasks that wait or run have ``since_ms`` and ``oldest`` as well: the id of the one
    that does so for longest, and since when.

    Args:
        of: a class, as for rows().
        address: as for rows().
        raise_on_missing_output: as for rows(); else "missing" says who said nothing.

    Raises: as rows().
    """
    _checked(of, [], 0)
    found = ask("summary", address=address, of=of)
    groups = [
        {**dict(zip(found["by"], values, strict=True)), "count": count, **_oldest(*oldest)}
        for (values, count), oldest in zip(found["counts"], found["oldest"], strict=True)
    ]
    made = {
        "total": sum(group["count"] for group in groups),
        "summary": groups,
        "missing": found["missing"],
    }
    if found["missing"] and raise_on_missing_output:
        raise _missing(made, found["missing"])
    return made


def _oldest(since_ms: int | None, identity: str) -> dict[str, Any]:
    return {} if since_ms is None else {"since_ms": since_ms, "oldest": identity}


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
    summarize.__doc__ = f"Return how many {of} there are of each kind; see summary()."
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
list_cluster_events, summarize_events = _lister("events"), _summarizer("events")


list_functions, summarize_functions = _lister("functions"), _summarizer("functions")
list_errors, summarize_errors = _lister("errors"), _summarizer("errors")


def largest_objects(limit: int = 20, address: str | None = None) -> StateRows:
    """Return the largest objects, the largest first; an object has a row for each node that has it.

    Args:
        limit: as for rows().
        address: as for rows().

    Raises: as rows().
    """
    return rows("objects", address=address, limit=limit, largest=True)


def events_since(
    marks: dict[str, int] | None = None, *, address: str | None = None, limit: int = 1000
) -> NewEvents:
    """Return what has happened since the last answer; that costs little where little is new.

    Workers tell their node of leased tasks and of calls half a second later.

    Args:
        marks: the ``marks`` of the last answer; None: there was none, the newest are wanted.
        address: as for rows().
        limit: events of each node at most, the newest.

    Raises:
        OptionError: a limit that there is not.
    """
    _checked("events", [], limit)
    known = marks or {}
    found = ask("events_since", address=address, marks=known, limit=limit)
    made = NewEvents((), found["missing"], is_truncated=False)
    made.marks, made.left_out = dict(known), {}
    for node, its in found["nodes"].items():
        events, left_out = newest(its, known.get(node), limit)
        made.extend(StateRow({**row, "node_id": node}) for row in events)
        made.marks[node] = its["next"]
        if left_out and node in known:
            made.left_out[node] = left_out
    made.is_truncated = bool(made.left_out)
    return made


def get_objects(id: str, address: str | None = None) -> StateRows:
    """Return the rows of one object: one for each node that keeps it."""
    return rows("objects", address=address, filters=[("object_id", "=", id)], detail=True)


RayStateApiException = errors.ZrayError
"""Whatever goes wrong here is one, as Ray's programs expect."""
DataSourceUnavailable = StateMissingError
_import_hooks.as_package(__name__, "api", "exception")

_NOT_HERE = {
    "StateApiClient": "the functions of zray.util.state take an address",
    "common": "list_tasks() and the like take filters, limit and detail; their rows are dicts",
    "get_log": "`zray-node logs` shows what processes have printed",
    "list_logs": "`zray-node logs` shows what processes have printed",
    "list_runtime_envs": "list_actors() and list_tasks() say what runs",
    "state_cli": "`zray-node list` and `zray-node status` print what runs",
}


def __getattr__(name: str) -> Any:
    """Say why a name that Ray has is missing here."""
    reason = _NOT_HERE.get(name)
    raise AttributeError(f"zray.util.state has no {name}" + (f": {reason}" if reason else ""))


# -- why -------------------------------------------------------------------------------------------


def why(what: ObjectRef[Any] | str | Any, address: str | None = None) -> Why:
    """Return what a ref, task, call or actor waits for: print it.

    Args:
        what: a ref, a generator, an actor's handle, or an id: whole, the beginning of one where
            nothing else begins so, PROCESS:NUMBER in hex, or a living actor's name.
        address: as for rows().

    Raises:
        UserError: nothing has this id, or more than one thing has.
    """
    if isinstance(what, ObjectRefGenerator):
        identity = what.completed().hex()
    elif isinstance(what, ObjectRef):
        identity = what.hex()
    elif isinstance(what, str):
        identity = what
    else:
        identity = getattr(what, "_actor_id", b"").hex()
        if not identity:
            raise errors.UserError(f"why() takes a ref, an actor or an id, not {what!r}")
    return Why(ask("why", address=address, id=identity)["steps"])
