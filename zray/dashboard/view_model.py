"""Turns the results of each polling round into the sections that the dashboard shows.

A section is plain data that page.js draws as it is. Nodes report cumulative counters, so CPU usage
and rates are differences between rounds. All times are arguments, in Unix time.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from zray.protocol import knobs
from zray.protocol.sizes import first_items
from zray.util.explanations import Why, describe_bundles

from .spans import Spans

FUNCTIONS_MAX = knobs.counts(200)
"""The number of functions that the page shows. It counts the others."""
CLASSES_MAX = knobs.counts(200)
"""The number of classes of actors that the page shows. It counts the others."""
ACTOR_COLUMNS = ("actor_id", "class_name", "name", "state", "pid", "worker_id", "num_restarts")
SHARDS_MAX = knobs.counts(200)
"""The number of shards that the page shows. It counts the others."""
USES_MAX = knobs.counts(5)
"""The number of functions that use more than they request that the page shows. It counts the
others."""
WAITING_MAX = knobs.counts(12)
"""The number of waiting functions that the page shows. It counts the others."""
JOBS_MAX = knobs.counts(50)
"""The number of jobs that the page shows. It counts the others."""
HISTORY_LEN = knobs.rebuilds(60)
"""The number of rounds that the sparklines show."""
WAITS_S = 2.0
"""A reason is shown only for tasks that have waited this long."""
_EXPLAINS_PER_ROUND = knobs.waits(2)
"""The reasons that one round queries. The others wait for the next round."""
_EXPLAIN_INTERVAL_S = 5.0
_HISTORY_S = knobs.rebuilds(60.0)
"""The age at which a round has left the sparklines."""

Results = Mapping[str, Any]
Section = dict[str, Any]


class ViewModel:
    """The state of one dashboard."""

    def __init__(self) -> None:
        self.spans = Spans()
        self.history: deque[Section] = deque(maxlen=HISTORY_LEN)
        """The summary statistics of each recent round."""
        self._totals: deque[tuple[float, int, int]] = deque(maxlen=HISTORY_LEN)
        """(time, total runs, total errors) for each recent round."""
        self._cpu: dict[str, tuple[float, float]] = {}
        """The last (time, CPU seconds) of each worker and node."""
        self._waiting_since: dict[str, float] = {}
        """The time at which each function was first seen waiting, for tasks without a timestamp."""
        self._explanations: dict[str, tuple[float, list[Section]]] = {}

    # -- waiting tasks ---------------------------------------------------------------------------

    def waiting(self, results: Results, now: float) -> list[Section]:
        """Return the functions with waiting tasks or calls, the longest wait first."""
        groups: dict[str, Section] = {}
        live = results["live"]
        for (group, count), (since_ms, task_id) in zip(live["counts"], live["oldest"], strict=True):
            name, _kind, state = group
            if state == "RUNNING":
                continue
            since = since_ms / 1000 if since_ms else self._waiting_since.get(name, now)
            known = groups.get(name)
            if known is None:
                groups[name] = {"name": name, "count": count, "since": since, "id": task_id}
            else:
                known["count"] += count
                if since < known["since"]:
                    known.update(since=since, id=task_id)
        self._waiting_since = {name: group["since"] for name, group in groups.items()}
        return sorted(groups.values(), key=lambda group: group["since"])

    def tasks_to_explain(self, results: Results, now: float) -> list[tuple[str, str]]:
        """Return (function, task id) for the tasks whose reason should be queried now."""
        self._expire(now)
        waiting = [each for each in self.waiting(results, now) if now - each["since"] >= WAITS_S]
        names = [
            (each["name"], each["id"])
            for each in first_items(waiting, WAITING_MAX, lambda: knobs.reached("WAITING_MAX"))
            if each["id"]
        ]
        self._explanations = {
            name: self._explanations[name] for name, _id in names if name in self._explanations
        }
        stale = [each for each in names if now - self._explained_at(each[0]) >= _EXPLAIN_INTERVAL_S]
        return first_items(
            sorted(stale, key=lambda each: self._explained_at(each[0])),
            _EXPLAINS_PER_ROUND,
            lambda: knobs.reached("_EXPLAINS_PER_ROUND"),
        )

    def _expire(self, now: float) -> None:
        """Drop the history that is older than a minute, since polling may have been paused."""
        while self._totals and self._totals[0][0] < now - _HISTORY_S:
            self._totals.popleft()
        while self.history and self.history[0]["at"] < now - _HISTORY_S:
            knobs.reached("_HISTORY_S")
            self.history.popleft()
        if not self._totals:
            self._waiting_since = {}

    def _explained_at(self, name: str) -> float:
        return self._explanations[name][0] if name in self._explanations else 0.0

    def on_explained(self, name: str, steps: list[Section], now: float) -> None:
        self._explanations[name] = (now, steps)

    def _reasons(self, waiting: Iterable[Section]) -> list[Section]:
        rows: list[Section] = []
        for group in waiting:
            if group["name"] in self._explanations and len(rows) < WAITING_MAX:
                _at, steps = self._explanations[group["name"]]
                step_rows = [
                    {
                        "depth": step["depth"],
                        "what": " ".join(
                            str(step[name]) for name in ("kind", "name", "state") if step.get(name)
                        ),
                        "text": step["text"],
                    }
                    for step in steps
                ]
                rows.append({**group, "because": _reason(steps), "steps": step_rows})
        return rows

    # -- sections --------------------------------------------------------------------------------

    def sections(self, results: Results, now: float) -> tuple[dict[str, Any], list[Any]]:
        """Return the current sections by name, and the new spans."""
        nodes = results["status"]["nodes"]
        ahead_s = {row["node_id"]: row.get("clock_ahead_s") or 0.0 for row in nodes}
        self._expire(now)
        new = self.spans.add_events(results["events"]["by_node"], ahead_s)
        self.spans.expire(now)
        waiting = self.waiting(results, now)
        functions = _functions(results)
        uses, jobs = _overuse(results["status"]), results["jobs"]
        long_waits = sum(now - each["since"] >= WAITS_S for each in waiting)
        sections = {
            "nodes": self._nodes(results["status"], now),
            "workers": self._workers(results["workers"], now),
            "functions": {
                "rows": first_items(
                    functions, FUNCTIONS_MAX, lambda: knobs.reached("FUNCTIONS_MAX")
                ),
                "count": len(functions),
            },
            "uses": first_items(uses, USES_MAX, lambda: knobs.reached("USES_MAX")),
            "waiting": self._reasons(waiting),
            "running": [
                [row["worker_id"], row["name"], row["since_ms"] / 1000]
                for row in results["running"]["rows"]
                if row["since_ms"]
            ],
            "errors": {
                "rows": results["errors"]["rows"],
                "is_cut": results["errors"]["is_truncated"],
            },
            "actors": _actors(results),
            "devices": results["status"]["devices"],
            "groups": _groups(results["groups"]),
            "initializing": {
                row["task_id"]: row["since_ms"] / 1000
                for row in results["running"]["rows"]
                if row["since_ms"] and row["name"].endswith(".__init__")
            },
            "shards": _shards(results["shards"]),
            "objects": {
                "rows": results["objects"]["rows"],
                "is_cut": results["objects"]["is_truncated"],
            },
            "jobs": first_items(jobs, JOBS_MAX, lambda: knobs.reached("JOBS_MAX")),
            "omitted": {
                "uses": max(0, len(uses) - USES_MAX),
                "waiting": max(0, long_waits - WAITING_MAX),
                "jobs": max(0, len(jobs) - JOBS_MAX),
            },
            "problems": results["status"]["problems"],
            "left_out": results["events"]["left_out"],
        }
        self._record_history(results, sections, waiting, now)
        return sections, new

    def _record_history(
        self, results: Results, sections: dict[str, Any], waiting: list[Section], now: float
    ) -> None:
        ran = sum(row["ran"] for row in results["functions"]["rows"])
        failed = sum(count for _group, count in results["error_counts"])
        self._totals.append((now, ran, failed))
        # Workers report every half second, so the rate over a single round would oscillate.
        at, before, _failed = self._totals[max(0, len(self._totals) - 3)]
        nodes = [node for node in sections["nodes"]["rows"] if node["state"] != "DEAD"]
        if len(self.history) == HISTORY_LEN:
            knobs.reached("HISTORY_LEN")
        self.history.append(
            {
                "at": now,
                "rate": max(0, ran - before) / (now - at) if now > at else None,
                "cpus": round(sum(node["cpus"] - node["cpus_free"] for node in nodes), 2),
                "cpus_total": sum(node["cpus"] for node in nodes),
                "waiting": sum(group["count"] for group in waiting),
                "memory": sum(node["store_used"] for node in nodes),
                "memory_total": sum(node["store_total"] for node in nodes),
                "errors": self._recent_errors(results["errors"]["rows"], now),
            }
        )

    def _recent_errors(self, errors: list[Section], now: float) -> int:
        """Return the approximate number of errors in the last minute."""
        first_at, _ran, before = self._totals[0]
        if now - first_at >= _HISTORY_S * 0.9:
            _at, _ran, failed = self._totals[-1]
            return max(0, failed - before)
        # The history is shorter than a minute, so count all errors of each recently seen kind.
        return sum(row["count"] for row in errors if now - row["last_time_ms"] / 1000 < _HISTORY_S)

    def _cpu_usage(self, key: str, cpu_s: float | None, now: float) -> float | None:
        """Return the CPUs that a worker or node has used since the last round, or None."""
        if cpu_s is None:
            return None
        at, before = self._cpu.get(key, (now, cpu_s))
        self._cpu[key] = (now, cpu_s)
        return round(max(0.0, cpu_s - before) / (now - at), 3) if now > at else None

    def _nodes(self, status: Results, now: float) -> Section:
        rows: list[Section] = []
        for row in status["nodes"]:
            store = status["status_of"].get(row["node_id"], {}).get("store", {})
            cpus = self._cpu_usage(row["node_id"], row.get("cpu_busy_s"), now)
            rows.append(
                {
                    "id": row["node_id"],
                    "name": row["node_name"],
                    "state": row["state"],
                    "message": row["state_message"],
                    "cpus": row["resources_total"].get("CPU", 0.0),
                    "cpus_free": row["resources_available"].get("CPU", 0.0),
                    "cpu": None if cpus is None else min(1.0, cpus / (row["cpu_count"] or 1)),
                    "memory_used": row.get("memory_used_bytes"),
                    "memory_total": row.get("memory_total_bytes"),
                    "store_used": store.get("used_bytes", 0),
                    "store_total": store.get("capacity_bytes", 0),
                }
            )
        return {"rows": rows, "count": len(rows)}

    def _workers(self, workers: Results, now: float) -> Section:
        rows = [
            {
                "id": row["worker_id"],
                "node": row["node_id"],
                "pid": row["pid"],
                "state": row["state"],
                "runs": row["runs"],
                "cpu": self._cpu_usage(row["worker_id"], row["cpu_s"], now),
                "memory": row["memory_bytes"],
            }
            for row in workers["rows"]
        ]
        current_ids = {row["id"] for row in rows}
        self._cpu = {
            key: value
            for key, value in self._cpu.items()
            if key in current_ids or key.endswith("00000000")  # This is a node's id.
        }
        return {"rows": rows, "count": workers["count"]}


def _reason(steps: list[Section]) -> str:
    """Return a one-line summary of the reason why a task waits."""
    if not steps:
        return "it has started in the meantime"
    if Why(steps).is_deadlock:
        return "a deadlock: it waits for something that waits for it"
    if steps[0]["kind"] == "call" and len(steps) > 1 and steps[1]["kind"] == "worker":
        # Only the worker's step shows this for an actor that another node manages.
        running = str(steps[1].get("name"))
        if running.endswith(".__init__"):
            return f"it waits for {running}"
    text = str(steps[0]["text"])
    location, _colon, cause = text.partition(": ")
    return cause if cause and location.startswith(("queued at node", "its caller waits")) else text


def _functions(results: Results) -> list[Section]:
    """Return a row for each finished, running or waiting function, the busiest first."""
    rows: dict[str, Section] = {}

    def row_of(name: str) -> Section:
        empty = {"done": 0, "running": 0, "waiting": 0, "failed": 0, "busy_s": 0.0}
        return rows.setdefault(name, {"name": name, **empty})

    for function in results["functions"]["rows"]:
        row = row_of(function["name"])
        row["done"] += function["ran"]
        row["failed"] += function["failed"]
        row["busy_s"] = round(row["busy_s"] + function["busy_s"], 6)
    for (name, _kind, state), count in results["live"]["counts"]:
        row_of(name)["running" if state == "RUNNING" else "waiting"] += count
    return sorted(rows.values(), key=lambda row: -(row["done"] + row["running"] + row["waiting"]))


def _overuse(status: Results) -> list[Section]:
    """Return the functions that use more resources than they request, without duplicates."""
    reported = [
        use for node_status in status["status_of"].values() for use in node_status.get("uses", ())
    ]
    return list({use["name"]: use for use in reported}.values())


def _groups(reply: Results) -> Section:
    """Return the placement groups, the waiting ones first."""
    rows = sorted(reply["rows"], key=lambda row: row["state"] == "CREATED")
    return {
        "rows": [{**row, "bundles": describe_bundles(row)} for row in rows],
        "is_cut": reply["is_truncated"],
    }


def _shards(reply: Results) -> Section:
    """Return the first shards of KeyedActors, and the totals of all."""
    rows = reply["rows"]
    totals = {name: sum(row[name] for row in rows) for name in ("keys", "active_keys", "timers")}
    return {
        "rows": first_items(rows, SHARDS_MAX, lambda: knobs.reached("SHARDS_MAX")),
        "count": len(rows),
        "is_complete": not reply["missing"],
        **totals,
    }


def _actors(results: Results) -> Section:
    """Return the first living actors, and exact counts by state, in total and for each class."""
    states: dict[str, int] = {}
    classes: dict[str, dict[str, int]] = {}
    for (class_name, state), count in results["actor_counts"]:
        states[state] = states.get(state, 0) + count
        classes.setdefault(class_name, {})[state] = count
    living = {name: sum(each.values()) - each.get("DEAD", 0) for name, each in classes.items()}
    names = sorted(classes, key=lambda name: (-living[name], name))
    return {
        "rows": [
            {name: row.get(name) for name in ACTOR_COLUMNS} for row in results["actors"]["rows"]
        ],
        "states": states,
        "classes": [
            {"name": name, "states": classes[name]}
            for name in first_items(names, CLASSES_MAX, lambda: knobs.reached("CLASSES_MAX"))
        ],
        "class_count": len(names),
    }
