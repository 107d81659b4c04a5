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
    CONTROL_BACKLOG_BYTES_MAX,
    EVENTS_REPLY_S,
    PROCESS_STATE_S,
    QUERIES_MAX,
)
from zray.protocol.validators import is_count, is_seconds, is_text, list_of, or_none, row_of

from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from ..processes.sender import ProcessSender
from .scatter_gather import GatherResult, ScatterGather

StatesCallback = Callable[[dict[bytes, Mapping[str, Any]], dict[bytes, str]], None]
"""A callback that is called once, with the state of each process and the reasons for the
missing."""
_DIED = "it has died"


class ProcessQueries:
    """The queries of one node to its own processes."""

    def __init__(self, processes: Processes, sender: ProcessSender, loop: Loop) -> None:
        self._processes = processes
        self._sender = sender
        self._loop = loop
        self._scatter_gather = ScatterGather(
            reply_s=PROCESS_STATE_S, timeout_s=PROCESS_STATE_S, open_max=4 * QUERIES_MAX
        )
        self._callbacks: dict[int, StatesCallback] = {}

    def __bool__(self) -> bool:
        return bool(self._scatter_gather)

    def query_all(self, callback: StatesCallback) -> None:
        """Query every driver and worker. One that exits meanwhile is not reported as missing.

        Raises:
            ClusterError: too many queries are in progress.
        """
        processes = self._processes.by_id.values()

        def on_states(states: dict[bytes, Mapping[str, Any]], missing: dict[bytes, str]) -> None:
            callback(states, {each: reason for each, reason in missing.items() if reason != _DIED})

        self.query(
            [each.process_id for each in processes if each.role != "observer"], None, on_states
        )

    def query(
        self, processes: Iterable[bytes], about: bytes | None, callback: StatesCallback
    ) -> None:
        """Query some processes, optionally ``about`` one object (zray/client/debug_state.py).

        Raises:
            ClusterError: too many queries are in progress.
        """
        sources = list(processes)
        number = self._scatter_gather.start(sources, rows_max=len(sources), now=self._loop.now)
        self._callbacks[number] = callback
        for process_id in sources:
            process = self._processes.by_id.get(process_id)
            if process is None or process.role == "observer":
                self._scatter_gather.failed(number, process_id, "it does not exist (any more)")
            elif process.control_channel.outbound_bytes > CONTROL_BACKLOG_BYTES_MAX:
                self._scatter_gather.failed(
                    number, process_id, "it is not reading its control channel"
                )
            else:
                self._sender.notify(process_id, messages.STATE_REQUEST, number, about)

    def request_events(self, then: Callable[[], None]) -> None:
        """Ask the workers for their events, and call ``then`` on completion or timeout.

        Raises:
            ClusterError: too many queries are in progress.
        """
        processes = self._processes.by_id.values()
        workers = [each.process_id for each in processes if each.role == "worker"]
        number = self._scatter_gather.start(
            workers, rows_max=len(workers), now=self._loop.now, reply_s=EVENTS_REPLY_S
        )
        self._callbacks[number] = lambda _states, _missing: then()
        for process_id in workers:
            self._sender.notify(process_id, messages.EVENTS_REQUEST, number)

    def on_events_sent(self, worker: Process, number: int) -> None:
        """Record that a worker has sent the last EVENTS message for a request."""
        self._scatter_gather.add_page(
            number, worker.process_id, [{}], more=False, now=self._loop.now
        )

    def on_state(self, process: Process, number: int, state: dict[str, Any]) -> None:
        """Handle STATE.

        Raises:
            RemoteProtocolError: the state is malformed.
        """
        error = state.get("error")
        if error is not None:
            self._scatter_gather.failed(
                number, process.process_id, f"it could not report its state: {error}"
            )
            return
        check_state(state)
        now = self._loop.now
        self._scatter_gather.add_page(number, process.process_id, [state], more=False, now=now)

    def process_died(self, process_id: bytes) -> None:
        """Stop waiting for a process that has exited."""
        self._scatter_gather.source_lost(process_id, _DIED)

    def tick(self, now: float) -> None:
        """Apply timeouts and complete the finished queries."""
        self._scatter_gather.tick(now)
        while self._scatter_gather.commands:
            commands, self._scatter_gather.commands = self._scatter_gather.commands, []
            for command in commands:
                if isinstance(command, GatherResult):
                    states = {source: rows[0] for source, rows in command.rows.items()}
                    self._callbacks.pop(command.number)(states, command.missing)


def check_state(state: dict[str, Any]) -> None:
    """Raise RemoteProtocolError if a process's state report is malformed."""
    is_valid = (
        _are_rows(state.get("running", []), direct=bool, name=str)
        and _are_rows(state.get("queued", []), name=str)
        and _are_rows(state.get("held", []), name=str)
        and _are_rows(state.get("unsent", []), name=str)
        and _are_ids(state.get("unread", []))
        and _are_threads(state.get("threads", []))
        and _are_ids(state.get("awaited", []))
        and _are_timers(state.get("timers", []))
        and _is_about(state.get("about", {}))
        and type(state.get("queued_count", 0)) is int
    )
    if not is_valid:
        raise RemoteProtocolError("STATE with malformed rows")


_are_timers = list_of(row_of(is_text, or_none(is_seconds), or_none(is_seconds), is_count))


def _are_rows(rows: Any, **fields: type) -> bool:
    return isinstance(rows, list) and all(
        isinstance(row, dict)
        and _is_id(row.get("task"))
        and (row.get("actor") == b"" or _is_id(row.get("actor")))
        and all(type(row.get(name)) is kind for name, kind in fields.items())
        and type(row.get("count", 1)) is int
        and _has_valid_wait(row)
        for row in rows
    )


def _are_threads(rows: Any) -> bool:
    return isinstance(rows, list) and all(
        isinstance(row, dict) and type(row.get("name")) is str and _has_valid_wait(row)
        for row in rows
    )


def _has_valid_wait(row: dict[str, Any]) -> bool:
    return (
        _are_ids(row.get("waits_for", []))
        and _are_texts(row.get("stack", []))
        and _has_valid_since(row)
    )


def _has_valid_since(row: dict[str, Any]) -> bool:
    since = row.get("since_s")
    return since is None or isinstance(since, int | float)


def _is_about(about: Any) -> bool:
    return (
        isinstance(about, dict)
        and _are_ids(about.get("waits_for", []))
        and _has_valid_since(about)
        and all(type(about.get(name, "")) is str for name in ("state", "name", "how"))
        and all(type(about.get(name, b"")) is bytes for name in ("worker", "actor"))
        and all(type(about.get(name, 0)) is int for name in ("ahead", "first"))
    )


def _are_ids(values: Any) -> bool:
    return isinstance(values, list) and all(map(_is_id, values))


def _are_texts(values: Any) -> bool:
    return isinstance(values, list) and all(type(value) is str for value in values)


def _is_id(value: Any) -> bool:
    return type(value) is bytes and len(value) == OBJECT_ID_BYTES
