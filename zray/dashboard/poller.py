"""One round of questions to a node: all that the page shows.

What    Asker puts them over a connection of its own, which holds nothing and is no job. What
        changes slowly, or costs more, is asked for in every fifth round.
Never   changes anything; asks by itself.
"""

from __future__ import annotations

from typing import Any

from zray.launch.admin_client import Observer
from zray.protocol.events import newest

ROWS_MAX = 200
"""Of each list that the page shows."""
ERRORS_MAX = 50
OBJECTS_MAX = 20
EVENTS_MAX = 2000
"""Of all nodes in one round: the newest."""
_SLOW_ROUNDS = 5
_LIVE = [["state", "!=", "FINISHED"], ["state", "!=", "FAILED"]]
_RUNNING = [["state", "=", "RUNNING"]]

Found = dict[str, Any]
"""Answers by question."""


class Asker:
    """The questions of one page.

    Args:
        directory: of the node that is asked about its cluster.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self._observer: Observer | None = None
        self._rounds = 0
        self._marks: dict[str, int] = {}
        self._has_paused = True
        """Nobody has looked at what is new: that not all of it is shown is no news."""
        self._slow: Found = {}

    def look(self) -> Found:
        """Ask for everything.

        Raises:
            NodeStartError: no node runs there.
            NodeDiedError: it has ended, or does not answer.
        """
        status = self.ask("cluster_status")
        is_slow = self._rounds % _SLOW_ROUNDS == 0
        self._rounds += 1
        if is_slow:
            self._slow = {
                "actors": self._rows("actors", filters=[["state", "!=", "DEAD"]], detail=True),
                "actor_counts": self.ask("summary", of="actors")["counts"],
                "objects": self._rows("objects", limit=OBJECTS_MAX, largest=True),
            }
        return {
            "status": status,
            "events": self._events(len(status["nodes"])),
            "functions": self._rows("functions", limit=5000),
            "errors": self._rows("errors", limit=ERRORS_MAX, detail=True),
            "error_counts": self.ask("summary", of="errors", at_once=True)["counts"],
            "live": self.ask("summary", of="tasks", filters=_LIVE),
            "running": self._rows("tasks", filters=_RUNNING),
            "workers": self._workers(),
            **self._slow,
        }

    def why(self, identity: str) -> list[dict[str, Any]]:
        """Return the steps from what waits to what it waits for."""
        steps: list[dict[str, Any]] = self.ask("why", id=identity)["steps"]
        return steps

    def _rows(self, of: str, *, limit: int = ROWS_MAX, **more: Any) -> Found:
        found: Found = self.ask("state", of=of, limit=limit, at_once=True, **more)
        return found

    def _workers(self) -> Found:
        """Return the first workers, and how many there are."""
        found = self._rows("workers")
        found["count"] = len(found["rows"])
        if found["is_truncated"]:
            counts = self.ask("summary", of="workers")["counts"]
            found["count"] = sum(many for _state, many in counts)
        return found

    def _events(self, nodes: int) -> Found:
        """Return the events since the last round, and how many are not among them."""
        limit = max(1, EVENTS_MAX // max(1, nodes))
        found = self.ask("events_since", marks=self._marks, limit=limit)
        events: dict[str, list[dict[str, Any]]] = {}
        left_out = 0
        for node, its in found["nodes"].items():
            events[node], more = newest(its, self._marks.get(node), limit)
            if not self._has_paused:
                left_out += more
            self._marks[node] = its["next"]
        self._has_paused = False
        return {"by_node": events, "left_out": left_out}

    def ask(self, what: str, **arguments: Any) -> Any:
        """Put one question; after an error the next one makes a new connection."""
        if self._observer is None:
            self._observer = Observer(self.directory)
        try:
            return self._observer.ask(what, **arguments)
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        """Disconnect; what has come since is new when somebody asks again."""
        if self._observer is not None:
            self._observer.close()
            self._observer = None
            self._has_paused = True
