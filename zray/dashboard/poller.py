"""Queries a node for everything that the dashboard shows.

Expensive and slowly changing tables are queried only in every fifth round.
"""

from typing import Any

from zray.launch.admin_client import AdminClient
from zray.protocol import knobs
from zray.protocol.events import newest_events
from zray.protocol.limits import QUERY_ROWS_MAX

ROWS_MAX = knobs.counts(200)
"""The row limit of each table. The page says that a table is cut."""
ERRORS_MAX = knobs.counts(50)
"""The same limit for errors."""
OBJECTS_MAX = knobs.counts(20)
"""The same limit for the largest objects."""
EVENTS_MAX = knobs.counts(2000)
"""The limit on the events of all nodes in one round. The newest are kept, and the others
counted."""
_SLOW_ROUNDS = 5
_LIVE = [["state", "!=", "FINISHED"], ["state", "!=", "FAILED"]]
_NOT_REMOVED = [["state", "!=", "REMOVED"]]
_RUNNING = [["state", "=", "RUNNING"]]

Results = dict[str, Any]
"""The results of a round, by query."""


class Poller:
    """Polls the node in ``directory`` about its cluster."""

    def __init__(self, directory: str, stall_s: float) -> None:
        self.directory = directory
        self._stall_s = stall_s
        self._client: AdminClient | None = None
        self._rounds = 0
        self._cursors: dict[str, int] = {}
        self._has_paused = True
        """Polling was paused, so skipped events are expected and are not reported."""
        self._slow: Results = {}

    def poll(self) -> Results:
        """Run one round of queries. Raise NodeStartError or NodeDiedError if the node is down."""
        status = self.query("cluster_status", stall_s=self._stall_s)
        is_slow = self._rounds % _SLOW_ROUNDS == 0
        self._rounds += 1
        if is_slow:
            self._slow = {
                "actors": self._rows("actors", filters=[["state", "!=", "DEAD"]], detail=True),
                "actor_counts": self.query("summary", of="actors")["counts"],
                "objects": self._rows("objects", limit=OBJECTS_MAX, largest=True),
                "groups": self._rows("placement_groups", filters=_NOT_REMOVED, detail=True),
                "shards": self.query("shards"),
                "jobs": self._jobs(),
            }
        results: Results = {
            "status": status,
            "events": self._events(len(status["nodes"])),
            "functions": self._rows("functions", limit=QUERY_ROWS_MAX),
            "errors": self._rows("errors", limit=ERRORS_MAX, detail=True),
            "error_counts": self.query("summary", of="errors", at_once=True)["counts"],
            "live": self.query("summary", of="tasks", filters=_LIVE),
            "running": self._rows("tasks", filters=_RUNNING),
            "workers": self._workers(),
            **self._slow,
        }
        if results["errors"]["is_truncated"]:
            knobs.reached("ERRORS_MAX")
        if results["objects"]["is_truncated"]:
            knobs.reached("OBJECTS_MAX")
        return results

    def explain(self, task_id: str) -> list[dict[str, Any]]:
        steps: list[dict[str, Any]] = self.query("why", id=task_id)["steps"]
        return steps

    def _rows(self, table: str, *, limit: int | None = None, **arguments: Any) -> Results:
        result: Results = self.query(
            "state", of=table, limit=limit or ROWS_MAX, at_once=True, **arguments
        )
        if limit is None and result["is_truncated"]:
            knobs.reached("ROWS_MAX")
        return result

    def _jobs(self) -> list[dict[str, Any]]:
        """Return the running jobs and then the latest ones."""
        rows = self._rows("jobs", limit=QUERY_ROWS_MAX, detail=True)["rows"]
        return sorted(rows, key=lambda row: (bool(row["end_time"]), -row["start_time"]))

    def _workers(self) -> Results:
        """Return the first workers, and the total number of workers."""
        result = self._rows("workers")
        result["count"] = len(result["rows"])
        if result["is_truncated"]:
            counts = self.query("summary", of="workers")["counts"]
            result["count"] = sum(count for _state, count in counts)
        return result

    def _events(self, nodes: int) -> Results:
        """Return the events since the last round, and the number of skipped events."""
        limit = max(1, EVENTS_MAX // max(1, nodes))
        result = self.query("events_since", marks=self._cursors, limit=limit)
        events: dict[str, list[dict[str, Any]]] = {}
        left_out = 0
        for node, node_events in result["nodes"].items():
            events[node], skipped = newest_events(node_events, self._cursors.get(node), limit)
            if not self._has_paused:
                left_out += skipped
            self._cursors[node] = node_events["next"]
        if left_out:
            knobs.reached("EVENTS_MAX")
        self._has_paused = False
        return {"by_node": events, "left_out": left_out}

    def query(self, what: str, **arguments: Any) -> Any:
        """Run one query. After an error, the next query reconnects."""
        if self._client is None:
            self._client = AdminClient(self.directory)
        try:
            return self._client.query(what, **arguments)
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        """Disconnect. The next round resumes at the current event cursors."""
        if self._client is not None:
            self._client.close()
            self._client = None
            self._has_paused = True
