"""Queries the drivers and workers of this node for their state and their latest events.

A request goes over the control channel, whose reader thread never runs user code and inspects the
other threads' frames. A busy process can therefore reply, and tasks pay nothing for being
observable. The node collects the replies until all have arrived or the timeout expires.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.ids import OBJECT_ID_BYTES
from zray.protocol.limits import (
    EVENTS_ANSWER_S,
    LIFELINE_BACKLOG_BYTES_MAX,
    PROCESS_STATE_S,
    QUERIES_MAX,
)

from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from ..processes.sender import Post
from .scatter_gather import Gathered, Gatherings

Answers = Callable[[dict[bytes, Mapping[str, Any]], dict[bytes, str]], None]
"""A callback that is called once, with the state of each process and the reasons for the
missing."""
_DIED = "it has died"


class ProcessQuestions:
    """The queries of one node to its own processes."""

    def __init__(self, processes: Processes, sender: Post, loop: Loop) -> None:
        self._processes = processes
        self._post = sender
        self._loop = loop
        self._gatherings = Gatherings(
            answer_s=PROCESS_STATE_S, timeout_s=PROCESS_STATE_S, open_max=4 * QUERIES_MAX
        )
        self._answers: dict[int, Answers] = {}

    def __bool__(self) -> bool:
        return bool(self._gatherings)

    def ask_all(self, callback: Answers) -> None:
        """Query every driver and worker. One that exits meanwhile is not reported as missing.

        Raises:
            ClusterError: too many queries are in progress.
        """
        processes = self._processes.by_id.values()

        def on_states(states: dict[bytes, Mapping[str, Any]], missing: dict[bytes, str]) -> None:
            callback(states, {each: reason for each, reason in missing.items() if reason != _DIED})

        self.ask([each.identity for each in processes if each.role != "observer"], None, on_states)

    def ask(self, processes: Iterable[bytes], about: bytes | None, callback: Answers) -> None:
        """Query some processes, optionally ``about`` one object (zray/client/debug_state.py).

        Raises:
            ClusterError: too many queries are in progress.
        """
        sources = list(processes)
        number = self._gatherings.begin(sources, rows_max=len(sources), now=self._loop.now)
        self._answers[number] = callback
        for process_id in sources:
            process = self._processes.by_id.get(process_id)
            if process is None or process.role == "observer":
                self._gatherings.failed(number, process_id, "it does not exist (any more)")
            elif process.lifeline.outbound_bytes > LIFELINE_BACKLOG_BYTES_MAX:
                self._gatherings.failed(number, process_id, "it is not reading its control channel")
            else:
                self._post.tell(process_id, messages.STATE_WANTED, number, about)

    def ask_events(self, then: Callable[[], None]) -> None:
        """Ask the workers for their events, and call ``then`` on completion or timeout.

        Raises:
            ClusterError: too many queries are in progress.
        """
        processes = self._processes.by_id.values()
        workers = [each.identity for each in processes if each.role == "worker"]
        number = self._gatherings.begin(
            workers, rows_max=len(workers), now=self._loop.now, answer_s=EVENTS_ANSWER_S
        )
        self._answers[number] = lambda _states, _missing: then()
        for process_id in workers:
            self._post.tell(process_id, messages.EVENTS_WANTED, number)

    def sent_events(self, worker: Process, number: int) -> None:
        """Record that a worker has sent the last EVENTS message for a request."""
        self._gatherings.took(number, worker.identity, [{}], more=False, now=self._loop.now)

    def answered(self, process: Process, number: int, state: dict[str, Any]) -> None:
        """Handle STATE.

        Raises:
            RemoteProtocolError: the state is malformed.
        """
        error = state.get("error")
        if error is not None:
            self._gatherings.failed(
                number, process.identity, f"it could not report its state: {error}"
            )
            return
        check_state(state)
        now = self._loop.now
        self._gatherings.took(number, process.identity, [state], more=False, now=now)

    def process_left(self, process_id: bytes) -> None:
        """Stop waiting for a process that has exited."""
        self._gatherings.source_lost(process_id, _DIED)

    def settle(self, now: float) -> None:
        """Apply timeouts and complete the finished queries."""
        self._gatherings.tick(now)
        while self._gatherings.commands:
            commands, self._gatherings.commands = self._gatherings.commands, []
            for command in commands:
                if isinstance(command, Gathered):
                    states = {source: rows[0] for source, rows in command.rows.items()}
                    self._answers.pop(command.number)(states, command.missing)


def check_state(state: dict[str, Any]) -> None:
    """Raise RemoteProtocolError if a process's state report is malformed."""
    is_valid = (
        _rows(state.get("running", []), direct=bool, name=str)
        and _rows(state.get("queued", []), name=str)
        and _rows(state.get("held", []), name=str)
        and _rows(state.get("unsent", []), name=str)
        and _ids(state.get("unread", []))
        and _threads(state.get("threads", []))
        and _ids(state.get("awaited", []))
        and _about(state.get("about", {}))
        and type(state.get("queued_count", 0)) is int
    )
    if not is_valid:
        raise RemoteProtocolError("STATE with malformed rows")


def _rows(rows: Any, **fields: type) -> bool:
    return isinstance(rows, list) and all(
        isinstance(row, dict)
        and _is_id(row.get("task"))
        and (row.get("actor") == b"" or _is_id(row.get("actor")))
        and all(type(row.get(name)) is kind for name, kind in fields.items())
        and type(row.get("count", 1)) is int
        and _where(row)
        for row in rows
    )


def _threads(rows: Any) -> bool:
    return isinstance(rows, list) and all(
        isinstance(row, dict) and type(row.get("name")) is str and _where(row) for row in rows
    )


def _where(row: dict[str, Any]) -> bool:
    return _ids(row.get("waits_for", [])) and _texts(row.get("stack", [])) and _since(row)


def _since(row: dict[str, Any]) -> bool:
    since = row.get("since_s")
    return since is None or isinstance(since, int | float)


def _about(about: Any) -> bool:
    return (
        isinstance(about, dict)
        and _ids(about.get("waits_for", []))
        and _since(about)
        and all(type(about.get(name, "")) is str for name in ("state", "name", "how"))
        and all(type(about.get(name, b"")) is bytes for name in ("worker", "actor"))
        and all(type(about.get(name, 0)) is int for name in ("ahead", "first"))
    )


def _ids(values: Any) -> bool:
    return isinstance(values, list) and all(map(_is_id, values))


def _texts(values: Any) -> bool:
    return isinstance(values, list) and all(type(value) is str for value in values)


def _is_id(value: Any) -> bool:
    return type(value) is bytes and len(value) == OBJECT_ID_BYTES
