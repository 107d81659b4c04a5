"""The queries that a browser makes on demand: a list of matching actors, and one actor's view."""

import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

from zray import errors
from zray.launch.admin_client import AdminClient
from zray.protocol import knobs
from zray.protocol.sizes import first_items

from .poller import ROWS_MAX
from .view_model import ACTOR_COLUMNS

_TEXT_LEN_MAX = knobs.raises(200)
"""The length of a search in the dashboard. A longer one is rejected."""
_SHOWN_MAX = knobs.counts(20)
"""The queued methods, timers and latest calls in an actor's view, which also has their totals."""
_LOG_LINES_MAX = knobs.rebuilds(200)
"""The latest lines of an actor's output in its view. The logs have the others."""

Row = dict[str, Any]


def list_actors(directory: str, parameters: Mapping[str, str]) -> Row:
    """Return the actors of `class` or that match `search`, living ones first."""
    filters = [["class_name", "=", parameters["class"]]] if "class" in parameters else []
    search = parameters.get("search", "")
    if len(search) > _TEXT_LEN_MAX:
        knobs.reached("_TEXT_LEN_MAX")
        raise errors.OptionError(
            f"a search has at most {_TEXT_LEN_MAX} characters", option="search"
        )
    with AdminClient(directory) as node:
        query = {"of": "actors", "detail": True, "search": search, "limit": ROWS_MAX}
        living = node.query("state", filters=[*filters, ["state", "!=", "DEAD"]], **query)
        query["limit"] = ROWS_MAX - len(living["rows"])
        dead = node.query("state", filters=[*filters, ["state", "=", "DEAD"]], **query)
    rows = [*living["rows"], *dead["rows"]]
    return {
        "rows": [{name: row.get(name) for name in ACTOR_COLUMNS} for row in rows],
        "is_cut": living["is_truncated"] or dead["is_truncated"],
    }


def describe_actor(directory: str, parameters: Mapping[str, str]) -> Row:
    """Return the view of the actor `id`. Raise OptionError if no node knows it."""
    actor_id = parameters.get("id", "")
    if not re.fullmatch(r"[0-9a-f]{32}", actor_id):
        raise errors.OptionError("an actor's id has 32 hexadecimal digits", option="id")
    with AdminClient(directory) as node:
        filters = [["actor_id", "=", actor_id]]
        rows = node.query("state", of="actors", filters=filters, detail=True, limit=1)["rows"]
        if not rows:
            raise errors.OptionError(f"no node knows actor {actor_id} any more", option="id")
        actor: Row = rows[0]
        workers = {*(each["worker_id"] for each in actor["restarts"]), actor["worker_id"]} - {""}
        shares_process = actor["is_served"] or actor["isolation"] == "shared"
        activity = node.query(
            "actor_activity",
            actor=bytes.fromhex(actor_id),
            workers=[bytes.fromhex(each) for each in sorted(workers)],
            **{"class": actor["class_name"] if shares_process else ""},
        )
    return {"actor": actor, "missing": activity["missing"], **merge(activity["rows"])}


def merge(replies: list[Row]) -> Row:
    """Merge the nodes' rows of the query "actor_activity"."""

    def all_of(name: str) -> list[Any]:
        return [item for reply in replies for item in reply[name]]

    def counts_of(name: str) -> list[tuple[str, int]]:
        return sum((Counter(reply[name]) for reply in replies), Counter[str]()).most_common()

    queued, unsent, timers = counts_of("queued"), counts_of("unsent"), all_of("timers")
    timers.sort(key=lambda row: (row["due_in_s"] is None, row["due_in_s"]))
    log = sorted(all_of("log"), key=lambda line: line[0])
    if len(log) > _LOG_LINES_MAX:
        knobs.reached("_LOG_LINES_MAX")
    return {
        "mailbox": sum(count for _name, count in queued),
        "queued": first_items(queued, _SHOWN_MAX, lambda: knobs.reached("_SHOWN_MAX")),
        "unsent": sum(count for _name, count in unsent),
        "running": all_of("running"),
        "running_count": sum(reply["running_count"] for reply in replies),
        "timers": first_items(timers, _SHOWN_MAX, lambda: knobs.reached("_SHOWN_MAX")),
        "timer_count": sum(row["count"] for row in timers),
        "calls": first_items(
            sorted(all_of("calls"), key=lambda row: -row["started_at"]),
            _SHOWN_MAX,
            lambda: knobs.reached("_SHOWN_MAX"),
        ),
        "log": log[-_LOG_LINES_MAX:],
    }
