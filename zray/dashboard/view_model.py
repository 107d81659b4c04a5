"""What the page shows, from what the node has said.

What    Picture takes the answers of each round, and gives sections: plain data that the page's
        script draws as it is. Shares of CPUs and rates come from two rounds, since what a node
        says only grows.
Never   asks, or reads a clock: times are arguments, in seconds since 1970.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from zray.util.explanations import Why

from .spans import Spans

FUNCTIONS_MAX = 200
USES_MAX = 5
WAITING_MAX = 12
PAST_LEN = 60
"""Rounds that the small curves show."""
WAITS_S = 2.0
"""Who waits for less is not shown with a reason."""
_WHYS_A_ROUND = 2
_WHY_AGAIN_S = 5.0
_LATELY_S = 60.0

Found = Mapping[str, Any]
Section = dict[str, Any]


class Picture:
    """What one page shows."""

    def __init__(self) -> None:
        self.spans = Spans()
        self.past: deque[Section] = deque(maxlen=PAST_LEN)
        """The numbers of each round."""
        self._sums: deque[tuple[float, int, int]] = deque(maxlen=PAST_LEN)
        """(when, how many runs, how many errors there had been)."""
        self._cpu: dict[str, tuple[float, float]] = {}
        """(when, CPU seconds) of workers and nodes, as they were last."""
        self._waits: dict[str, float] = {}
        """Since when something of a function waits, where nobody else says so."""
        self._whys: dict[str, tuple[float, list[Section]]] = {}

    # -- what waits --------------------------------------------------------------------------------

    def waiting(self, found: Found, now: float) -> list[Section]:
        """Return functions of which tasks or calls wait: who has waited for longest first."""
        groups: dict[str, Section] = {}
        live = found["live"]
        for (group, many), (since_ms, identity) in zip(live["counts"], live["oldest"], strict=True):
            name, _kind, state = group
            if state == "RUNNING":
                continue
            since = since_ms / 1000 if since_ms else self._waits.get(name, now)
            known = groups.get(name)
            if known is None:
                groups[name] = {"name": name, "count": many, "since": since, "id": identity}
            else:
                known["count"] += many
                if since < known["since"]:
                    known.update(since=since, id=identity)
        self._waits = {name: group["since"] for name, group in groups.items()}
        return sorted(groups.values(), key=lambda group: group["since"])

    def wonders(self, found: Found, now: float) -> list[tuple[str, str]]:
        """Return (function, id) of the tasks whose reason is to be asked for now."""
        self._forget(now)
        waiting = [each for each in self.waiting(found, now) if now - each["since"] >= WAITS_S]
        names = [(each["name"], each["id"]) for each in waiting[:WAITING_MAX] if each["id"]]
        self._whys = {name: self._whys[name] for name, _id in names if name in self._whys}
        stale = [each for each in names if now - self._asked_at(each[0]) >= _WHY_AGAIN_S]
        return sorted(stale, key=lambda each: self._asked_at(each[0]))[:_WHYS_A_ROUND]

    def _forget(self, now: float) -> None:
        """Drop what is older than a minute: nobody may have looked since."""
        while self._sums and self._sums[0][0] < now - _LATELY_S:
            self._sums.popleft()
        while self.past and self.past[0]["at"] < now - _LATELY_S:
            self.past.popleft()
        if not self._sums:
            self._waits = {}

    def _asked_at(self, name: str) -> float:
        return self._whys[name][0] if name in self._whys else 0.0

    def explained(self, name: str, steps: list[Section], now: float) -> None:
        """The reason has come."""
        self._whys[name] = (now, steps)

    def _reasons(self, waiting: Iterable[Section]) -> list[Section]:
        rows: list[Section] = []
        for group in waiting:
            if group["name"] in self._whys and len(rows) < WAITING_MAX:
                _at, steps = self._whys[group["name"]]
                shown = [
                    {
                        "depth": step["depth"],
                        "what": " ".join(
                            str(step[name]) for name in ("kind", "name", "state") if step.get(name)
                        ),
                        "text": step["text"],
                    }
                    for step in steps
                ]
                rows.append({**group, "because": _reason(steps), "steps": shown})
        return rows

    # -- all of it ---------------------------------------------------------------------------------

    def sections(self, found: Found, now: float) -> tuple[dict[str, Any], list[Any]]:
        """Return what the page shows now, by section, and the spans that are new."""
        nodes = found["status"]["nodes"]
        ahead_s = {row["node_id"]: row.get("clock_ahead_s") or 0.0 for row in nodes}
        self._forget(now)
        new = self.spans.took(found["events"]["by_node"], ahead_s)
        self.spans.forget(now)
        waiting = self.waiting(found, now)
        functions = _functions(found)
        sections = {
            "nodes": self._nodes(found["status"], now),
            "workers": self._workers(found["workers"], now),
            "functions": {"rows": functions[:FUNCTIONS_MAX], "count": len(functions)},
            "uses": _uses(found["status"]),
            "waiting": self._reasons(waiting),
            "running": [
                [row["worker_id"], row["name"], row["since_ms"] / 1000]
                for row in found["running"]["rows"]
                if row["since_ms"]
            ],
            "errors": {
                "rows": found["errors"]["rows"],
                "is_cut": found["errors"]["is_truncated"],
            },
            "actors": _actors(found),
            "objects": {
                "rows": found["objects"]["rows"],
                "is_cut": found["objects"]["is_truncated"],
            },
            "problems": found["status"]["problems"],
            "left_out": found["events"]["left_out"],
        }
        self._note(found, sections, waiting, now)
        return sections, new

    def _note(
        self, found: Found, sections: dict[str, Any], waiting: list[Section], now: float
    ) -> None:
        """Add the numbers of this round to those of the last minute."""
        ran = sum(row["ran"] for row in found["functions"]["rows"])
        failed = sum(many for _group, many in found["error_counts"])
        self._sums.append((now, ran, failed))
        # Workers tell of calls every half second: one round alone would go up and down with that.
        at, before, _failed = self._sums[max(0, len(self._sums) - 3)]
        nodes = sections["nodes"]
        self.past.append(
            {
                "at": now,
                "rate": max(0, ran - before) / (now - at) if now > at else None,
                "cpus": round(sum(node["cpus"] - node["cpus_free"] for node in nodes["rows"]), 2),
                "cpus_total": sum(node["cpus"] for node in nodes["rows"]),
                "waiting": sum(group["count"] for group in waiting),
                "memory": sum(node["store_used"] for node in nodes["rows"]),
                "memory_total": sum(node["store_total"] for node in nodes["rows"]),
                "errors": self._lately(found["errors"]["rows"], now),
            }
        )

    def _lately(self, errors: list[Section], now: float) -> int:
        """Return how many errors there were in the last minute, as far as rounds have seen."""
        first_at, _ran, before = self._sums[0]
        if now - first_at >= _LATELY_S * 0.9:
            _at, _ran, failed = self._sums[-1]
            return max(0, failed - before)
        # Nobody had looked a minute ago: a kind that is older than that counts from then on.
        return sum(row["count"] for row in errors if now - row["last_time_ms"] / 1000 < _LATELY_S)

    def _share(self, key: str, cpu_s: float | None, now: float) -> float | None:
        """Return how many CPUs something has used since the last round; None: not known yet."""
        if cpu_s is None:
            return None
        at, before = self._cpu.get(key, (now, cpu_s))
        self._cpu[key] = (now, cpu_s)
        return round(max(0.0, cpu_s - before) / (now - at), 3) if now > at else None

    def _nodes(self, status: Found, now: float) -> Section:
        rows: list[Section] = []
        for row in status["nodes"]:
            store = status["status_of"].get(row["node_id"], {}).get("store", {})
            cpus = self._share(row["node_id"], row.get("cpu_busy_s"), now)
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

    def _workers(self, workers: Found, now: float) -> Section:
        rows = [
            {
                "id": row["worker_id"],
                "node": row["node_id"],
                "pid": row["pid"],
                "state": row["state"],
                "runs": row["runs"],
                "cpu": self._share(row["worker_id"], row["cpu_s"], now),
                "memory": row["memory_bytes"],
            }
            for row in workers["rows"]
        ]
        there = {row["id"] for row in rows}
        self._cpu = {
            key: value
            for key, value in self._cpu.items()
            if key in there or key.endswith("00000000")  # Of a node.
        }
        return {"rows": rows, "count": workers["count"]}


def _reason(steps: list[Section]) -> str:
    """Return why something waits in one line: what it says itself, or what that comes down to."""
    if not steps:
        return "it has begun meanwhile"
    if Why(steps).is_deadlock:
        return "a deadlock: what it waits for waits for it"
    text = str(steps[0]["text"])
    where, _colon, why = text.partition(": ")
    return why if why and where.startswith(("queued at node", "its caller waits")) else text


def _functions(found: Found) -> list[Section]:
    """Return a row for each function that has run, runs or waits: those with the most first."""
    rows: dict[str, Section] = {}

    def row_of(name: str) -> Section:
        empty = {"done": 0, "running": 0, "waiting": 0, "failed": 0, "busy_s": 0.0}
        return rows.setdefault(name, {"name": name, **empty})

    for function in found["functions"]["rows"]:
        row = row_of(function["name"])
        row["done"] += function["ran"]
        row["failed"] += function["failed"]
        row["busy_s"] = round(row["busy_s"] + function["busy_s"], 6)
    for (name, _kind, state), many in found["live"]["counts"]:
        row_of(name)["running" if state == "RUNNING" else "waiting"] += many
    return sorted(rows.values(), key=lambda row: -(row["done"] + row["running"] + row["waiting"]))


def _uses(status: Found) -> list[Section]:
    """Return what uses more than it asks for on any node, once each."""
    said = [use for of in status["status_of"].values() for use in of.get("uses", ())]
    return list({use["name"]: use for use in said}.values())[:USES_MAX]


def _actors(found: Found) -> Section:
    columns = ("actor_id", "class_name", "name", "state", "pid", "worker_id", "num_restarts")
    states: dict[str, int] = {}
    for (_class, state), many in found["actor_counts"]:
        states[state] = states.get(state, 0) + many
    rows = [{name: row.get(name) for name in columns} for row in found["actors"]["rows"]]
    return {"rows": rows, "states": states}
